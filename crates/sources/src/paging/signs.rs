//! Detects from an HTTP response whether its list has more pages.
//!
//! If the first page were mistaken for the complete list, the catalog would remove the running flows of all later
//! pages. So whenever a response indicates more pages, either the next page is fetched or the read fails.
//!
//! Error messages name a field but never quote its value, because page tokens and URLs may be secret.

use hyper::{HeaderMap, header::CONTENT_RANGE};
use serde_json::value::RawValue;
use tenure_codec::list::{at_pointer, elements, members};
use url::Url;

use super::link_header::next_link;

/// Maximum depth to which nested objects are searched for paging fields, such as `meta.pagination.links.next`. The
/// search starts at each object that encloses the list.
const MAX_DEPTH: usize = 3;
/// Maximum number of elements of a `links` array that are inspected.
const MAX_LINKS: usize = 100;

/// What a response field or header says about paging.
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
    /// A cursor. It does not prove that there are more rows, because some services also send one with the last page.
    Cursor,
    /// A flag that is true if there are more rows.
    HasMore,
    /// A flag that is true if there are more rows. Unlike with `HasMore`, a false value does not prove that this is the
    /// last page.
    IsTruncated,
    /// A flag that is false if there are more rows.
    IsLast,
    RowCount,
    PageCount,
}

/// The field and header names that each [`Meaning`] is recognised by. Names are in lower case, with characters such as
/// `_` and `-` removed.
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
/// Vendor and vocabulary prefixes that a name may have, as in `X-WP-Total` or `@odata.nextLink`.
const PREFIXES: [&str; 8] = ["", "x", "xwp", "xms", "xpagination", "pagination", "odata", "hydra"];

fn meaning_of(name: &str) -> Option<Meaning> {
    let name: String = name.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect();
    PREFIXES.iter().filter_map(|prefix| name.strip_prefix(prefix)).find_map(|name| {
        let known = NAMES.iter().find(|(_, names)| names.split(' ').any(|known| known == name));
        known.map(|(meaning, _)| *meaning)
    })
}

/// A row or page count from a response, with the field or header that it came from.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct StatedCount {
    number: u64,
    place: String,
}

/// The paging fields found in one response. Each `String` names a field for use in error messages, such as "the field
/// meta.has_more".
#[derive(Default, Debug)]
pub struct PagingInfo {
    /// The link to the next page, as a pair: a description of the field that contained the link, and the unparsed URL.
    next_url: Option<(String, String)>,
    more: Option<String>,
    token: Option<String>,
    cursor: Option<String>,
    /// Whether a flag such as `has_more` marks this as the last page.
    is_flagged_last: bool,
    /// Whether the response has a next-page field whose value is empty.
    has_empty_next: bool,
    rows: Option<StatedCount>,
    pages: Option<StatedCount>,
}

impl PagingInfo {
    /// Collects the paging information in the headers of the response from `url`.
    pub fn of_headers(headers: &HeaderMap, url: &Url) -> PagingInfo {
        let mut signs = PagingInfo::default();
        match next_link(headers, url) {
            Some(Ok(link)) => signs.note(Meaning::NextUrl, "the header link".to_owned(), link.as_str()),
            Some(Err(_)) => signs.more = Some("the header link, which is malformed,".to_owned()),
            None => (),
        }
        for (name, value) in headers {
            let (place, value) = (format!("the header {name}"), String::from_utf8_lossy(value.as_bytes()));
            if name == CONTENT_RANGE {
                let total = value.rsplit_once('/').filter(|_| !value.starts_with("bytes"));
                signs.note(Meaning::RowCount, place, total.map_or("", |(_, total)| total));
            } else if let Some(meaning) = meaning_of(name.as_str()) {
                signs.note(meaning, place, &value);
            }
        }
        signs
    }

