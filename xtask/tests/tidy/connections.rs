//! A catalog's row or an upstream may choose the address of a connector, so every connection must pass `Reach`.

use crate::rule::Rule;

const CONNECTORS: [&str; 4] = ["crates/sources/src/", "crates/sinks/src/", "crates/dataspace/src/", "crates/net/src/"];

#[test]
fn connectors_open_sockets_only_through_dial() {
    let advice = "connect with `tenure_net::dial` or a `Route`; give a driver only the result of `Reach::addresses`";
    let words = [
        "Stream::connect",
        "tcp::connect(",
        "TcpSocket",
        "UdpSocket",
        "reqwest",
        "Conn::new",
        "Client::with_",
        "Client::builder",
    ];
    // Each of these files checks its addresses first. The endpoint of an `s3` sink cannot come from a row.
    let checked = [
        "crates/net/src/dial.rs",
        "crates/net/src/probe.rs",
        "crates/sinks/src/mongodb/address.rs",
        "crates/sinks/src/mysql/session.rs",
    ];
    Rule::within(&CONNECTORS).except(&checked).refuse(&words.map(|word| (word, advice)));
}

#[test]
fn only_addresses_that_the_operator_has_written_are_unlimited() {
    let written = [
        "crates/net/src/reach.rs",
        // A proxy, and the endpoint of an OAuth 2.0 login.
        "crates/net/src/proxy.rs",
        "crates/sources/src/opener.rs",
        // The control plane in the settings.
        "crates/dataspace/src/client.rs",
        // The databases of lists and of `tenure verify`.
        "crates/sinks/src/mongodb/address.rs",
        "crates/sinks/src/mysql/address.rs",
    ];
    Rule::within(&CONNECTORS).except(&written).refuse(&[("Reach::anywhere", "use `Reach::of_flow`")]);
}
