//! `tenure token`: with what people and programs call the API from other machines.

use clap::Args;
use tenure_core::{director::Prefix, id::ServiceName};

use super::{failure::Failure, own::Own, show};
use crate::identity::{
    access::{Access, AccessRole, day, is_name},
    authority,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure token ci --read-only --days 30
  tenure token files-eu --serves /data/eu                       for a service that advertises to directors
  export TENURE_SERVER=https://10.0.1.7:7070 TENURE_TOKEN=...   all that `tenure` needs elsewhere
  tenure token --ca > tenure.pem
  curl --cacert tenure.pem -H \"Authorization: Bearer $TENURE_TOKEN\" https://10.0.1.7:7070/v1/flows

It is signed with the cluster's secret and stored nowhere, so run this where a node runs. To take tokens back,
change the secret.";

/// What the token is for.
#[derive(Args)]
pub(super) struct Token {
    /// Who will use it; the log has the name beside each change.
    #[arg(required_unless_present = "ca")]
    name: Option<String>,
    /// It may look, and change nothing.
    #[arg(long)]
    read_only: bool,
    /// It may advertise the service NAME to directors, with this path and those below it, and do nothing else.
    #[arg(long, value_name = "PATH", value_parser = Prefix::new, conflicts_with_all = ["read_only", "ca"])]
    serves: Vec<Prefix>,
    /// For how many days it counts.
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u64).range(1..=3650))]
    days: u64,
    /// Print the cluster's certificate authority instead, for programs that want a file.
    #[arg(long, conflicts_with_all = ["name", "read_only", "days"])]
    ca: bool,
}

impl Token {
    pub(super) fn run(&self) -> Result<(), Failure> {
        let secrets = Own::read().map_err(Failure::Usage)?.secrets.ok_or_else(|| {
            Failure::Usage(
                "no secret of a cluster is here: run this with the TENURE_SECRET that its nodes have".to_owned(),
            )
        })?;
        let broken = |error: authority::Broken| Failure::failed(error.to_string());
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
            let why = format!("{name:?} is no name for a token: give up to 63 letters, digits, - and _");
            return Err(Failure::Usage(why));
        }
        let role = if self.read_only { AccessRole::Read } else { AccessRole::Admin };
        let access = Access { role, name: name.clone(), until: day(self.days) };
        show::line(access.token(&secrets).map_err(broken)?)
    }
}
