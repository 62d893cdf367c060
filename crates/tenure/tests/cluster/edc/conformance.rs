//! The tests of `cargo xtask conformance`: the official test kit, and EDC 0.18 or later. `cargo xtask test` skips this
//! module.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    time::{Duration, Instant},
};

use rcgen::KeyPair;
use tenure_control::transfer::address::HTTP_PULL_PROFILE;
use tokio::time::{MissedTickBehavior, interval};

use super::{
    control_plane::Signalling,
    rig::{
        data_plane::{DataPlane, SECRET_PATH},
        endpoints::Endpoints,
        java::{FRUGAL, Jvm, class_path},
        sandbox,
    },
    scenario,
};
use crate::support::cluster::{figure, until};

const COMMAND: &str = "cargo xtask conformance";
/// The number of the kit's cases for a data plane: 23 for the signalling, and five for the HTTP profile.
const CASES: usize = 28;
const ROUNDS_WITH_KILLS: usize = 5;
const KILL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for one run of the kit, even if many of its cases time out.
const ROUND_TIMEOUT: Duration = Duration::from_secs(900);
/// The port on which the kit receives notifications.
const KIT_PORT: u16 = 8083;
const AUTHORIZATION: &str = "made-up-authorization";

#[test]
fn the_official_conformance_suite_passes_on_one_node() {
    sandbox::test(async |dir| {
        let plane = DataPlane::embedded(&dir.join("tenure"), 1, &settings(&Endpoints::start().await.url)).await;
        let (start, mut kit) = (Instant::now(), start_kit(dir, 1, plane.port));
        until_exit(&mut kit).await;
        figure(format!("one node: {} of {CASES} cases passed in {:.0?}", passed(&kit), start.elapsed()));
        assert_eq!(passed(&kit), CASES, "{}", kit.output());
    });
}

