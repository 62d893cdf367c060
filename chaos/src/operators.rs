//! Sends user requests during the faults: stops, resumes, removals, moves, restarts and drains. Each request goes to a
//! random machine. A stop that returns status 200 is recorded, because from then on no write that began earlier may
//! reach the sink.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};
use tenure_document::{
    id::{FlowId, Revision},
    moment::Rng,
};
use tenure_fleet::client::{Api, CallError};
use tenure_sim::event::Event;
use tokio::{sync::watch, task::JoinSet};

use crate::testbed::Testbed;

/// Maximum number of concurrent operations.
const CALLS_MAX: usize = 24;

/// The timeout for requests that do not have to wait for a flow.
const PATIENCE: Duration = Duration::from_secs(5);
/// Maximum number of attempts to resume or recreate a flow. If all fail, [`settle`] does it after the faults end.
const TRIES: usize = 5;

/// An operation that a user can request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Operation {
    Suspend,
    Terminate,
    Remove,
    Restart,
    Move,
    Drain,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Operation::Suspend => "suspend, resume",
            Operation::Terminate => "terminate, resume",
            Operation::Remove => "remove, apply anew",
            Operation::Restart => "restart",
            Operation::Move => "move",
            Operation::Drain => "drain, uncordon",
        })
    }
}

impl Operation {
    fn draw(dice: &mut Rng) -> Operation {
        match dice.below(100) {
            0..=29 => Operation::Suspend,
            30..=44 => Operation::Terminate,
            45..=59 => Operation::Remove,
            60..=69 => Operation::Restart,
            70..=94 => Operation::Move,
            _ => Operation::Drain,
        }
    }
}

/// For each operation, the number of attempts and the number that succeeded.
pub(crate) type Asked = BTreeMap<Operation, (usize, usize)>;

/// The simulated users, who send random API requests.
pub(crate) struct Operators {
    bed: Arc<Testbed>,
    busy: Mutex<BTreeSet<usize>>,
    draining: Mutex<bool>,
    asked: Mutex<Asked>,
    over: watch::Receiver<bool>,
}

impl Operators {
    /// Sends random requests until `over` becomes true. Flows that are still stopped then are left to [`settle`].
    pub(crate) async fn want(bed: Arc<Testbed>, every: Duration, mut dice: Rng, over: watch::Receiver<bool>) -> Asked {
        let people = Arc::new(Operators {
            bed,
            busy: Mutex::default(),
            draining: Mutex::new(false),
            asked: Mutex::default(),
            over,
        });
        let mut calls = JoinSet::new();
        while !*people.over.borrow() {
            people.pause(every / 2 + dice.jitter(every)).await;
            let feed = dice.below(people.bed.size.feeds as u64) as usize;
            let wish = Operation::draw(&mut dice);
            let mut own = Rng::from_seed(dice.next_u64());
            if *people.over.borrow() || calls.len() >= CALLS_MAX || !people.busy.lock().insert(feed) {
                while calls.try_join_next().is_some() {}
                continue;
            }
            let people = Arc::clone(&people);
            calls.spawn(async move {
                people.fulfil(wish, feed, &mut own).await;
                people.busy.lock().remove(&feed);
            });
        }
        while calls.join_next().await.is_some() {}
        people.asked.lock().clone()
    }

    async fn pause(&self, span: Duration) {
        let mut over = self.over.clone();
        tokio::select! {
            () = tokio::time::sleep(span) => (),
            // This cannot fail, because the sender outlives all operations.
            _ = over.wait_for(|over| *over) => (),
        }
    }

    /// Returns the API client of a random machine, even if that machine is down.
    fn somebody(&self, dice: &mut Rng) -> &Api {
        let machines = &self.bed.machines;
        &machines[dice.below(machines.len() as u64) as usize].api
    }

    async fn fulfil(&self, wish: Operation, feed: usize, dice: &mut Rng) {
        let name = self.bed.feeds.name(feed).to_owned();
        self.asked.lock().entry(wish).or_default().0 += 1;
        let machine = self.bed.machines[dice.below(self.bed.machines.len() as u64) as usize].name.clone();
        let done = match wish {
            Operation::Suspend => self.stop(dice, &name, Method::POST, "/suspend").await,
            Operation::Terminate => self.stop(dice, &name, Method::POST, "/terminate").await,
            Operation::Remove => self.stop(dice, &name, Method::DELETE, "").await,
            Operation::Restart => self.tell(dice, &name, "restart", None).await,
            Operation::Move => self.tell(dice, &name, "move", Some(json!({ "to": machine }))).await,
            Operation::Drain => self.drain(dice, &machine).await,
        };
        if done {
            self.asked.lock().entry(wish).or_default().1 += 1;
        }
        match wish {
            Operation::Suspend | Operation::Terminate => {
                self.pause(dice.jitter(Duration::from_secs(4))).await;
                for _ in 0..TRIES {
                    if self.tell(dice, &name, "resume", None).await {
                        break;
                    }
                    self.pause(Duration::from_secs(1)).await;
                }
            }
            Operation::Remove => {
                self.pause(dice.jitter(Duration::from_secs(4))).await;
                for _ in 0..TRIES {
                    if self.somebody(dice).put(&self.bed.document(feed)).await.is_ok() {
                        break;
                    }
                    self.pause(Duration::from_secs(1)).await;
                }
            }
            Operation::Restart | Operation::Move | Operation::Drain => (),
        }
    }

