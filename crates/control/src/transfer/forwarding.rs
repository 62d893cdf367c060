//! Decides which method a gateway sends to an asset's server, and what the consumer gets of the response.

/// The methods that a consumer may choose. TRACE is missing because its response would contain the provider's
/// credentials.
const FORWARDED_METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/// The method that is sent to an asset's server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SentMethod {
    /// The method of the consumer's request.
    Consumers,
    /// The method in the asset's address.
    Assets,
}

impl SentMethod {
    /// Returns the methods that a consumer may use.
    pub fn allowed(own: &str, is_forwarded: bool) -> Vec<&'static str> {
        FORWARDED_METHODS.into_iter().filter(|wanted| SentMethod::choose(wanted, own, is_forwarded).is_some()).collect()
    }

    /// Chooses between the consumer's method `wanted` and the asset's method `own`. Returns `None` if the asset does not
    /// accept the consumer's method.
    pub fn choose(wanted: &str, own: &str, is_forwarded: bool) -> Option<SentMethod> {
        match wanted {
            _ if is_forwarded && FORWARDED_METHODS.contains(&wanted) => Some(SentMethod::Consumers),
            "GET" => Some(SentMethod::Assets),
            // A presigned URL is valid for only one method, so the gateway fetches the body and drops it.
            "HEAD" if own == "GET" => Some(SentMethod::Assets),
            "POST" | "PUT" | "PATCH" | "DELETE" if own != "GET" => Some(SentMethod::Assets),
            _ => None,
        }
    }
}

/// What a response says about the asset's server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blame {
    /// The request has succeeded.
    Nobody,
    /// The server has refused what the consumer asked for, which says nothing about the flow's health.
    Consumer,
    /// The server or the asset's address is faulty.
    Provider,
}

/// What happens to a response of an asset's server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResponseHandling {
    /// How the response counts in the flow's status.
    pub blame: Blame,
    /// Whether the consumer gets the response itself. The headers and the body of an error can describe the provider's
    /// internals.
    pub is_passed_on: bool,
}

impl ResponseHandling {
    /// `is_chosen` is true if the consumer has chosen any part of the request.
    pub fn of(status: u16, is_chosen: bool, is_transparent: bool) -> ResponseHandling {
        let blame = match status {
            200..300 => Blame::Nobody,
            300..400 if is_transparent => Blame::Nobody,
            // The credentials are always the provider's.
            401 | 407 => Blame::Provider,
            400..500 if is_chosen || is_transparent => Blame::Consumer,
            _ => Blame::Provider,
        };
        ResponseHandling { blame, is_passed_on: blame == Blame::Nobody || is_transparent && status >= 200 }
    }
}

#[cfg(test)]
mod tests {
    use super::{Blame::*, SentMethod::*, *};

    #[test]
    fn a_consumer_chooses_the_method_only_if_the_asset_forwards_it() {
        for (wanted, own, is_forwarded, expected) in [
            ("DELETE", "GET", true, Some(Consumers)),
            ("DELETE", "GET", false, None),
            ("DELETE", "POST", false, Some(Assets)),
            ("GET", "POST", false, Some(Assets)),
            ("HEAD", "GET", false, Some(Assets)),
            ("HEAD", "POST", false, None),
            ("TRACE", "GET", true, None),
            ("CONNECT", "POST", true, None),
        ] {
            assert_eq!(SentMethod::choose(wanted, own, is_forwarded), expected, "{wanted} {own} {is_forwarded}");
        }
    }

    #[test]
    fn an_error_is_the_consumers_only_if_the_consumer_can_have_caused_it() {
        for (status, is_chosen, is_transparent, blame, is_passed_on) in [
            (201, false, false, Nobody, true),
            (302, true, false, Provider, false),
            (304, false, true, Nobody, true),
            (404, false, false, Provider, false),
            (404, true, false, Consumer, false),
            (404, false, true, Consumer, true),
            (401, true, true, Provider, true),
            (503, true, false, Provider, false),
            (101, true, true, Provider, false),
        ] {
            let expected = ResponseHandling { blame, is_passed_on };
            assert_eq!(ResponseHandling::of(status, is_chosen, is_transparent), expected, "{status}");
        }
    }
}
