//! The settings of the node on this machine. CLI commands read these settings in the same way as the node does. The
//! commands therefore need no options when run inside the node's container.

use std::path::PathBuf;

use clap::{Args as _, FromArgMatches as _};
use tenure_config::{LocalApiConfig, RawConfig};
use tenure_identity::{
    access::{Access, AccessRole},
    secret::{SecretSource, Secrets},
};

/// Reads a node's settings from the environment and the settings file. `file` takes the place of the usual file.
pub(super) fn settings(file: Option<PathBuf>) -> Result<RawConfig, String> {
    let up = super::without_empty_variables(RawConfig::augment_args(clap::Command::new("up")));
    let given = up.try_get_matches_from(["up"]).and_then(|found| RawConfig::from_arg_matches(&found));
    let mut given = given.map_err(|error| error.to_string())?;
    given.config = file.or(given.config);
    given.with_file().map_err(|problems| problems.join("; "))
}

/// The local node's API address and cluster secret.
pub(super) struct LocalNode {
    settings: LocalApiConfig,
    /// The cluster's secret, if this machine has it.
    pub(super) secrets: Option<Secrets>,
}

impl LocalNode {
    /// Reads the settings from the environment and the settings file.
    ///
    /// # Errors
    /// Returns a description of the invalid settings.
    pub(super) fn read() -> Result<LocalNode, String> {
        let settings = settings(None)?.local_api().map_err(|problems| problems.join("; "))?;
        let secrets =
            settings.secret.as_ref().map(SecretSource::read).transpose().map_err(|error| error.to_string())?;
        Ok(LocalNode { settings, secrets })
    }

    /// Returns the URL at which the node's API is reachable from this machine.
    pub(super) fn url(&self) -> String {
        let mut api = self.settings.api;
        if api.ip().is_unspecified() {
            api.set_ip([127, 0, 0, 1].into());
        }
        let protected = !self.settings.api.ip().is_loopback() && self.secrets.is_some() && !self.settings.insecure;
        format!("{}://{api}", if protected { "https" } else { "http" })
    }

    /// Creates short-lived API tokens for one request. There is one token for each cluster secret, because the node may
    /// not have loaded the newest secret yet.
    pub(super) fn token(&self) -> Option<String> {
        Access::internal(AccessRole::Admin, "command-line").tokens(self.secrets.as_ref()?).ok()
    }
}
