//! Decides whether a row may use the hosts that it has chosen.
//!
//! A row needs the operator's approval for a private host, and for any host that would get the operator's credentials.
//! The hosts of a new catalog's first list are approved. Each flow then keeps the approvals of its own hosts, so a
//! catalog can have any number of them. The node of a flow checks the address again at each connection.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{
    catalog::BadRow,
    flow::{
        Document,
        spec::{CredentialUse, RowHost},
    },
    host::{Host, HostLocation, Zone},
    id::CatalogName,
};

use super::Listing;
use crate::cluster_state::ClusterState;

/// The results of lookups. A host that is absent was not found.
pub type HostLocations = BTreeMap<Host, HostLocation>;

/// The hosts that the rows of one catalog may use.
#[derive(Debug)]
pub struct HostApprovals {
    catalog: CatalogName,
    /// The hosts of the existing flows, with their approval.
    known: BTreeMap<Host, Approval>,
    /// The patterns of `tenure catalog approve --host`.
    named: BTreeMap<Host, Zone>,
    /// Those of `named` that are domains.
    domains: Vec<Host>,
    rows: RowOrigin,
    /// The ports on which the cluster's nodes listen.
    own_ports: BTreeSet<u16>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RowOrigin {
    FirstList,
    LaterList,
    /// The row is in no list, and its ID gives it no claim to an existing flow.
    Trial,
}

/// What a host is approved for. The default is a host that has needed no approval.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Approval {
    zone: Option<Zone>,
    /// A host that got only a row's own key must not get the operator's when the row selects another template.
    credentials: Option<CredentialUse>,
    is_assumed: bool,
}

impl Approval {
    fn of(host: &RowHost) -> Approval {
        Approval { zone: host.approved, credentials: host.approved.and(host.credentials), is_assumed: host.is_assumed }
    }

    fn granted(zone: Zone) -> Approval {
        Approval { zone: Some(zone), credentials: Some(CredentialUse::WithoutTls), is_assumed: false }
    }

    fn or(self, other: Approval) -> Approval {
        let wider = if (other.zone, !other.is_assumed) > (self.zone, !self.is_assumed) { other } else { self };
        Approval { credentials: self.credentials.max(other.credentials), ..wider }
    }
}

impl HostApprovals {
    /// Collects the approvals of a catalog.
    pub fn of(state: &ClusterState, catalog: &CatalogName) -> HostApprovals {
        let own =
            state.flows.values().filter(|flow| state.owner_of(&flow.value).is_some_and(|it| it.catalog == *catalog));
        let mut known = BTreeMap::<Host, Approval>::new();
        for used in own.flat_map(|flow| &flow.value.document.row_hosts) {
            let approval = known.entry(used.host.clone()).or_default();
            *approval = approval.or(Approval::of(used));
        }
        let sync = state.syncs.get(catalog).map(|sync| &sync.value);
        let named = BTreeMap::from_iter(sync.into_iter().flat_map(|sync| sync.approved_hosts.clone()));
        let is_first = sync.map_or(!state.catalogs.contains_key(catalog), |sync| !sync.has_first_hosts);
        let addresses = state.nodes.values().flat_map(|node| node.value.peer.iter().chain([&node.value.api]));
        HostApprovals {
            catalog: catalog.clone(),
            known,
            domains: named.keys().filter(|pattern| pattern.is_domain()).cloned().collect(),
            named,
            rows: if is_first { RowOrigin::FirstList } else { RowOrigin::LaterList },
            own_ports: addresses.filter_map(|address| Host::new(address).port()).collect(),
        }
    }

    /// Returns the approved patterns, and then the approved hosts of flows.
    pub fn approved(&self) -> impl Iterator<Item = &Host> {
        let used = self.known.iter().filter(|(host, it)| it.zone.is_some() && !self.named.contains_key(host));
        self.named.keys().chain(used.map(|(host, _)| host))
    }

    /// Returns the approvals for a row that is only being tried.
    #[must_use]
    pub fn for_trial(self) -> HostApprovals {
        HostApprovals { rows: RowOrigin::Trial, ..self }
    }

