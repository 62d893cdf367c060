//! Finds the addresses that each of a source's connections may use.

use tenure_document::flow::{
    Document,
    spec::{HostField, HttpSource},
};
use tenure_net::reach::{ApprovedNetworks, Reach};

/// Returns the addresses that the source's option `reach` allows.
pub(crate) fn listed(document: &Document) -> Option<Reach> {
    document.source.get::<HttpSource>()?.reach.as_deref().map(Reach::public_and)
}

/// Returns the addresses for a request to the URL with this template, or else for the source's own servers.
pub(crate) fn of(document: &Document, url: Option<&str>, networks: &ApprovedNetworks) -> Reach {
    let fields = || url.map_or_else(|| vec![HostField::Source], HostField::of_url);
    listed(document).unwrap_or_else(|| Reach::of_flow(document, &fields(), networks))
}
