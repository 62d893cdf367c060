//! The `proxy` setting that several sources share.

use core::net::Ipv6Addr;
use std::fmt;

use percent_encoding::percent_decode_str;

use super::Source;
use crate::flow::spec::{ProblemList, Text};

/// Maximum length of a user name or a password in the SOCKS5 protocol, in bytes.
const MAX_SOCKS_LOGIN_BYTES: usize = 255;

/// The protocol in which Tenure asks a proxy for a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProxyProtocol {
    /// HTTP, with `CONNECT` for tunnels.
    Http,
    /// SOCKS version 5.
    Socks5,
}

/// The parts of a proxy's URL. Its `Debug` form omits the login.
#[derive(Clone, PartialEq, Eq)]
pub struct ProxyUrl {
    /// The proxy's protocol.
    pub protocol: ProxyProtocol,
    /// The proxy's address as `host:port`.
    pub address: String,
    /// The user name and the password, with their percent-escapes decoded.
    pub login: Option<(String, String)>,
}

impl ProxyUrl {
    /// Parses `[scheme://][user:password@]host[:port]`. As in curl, a URL without a scheme names an HTTP proxy.
    ///
    /// # Errors
    /// Returns what is wrong with the URL. The message never quotes the URL, which may contain a password.
    pub fn parse(url: &str) -> Result<ProxyUrl, &'static str> {
        let url = url.trim();
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (protocol, default_port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (ProxyProtocol::Http, 80),
            "socks5" | "socks5h" => (ProxyProtocol::Socks5, 1080),
            "https" => {
                return Err("must start with http:// or socks5://; TLS to the proxy itself is not supported, but an \
                            http:// proxy also carries https:// and wss:// feeds");
            }
            _ => return Err("must start with http:// or socks5://"),
        };
        let (login, server) = rest.rsplit_once('@').map_or((None, rest), |(login, server)| (Some(login), server));
        let server = server.strip_suffix('/').unwrap_or(server);
        let (host, port) = match server.rsplit_once(':').filter(|_| !server.ends_with(']')) {
            Some((host, port)) => (host, port.parse::<u16>().ok().filter(|port| *port > 0)),
            None => (server, Some(default_port)),
        };
        let Some(port) = port.filter(|_| is_host(host)) else {
            return Err("must have the form http://host:port or socks5://host:port, without a path or placeholders; \
                        `user:password@` may precede the host");
        };
        let login = login.map(|login| parse_login(login, protocol)).transpose()?;
        Ok(ProxyUrl { protocol, address: format!("{host}:{port}"), login })
    }
}

impl fmt::Debug for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} proxy {}", self.protocol, self.address)
    }
}

fn is_host(host: &str) -> bool {
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)),
    }
}

fn parse_login(login: &str, protocol: ProxyProtocol) -> Result<(String, String), &'static str> {
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    if password.starts_with('{') && password.ends_with('}') {
        return Err("cannot contain placeholders; give the complete URL as a secret, such as { env: HTTPS_PROXY }");
    }
    let decoded = |text| {
        let text =
            percent_decode_str(text).decode_utf8().map_err(|_| "has a login that is not UTF-8; write % as %25")?;
        if protocol == ProxyProtocol::Socks5 && text.len() > MAX_SOCKS_LOGIN_BYTES {
            return Err("has a user name or a password of more than 255 bytes, which SOCKS5 does not allow");
        }
        Ok(text.into_owned())
    };
    Ok((decoded(user)?, decoded(password)?))
}

impl Source {
    /// Returns the URL of the proxy through which the source connects, if it has one.
    pub fn proxy(&self) -> Option<&Text> {
        self.settings()?.proxy()
    }
}

/// Validates a proxy's URL. A secret is not validated until the flow connects.
pub(in crate::flow::spec) fn check_proxy(path: &str, proxy: Option<&Text>, problems: &mut ProblemList) {
    if let Some(Err(problem)) = proxy.and_then(Text::plain).map(ProxyUrl::parse) {
        problems.add(path, problem);
    }
}

/// Returns the note that `tenure explain` prints about a source's proxy.
pub(super) fn proxy_note(proxy: Option<&Text>) -> Option<String> {
    let url = proxy?.plain().and_then(|url| ProxyUrl::parse(url).ok());
    let name = url.as_ref().map_or_else(|| "a proxy".to_owned(), |url| format!("the proxy {}", url.address));
    let warning = match url.and_then(|url| url.login) {
        Some(_) => "; every API user can read the proxy's password, unless you write the URL as { value: URL }",
        None => "",
    };
    Some(format!("connections go through {name}, which resolves the upstream's host name{warning}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_forms_of_a_proxy_url_are_accepted() {
        for (url, protocol, address, login) in [
            ("http://proxy:3128", ProxyProtocol::Http, "proxy:3128", None),
            (" HTTP://proxy/\n", ProxyProtocol::Http, "proxy:80", None),
            ("proxy:3128", ProxyProtocol::Http, "proxy:3128", None),
            ("socks5h://[::1]", ProxyProtocol::Socks5, "[::1]:1080", None),
            ("socks5://me@[::1]:9", ProxyProtocol::Socks5, "[::1]:9", Some(("me", ""))),
            ("http://corp%5Cme:p@/:%25@proxy:1/", ProxyProtocol::Http, "proxy:1", Some(("corp\\me", "p@/:%"))),
        ] {
            let parsed = ProxyUrl::parse(url).unwrap();
            let parsed_login = parsed.login.as_ref().map(|(user, password)| (user.as_str(), password.as_str()));
            assert_eq!((parsed.protocol, parsed.address.as_str(), parsed_login), (protocol, address, login), "{url}");
        }
    }

    #[test]
    fn an_invalid_proxy_url_is_rejected_with_a_specific_error() {
        for (url, cause) in [
            ("", "must have the form"),
            ("https://proxy", "TLS to the proxy itself"),
            ("socks4://proxy", "must start with"),
            ("http://proxy:0", "must have the form"),
            ("http://me:password", "must have the form"),
            ("http://proxy:1/proxy.pac", "without a path"),
            ("http://{host}:1", "placeholders"),
            ("http://me:{password}@proxy:1", "as a secret"),
            (&format!("socks5://me:{}@proxy", "x".repeat(256)), "255 bytes"),
        ] {
            let problem = ProxyUrl::parse(url).unwrap_err();
            assert!(problem.contains(cause), "{url}: {problem}");
        }
    }
}
