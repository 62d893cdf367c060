//! The stop of a pull transfer that gateways serve.

use tenure_model::{
    explore,
    gateway::{GatewayProtocol, STOP_HOLDS},
};

#[test]
fn a_confirmed_stop_holds_despite_stale_views_late_reports_and_new_sessions() {
    let found = explore::all(GatewayProtocol::Complete);
    println!("{found}");
    assert!(found.is_good());
}

#[test]
fn removing_any_rule_of_the_gateway_protocol_serves_a_stopped_transfer() {
    use GatewayProtocol::{FormerSession, NoRegistration, NoValidity, NoWait};
    for protocol in [NoWait, NoValidity, NoRegistration, FormerSession] {
        let found = explore::until_breaks(protocol, STOP_HOLDS);
        assert!(!found.broken.is_empty(), "{protocol:?}: {found}");
    }
}
