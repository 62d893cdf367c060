//! Detects from an HTTP response whether its list has more pages.
//!
//! If the first page were mistaken for the complete list, a catalog would remove the running flows of all later pages.
//! So whenever a response indicates more pages, either the next page is fetched or the read fails. A flow only warns,
//! and ignores the signs that ordinary records can have too.
//!
//! Error messages name a field but never quote its value, because page tokens and URLs may be secret.

use hyper::{HeaderMap, header::CONTENT_RANGE};
use serde_json::value::RawValue;
use tenure_document::{
    catalog::ListError,
    flow::spec::{ListedLink, NextPage, Value, Values},
    list::{at_pointer, elements, members},
};
use url::Url;

use super::{MAX_LINKS, UnreadableLink, next_link};

/// Maximum depth to which nested objects are searched for paging fields, such as `meta.pagination.links.next`. The
/// search starts at each object that encloses the list.
const MAX_DEPTH: usize = 3;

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
    /// The URL at which the next poll starts.
    NextPoll,
    /// The offset of this page.
    Offset,
    /// The number of this page.
    PageNumber,
    PageSize,
}

/// A kind of field in a body, whose JSON pointer [`PagingInfo::pointer_to`] returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PagingField {
    /// A flag that says that there are more rows.
    HasMore,
    /// The token of the next page.
    Token,
    /// The URL at which the next poll starts.
    NextPoll,
    /// The offset of this page.
    Offset,
    /// The number of this page.
    PageNumber,
}

/// The field and header names that each [`Meaning`] is recognised by. Names are in lower case, with characters such as
/// `_` and `-` removed.
const NAMES: [(Meaning, &str); 14] = [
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
    (Meaning::IsLast, "last islast islastpage done endofstream"),
    (
        Meaning::RowCount,
        "total count totalcount totalitems totalresults totalelements totalrecords totalrows totalsize totalentries \
         totalhits totaldocs totalitemcount totalrecordcount itemcount recordcount resultcount rowcount numfound \
         numresults",
    ),
    (Meaning::PageCount, "totalpages pagecount totalpagecount numpages pages lastpage"),
    (Meaning::NextPoll, "deltalink"),
    (Meaning::Offset, "skip startat startindex"),
    (Meaning::PageNumber, "currentpage pagenumber"),
    (Meaning::PageSize, "limit perpage pagesize maxresults"),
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
    /// Whether the field is a plain `total` or `count` beside the list, which may be a price or a quantity.
    is_vague: bool,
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
    pub(crate) is_flagged_last: bool,
    /// Whether the response has a next-page field whose value is empty.
    has_empty_next: bool,
    rows: Option<StatedCount>,
    pages: Option<StatedCount>,
    /// Whether the response has an offset, a page number or a page size.
    has_window: bool,
    pub(super) header_link: Option<Result<Url, UnreadableLink>>,
    /// The setting that finds `next_url`, if one can.
    link_setting: Option<NextPage>,
    pointers: Vec<(PagingField, String)>,
}

impl PagingInfo {
    /// Collects the paging information in the headers of the response from `url`.
    pub fn of_headers(headers: &HeaderMap, url: &Url) -> PagingInfo {
        let mut signs = PagingInfo { header_link: next_link(headers, url), ..PagingInfo::default() };
        match signs.header_link.clone() {
            Some(Ok(link)) => {
                signs.note(Meaning::NextUrl, "the header link".to_owned(), link.as_str());
                signs.link_setting = Some(NextPage::Link("link".into()));
            }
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
            let fields = at_pointer(body, outer).and_then(members).unwrap_or_default();
            for (name, value) in fields.iter().filter(|(name, _)| *name != inner) {
                self.read_field(outer, name, value, MAX_DEPTH);
            }
        }
    }

