//! What an HTTP response says about further pages of its list. Taking the first page for the whole list would remove
//! running flows, so each sign of more pages is either followed or refused.
//!
//! Messages name a field but never quote its value, because tokens and URLs may be secret.

use hyper::{
    HeaderMap,
    header::{CONTENT_RANGE, LINK},
};
use serde_json::value::RawValue;
use url::Url;

use super::{elements, members, within};

/// Paging fields are looked for this many levels below an object around the list, as in `meta.pagination.links.next`.
const MAX_DEPTH: usize = 3;
/// At most so many elements of a `links` array are inspected.
const MAX_LINKS: usize = 100;

/// What a field or a header means for paging.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Meaning {
    /// An object that may hold further paging fields.
    Container,
    /// The URL of the next page.
    NextUrl,
    /// The URL, the number or the token of the next page.
    Next,
    /// The token of the next page.
    NextToken,
    /// A position that some services also send with the last page.
    Cursor,
    /// True if there are more rows.
    HasMore,
    /// The same, but false does not say that this is the last page.
    IsTruncated,
    /// False if there are more rows.
    IsLast,
    RowCount,
    PageCount,
}

/// The names of each meaning, in lower case and without separators.
const NAMES: [(Meaning, &str); 10] = [
    (
        Meaning::Container,
        "meta metadata responsemetadata paging pagination pager page pageinfo pagemeta pagecontext links link cursors \
         info resultinfo view",
    ),
    (Meaning::NextUrl, "nextlink nexturl nexturi nexthref nextpageurl nextpageuri nextpagelink nextrecordsurl"),
    (Meaning::Next, "next nextpage"),
    (
        Meaning::NextToken,
        "nexttoken nextpagetoken nextcursor nextpagecursor nextmarker nextoffset nextkey nextpagekey nextstart \
         nextpagenumber nextpagenum nextpageid nextcontinuationtoken continuationtoken continuation continue \
         lastevaluatedkey",
    ),
    (
        Meaning::Cursor,
        "cursor endcursor aftercursor after pagetoken paginationtoken skiptoken marker bookmark scrollid offset",
    ),
    (
        Meaning::HasMore,
        "hasmore hasnext hasnextpage hasmorepages hasmoreitems hasmoreresults hasmorerecords more moreresults \
         morerecords moreavailable moreitemsincollection remainingitemcount",
    ),
    (Meaning::IsTruncated, "truncated istruncated incompleteresults"),
    (Meaning::IsLast, "last islast islastpage done"),
    (
        Meaning::RowCount,
        "total count totalcount totalitems totalresults totalelements totalrecords totalrows totalsize totalentries \
         totalhits totaldocs totalitemcount totalrecordcount itemcount recordcount resultcount rowcount numfound \
         numresults",
    ),
    (Meaning::PageCount, "totalpages pagecount totalpagecount numpages pages lastpage"),
];
/// Prefixes of vendors and vocabularies, as in `X-WP-Total` or `@odata.nextLink`.
const PREFIXES: [&str; 8] = ["", "x", "xwp", "xms", "xpagination", "pagination", "odata", "hydra"];

fn meaning_of(name: &str) -> Option<Meaning> {
    let name: String = name.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect();
    PREFIXES.iter().filter_map(|prefix| name.strip_prefix(prefix)).find_map(|name| {
        let known = NAMES.iter().find(|(_, names)| names.split(' ').any(|known| known == name));
        known.map(|(meaning, _)| *meaning)
    })
}

/// A number that a response states, and where.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct StatedCount {
    number: u64,
    place: String,
}

/// The paging fields of one response. Each `String` describes a field, such as "the field meta.has_more".
#[derive(Default, Debug)]
pub(super) struct PageSigns {
    /// The field, and the URL as written.
    next_url: Option<(String, String)>,
    more: Option<String>,
    token: Option<String>,
    cursor: Option<String>,
    /// A flag such as `has_more` says that this is the last page.
    is_flagged_last: bool,
    /// A field for the next page is present and empty.
    has_empty_next: bool,
    rows: Option<StatedCount>,
    pages: Option<StatedCount>,
}

