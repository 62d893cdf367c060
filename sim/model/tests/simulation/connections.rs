//! The second connection of a flow with `continuity`.

use tenure_model::{
    connections::{ConnectionProtocol, MUTATIONS},
    explore,
};

#[test]
fn a_second_connection_keeps_one_writer_and_ends_with_a_stop() {
    let found = explore::all(ConnectionProtocol::Complete);
    println!("{found}");
    assert!(found.is_good());
}

#[test]
fn each_rule_is_necessary() {
    for (protocol, property) in MUTATIONS {
        let found = explore::until_breaks(protocol, property);
        assert!(found.broken.iter().any(|(name, _)| *name == property), "{protocol:?}: {found}");
    }
}
