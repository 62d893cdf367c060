//! The node on this machine: commands read its settings as it does, so that in a container there is nothing to say.

use clap::{Args as _, FromArgMatches as _};

use crate::{
    config::{OwnApi, RawConfig},
    identity::{
        access::{Access, AccessRole, day},
        secret::{SecretSource, Secrets},
    },
};

/// What a command needs to know of it.
pub(super) struct Own {
    settings: OwnApi,
    /// The cluster's secret, if this machine has it.
    pub(super) secrets: Option<Secrets>,
}

impl Own {
    /// From variables and the file.
    ///
    /// # Errors
    /// What is wrong with them.
    pub(super) fn read() -> Result<Own, String> {
        let up = super::without_empty_variables(RawConfig::augment_args(clap::Command::new("up")));
        let given = up.try_get_matches_from(["up"]).and_then(|found| RawConfig::from_arg_matches(&found));
        let given = given.map_err(|error| error.to_string())?;
        let settings = given.with_file().and_then(RawConfig::own_api).map_err(|complaints| complaints.join("; "))?;
        let secrets = settings.secret.as_ref().map(SecretSource::read).transpose()?;
        Ok(Own { settings, secrets })
    }

    /// Where its API is called from here.
    pub(super) fn url(&self) -> String {
        let mut api = self.settings.api;
        if api.ip().is_unspecified() {
            api.set_ip([127, 0, 0, 1].into());
        }
        let protected = !self.settings.api.ip().is_loopback() && self.secrets.is_some() && !self.settings.insecure;
        format!("{}://{api}", if protected { "https" } else { "http" })
    }

    /// Tokens for one command: the node may not have heard of a new secret yet, nor agree on the day.
    pub(super) fn token(&self) -> Option<String> {
        let access = Access { role: AccessRole::Admin, name: "command-line".to_owned(), until: day(1) };
        access.tokens(self.secrets.as_ref()?).ok()
    }
}