#[test]
fn the_official_conformance_suite_passes_while_a_node_is_killed_every_five_seconds() {
    sandbox::test(async |dir| {
        let mut plane = DataPlane::embedded(&dir.join("tenure"), 3, &settings(&Endpoints::start().await.url)).await;
        let (mut victims, mut ticks) = (plane.fleet.all().cycle(), interval(KILL_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for round in 1..=ROUNDS_WITH_KILLS {
            let (start, mut kit, mut kills) = (Instant::now(), start_kit(dir, round, plane.port), 0);
            loop {
                ticks.tick().await;
                if kit.has_exited() {
                    break;
                }
                assert!(start.elapsed() < ROUND_TIMEOUT, "the kit has not finished:\n{}", kit.output());
                let node = victims.next().expect("a node");
                plane.kill(node);
                plane.start(node).await;
                kills += 1;
            }
            let (passed, took) = (passed(&kit), start.elapsed());
            figure(format!(
                "three nodes, round {round}: {passed} of {CASES} cases passed in {took:.0?}; {kills} kills"
            ));
            assert_eq!(passed, CASES, "{}", kit.output());
        }
    });
}

#[test]
fn a_current_edc_runs_every_kind_of_transfer_over_dps_while_nodes_are_killed() {
    sandbox::test(async |dir| scenario::run(dir, Signalling::Dps, &class_path("TENURE_EDC_DPS", COMMAND)).await);
}

/// Returns the settings for the kit's profiles. The kit tests only the signalling, and its address for a push answers
/// 404 to any data, so the sources send no records. A finite source lasts long enough for the kit to see `STARTED`.
fn settings(endpoints: &str) -> String {
    let mut settings = format!(
        "control-plane = 'http://127.0.0.1:{KIT_PORT}'\nhttp-data = true\n\
         incoming.header = {{ name = 'Authorization', value.value = '{AUTHORIZATION}' }}\n"
    );
    for (kind, seconds, answer) in [("http", 3600, "stored"), ("finite", 2, "stored"), ("async", 3600, "running")] {
        let (url, is_finite) = (format!("{endpoints}/nothing/{seconds}"), kind == "finite");
        for direction in ["push", "pull"] {
            settings += &format!(
                "[dps.profile.{kind}-{direction}]\nanswer = 'when-{answer}'\n\
                 send = {{ source = {{ http.url = '{url}', finite = {is_finite} }}, codec.lines = {{}} }}\n\
                 receive.codec.lines = {{}}\nreceive.sink.http.url = '{endpoints}/in/kit'\n"
            );
        }
        // The kit's `started` message has no address to pull from.
        settings += &format!("receive.pull = {{ url = '{url}', finite = {is_finite} }}\n");
    }
    // As the consumer, Tenure gets an address that the namespace cannot reach, and never has to use its key.
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key").serialize_pem();
    settings
        + &format!(
            "[dps.profile.'{HTTP_PULL_PROFILE}']\nasset.baseUrl = '{endpoints}/nothing/0'\n\
             receive = {{ pull.require_renewal = true, codec.lines = {{}}, sink.http.url = '{endpoints}/in/kit' }}\n\
             [dps.tokens]\ndid-over-http = true\nkey-id = 'key-1'\nkey.value = '''{key}'''\n"
        )
}

fn start_kit(dir: &Path, round: usize, port: u16) -> Jvm {
    // The kit's HTTP client repeats a request on a new connection only if the host has another address to try. The
    // balancer therefore gets several addresses, so that a node that dies in mid-request does not fail a case.
    let (hosts, config) = (dir.join("hosts"), dir.join("kit.properties"));
    let names = "127.0.0.1 localhost tenure.test\n127.0.0.2 tenure.test\n127.0.0.3 tenure.test\n";
    fs::write(&hosts, names).expect("the hosts file is written");
    // The kit serves the consumer's DID document at its callback address. Its cases also name hosts on the internet,
    // which the namespace keeps out of reach.
    let properties = format!(
        "dataspacetck.test.package=org.eclipse.dataspacetck.dps.verification.dataplane
         dataspacetck.ansi=false
         dataspacetck.host=127.0.0.1
         dataspacetck.port={KIT_PORT}
         dataspacetck.callback.address=http://127.0.0.1:{KIT_PORT}
         dataspacetck.dps.dataplane.url=http://tenure.test:{port}/{SECRET_PATH}
         dataspacetck.dps.dataplane.authorization={AUTHORIZATION}
         dataspacetck.dps.dataplane.counterparty.id=did:web:127.0.0.1%3A{KIT_PORT}
         dataspacetck.dps.default.wait=60
         DP_C_PULL_03_01_PROFILE=finite-pull
         DP_P_PUSH_03_01_PROFILE=finite-push
         DP_C_PULL_04_01_PROFILE=async-pull
         DP_P_PULL_04_01_PROFILE=async-pull
         DP_C_PUSH_04_01_PROFILE=async-push
         DP_P_PUSH_04_01_PROFILE=async-push"
    );
    fs::write(&config, properties).expect("the kit's settings are written");
    let (hosts, class_path) =
        (format!("-Djdk.net.hosts.file={}", hosts.display()), class_path("TENURE_DPS_KIT", COMMAND));
    let suite = "org.eclipse.dataspacetck.dps.DpsTckSuite";
    let arguments = [&*hosts, "-cp", &class_path, suite, "-config", &config.to_string_lossy()];
    Jvm::start(&dir.join(format!("kit-{round}.log")), &[FRUGAL, &arguments].concat())
}

async fn until_exit(kit: &mut Jvm) {
    until("the kit exits", ROUND_TIMEOUT, || std::future::ready(kit.has_exited())).await;
}

/// Counts the cases that passed. The kit's exit code is 0 even if cases fail.
fn passed(kit: &Jvm) -> usize {
    let output = kit.output();
    output.lines().filter_map(|line| Some(line.split_once("] SUCCESSFUL: ")?.1)).collect::<BTreeSet<_>>().len()
}
