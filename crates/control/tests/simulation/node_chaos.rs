//! Injects random faults and then lets the node recover. The invariants in `rules.rs` must hold throughout. Once the
//! faults stop, every flow must reach the state that the coordinator ordered.

use proptest::{prelude::*, test_runner::RngSeed};
use tenure_testbed::size::size;

use super::world::{ChaosEvent, World};

/// Uses a fixed seed, so every run tests the same cases. For more or different cases, set for example
/// `PROPTEST_CASES=20000 PROPTEST_RNG_SEED=7`.
fn config() -> ProptestConfig {
    let from_env = ProptestConfig::default();
    let rng_seed = match from_env.rng_seed {
        RngSeed::Random => RngSeed::Fixed(1),
        fixed @ RngSeed::Fixed(_) => fixed,
    };
    ProptestConfig { cases: from_env.cases.max(256), rng_seed, failure_persistence: None, ..from_env }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_node_keeps_its_invariants_under_faults_and_recovers_when_they_stop(events in chaos(), leave in prop::option::weighted(0.2, any::<bool>())) {
        let mut world = World::new();
        events.into_iter().for_each(|event| world.inject(event));
        world.inject(ChaosEvent::Leave(leave));
        world.recover();
        world.must_have_healed();
    }

    #[test]
    fn a_node_completes_its_shutdown_even_if_every_operation_fails(events in chaos(), alone in any::<bool>()) {
        let mut world = World::new();
        events.into_iter().for_each(|event| world.inject(event));
        world.inject(ChaosEvent::Leave(Some(alone)));
        world.fail_permanently();
        world.must_have_left();
    }
}

fn chaos() -> impl Strategy<Value = Vec<ChaosEvent>> {
    prop::collection::vec(any_event(), 0..160)
}

fn any_event() -> impl Strategy<Value = ChaosEvent> {
    let byte = any::<u8>;
    prop_oneof![
        10 => (1u64..900).prop_map(ChaosEvent::Pass),
        1 => (900u64..9000).prop_map(ChaosEvent::Freeze),
        8 => (1u8..6).prop_map(ChaosEvent::Deliver),
        1 => Just(ChaosEvent::BreakWatch),
        12 => (byte(), byte()).prop_map(|(which, how)| ChaosEvent::Respond { which, how }),
        8 => (byte(), byte()).prop_map(|(which, how)| ChaosEvent::Pipeline { which, how }),
        10 => (byte(), byte()).prop_map(|(flow, what)| ChaosEvent::Order { flow, what }),
        1 => Just(ChaosEvent::Expire),
        1 => any::<bool>().prop_map(ChaosEvent::Store),
        1 => any::<bool>().prop_map(ChaosEvent::Sink),
        1 => prop::option::weighted(0.05, any::<bool>()).prop_map(ChaosEvent::Leave),
    ]
}

#[test]
fn the_cost_of_a_tick_does_not_grow_with_the_number_of_idle_flows() {
    // The fastest of many short samples is one that no other process has interrupted.
    let cost = |world: &mut World| {
        let sample = |_| {
            let began = std::time::Instant::now();
            world.rest(100);
            began.elapsed()
        };
        (0..200).map(sample).min().unwrap()
    };
    let (mut small, mut world) = (World::new(), World::new());
    small.run_many(20);
    world.run_many(size(2_000, 10_000));
    let (few, many) = (cost(&mut small), cost(&mut world));
    // If every tick visited every flow, the ratio would be at least 100.
    assert!(many < few * 10, "100 ticks take {many:?} with thousands of flows, and {few:?} with 20");
    assert_eq!(world.list_again(), 0, "listing the same orders again causes no effects");
}
