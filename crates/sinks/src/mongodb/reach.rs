//! Checks a connection string that a catalog's row has chosen.
//!
//! The driver resolves names itself, and connects to every member that a replica set names. A server that the operator
//! has not approved must therefore use TLS, so that each member proves its name with a certificate.

use mongodb::options::{ClientOptions, Tls};
use tenure_document::{
    flow::{Reason, reason::Code, spec::database_hosts},
    host::{Host, Zone},
};
use tenure_net::reach::Reach;

pub(super) async fn check(url: &str, options: &ClientOptions, reach: &Reach) -> Result<(), Reason> {
    let approval = database_hosts(url).iter().map(|host| reach.approval(host)).min().flatten();
    if reach.is_unlimited() || approval > Some(Zone::Public) {
        return Ok(());
    }
    let is_encrypted = matches!(options.tls, Some(Tls::Enabled(_)));
    for host in options.hosts.iter().map(|host| Host::new(&host.to_string()).or_port(27017)) {
        let refused =
            |why: &dyn std::fmt::Display| Reason::new(Code::SinkUnreachable, format!("mongodb {host}: {why}"));
        let found = reach.addresses(&host.to_string(), is_encrypted).await.map_err(|why| refused(&why))?;
        if !is_encrypted
            && approval.is_none()
            && found.iter().any(|address| tenure_net::zone::zone_of(address.ip()) == Zone::Public)
        {
            return Err(refused(
                &"a server from a row needs tls=true, or `tenure catalog approve NAME --host HOST:PORT`",
            ));
        }
    }
    Ok(())
}