    /// Returns the URL of the next page, if the response from `url` has one.
    ///
    /// # Errors
    /// Fails if the link is not a valid URL or has a different origin.
    pub fn next_url(&self, url: &Url) -> Result<Option<Url>, ListError> {
        let Some((place, written)) = &self.next_url else { return Ok(None) };
        let mut next = url
            .join(written)
            .map_err(|error| incomplete_list_error(&format!("{place} is not a valid URL ({error})")))?;
        next.set_fragment(None);
        within_origin(next, url, place).map(Some)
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
    pub fn check_is_last(&self, rows: usize, pages: usize) -> Result<(), ListError> {
        let token = self.token.as_ref().filter(|_| !self.is_flagged_last);
        // A cursor suggests more rows only on the first page. If there were earlier pages, the service links its pages
        // by URL. It marks the last page by omitting the URL, and may still send a cursor.
        let cursor = self.cursor.as_ref().filter(|_| !self.is_flagged_last && !self.has_empty_next && pages == 1);
        if let Some(place) = self.more.as_ref().or(token).or(cursor) {
            return Err(incomplete_list_error(&format!(
                "{place} indicates more rows, but there is no URL for the next page"
            )));
        }
        self.check_totals(rows, pages)
    }

    /// Checks that a list has as many rows and pages as its responses have stated.
    ///
    /// # Errors
    /// Fails if it has fewer.
    pub fn check_totals(&self, rows: usize, pages: usize) -> Result<(), ListError> {
        for (stated, read, unit) in [(&self.rows, rows, "rows"), (&self.pages, pages, "pages")] {
            if let Some(StatedCount { number, place, .. }) = stated.as_ref().filter(|it| it.number > read as u64) {
                let why = format!("{place} counts {number} {unit}, but the list ended after {read}");
                return Err(if pages > 1 {
                    ListError(format!("{why}; the list may have changed while it was being read"))
                } else {
                    incomplete_list_error(&why)
                });
            }
        }
        Ok(())
    }

    /// Names the field or header which shows that a response with `rows` rows is only one page of several.
    pub fn unread_page(&self, rows: usize) -> Option<&str> {
        let has_more_rows = |it: &&StatedCount| it.number > rows as u64 && (self.has_window || !it.is_vague);
        let count = self.rows.as_ref().filter(has_more_rows).or(self.pages.as_ref().filter(|it| it.number > 1));
        let weaker = self.token.as_ref().or(count.map(|it| &it.place)).filter(|_| !self.marks_last(None));
        self.link_place().or(self.more.as_deref()).or(weaker.map(String::as_str))
    }

    /// Names the field or header that has the URL of a next page.
    pub fn link_place(&self) -> Option<&str> {
        self.next_url.as_ref().map(|(place, _)| place.as_str())
    }

    /// Returns the value of `next` that follows the response's link.
    pub fn link_setting(&self) -> Option<&NextPage> {
        self.link_setting.as_ref()
    }

    /// Returns the JSON pointer to a field of the body.
    pub fn pointer_to(&self, field: PagingField) -> Option<&str> {
        self.pointers.iter().find(|(kind, _)| *kind == field).map(|(_, pointer)| pointer.as_str())
    }

    /// True if the response says that it is the last page. `number` is the number of its page, if that is known.
    pub(super) fn marks_last(&self, number: Option<u64>) -> bool {
        let is_final_number = self.pages.as_ref().zip(number).is_some_and(|(pages, number)| number >= pages.number);
        (self.is_flagged_last || self.has_empty_next || is_final_number) && !self.announces_more()
    }

    /// True if the response has a link or a flag for a next page.
    pub fn announces_more(&self) -> bool {
        self.more.is_some() || self.next_url.is_some()
    }

    /// True if the response has a field that a page would have, but an error would not.
    pub fn describes_page(&self) -> bool {
        self.marks_last(None) || self.has_window || self.rows.is_some() || self.pages.is_some()
    }

    /// Reads the member `name` of the object at the JSON pointer `outer`.
    fn read_field(&mut self, outer: &str, name: &str, value: &RawValue, depth: usize) {
        let Some(meaning) = meaning_of(name) else { return };
        let pointer = format!("{outer}/{}", name.replace('~', "~0").replace('/', "~1"));
        let (place, had_link) = (format!("the field {}", pointer[1..].replace('/', ".")), self.next_url.is_some());
        let mut setting = None;
        if let Some(text) = scalar(value) {
            let meaning = match meaning {
                // A numeric offset is the start of this page, not a cursor for the next one.
                Meaning::Cursor if name.eq_ignore_ascii_case("offset") && text.parse::<u64>().is_ok() => {
                    Meaning::Offset
                }
                Meaning::Container if name.eq_ignore_ascii_case("page") => Meaning::PageNumber,
                meaning => meaning,
            };
            self.note(meaning, place.clone(), &text);
            let is_vague = depth == MAX_DEPTH && ["total", "count"].iter().any(|it| name.eq_ignore_ascii_case(it));
            self.rows.iter_mut().filter(|rows| rows.place == place).for_each(|rows| rows.is_vague = is_vague);
            let field = match meaning {
                Meaning::HasMore => Some(PagingField::HasMore),
                Meaning::NextPoll => Some(PagingField::NextPoll),
                Meaning::Offset => Some(PagingField::Offset),
                Meaning::PageNumber => Some(PagingField::PageNumber),
                _ => [&self.token, &self.cursor].contains(&&Some(place)).then_some(PagingField::Token),
            };
            self.pointers.extend(field.map(|field| (field, pointer.clone())));
            setting = Some(NextPage::Link(pointer.into()));
        } else if let Some(links) = elements(value.get(), MAX_LINKS) {
            let relation = |link| member(link, &["rel", "relation"]).filter(|(_, it)| it.eq_ignore_ascii_case("next"));
            match (meaning, links.iter().find_map(|link| Some((*link, relation(link)?)))) {
                (Meaning::Container, Some((link, (key, relation)))) => {
                    let conditions = [(format!("/{key}"), Values::One(Value::Text(relation)))].into();
                    let listed = |at| ListedLink { array: pointer, conditions, at: format!("/{at}") };
                    setting = self.note_link_object(place, link).map(listed).map(NextPage::Listed);
                }
                (Meaning::Next | Meaning::NextToken, _) if !links.is_empty() => self.token = Some(place),
                _ => (),
            }
        } else {
            let fields = members(value).unwrap_or_default();
            match meaning {
                _ if fields.is_empty() => (),
                Meaning::Next | Meaning::NextUrl => {
                    let at = self.note_link_object(place, value);
                    setting = at.map(|at| NextPage::Link(format!("{pointer}/{at}").into()));
                }
                Meaning::NextToken => self.token = Some(place),
                Meaning::RowCount => self.note(meaning, place, &member(value, &["value"]).unwrap_or_default().1),
                _ if depth == 0 => (),
                _ => return fields.iter().for_each(|(name, value)| self.read_field(&pointer, name, value, depth - 1)),
            }
        }
        if !had_link && self.next_url.is_some() {
            self.link_setting = setting;
        }
    }

    /// Records the link in an object that describes the next page, such as `{ "href": .. }`. Returns its key.
    fn note_link_object(&mut self, place: String, link: &RawValue) -> Option<&'static str> {
        let Some((key, url)) = member(link, &["href", "url", "uri", "link"]) else {
            self.token = Some(place);
            return None;
        };
        self.note(Meaning::NextUrl, place, &url);
        Some(key)
    }

