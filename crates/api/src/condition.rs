//! Request preconditions: `If-Match` and `If-None-Match`. The `ETag` of a store entry is the revision at which the
//! entry was last changed.

use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use tenure_document::id::Revision;
use tenure_node::backend::{IfMatch, Tags};

use crate::problem::Problem;

pub(crate) fn precondition(headers: &HeaderMap) -> Result<IfMatch, Problem> {
    Ok(IfMatch {
        any_of: tags(headers, header::IF_MATCH, "bad_if_match")?,
        none_of: tags(headers, header::IF_NONE_MATCH, "bad_if_none_match")?,
    })
}

/// Returns the `ETag` value for a store entry at revision `at`.
pub(crate) fn entity_tag(at: Revision) -> String {
    format!("\"{}\"", at.0)
}

fn tags(headers: &HeaderMap, name: HeaderName, code: &'static str) -> Result<Option<Tags>, Problem> {
    let mut these = Vec::new();
    for line in headers.get_all(&name) {
        for tag in line.to_str().unwrap_or("?").split(',').map(str::trim) {
            if tag == "*" {
                return Ok(Some(Tags::Any));
            }
            // A proxy that compresses a response marks the ETag as weak (`W/`), but the revision in it is still valid.
            let number = tag.strip_prefix("W/").unwrap_or(tag).trim_matches('"');
            these.push(Revision(number.parse().map_err(|_| {
                Problem::new(StatusCode::BAD_REQUEST, code, format!("{name}: {tag:?} is not a revision"))
                    .hint("use the `generation` field or the ETag from the response in which you read the flow")
            })?));
        }
    }
    Ok((!these.is_empty()).then_some(Tags::These(these)))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn allowed(name: HeaderName, value: &'static str) -> Vec<u64> {
        let headers = HeaderMap::from_iter([(name, HeaderValue::from_static(value))]);
        let condition = precondition(&headers).unwrap();
        (0..8).filter(|at| condition.allows(Revision(*at))).collect()
    }

    #[test]
    fn if_match_and_if_none_match_follow_http_semantics() {
        for (value, expected) in [("5", vec![5]), ("\"5\"", vec![5]), ("W/\"5\", \"7\"", vec![5, 7]), ("0", vec![0])] {
            assert_eq!(allowed(header::IF_MATCH, value), expected, "{value}");
        }
        assert_eq!(allowed(header::IF_MATCH, "*"), [1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(allowed(header::IF_NONE_MATCH, "*"), [0]);
        assert_eq!(allowed(header::IF_NONE_MATCH, "\"5\""), [0, 1, 2, 3, 4, 6, 7]);
        assert_eq!(precondition(&HeaderMap::new()).unwrap(), IfMatch::default());
    }
}