    /// Returns the hosts of `rows` that must be looked up before [`HostApprovals::apply`].
    pub fn unknown<'d>(&self, rows: impl Iterator<Item = &'d Document>) -> BTreeSet<Host> {
        let is_known = |it: &RowHost| {
            self.known.get(&it.host).is_some_and(|known| !known.is_assumed && known.credentials >= it.credentials)
        };
        let hosts = rows.flat_map(|row| &row.row_hosts).filter(|it| !is_known(it));
        BTreeSet::from_iter(hosts.map(|it| &it.host)).into_iter().cloned().collect()
    }

    /// Adds the approvals to the hosts of a row's flow.
    ///
    /// # Errors
    /// Fails if the row needs an approval that it does not have.
    pub fn apply(&self, row: &mut Document, locations: &HostLocations, state: &ClusterState) -> Result<(), BadRow> {
        let existing = state.flows.get(&row.id).filter(|_| self.rows != RowOrigin::Trial).map(|it| &*it.value.document);
        let approvals = row.row_hosts.iter().map(|it| self.judge(it, row, existing, locations.get(&it.host)));
        let approvals: Vec<_> = approvals.collect::<Result<_, _>>().map_err(|why| BadRow::of(row.id.clone(), why))?;
        for (host, approval) in row.row_hosts.iter_mut().zip(approvals) {
            (host.approved, host.is_assumed) = (approval.zone, approval.is_assumed);
        }
        Ok(())
    }

    /// `existing` is the flow with the row's ID, which may still belong to another catalog.
    fn judge(
        &self,
        chosen: &RowHost,
        row: &Document,
        existing: Option<&Document>,
        location: Option<&HostLocation>,
    ) -> Result<Approval, String> {
        let RowHost { field, host, credentials, .. } = chosen;
        // Where a document lists its networks, only the flow's node compares addresses with them.
        let zone = if row.lists_networks_for(field) { Some(Zone::Public) } else { location.map(|it| it.zone) };
        let is_private = zone > Some(Zone::Public);
        let is_cluster_port = host.port().is_some_and(|port| self.own_ports.contains(&port));
        let is_own = is_private && (is_cluster_port || location.is_some_and(|it| it.is_own_port));
        let is_implicit = !is_own && zone != Some(Zone::LinkLocal);

        let kept = existing.iter().flat_map(|it| &it.row_hosts).filter(|it| it.host == *host).map(Approval::of);
        let mut approval = kept.fold(self.known.get(host).copied().unwrap_or_default(), Approval::or);
        if approval.is_assumed && zone.is_some() && is_implicit {
            approval = Approval { zone, is_assumed: false, ..approval };
        }
        // An operator or an earlier release has stored this flow, so its hosts count as approved.
        let earlier = existing.filter(|it| it.row_hosts.is_empty());
        let is_used = || earlier.is_some_and(|it| it.names_host(host) || it.is_written_like(row));
        if is_implicit && (self.rows == RowOrigin::FirstList || is_used()) {
            approval = match (approval.zone.or(zone), earlier) {
                (Some(zone), _) => Approval { is_assumed: approval.is_assumed, ..Approval::granted(zone) },
                // The flow's node may be able to resolve a name that this server cannot.
                (None, Some(_)) => Approval { is_assumed: true, ..Approval::granted(Zone::Private) },
                (None, None) => Approval::granted(Zone::Public),
            };
        }
        let approval = self.named(chosen, is_own).map(Approval::granted).fold(approval, Approval::or);

        let is_in_reach = is_private && !is_own && location.is_some_and(|it| it.is_allowed);
        let of_address = match zone {
            Some(_) if is_own && zone > approval.zone => Some("is a port of Tenure itself".to_owned()),
            Some(zone) if is_private && Some(zone) > approval.zone && !is_in_reach => {
                Some(format!("has a {zone} address"))
            }
            Some(_) | None => None,
        };
        let of_credentials = credentials.filter(|_| *credentials > approval.credentials).map(|how| match how {
            CredentialUse::Usual => "would receive credentials that are not the row's own",
            CredentialUse::WithoutTls => "would receive credentials that are not the row's own, without TLS",
        });
        let problem = match (of_address, of_credentials) {
            (None, None) => return Ok(approval),
            // The flow must not record an approval, which would then cover credentials.
            (None, Some(_)) if is_in_reach && host.ip().is_some() => return Ok(Approval::default()),
            (address, credentials) => Vec::from_iter(address.as_deref().into_iter().chain(credentials)).join(", and "),
        };
        Err(match host.is_well_formed() {
            true => format!(
                "{host} {problem}; if you trust it, run `tenure catalog approve {} --host {host}`",
                self.catalog
            ),
            false => format!("{:?} is not a valid host, and {problem}", host.name()),
        })
    }

    /// Returns the zone of each pattern that applies. An approval restarts a flow, so a domain applies only if needed.
    fn named(&self, RowHost { host, credentials, .. }: &RowHost, is_own: bool) -> impl Iterator<Item = Zone> {
        let all_ports = (!is_own && !self.named.is_empty()).then(|| self.named.get(&Host::new(host.name()))).flatten();
        let domains = self
            .domains
            .iter()
            .filter(move |domain| *credentials == Some(CredentialUse::Usual) && domain.includes(host));
        self.named.get(host).into_iter().chain(all_ports).chain(domains.map(|domain| &self.named[domain])).copied()
    }
}

