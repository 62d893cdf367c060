//! A node's settings. In order of precedence, they come from flags, `TENURE_*` environment variables, `tenure.toml` and
//! defaults. [`RawConfig`] holds them as given, and [`Config`] after validation.

mod advertise;
mod director;
mod dps;
mod ecs;
mod file;
pub mod identify;
mod name;
mod network;
mod node;
mod notify;
mod raw;
mod size;
mod store;
mod values;

pub use self::{
    advertise::{AdvertiseConfig, HealthProbe, RawAdvertise, ServiceCheck},
    director::{DEFAULT_DIRECTOR_ADDRESS, DirectorConfig, RawDirector},
    dps::{
        AssetSecrets, DEFAULT_SOURCE_TYPES, DpsConfig, DpsProxy, FixedHeader, HTTP_DATA_PROFILES, IncomingCredentials,
        OAuth2Client, OfferedOAuth2, OutgoingCredentials, RawDps, RegisterConfig, SignalingApi, TokenSettings,
        TrustedIssuer,
    },
    network::Network,
    node::{Config, LocalApiConfig, LocalDpsConfig},
    notify::NotifySettings,
    raw::{RawConfig, RawExec},
    size::ByteSize,
    store::{DatabaseKind, DynamoDbStore, JournalDatabase, PostgresStore, StoreKind, schema},
    values::{LogFormat, Role},
};

#[cfg(test)]
mod tests;
