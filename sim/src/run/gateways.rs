//! Runs with pull transfers that every server's gateway serves. A control plane keeps suspending, resuming and
//! terminating the transfers through any server, while consumers keep asking every server to admit them.
//!
//! Each run has three servers, two workers and no other flows. It adds two faults to the standard ones: a server
//! restarts while its link to the store is slow, and a server is cut off until its session has expired.
//!
//! # Invariants
//!
//! - `stopped_is_not_served`: Once a suspend or terminate request has succeeded, no server admits the transfer until a
//!   resume request is sent. A restore of the store ends this promise, because the backup may be older than the stop.
//! - `gateways_serve`: After the faults have ended, every server admits every running transfer.
//! - `gateways_confirm_stops`: After the faults have ended, every request gets a response. A stop is then confirmed in
//!   time even if one server is cut off from the store.
//!
//! # What is not simulated
//!
//! - Clocks never stop, and never run slower than Tenure allows, because gateways rely on their sessions' validity.
//! - The consumers only call `admit`. Tokens, HTTP and the assets' backends are tested with real processes.

use std::{ops::Range, time::Duration};

use tenure_control::transfer::rules::Verb;
use tenure_document::moment::Rng;

use super::stage::Stage;
use crate::{
    executor::OUTSIDE,
    fault::{self, Fault, What},
    gateways::GatewayClients,
    net::Place,
    time::Time,
};

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 9_000_000..10_000_000;

pub(super) const SERVERS: usize = 3;
const TRANSFERS: u64 = 8;
/// The number of standard faults. About half of them affect only databases, feeds or other flows.
const STANDARD_FAULTS: u64 = 12;
/// The length of the period in which faults can begin.
const FAULT_PERIOD: Duration = Duration::from_secs(60);
const READ_INTERVAL: Duration = Duration::from_millis(50);
/// Long enough for a request to time out, and for the stop and the resume that may follow it.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Twice a session's time to live, as for the stop of any flow.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Draws the faults of a run. A slow link widens the moments in which a server has a session but no registration.
pub(super) fn faults(rng: &mut Rng, start: Time) -> Vec<Fault> {
    let mut faults = fault::draw(rng, STANDARD_FAULTS, start, start.after(FAULT_PERIOD));
    faults.retain(|fault| !matches!(fault.what, What::Pause(_)));
    let [killed, leaving, cut_off] =
        [(); 3].map(|()| (rng.below(SERVERS as u64) as usize, start.after(rng.jitter(FAULT_PERIOD))));
    for ((server, at), restart) in [(killed, What::Kill(killed.0)), (leaving, What::Leave(leaving.0))] {
        let slow = What::RoughStore(server, 100 + rng.below(600), rng.below(100));
        faults.push(Fault { at, lasts: Duration::from_secs(8), what: slow });
        faults.push(Fault { at, lasts: Duration::from_millis(200), what: restart });
    }
    let lasts = Duration::from_millis(5_500 + rng.below(2_000));
    faults.push(Fault { at: cut_off.1, lasts, what: What::CutStore(cut_off.0, rng.below(3)) });
    faults.sort_by_key(|fault| fault.at);
    faults
}

impl Stage {
    /// Plays a run whose faults are already scheduled, and end at `peace`.
    pub(super) fn play_gateways(&self, clients: &GatewayClients, peace: Time, mut rng: Rng) {
        let executor = &self.around.executor;
        for number in 0..TRANSFERS {
            let rng = Rng::from_seed(rng.next_u64());
            executor.spawn(OUTSIDE, Box::pin(clients.clone().conduct(self.cluster.clone(), number, peace, rng)));
        }
        let consumers = clients.clone();
        self.every(READ_INTERVAL, move |_| consumers.read_stopped());
        if !self.until(peace) {
            return;
        }
        self.heal();
        if !self.until(peace.after(RECOVERY_TIMEOUT)) {
            return;
        }
        clients.require_responses();
        let running = clients.read_running();

        let server = rng.below(SERVERS as u64) as usize;
        self.around.history.note(format!("{} is cut off from the store", self.cluster.name(server)));
        self.around.net.cut((Place::Machine(server), Place::Store));
        self.around.net.cut((Place::Store, Place::Machine(server)));
        for flow in running {
            let (clients, cluster) = (clients.clone(), self.cluster.clone());
            let stop = async move { clients.request(&cluster, &flow, Verb::Terminate, server + 1).await };
            executor.spawn(OUTSIDE, Box::pin(stop));
        }
        if self.until(executor.now().after(STOP_TIMEOUT)) {
            clients.require_responses();
        }
    }
}
