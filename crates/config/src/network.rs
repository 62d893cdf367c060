//! A network in the setting `reach`.

use std::{net::IpAddr, str::FromStr};

use ipnet::IpNet;
use serde::Deserialize;
use tenure_document::parse_error::ParseError;

/// A network such as `10.8.0.0/16`, or a single IP address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct Network(pub IpNet);

impl FromStr for Network {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Network, ParseError> {
        let network = text.trim().parse().or_else(|_| text.trim().parse::<IpAddr>().map(IpNet::from));
        network.map(Network).map_err(|_| {
            ParseError(format!(
                "{text:?} is not a network such as 10.8.0.0/16; to allow a host's name, use `tenure catalog approve`"
            ))
        })
    }
}

impl TryFrom<String> for Network {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Network, ParseError> {
        text.parse()
    }
}
