//! Finds the link to a next page in `Link` headers (RFC 8288).
//!
//! The published parsers refuse either attributes without a value, or white space before `=` and unquoted media types.
//! Servers send all of these.

use hyper::{HeaderMap, header::LINK};
use url::Url;

/// A `Link` header that seems to name a next page, but cannot be parsed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnreadableLink;

/// Returns the next page of the response from `base`, if a `Link` header names one.
pub fn next_link(headers: &HeaderMap, base: &Url) -> Option<Result<Url, UnreadableLink>> {
    headers.get_all(LINK).iter().find_map(|value| in_header(&String::from_utf8_lossy(value.as_bytes()), base))
}

fn in_header(header: &str, base: &Url) -> Option<Result<Url, UnreadableLink>> {
    let mut rest = header;
    loop {
        rest = rest.trim_start_matches([' ', '\t', ',']);
        let Some((target, after)) = rest.strip_prefix('<').and_then(|rest| rest.split_once('>')) else {
            let has_next = rest.to_ascii_lowercase().replace([' ', '"', '\''], "").contains("rel=next");
            return has_next.then_some(Err(UnreadableLink));
        };
        rest = after;
        // Only the first occurrence of an attribute counts.
        let (mut relations, mut anchor) = (None, None);
        while let Some((name, value)) = take_attribute(&mut rest) {
            if name.eq_ignore_ascii_case("rel") {
                relations.get_or_insert(value);
            } else if name.eq_ignore_ascii_case("anchor") {
                anchor.get_or_insert(value);
            }
        }
        let is_next = |relation: &str| relation.trim_matches('\'').eq_ignore_ascii_case("next");
        // An anchor makes the link belong to another resource.
        if relations.is_some_and(|all| all.split_ascii_whitespace().any(is_next))
            && anchor.is_none_or(|anchor| base.join(&anchor).as_ref() == Ok(base))
        {
            return Some(base.join(target).map_err(|_| UnreadableLink));
        }
    }
}

/// Removes `; name=value` from the start of `rest`. The value may be quoted or missing.
fn take_attribute<'h>(rest: &mut &'h str) -> Option<(&'h str, String)> {
    let text = rest.trim_start().strip_prefix(';')?;
    let (name, text) = text.split_at(text.find(['=', ';', ',']).unwrap_or(text.len()));
    let (text, mut value) = (text.strip_prefix('=').map_or(text, str::trim_start), String::new());
    if let Some(quoted) = text.strip_prefix('"') {
        let mut chars = quoted.chars();
        while let Some(next) = chars.next().filter(|next| *next != '"') {
            value.extend(if next == '\\' { chars.next() } else { Some(next) });
        }
        *rest = chars.as_str();
    } else {
        let (token, after) = text.split_at(text.find([';', ',']).unwrap_or(text.len()));
        (value, *rest) = (token.trim_end().to_owned(), after);
    }
    Some((name.trim(), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_link_is_found_in_every_valid_form_of_the_header() {
        let base = Url::parse("https://h/p1").unwrap();
        let long = format!("</f>; title=\"{}\", </p2>; rel=next", "x".repeat(20_000));
        for (header, is_found) in [
            (r#"</p2>; rel="next", </f>; rel=preconnect; crossorigin"#, true),
            (r#"</f>; crossorigin; type=text/html,, </p2> ; REL = "last Next","#, true),
            (r#"</f>; title="a \" , </x>; rel=next", </p2>; rel='next'"#, true),
            (r#"</x>; rel=next; anchor="/other", </p2>; anchor="/p1"; rel=next"#, true),
            (&long, true),
            (r##"</x>; rel=next; anchor="#comments""##, false),
            ("</x>; rel=prev; rel=next", false),
            (r#"</x;rel=next>; rel="nextgen"; title=next"#, false),
            ("", false),
        ] {
            assert_eq!(in_header(header, &base), is_found.then(|| Ok(base.join("/p2").unwrap())), "{header:.80}");
        }
        for header in ["/p2; rel=next", "</a>; rel=prev, /p2; rel=\"next\"", "<http://[>; rel=next"] {
            assert_eq!(in_header(header, &base), Some(Err(UnreadableLink)), "{header}");
        }
    }
}