impl Listing {
    /// Returns the flows of the good rows, before `split` divides them.
    pub fn rows(&self) -> impl Iterator<Item = &Document> {
        self.good.values().map(|row| &**row)
    }

    /// Adds the approvals to each good row, and makes a row bad if it lacks one.
    pub fn approve_hosts(&mut self, approvals: &HostApprovals, locations: &HostLocations, state: &ClusterState) {
        let held =
            Vec::from_iter(self.good.values_mut().filter_map(|row| approvals.apply(row, locations, state).err()));
        for row in held {
            row.flow.iter().for_each(|id| drop(self.good.remove(id)));
            self.add(Err(row));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use tenure_document::{flow::spec::HostField, id::Revision};

    use super::*;
    use crate::{cluster_state::Stored, store_entry::Flow};

    fn written(host: &str) -> Document {
        let flow = json!({ "id": "a", "source": { "tcp": { "address": host } }, "codec": { "lines": {} }, "sink": { "stdout": {} } });
        serde_json::from_value(flow).unwrap()
    }

    /// A host gets credentials if it ends with `!`, and without TLS if it ends with `!!`.
    fn credentials(host: &str) -> Option<CredentialUse> {
        [None, Some(CredentialUse::Usual), Some(CredentialUse::WithoutTls)][host.matches('!').count()]
    }

    fn later_list(known: &[(&str, Option<Zone>)], named: &[(&str, Zone)]) -> HostApprovals {
        let approval = |(host, zone): &(&str, _)| {
            (
                Host::new(host.trim_end_matches('!')),
                Approval { zone: *zone, credentials: credentials(host), is_assumed: false },
            )
        };
        let named = BTreeMap::from_iter(named.iter().map(|(host, zone)| (Host::new(host), *zone)));
        HostApprovals {
            catalog: CatalogName::new("c").unwrap(),
            known: known.iter().map(approval).collect(),
            domains: named.keys().filter(|it| it.is_domain()).cloned().collect(),
            named,
            rows: RowOrigin::LaterList,
            own_ports: [7070].into(),
        }
    }

    /// Judges a row. The network 10.8.0.0/16 is in reach.
    fn judge(approvals: &HostApprovals, host: &str, earlier: Option<&str>) -> Result<Option<Zone>, String> {
        let (credentials, host) = (credentials(host), host.trim_end_matches('!'));
        let row_hosts = [RowHost {
            field: HostField::Source,
            host: Host::new(host),
            credentials,
            approved: None,
            is_assumed: false,
        }];
        let mut row = Document { row_hosts: row_hosts.into(), ..written(host) };
        let locate = |host: Host| {
            let (zone, is_allowed) = match host.name() {
                "unknown" => return None,
                "10.8.0.1" | "vpn" => (Zone::Private, true),
                "10.0.0.1" | "inside.vendor" => (Zone::Private, false),
                "127.0.0.1" => (Zone::Loopback, false),
                "169.254.169.254" => (Zone::LinkLocal, false),
                _ => (Zone::Public, true),
            };
            Some((host, HostLocation { zone, is_allowed, is_own_port: false }))
        };
        let locations = approvals.unknown([&row].into_iter()).into_iter().filter_map(locate).collect();
        let mut state = ClusterState::default();
        state
            .flows
            .extend(earlier.map(|it| (row.id.clone(), Stored::fresh(Arc::new(Flow::new(written(it))), Revision(1)))));
        approvals.apply(&mut row, &locations, &state).map_err(|bad| bad.why)?;
        Ok(row.row_hosts[0].approved)
    }

    #[test]
    fn the_first_list_approves_its_hosts_except_for_metadata_addresses_and_tenures_own_ports() {
        let first = HostApprovals { rows: RowOrigin::FirstList, ..later_list(&[], &[]) };
        assert_eq!(judge(&first, "127.0.0.1:9001", None), Ok(Some(Zone::Loopback)));
        assert_eq!(judge(&first, "public:7070!", None), Ok(Some(Zone::Public)));
        assert_eq!(judge(&first, "unknown:1", None), Ok(Some(Zone::Public)));
        assert!(judge(&first, "169.254.169.254:80", None).unwrap_err().contains("link-local or metadata"));
        assert!(judge(&first, "127.0.0.1:7070", None).unwrap_err().contains("a port of Tenure itself"));
        assert!(judge(&first, "10.8.0.1:7070", None).unwrap_err().contains("a port of Tenure itself"));
    }

    #[test]
    fn a_later_row_needs_approval_only_for_a_new_private_host_or_the_operators_credentials() {
        let later = later_list(
            &[("127.0.0.1:9001!", Some(Zone::Loopback)), ("customer:1", None), ("first:1", Some(Zone::Public))],
            &[],
        );
        for free in ["public:1", "unknown:1", "vpn:1", "10.8.0.1:1!", "customer:1"] {
            assert_eq!(judge(&later, free, None), Ok(None), "{free}");
        }
        assert_eq!(judge(&later, "127.0.0.1:9001!", None), Ok(Some(Zone::Loopback)));
        for held in [
            "127.0.0.1:9002",
            "10.0.0.1:1",
            "public:1!",
            "unknown:1!",
            "vpn:1!",
            "customer:1!",
            "first:1!",
            "127.0.0.1:9001!!",
        ] {
            let command = format!("`tenure catalog approve c --host {}`", held.trim_end_matches('!'));
            assert!(judge(&later, held, Some("127.0.0.1:1")).unwrap_err().ends_with(&command), "{held}");
        }
        assert!(!judge(&later, "$(id):1!", None).unwrap_err().contains("tenure catalog approve"));
    }

    #[test]
    fn the_host_of_a_flow_that_was_stored_without_approvals_counts_as_approved() {
        let later = later_list(&[], &[]);
        assert_eq!(judge(&later, "10.0.0.1:1!", Some("10.0.0.1:1")), Ok(Some(Zone::Private)));
        assert_eq!(judge(&later, "unknown:1", Some("unknown:1")), Ok(Some(Zone::Private)));
        assert!(judge(&later.for_trial(), "10.0.0.1:1", Some("10.0.0.1:1")).is_err());
    }

    #[test]
    fn an_assumed_approval_is_narrowed_once_the_host_is_found() {
        let mut later = later_list(&[], &[]);
        for host in ["public:1", "unknown:1"] {
            later.known.insert(Host::new(host), Approval { is_assumed: true, ..Approval::granted(Zone::Private) });
        }
        assert_eq!(judge(&later, "public:1!", None), Ok(Some(Zone::Public)));
        assert_eq!(judge(&later, "unknown:1!", None), Ok(Some(Zone::Private)));
    }

    #[test]
    fn an_approved_domain_gets_credentials_but_only_at_public_addresses() {
        let named = later_list(&[], &[("*.vendor", Zone::Public), ("127.0.0.1", Zone::Loopback)]);
        assert_eq!(judge(&named, "acme.vendor:443!", None), Ok(Some(Zone::Public)));
        assert_eq!(judge(&named, "127.0.0.1:5", None), Ok(Some(Zone::Loopback)));
        assert!(judge(&named, "acme.vendor:80!!", None).unwrap_err().contains("without TLS"));
        assert!(judge(&named, "inside.vendor:443!", None).is_err() && judge(&named, "127.0.0.1:7070", None).is_err());
    }
}