    /// Adds the paging information in the objects that enclose the list. `items` is the JSON pointer to the list.
    pub fn read_body(&mut self, body: &RawValue, items: &str) {
        for (end, _) in items.match_indices('/') {
            let (outer, inner) = (&items[..end], items[end + 1..].split('/').next().unwrap_or_default());
            let path = outer.split('/').skip(1).map(|part| format!("{part}.")).collect::<String>();
            let fields = at_pointer(body, outer).and_then(members).unwrap_or_default();
            for (name, value) in fields.iter().filter(|(name, _)| *name != inner) {
                self.read_field(&path, name, value, MAX_DEPTH);
            }
        }
    }

    /// Returns the URL of the next page, if the response from `url` has one.
    ///
    /// # Errors
    /// Fails if the link is not a valid URL or has a different origin.
    pub fn next_url(&self, url: &Url) -> Result<Option<Url>, String> {
        let Some((place, written)) = &self.next_url else { return Ok(None) };
        let mut next = url
            .join(written)
            .map_err(|error| incomplete_list_error(&format!("{place} is not a valid URL ({error})")))?;
        if next.origin() != url.origin() {
            let origin = next.origin().ascii_serialization();
            return Err(incomplete_list_error(&format!(
                "{place} points to {origin}, but Tenure only follows links within the same origin"
            )));
        }
        next.set_fragment(None);
        Ok(Some(next))
    }

    /// Keeps the highest row and page totals that any page has reported. If a list shrinks while it is being read, a
    /// row may be skipped. The read then returns fewer rows than the highest total, and fails.
    pub fn keep_totals_of(&mut self, earlier: PagingInfo) {
        self.rows = self.rows.take().max(earlier.rows);
        self.pages = self.pages.take().max(earlier.pages);
    }

    /// Checks that a response without a next-page URL is really the last page. `rows` and `pages` are the numbers read
    /// so far.
    ///
    /// # Errors
    /// Fails if a field or header indicates that there are more rows.
    pub fn check_is_last(&self, rows: usize, pages: usize) -> Result<(), String> {
        let token = self.token.as_ref().filter(|_| !self.is_flagged_last);
        // A cursor suggests more rows only on the first page. If there were earlier pages, the service links its pages
        // by URL. It marks the last page by omitting the URL, and may still send a cursor.
        let cursor = self.cursor.as_ref().filter(|_| !self.is_flagged_last && !self.has_empty_next && pages == 1);
        if let Some(place) = self.more.as_ref().or(token).or(cursor) {
            return Err(incomplete_list_error(&format!(
                "{place} indicates more rows, but there is no URL for the next page"
            )));
        }
        for (stated, read, unit) in [(&self.rows, rows, "rows"), (&self.pages, pages, "pages")] {
            if let Some(StatedCount { number, place }) = stated.as_ref().filter(|it| it.number > read as u64) {
                let why = format!("{place} counts {number} {unit}, but the list ended after {read}");
                return Err(if pages > 1 {
                    format!("{why}; the list may have changed while it was being read")
                } else {
                    incomplete_list_error(&why)
                });
            }
        }
        Ok(())
    }

    fn read_field(&mut self, path: &str, name: &str, value: &RawValue, depth: usize) {
        let Some(meaning) = meaning_of(name) else { return };
        let place = format!("the field {path}{name}");
        if let Some(text) = scalar(value) {
            // A numeric offset is the start of this page, not a cursor for the next one.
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

    /// Records the link in an object that describes the next page, such as `{ "href": .. }`.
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

/// Builds the error message for a list that has more pages which cannot be fetched.
pub fn incomplete_list_error(why: &str) -> String {
    format!(
        "the response is one page of several: {why}; use a command (`exec`) to fetch all pages, or set \
         `paged: false` if the response is complete"
    )
}

/// Returns a JSON scalar as text, or `None` for an array or an object.
fn scalar(value: &RawValue) -> Option<String> {
    let json = value.get();
    (!json.starts_with(['[', '{'])).then(|| serde_json::from_str(json).unwrap_or_else(|_| json.to_owned()))
}

/// Returns the value, as text, of the first member in `names` that `object` has.
fn member(object: &RawValue, names: &[&str]) -> Option<String> {
    let all = members(object)?;
    names.iter().find_map(|name| scalar(all.get(*name)?))
}

#[cfg(test)]
mod tests;