impl PageSigns {
    /// The signs in the headers of the response from `url`.
    pub(super) fn of_headers(headers: &HeaderMap, url: &Url) -> PageSigns {
        let mut signs = PageSigns::default();
        for (name, value) in headers {
            let (place, value) = (format!("the header {name}"), String::from_utf8_lossy(value.as_bytes()));
            if name == LINK {
                signs.note_link_header(place, &value, url);
            } else if name == CONTENT_RANGE {
                let total = value.rsplit_once('/').filter(|_| !value.starts_with("bytes"));
                signs.note(Meaning::RowCount, place, total.map_or("", |(_, total)| total));
            } else if let Some(meaning) = meaning_of(name.as_str()) {
                signs.note(meaning, place, &value);
            }
        }
        signs
    }

    /// Adds the signs in the objects around the list, which is at the pointer `items`.
    pub(super) fn read_body(&mut self, body: &RawValue, items: &str) {
        for (end, _) in items.match_indices('/') {
            let (outer, inner) = (&items[..end], items[end + 1..].split('/').next().unwrap_or_default());
            let path = outer.split('/').skip(1).map(|part| format!("{part}.")).collect::<String>();
            let fields = within(body, outer).and_then(members).unwrap_or_default();
            for (name, value) in fields.iter().filter(|(name, _)| *name != inner) {
                self.read_field(&path, name, value, MAX_DEPTH);
            }
        }
    }

    /// The URL of the next page, if the response from `url` has one.
    ///
    /// # Errors
    /// It is no URL, or has another origin.
    pub(super) fn next_url(&self, url: &Url) -> Result<Option<Url>, String> {
        let Some((place, written)) = &self.next_url else { return Ok(None) };
        let mut next = url.join(written).map_err(|error| refusal(&format!("{place} is no URL ({error})")))?;
        if next.origin() != url.origin() {
            let origin = next.origin().ascii_serialization();
            return Err(refusal(&format!(
                "{place} leads to {origin}, and only links within the same origin are followed"
            )));
        }
        next.set_fragment(None);
        Ok(Some(next))
    }

    /// Keeps the totals that an earlier page stated. If the list has shrunk since then, a row may have been skipped.
    pub(super) fn keep_totals_of(&mut self, earlier: PageSigns) {
        self.rows = self.rows.take().max(earlier.rows);
        self.pages = self.pages.take().max(earlier.pages);
    }

    /// Checks that a response without a next URL completes the list, after so many rows and pages.
    ///
    /// # Errors
    /// A field says that there is more.
    pub(super) fn check_is_last(&self, rows: usize, pages: usize) -> Result<(), String> {
        let token = self.token.as_ref().filter(|_| !self.is_flagged_last);
        // A service that pages by URL ends its list by leaving the URL out, whatever cursor it sends.
        let cursor = self.cursor.as_ref().filter(|_| !self.is_flagged_last && !self.has_empty_next && pages == 1);
        if let Some(place) = self.more.as_ref().or(token).or(cursor) {
            return Err(refusal(&format!("{place} indicates more rows, but there is no URL of the next page")));
        }
        for (stated, read, unit) in [(&self.rows, rows, "rows"), (&self.pages, pages, "pages")] {
            if let Some(StatedCount { number, place }) = stated.as_ref().filter(|it| it.number > read as u64) {
                let why = format!("{place} counts {number} {unit}, but the list ended after {read}");
                return Err(if pages > 1 {
                    format!("{why}; it may have changed during the read")
                } else {
                    refusal(&why)
                });
            }
        }
        Ok(())
    }

    fn note_link_header(&mut self, place: String, value: &str, url: &Url) {
        match http_link::parse_link_header(value, url) {
            Ok(links) => {
                let next = links.into_iter().find(|link| link.rel.trim_matches('\'') == "next");
                next.into_iter().for_each(|link| self.note(Meaning::NextUrl, place.clone(), link.target.as_str()));
            }
            Err(_) if value.to_ascii_lowercase().contains("next") => {
                self.more = Some(format!("{place}, which is malformed,"))
            }
            Err(_) => (),
        }
    }

