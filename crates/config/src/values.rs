//! The values and defaults that several groups of settings share.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use clap::ValueEnum;
use serde::Deserialize;

/// The role of a node in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Keeps the store (the cluster's state) and runs flows.
    All,
    /// Keeps the store, but runs no flows.
    Server,
    /// Only runs flows. It accesses the store through a server, and does not count towards quorum.
    Worker,
}

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The default listen address of the HTTP API.
pub(crate) const DEFAULT_API_ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 7070));

/// The default data directory.
pub(crate) const DEFAULT_DATA_DIR: &str = "./tenure-data";

/// The default log filter. It silences the Raft library, whose messages are of no use to operators.
const DEFAULT_LOG_FILTER: &str = "info,openraft=off";

pub(crate) fn address(
    setting: &str,
    given: Option<&str>,
    default: SocketAddr,
    problems: &mut Vec<String>,
) -> SocketAddr {
    let Some(given) = given else { return default };
    // Accept `localhost` for convenience, but no other host name. Otherwise a DNS record would determine the listen
    // address, and with it which machines can reach this node.
    let Ok(address) = given.replace("localhost:", "127.0.0.1:").parse::<SocketAddr>() else {
        problems.push(format!("{setting}: {given:?} is not an address such as {default}"));
        return default;
    };
    address
}

/// Validates the log filter, or returns the default filter.
pub(crate) fn log_filter(given: Option<String>) -> Result<String, String> {
    let log = given.map_or_else(|| DEFAULT_LOG_FILTER.to_owned(), |log| levels(&log));
    match tracing_subscriber::EnvFilter::try_new(&log) {
        Ok(_) => Ok(log),
        Err(error) => Err(format!("log: {log:?} is not a filter such as info or tenure=debug: {error}")),
    }
}

/// Replaces the level `warning` with `warn` in a log filter. The filter parser would otherwise treat `warning` as a
/// module name, and nothing would be logged.
fn levels(filter: &str) -> String {
    let directive = |text: &str| {
        let (target, level) = text.split_at(text.rfind('=').map_or(0, |at| at + 1));
        if level.trim().eq_ignore_ascii_case("warning") { format!("{target}warn") } else { text.to_owned() }
    };
    filter.split(',').map(directive).collect::<Vec<_>>().join(",")
}