    fn note(&mut self, meaning: Meaning, place: String, text: &str) {
        let text = text.trim();
        let is_false = text.eq_ignore_ascii_case("false");
        let is_empty = is_false || ["", "0", "-1", "null"].contains(&text);
        let count = || text.parse().ok().map(|number| StatedCount { number, place: place.clone(), is_vague: false });
        match meaning {
            Meaning::RowCount => self.rows = self.rows.take().max(count()),
            Meaning::PageCount => self.pages = self.pages.take().max(count()),
            Meaning::IsLast if is_false => self.more = Some(place),
            Meaning::HasMore if is_empty => self.is_flagged_last |= is_false,
            Meaning::IsTruncated if is_empty => (),
            Meaning::HasMore | Meaning::IsTruncated => self.more = Some(place),
            Meaning::NextUrl | Meaning::Next | Meaning::NextToken if is_empty => self.has_empty_next = true,
            Meaning::Next if !is_url(text) => self.token = Some(place),
            Meaning::NextUrl | Meaning::Next => self.next_url = self.next_url.take().or(Some((place, text.to_owned()))),
            Meaning::NextToken => self.token = Some(place),
            Meaning::Cursor if !is_empty => self.cursor = Some(place),
            Meaning::Offset | Meaning::PageNumber | Meaning::PageSize => self.has_window = true,
            Meaning::Cursor | Meaning::IsLast | Meaning::Container | Meaning::NextPoll => (),
        }
    }
}

/// Returns the link `next` of a list, which `place` has.
///
/// # Errors
/// Fails unless the link has the origin of `url`.
pub fn within_origin(next: Url, url: &Url, place: &str) -> Result<Url, ListError> {
    if next.origin() == url.origin() {
        return Ok(next);
    }
    let origin = next.origin().ascii_serialization();
    Err(incomplete_list_error(&format!(
        "{place} points to {origin}, but Tenure only follows links within the same origin"
    )))
}

/// Builds the error for a list that has more pages which cannot be fetched.
pub fn incomplete_list_error(why: &str) -> ListError {
    ListError(format!(
        "the response is one page of several: {why}; set `next`, use a command (`exec`) to fetch all pages, or set \
         `paged: false` if the response is complete"
    ))
}

pub(super) fn is_url(text: &str) -> bool {
    text.contains("://") || text.contains('?') || text.starts_with('/')
}

/// Returns a JSON scalar as text, or `None` for an array or an object.
pub(super) fn scalar(value: &RawValue) -> Option<String> {
    let json = value.get();
    (!json.starts_with(['[', '{'])).then(|| serde_json::from_str(json).unwrap_or_else(|_| json.to_owned()))
}

/// Returns the name and the text of the first member in `names` that `object` has.
fn member(object: &RawValue, names: &[&'static str]) -> Option<(&'static str, String)> {
    let all = members(object)?;
    names.iter().find_map(|name| Some((*name, scalar(all.get(*name)?)?)))
}

#[cfg(test)]
mod tests;
