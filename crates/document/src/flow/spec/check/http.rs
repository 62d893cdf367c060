//! Validates the HTTP settings that several connectors have in common.

use crate::flow::spec::problems::ProblemList;

pub(in crate::flow::spec) fn check_method(
    path: &str,
    method: Option<&str>,
    allowed: &[&str],
    problems: &mut ProblemList,
) {
    if let Some(method) = method.filter(|method| !allowed.iter().any(|it| it.eq_ignore_ascii_case(method))) {
        problems.add(path, format!("{method:?} is not supported; use one of {}", allowed.join(", ")));
    }
}

pub(in crate::flow::spec) fn check_reach(path: &str, networks: Option<&[String]>, problems: &mut ProblemList) {
    for network in networks.into_iter().flatten().filter(|network| !is_network(network)) {
        problems.add(path, format!("{network:?} is not a network such as 10.0.0.0/8"));
    }
}

/// True if `name` is a token, which is what HTTP requires of a header's name.
pub(in crate::flow::spec) fn is_header_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

fn is_network(text: &str) -> bool {
    let parts = text
        .split_once('/')
        .and_then(|(address, bits)| address.parse::<core::net::IpAddr>().ok().zip(bits.parse::<u8>().ok()));
    parts.is_some_and(|(address, bits)| bits <= if address.is_ipv4() { 32 } else { 128 })
}
