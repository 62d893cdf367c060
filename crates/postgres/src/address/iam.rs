//! `aws_iam=true`: logging in to Amazon RDS with a token that is signed with the node's AWS credentials.

use tenure_aws::{Environment, Provider, Signer, rds};
use tokio::task::spawn_blocking;

use super::{Host, HostKind, conninfo::ConnectionParameters};

/// The user and region that IAM tokens are signed for.
pub(super) struct Iam {
    user: String,
    /// The value of the `aws_region` parameter.
    region: Option<String>,
}

impl Iam {
    /// Reads the IAM settings from the connection string. Returns `None` if it does not enable IAM authentication.
    pub(super) fn configured(given: &ConnectionParameters, hosts: &[Host]) -> Result<Option<Iam>, String> {
        let region = given.get("aws_region").map(str::to_owned);
        if given.one_of("aws_iam", &[("true", true), ("false", false)])? != Some(true) {
            return if region.is_some() { Err("aws_region needs aws_iam=true".to_owned()) } else { Ok(None) };
        }
        if given.password.is_some() || given.get("passfile").is_some() {
            return Err("aws_iam=true replaces the password; remove the password or passfile".to_owned());
        }
        if hosts.iter().any(|host| matches!(host.at, HostKind::Socket(_))) {
            return Err("aws_iam=true needs TLS, which a Unix socket does not have; name a host".to_owned());
        }
        let user = given.get("user").ok_or("aws_iam=true needs a user, as in postgres://USER@HOST/DATABASE")?;
        Ok(Some(Iam { user: user.to_owned(), region }))
    }

    /// Signs a new token for each host, in the order of `hosts`.
    pub(super) async fn tokens(&self, hosts: &[Host]) -> Result<(Vec<String>, Signer), String> {
        let region = |host: &Host| self.region.clone().or_else(|| rds::region_of_host(&host.name));
        let configured: Vec<Option<String>> = hosts.iter().map(region).collect();
        // This blocks, because the AWS profile and the certificate authorities are read from files.
        let (provider, regions) = spawn_blocking(move || {
            let environment = Environment::of_this_process();
            let regions = configured.iter().map(|region| environment.region(region.as_deref()));
            (Provider::shared(), regions.collect::<Result<Vec<_>, _>>())
        })
        .await
        .map_err(|error| error.to_string())?;
        let regions = regions.map_err(|error| format!("{error} (or set aws_region in the connection string)"))?;
        let signer = provider.or_region(&regions[0]).signer().await.map_err(|error| error.to_string())?;
        let token = |(host, region): (&Host, &String)| rds::token(&host.name, host.port, &self.user, region, &signer);
        let tokens: Result<_, _> = hosts.iter().zip(&regions).map(token).collect();
        Ok((tokens.map_err(|error| error.to_string())?, signer))
    }
}
