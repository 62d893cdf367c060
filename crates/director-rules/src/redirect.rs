//! The headers of a redirect, in the form that HTTP clients and Pelican's clients read.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tenure_document::{base_url::BaseUrl, id::ServiceName};

use crate::{Ad, RequestedUrl, prefix::without_parent_segments};

/// Maximum number of services in the `Link` header, including the chosen one.
const MAX_LINKS: usize = 6;
/// Maximum size of a redirect's status line and headers, unless `Location` alone needs more. With its default settings,
/// nginx responds with 502 if the headers of an upstream response are larger.
const MAX_HEAD_BYTES: usize = 4096;
/// The part of [`MAX_HEAD_BYTES`] that is kept for the status line, the header names and the headers of constant size.
const RESERVED_HEAD_BYTES: usize = 512;
/// The characters that are encoded in a link. Pelican's clients split the header at every comma and semicolon, even
/// between `<` and `>`.
const ENCODED_IN_LINK: &AsciiSet = &CONTROLS.add(b',').add(b';').add(b'<').add(b'>').add(b'"').add(b' ');

/// The values of a redirect's headers.
#[derive(PartialEq, Eq, Debug)]
pub struct RedirectHeaders {
    /// `Location`: the URL at the chosen service.
    pub location: String,
    /// `Link`: the chosen service and its alternatives, best first. They share one header, because Pelican's clients
    /// read only the first. `None` if there is no room for the header.
    pub link: Option<String>,
    /// `X-Pelican-Namespace`: the matching prefix. `None` if there is no room for the header.
    pub namespace: Option<String>,
}

impl RedirectHeaders {
    /// Builds the redirect to the first of `services`, which serve `prefix`. Services whose URL leads back to the
    /// director are left out. Returns `None` if no service remains.
    pub fn new(request: RequestedUrl<'_>, prefix: &str, services: &[(&ServiceName, &Ad)]) -> Option<RedirectHeaders> {
        let usable = services.iter().map(|(_, ad)| *ad).filter(|ad| !request.is_below(&ad.url));
        let (origins, mut caches): (Vec<&Ad>, Vec<&Ad>) = usable.partition(|ad| ad.role.is_origin());
        // Keep one link for an origin, so that a client can still read if all listed caches have failed.
        caches.truncate(MAX_LINKS - usize::from(!origins.is_empty()));
        let urls: Vec<&BaseUrl> = caches.into_iter().chain(origins).take(MAX_LINKS).map(|ad| &ad.url).collect();
        let path = without_parent_segments(request.service_path());
        let target = request.query.map_or_else(|| path.to_string(), |query| format!("{path}?{query}"));
        let location = format!("{}{target}", urls.first()?);

        // A cache passes the client's token on, so the origin's requirement also applies to a read from a cache.
        let requires_token = services.iter().any(|(_, ad)| ad.require_token);
        let namespace = format!("namespace={prefix}, require-token={requires_token}");
        let Some(room) = (MAX_HEAD_BYTES - RESERVED_HEAD_BYTES).checked_sub(location.len() + namespace.len()) else {
            return Some(RedirectHeaders { location, link: None, namespace: None });
        };
        // Pelican's clients fail without a link, and add the query themselves. Links without the query are therefore
        // better than none.
        let link = links(&urls, &target, room).or_else(|| links(&urls, &path, room));
        Some(RedirectHeaders { location, link, namespace: Some(namespace) })
    }
}

/// Lists as many of the services as fit into `room` bytes. Returns `None` if the first one does not fit.
fn links(services: &[&BaseUrl], target: &str, room: usize) -> Option<String> {
    let mut header = String::new();
    for (priority, service) in (1..).zip(services) {
        let (separator, url) = (if header.is_empty() { "" } else { ", " }, format!("{service}{target}"));
        let link =
            format!("{separator}<{}>; rel=duplicate; pri={priority}", utf8_percent_encode(&url, ENCODED_IN_LINK));
        if header.len() + link.len() > room {
            break;
        }
        header.push_str(&link);
    }
    (!header.is_empty()).then_some(header)
}