    fn read_field(&mut self, path: &str, name: &str, value: &RawValue, depth: usize) {
        let Some(meaning) = meaning_of(name) else { return };
        let place = format!("the field {path}{name}");
        if let Some(text) = scalar(value) {
            // A numeric offset is where this page begins.
            if !(name.eq_ignore_ascii_case("offset") && text.parse::<u64>().is_ok()) {
                self.note(meaning, place, &text);
            }
        } else if let Some(links) = elements(value.get(), MAX_LINKS) {
            let is_next =
                |link: &&RawValue| member(link, &["rel", "relation"]).is_some_and(|it| it.eq_ignore_ascii_case("next"));
            match (meaning, links.iter().copied().find(is_next)) {
                (Meaning::Container, Some(link)) => self.note_link_object(place, link),
                (Meaning::Next | Meaning::NextToken, _) if !links.is_empty() => self.token = Some(place),
                _ => (),
            }
        } else {
            let fields = members(value).unwrap_or_default();
            match meaning {
                _ if fields.is_empty() => (),
                Meaning::Next | Meaning::NextUrl => self.note_link_object(place, value),
                Meaning::NextToken => self.token = Some(place),
                Meaning::RowCount => self.note(meaning, place, &member(value, &["value"]).unwrap_or_default()),
                _ if depth == 0 => (),
                _ => {
                    let path = format!("{path}{name}.");
                    fields.iter().for_each(|(name, value)| self.read_field(&path, name, value, depth - 1));
                }
            }
        }
    }

    /// Notes an object that describes the next page, such as `{ "href": .. }`.
    fn note_link_object(&mut self, place: String, link: &RawValue) {
        match member(link, &["href", "url", "uri", "link"]) {
            Some(url) => self.note(Meaning::NextUrl, place, &url),
            None => self.token = Some(place),
        }
    }

    fn note(&mut self, meaning: Meaning, place: String, text: &str) {
        let text = text.trim();
        let is_false = text.eq_ignore_ascii_case("false");
        let is_empty = is_false || ["", "0", "-1", "null"].contains(&text);
        let is_url = text.contains("://") || text.contains('?') || text.starts_with('/');
        let count = || text.parse().ok().map(|number| StatedCount { number, place: place.clone() });
        match meaning {
            Meaning::RowCount => self.rows = self.rows.take().max(count()),
            Meaning::PageCount => self.pages = self.pages.take().max(count()),
            Meaning::IsLast if is_false => self.more = Some(place),
            Meaning::HasMore if is_empty => self.is_flagged_last |= is_false,
            Meaning::IsTruncated if is_empty => (),
            Meaning::HasMore | Meaning::IsTruncated => self.more = Some(place),
            Meaning::NextUrl | Meaning::Next | Meaning::NextToken if is_empty => self.has_empty_next = true,
            Meaning::Next if !is_url => self.token = Some(place),
            Meaning::NextUrl | Meaning::Next => self.next_url = self.next_url.take().or(Some((place, text.to_owned()))),
            Meaning::NextToken => self.token = Some(place),
            Meaning::Cursor if !is_empty => self.cursor = Some(place),
            Meaning::Cursor | Meaning::IsLast | Meaning::Container => (),
        }
    }
}

/// The error for a list with further pages that cannot be followed.
pub(super) fn refusal(why: &str) -> String {
    format!(
        "the response is one page of several: {why}; let a command (`exec`) fetch all pages, or set `paged: false` if the response is complete"
    )
}

/// A JSON value as text. None for an array or an object.
fn scalar(value: &RawValue) -> Option<String> {
    let json = value.get();
    (!json.starts_with(['[', '{'])).then(|| serde_json::from_str(json).unwrap_or_else(|_| json.to_owned()))
}

/// The first of these members that an object has, as text.
fn member(object: &RawValue, names: &[&str]) -> Option<String> {
    let all = members(object)?;
    names.iter().find_map(|name| scalar(all.get(*name)?))
}

#[cfg(test)]
mod tests;
