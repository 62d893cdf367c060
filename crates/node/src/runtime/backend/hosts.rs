//! Looks up the hosts that a catalog's rows have chosen, and applies their approvals.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt as _, stream};
use tenure_control::catalog::{HostApprovals, HostLocations, Listing, Survey};
use tenure_document::{
    catalog::{CatalogDocument, ListError},
    flow::Document,
    host::{Host, Zone},
    id::CatalogName,
};
use tenure_system::keyring::Keyring;

use super::ServerBackend;
use crate::backend::BackendError;

/// Timeout for all lookups of one read. A host that is not found by then can be reached only at a public address.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent lookups, which leaves some of the node's lookups to its flows.
const MAX_LOOKUPS: usize = 128;

/// Maximum number of hosts that the preview of a new catalog names.
const MAX_NAMED_HOSTS: usize = 100;

/// Describes the private hosts, and those with credentials, that creating a catalog would approve.
pub(super) fn first_hosts(survey: &Survey) -> Option<String> {
    let all = survey.documents().flat_map(|flow| &flow.row_hosts);
    let hosts = BTreeSet::from_iter(
        all.filter(|it| it.approved > Some(Zone::Public) || it.credentials.is_some()).map(|it| &it.host),
    );
    let named = Vec::from_iter(hosts.iter().take(MAX_NAMED_HOSTS).map(|host| host.to_string())).join(", ");
    let more = if hosts.len() > MAX_NAMED_HOSTS {
        format!(" and {} more", hosts.len() - MAX_NAMED_HOSTS)
    } else {
        String::new()
    };
    (!hosts.is_empty()).then(|| format!("creating the catalog approves these hosts: {named}{more}"))
}

impl ServerBackend {
    /// Reads a catalog's list. A row is bad if it needs an approval that it does not have.
    pub(in crate::runtime) async fn list(
        &self,
        catalog: CatalogDocument,
        keyring: &Keyring,
        keeps_plain: bool,
    ) -> Result<Listing, ListError> {
        let name = catalog.catalog.clone();
        let mut listing = self.lister.list(catalog, keyring, keeps_plain).await?;
        if listing.rows().any(|row| !row.row_hosts.is_empty()) {
            let approvals = HostApprovals::of(self.read_model.snapshot().records(), &name);
            let unknown = approvals.unknown(listing.rows());
            let locations = self.locate(unknown).await;
            listing.approve_hosts(&approvals, &locations, self.read_model.snapshot().records());
        }
        Ok(listing)
    }

    /// Applies the approvals to the flows of a row that is being tried.
    pub(super) async fn approve_trial(&self, name: &CatalogName, flows: &mut [Document]) -> Result<(), BackendError> {
        let approvals = HostApprovals::of(self.read_model.snapshot().records(), name).for_trial();
        let unknown = approvals.unknown(flows.iter());
        let (locations, snapshot) = (self.locate(unknown).await, self.read_model.snapshot());
        let applied = flows.iter_mut().try_for_each(|flow| approvals.apply(flow, &locations, snapshot.records()));
        applied.map_err(|row| BackendError::Invalid(row.why))
    }

    /// Returns the kind of address for which each pattern is approved: the kind that it has now. A name that this server
    /// cannot resolve is taken for a private one.
    pub(super) async fn zones(&self, patterns: &[Host]) -> Vec<(Host, Zone)> {
        let locations = self.locate(patterns.iter().filter(|it| !it.is_domain()).cloned().collect()).await;
        let unknown = |host: &Host| if host.is_domain() { Zone::Public } else { Zone::Private };
        let zone = |host: &Host| locations.get(host).map_or_else(|| unknown(host), |it| it.zone);
        patterns.iter().map(|host| (host.clone(), zone(host))).collect()
    }

    async fn locate(&self, hosts: BTreeSet<Host>) -> HostLocations {
        let mut found = HostLocations::new();
        // Addresses need no lookup, so they must not wait for names.
        let (addresses, names): (Vec<_>, Vec<_>) = hosts.into_iter().partition(|host| host.ip().is_some());
        let mut lookups = stream::iter(addresses.into_iter().chain(names))
            .map(|host| async move { self.lister.rows.locate(&host).await.map(|location| (host, location)) })
            .buffer_unordered(MAX_LOOKUPS);
        let all = async {
            while let Some(location) = lookups.next().await {
                found.extend(location);
            }
        };
        self.world.timeout(LOOKUP_TIMEOUT, all).await;
        found
    }
}
