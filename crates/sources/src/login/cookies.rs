//! The cookies that one step of a login has received (RFC 6265).

use cookie::Cookie;
use hyper::{
    HeaderMap, Uri,
    header::{DATE, HeaderValue, SET_COOKIE},
};
use time::OffsetDateTime;

/// The cookies that have not expired, oldest first. Each has a path.
#[derive(Default)]
pub(super) struct Cookies(Vec<Cookie<'static>>);

impl Cookies {
    /// Applies the `Set-Cookie` headers of the response from `uri`.
    pub(super) fn update(&mut self, headers: &HeaderMap, uri: &Uri) {
        // `Expires` is a time on the server's clock.
        let date = headers.get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        let now = date.map_or_else(OffsetDateTime::now_utc, OffsetDateTime::from);
        let directory = uri.path().rsplit_once('/').map_or("", |(directory, _)| directory);
        for header in headers.get_all(SET_COOKIE) {
            let Ok(mut new) = Cookie::parse(String::from_utf8_lossy(header.as_bytes()).into_owned()) else { continue };
            let path = new.path().filter(|path| path.starts_with('/')).unwrap_or(directory);
            new.set_path(path.trim_end_matches('/').to_owned());
            self.0.retain(|old| (old.name(), old.domain(), old.path()) != (new.name(), new.domain(), new.path()));
            let by_date = || new.expires_datetime().is_none_or(|expires| expires > now);
            if new.max_age().map_or_else(by_date, |age| age.is_positive()) {
                self.0.push(new);
            }
        }
    }

    /// Returns the latest value of a cookie.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.0.iter().rfind(|cookie| cookie.name() == name).map(Cookie::value)
    }

    /// Returns the `Cookie` header for a request to the same server.
    pub(super) fn header_for(&self, uri: &Uri) -> Option<HeaderValue> {
        let applies = |cookie: &&Cookie<'_>| {
            let rest = uri.path().strip_prefix(cookie.path().unwrap_or_default());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let pairs = Vec::from_iter(self.0.iter().filter(applies).map(|cookie| cookie.stripped().to_string()));
        HeaderValue::from_bytes(pairs.join("; ").as_bytes()).ok().filter(|_| !pairs.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(headers: &[&'static str]) -> Cookies {
        let headers = headers.iter().map(|header| (SET_COOKIE, HeaderValue::from_bytes(header.as_bytes()).unwrap()));
        let mut cookies = Cookies::default();
        cookies.update(&headers.collect(), &Uri::from_static("http://h/app/login"));
        cookies
    }

    #[test]
    fn a_deleted_cookie_removes_only_the_one_with_its_own_path() {
        for (headers, expected) in [
            (["S=abc; Path=/", "S=deleted; Path=/old; Max-Age=0"], Some("abc")),
            (["S=abc; Path=/", "S=deleted; Path=/old; Expires=Thu, 01-Jan-1970 00:00:01 GMT"], Some("abc")),
            (["S=deleted; Max-Age=-1", "S=a=b; Max-Age=60; Expires=Thu, 01 Jan 1970 00:00:01 GMT"], Some("a=b")),
            (["S=abc", "S=deleted; Path=/app; Max-Age=0"], None),
        ] {
            assert_eq!(after(&headers).value("S"), expected, "{headers:?}");
        }
    }

    #[test]
    fn a_cookie_may_have_letters_outside_ascii() {
        let sent = after(&["name=Zoë"]).header_for(&Uri::from_static("http://h/app/home")).unwrap();
        assert_eq!(sent.as_bytes(), "name=Zoë".as_bytes());
    }

    #[test]
    fn a_cookie_is_sent_only_below_its_path() {
        let cookies = after(&["A=1", "B=2; Path=/"]);
        let sent = |uri| cookies.header_for(&Uri::from_static(uri)).unwrap();
        assert_eq!([sent("http://h/app/home"), sent("http://h/application")], ["A=1; B=2", "B=2"]);
    }
}
