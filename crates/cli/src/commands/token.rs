//! `tenure token`: creates and revokes API tokens.

mod compat;
mod revocations;

use std::collections::BTreeMap;

use clap::Args;
use tenure_config::AdvertiseConfig;
use tenure_director_rules::Prefix;
use tenure_document::id::ServiceName;
use tenure_identity::{
    access::{Access, AccessRole, Origin, day, is_name, unix_ms},
    authority,
    derive::IdentityError,
};

use super::{ClientOptions, failure::Failure, local_node::LocalNode, show, with_client};

/// Maximum number of days for which a token is valid.
const MAX_DAYS: u64 = 3650;

pub(super) const EXAMPLES: &str = "\
Examples:
  Create a read-only token that is valid for 30 days:
    tenure token ci --read-only --days 30

  Create a token that shows only one customer's flows:
    tenure token acme --read-only --label customer=acme

  Create a token for a service that advertises itself to directors:
    tenure token files-eu --serves /data/eu

  Revoke all tokens named ci, and create a replacement:
    tenure token ci --revoke
    tenure token ci --read-only

  Use a token with `tenure` on another machine:
    export TENURE_SERVER=https://10.0.1.7:7070 TENURE_TOKEN=...

  Use a token with curl:
    tenure token --ca > tenure.pem
    curl --cacert tenure.pem -H \"Authorization: Bearer $TENURE_TOKEN\" https://10.0.1.7:7070/v1/flows

Tokens are signed with the cluster's secret, which this command reads from TENURE_SECRET, from the
file in TENURE_SECRET_FILE, or as tenure.toml specifies. Revoking a token needs only access to
the API.";

/// The arguments of `tenure token`.
#[derive(Args)]
pub(super) struct Token {
    /// The name of the person or program that will use the token. It is logged with every change made with the token.
    /// Up to 63 letters, digits, - and _.
    #[arg(required_unless_present_any = ["ca", "revoked"])]
    name: Option<String>,
    /// Allow the token to read, but not to change anything.
    #[arg(long)]
    read_only: bool,
    /// With --read-only: show only the flows that have this label, and nothing else about the cluster. If repeated, a
    /// flow must have all of the labels.
    #[arg(long = "label", short = 'l', value_name = "K=V", value_parser = label, requires = "read_only")]
    labels: Vec<(String, String)>,
    /// Create a token that can only advertise the service NAME to directors. The service may serve only this path and
    /// the paths below it. Can be repeated.
    #[arg(long, value_name = "PATH", value_parser = Prefix::new, conflicts_with_all = ["read_only", "ca"])]
    serves: Vec<Prefix>,
    /// Number of days for which the token is valid, from 1 to 3650.
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u64).range(1..=MAX_DAYS))]
    days: u64,
    /// Print the cluster's CA certificate instead of a token, for clients such as curl that need it as a file.
    #[arg(long, conflicts_with_all = ["name", "read_only", "days"])]
    ca: bool,
    /// Revoke all existing tokens that have this name. A token that is created afterwards is valid.
    #[arg(long, conflicts_with_all = ["read_only", "serves", "days", "ca"])]
    revoke: bool,
    /// Remove this name from the list of revocations. Its tokens are valid again, unless they have expired.
    #[arg(long, conflicts_with_all = ["read_only", "serves", "days", "ca", "revoke"])]
    reinstate: bool,
    /// List the revocations.
    #[arg(long, conflicts_with_all = ["name", "read_only", "serves", "days", "ca", "revoke", "reinstate"])]
    revoked: bool,
}

/// Signs the token with which a service advertises itself to the directors on this machine, if it has their secret.
pub(super) fn for_local_service(config: &AdvertiseConfig) -> Option<String> {
    let paths = Vec::from_iter(config.ad.serves.iter().cloned());
    Access::to_advertise(&config.name, &paths, day(MAX_DAYS)).tokens(&LocalNode::read().ok()?.secrets?).ok()
}

fn label(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=').filter(|(key, _)| !key.is_empty()) {
        // In a list of labels, a backslash escapes the comma that follows it.
        Some((_, value)) if value.ends_with('\\') => Err("the value must not end with a backslash"),
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => Err("a label has the form key=value, such as customer=acme"),
    }
}

impl Token {
    pub(super) fn run(&self, options: &ClientOptions) -> Result<(), Failure> {
        match &self.name {
            Some(name) if self.revoke => with_client(options, async |client| revocations::revoke(client, name).await),
            Some(name) if self.reinstate => {
                with_client(options, async |client| revocations::reinstate(client, name).await)
            }
            None if self.revoked => with_client(options, revocations::list),
            Some(_) | None => self.create(),
        }
    }

    fn create(&self) -> Result<(), Failure> {
        let secrets = LocalNode::read().map_err(Failure::Usage)?.secrets.ok_or_else(|| {
            Failure::Usage(
                "no cluster secret found; set TENURE_SECRET or TENURE_SECRET_FILE to the same value as on the cluster's nodes"
                    .to_owned(),
            )
        })?;
        let broken = |error: IdentityError| Failure::failed(error.to_string());
        let Some(name) = self.name.as_ref().filter(|_| !self.ca) else {
            return show::line(authority::certificates(&secrets).map_err(broken)?.trim_end());
        };
        if !self.serves.is_empty() {
            let service = ServiceName::new(name).map_err(|wrong| Failure::Usage(wrong.to_string()))?;
            return show::line(
                Access::to_advertise(&service, &self.serves, day(self.days)).token(&secrets).map_err(broken)?,
            );
        }
        if !is_name(name) {
            let why = format!("{name:?} is not a valid token name; use up to 63 letters, digits, - and _");
            return Err(Failure::Usage(why));
        }
        let role = if self.read_only { AccessRole::Read } else { AccessRole::Admin };
        let labels = BTreeMap::from_iter(self.labels.iter().cloned());
        if self.labels.iter().any(|(key, value)| labels[key] != *value) {
            return Err(Failure::Usage(
                "a flow must have all labels of the token, so give each key only one value".to_owned(),
            ));
        }
        let access =
            Access { labels, origin: Origin::CreatedAt(unix_ms()), ..Access::new(role, name.clone(), day(self.days)) };
        show::line(access.token(&secrets).map_err(broken)?)
    }
}