    /// Sends a request that stops a flow. Returns true if the response confirms that the flow has stopped.
    async fn stop(&self, dice: &mut Rng, flow: &str, method: Method, verb: &str) -> bool {
        let Ok(id) = FlowId::new(flow) else { return false };
        let what = if verb.is_empty() { "remove".to_owned() } else { verb[1..].to_owned() };
        self.bed.record.put(Event::Asked { flow: id.clone(), what });
        let answer = self.somebody(dice).call(method, &format!("/v1/flows/{flow}{verb}"), None).await;
        let Some(at) = revision(&answer) else { return false };
        self.bed.record.put(Event::Stopped { flow: id, at });
        true
    }

    async fn tell(&self, dice: &mut Rng, flow: &str, verb: &str, body: Option<Value>) -> bool {
        if let Ok(flow) = FlowId::new(flow) {
            self.bed.record.put(Event::Asked { flow, what: verb.to_owned() });
        }
        let body = body.map(|body| ("application/json", body.to_string()));
        let api = self.somebody(dice).with_timeout(PATIENCE);
        api.call(Method::POST, &format!("/v1/flows/{flow}/{verb}"), body).await.is_ok()
    }

    /// Drains a machine, and uncordons it a few seconds later. Only one machine is drained at a time.
    async fn drain(&self, dice: &mut Rng, machine: &str) -> bool {
        if std::mem::replace(&mut *self.draining.lock(), true) {
            return false;
        }
        let path = format!("/v1/nodes/{machine}");
        let done = self.somebody(dice).call(Method::POST, &format!("{path}/drain"), None).await.is_ok();
        self.pause(Duration::from_secs(3) + dice.jitter(Duration::from_secs(8))).await;
        // If this fails, `settle` uncordons the machine after the faults end.
        let _done = self.somebody(dice).call(Method::POST, &format!("{path}/uncordon"), None).await;
        *self.draining.lock() = false;
        done
    }
}

/// Returns the revision in a successful response.
fn revision(answer: &Result<String, CallError>) -> Option<Revision> {
    let body: Value = serde_json::from_str(answer.as_ref().ok()?).ok()?;
    Some(Revision(body["revision"].as_u64()?))
}

/// Uncordons all machines, and resumes or recreates every flow, after the faults have ended. Returns the time until all
/// flows were running. On a timeout, returns the flows that are not running, with their states.
pub(crate) async fn settle(bed: &Testbed, within: Duration) -> Result<Duration, Vec<(String, String)>> {
    let began = Instant::now();
    let all: BTreeSet<String> = bed.flows().map(|(_, name)| name.to_owned()).collect();
    let mut uncordoned = BTreeSet::new();
    let mut left = vec![(String::new(), "nobody answers".to_owned())];
    while began.elapsed() < within {
        for machine in bed.machines.iter().filter(|machine| machine.is_awake()) {
            let path = format!("/v1/nodes/{}/uncordon", machine.name);
            if !uncordoned.contains(&machine.name)
                && machine.api.with_timeout(Duration::from_secs(3)).call(Method::POST, &path, None).await.is_ok()
            {
                uncordoned.insert(machine.name.clone());
            }
        }
        if let Some(idle) = bed.idle(&all).await {
            if idle.is_empty() && uncordoned.len() == bed.machines.len() {
                return Ok(began.elapsed());
            }
            wake(bed, &idle).await;
            left = idle.into_iter().map(|(flow, _, state)| (flow, state)).collect();
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    Err(left)
}

/// Resumes the flows that were stopped, and recreates those that were removed.
async fn wake(bed: &Testbed, idle: &[(String, String, String)]) {
    let Some(machine) = bed.machines.iter().find(|machine| machine.is_awake()) else { return };
    let api = machine.api.with_timeout(Duration::from_secs(5));
    for (flow, desired, _) in idle.iter().filter(|(_, desired, _)| desired != "run") {
        let done = match (desired.as_str(), bed.feeds.number(flow)) {
            ("absent", Some(feed)) => api.put(&bed.document(feed)).await.map(|_| ()),
            _ => api.tell(flow, "resume").await.map(|_| ()),
        };
        if done.is_err() {
            return;
        }
    }
}
