//! The URL that a client requests from a director: the path that it refers to, and whether it asks for an origin.

use tenure_document::base_url::BaseUrl;

use crate::{EligibleRoles, prefix::decodes_to};

/// Pelican's caches and clients put this before a path to ask for an origin.
const ORIGIN_ENDPOINT: &str = "/api/v1.0/director/origin";
/// Pelican's long form of an ordinary request.
const OBJECT_ENDPOINT: &str = "/api/v1.0/director/object";
/// The query parameter that asks for an origin. As in Pelican, its value is ignored.
const DIRECT_READ: &str = "directread";
/// The path at which Pelican's clients ask a federation for its director.
const DISCOVERY_PATH: &str = "/.well-known/pelican-configuration";

/// The URL that a client has requested from a director.
#[derive(Clone, Copy, Debug)]
pub struct RequestedUrl<'r> {
    /// The scheme, host and port by which the client reached the director, if the request names them.
    pub origin: Option<&'r BaseUrl>,
    /// The path, as the client spelled it.
    pub path: &'r str,
    /// The query, without the question mark.
    pub query: Option<&'r str>,
}

impl<'r> RequestedUrl<'r> {
    /// Returns whether this URL belongs to the service at `service`. Because a director has received the request, that
    /// proves that the service's URL leads to a director, for example by a host name that all directors share.
    pub fn is_below(&self, service: &BaseUrl) -> bool {
        self.origin.is_some_and(|origin| service.contains(origin, self.path))
    }

    /// Returns the path to look up and to append to a service's URL. That is the requested path without any of
    /// Pelican's endpoints at its start.
    pub fn service_path(&self) -> &'r str {
        self.after(ORIGIN_ENDPOINT).or_else(|| self.after(OBJECT_ENDPOINT)).unwrap_or(self.path)
    }

    /// Returns whether this is the URL of Pelican's discovery document.
    pub fn is_discovery(&self) -> bool {
        self.path == DISCOVERY_PATH
    }

    /// Returns the services that may handle a request for this URL with the HTTP method `method`.
    pub fn eligible_roles(&self, method: &str) -> EligibleRoles {
        // Listings (`PROPFIND`) need an origin too, because a cache has only some of the files.
        let is_read = matches!(method, "GET" | "HEAD");
        let mut names = self.query.unwrap_or_default().split('&').filter_map(|pair| pair.split('=').next());
        let asks_for_origin = self.after(ORIGIN_ENDPOINT).is_some() || names.any(|name| decodes_to(name, DIRECT_READ));
        // A cache of `/` cannot provide the discovery document, because the cache needs it to find the director.
        if is_read && !asks_for_origin && !self.is_discovery() {
            EligibleRoles::CachesFirst
        } else {
            EligibleRoles::OriginsOnly
        }
    }

    /// Returns the rest of the path, if the path is `endpoint` or is below it.
    fn after(&self, endpoint: &str) -> Option<&'r str> {
        match self.path.strip_prefix(endpoint)? {
            "" => Some("/"),
            // Pelican's caches can append an absolute path to an endpoint that already ends in a slash.
            rest if rest.starts_with("//") => Some(&rest[1..]),
            rest => rest.starts_with('/').then_some(rest),
        }
    }
}
