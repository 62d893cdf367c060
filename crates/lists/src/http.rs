//! Reads catalog rows from a web service, with one GET request per page.

use hyper::{
    Request, StatusCode,
    header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING},
};
use tenure_document::{
    catalog::{HttpRows, ListError, RowFormat},
    list::{RowList, check_length, text},
};
use tenure_net::{
    http::{ConnectionPool, HttpClient, RequestBody, Route, charset, content_coding},
    reach::Reach,
};
use tenure_sources::paging::{self, PagingInfo, ReceivedPage, Sequel, VisitedPages};
use tenure_system::encoding::to_utf8;
use url::Url;

use crate::offload::{blocking, resolved};

/// Maximum number of pages in one read. This is enough for the maximum number of catalog rows at 50 rows per page.
const MAX_PAGES: usize = 2_000;

/// The state of one read of a list, across all its pages.
struct PagedRead<'a> {
    from: &'a HttpRows,
    first: Url,
    pool: ConnectionPool,
    bearer: Option<String>,
    /// Total size in bytes of the response bodies so far.
    bytes: usize,
}

/// One response.
struct ListPage {
    rows: RowList,
    signs: PagingInfo,
    /// What the setting `next` has found, if the list has one.
    sequel: Option<Sequel>,
}

pub(crate) async fn read(from: &HttpRows, client: &HttpClient) -> Result<RowList, ListError> {
    let bearer = match &from.bearer {
        Some(bearer) => Some(resolved(bearer).await?),
        None => None,
    };
    let pool = client.pool(Route::direct(Reach::anywhere(), from.tls_ca.clone()));
    let mut url = Url::parse(&from.url).map_err(|error| format!("`url`: {error}"))?;
    let mut read = PagedRead { from, first: url.clone(), pool, bearer, bytes: 0 };
    // The query string may contain a secret, so messages leave it out.
    let first = from.url.split('?').next().unwrap_or_default();
    let (mut all, mut earlier, mut visited) = (RowList::default(), PagingInfo::default(), VisitedPages::NONE);
    for number in 1..=MAX_PAGES {
        let place = if number == 1 { first.to_owned() } else { format!("page {number} of {first}") };
        let placed = |error: ListError| error.at(&place);
        // For the first page, send the URL exactly as the user wrote it rather than its parsed form.
        let target = if number == 1 { &from.url } else { url.as_str() };
        let ListPage { rows, mut signs, sequel } = read.page(target, &url, &place).await?;
        let is_empty = rows.rows().is_empty();
        if !matches!(sequel, Some(Sequel::End { is_repeat: true, .. })) {
            all.append(rows).map_err(placed)?;
        }
        if from.paged == Some(false) {
            return Ok(all);
        }
        signs.keep_totals_of(earlier);
        let next = match sequel {
            Some(Sequel::Page(next)) if !is_empty => Some(paging::within_origin(next, &url, "`next`").map_err(placed)?),
            Some(_) if is_empty => return signs.check_totals(all.rows().len(), number).map(|()| all).map_err(placed),
            // A wrong `next` must not make a page the last one.
            Some(_) | None => signs.next_url(&url).map_err(placed)?,
        };
        let Some(next) = next else {
            return signs.check_is_last(all.rows().len(), number).map(|()| all).map_err(placed);
        };
        if visited.closes_cycle(url.as_str(), Some(next.as_str())) {
            return Err(placed(paging::incomplete_list_error(
                "the link to the next page points to a page that was already read",
            )));
        }
        (url, earlier) = (next, signs);
    }
    Err(ListError(format!("{first} has more than {MAX_PAGES} pages; request larger pages in `url`")))
}

impl PagedRead<'_> {
    /// Fetches one page. `target` is the text form of `url` and is what gets requested. `place` describes the page in
    /// error messages.
    async fn page(&mut self, target: &str, url: &Url, place: &str) -> Result<ListPage, ListError> {
        let HttpRows { format, items, item, next, .. } = self.from.clone();
        let mut request = Request::get(target).header(ACCEPT, "application/json, */*;q=0.5");
        if let Some(bearer) = &self.bearer {
            request = request.header(AUTHORIZATION, format!("Bearer {bearer}").into_bytes());
        }
        let request = request
            .body(RequestBody::default())
            .map_err(|error| format!("{place}: invalid `url` or `bearer`: {error}"))?;
        let (head, mut body) = self.pool.send(request, None).await.map_err(|reason| reason.detail)?.into_parts();
        let texts = |name| head.headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        if head.status != StatusCode::OK {
            let hint = match head.status {
                StatusCode::PARTIAL_CONTENT => {
                    "; that is only part of the list, so use a command (`exec`) to fetch all of it"
                }
                status if status.is_redirection() => "; redirects are not followed, so set `url` to the final URL",
                _ => "",
            };
            return Err(ListError(format!("{place} returned {}{hint}", head.status)));
        }
        if let Some(coding) = content_coding(&head.headers) {
            return Err(ListError(format!(
                "{place} returned a body compressed with {coding}, which is not supported; use a command \
                 (`exec`) to fetch it"
            )));
        }
        let named = texts(CONTENT_TYPE).next().and_then(charset);
        let format = format.unwrap_or_else(|| text::format_of(texts(CONTENT_TYPE).next().unwrap_or_default()));
        // Truncated JSON fails to parse, but in the other formats truncation can only be detected from the HTTP
        // framing.
        if format != RowFormat::Json && texts(CONTENT_LENGTH).chain(texts(TRANSFER_ENCODING)).next().is_none() {
            return Err(ListError(format!(
                "{place} returned a response without Content-Length, so a truncated list could not be detected"
            )));
        }
        let mut bytes = Vec::new();
        while let Some(more) = body.next().await.map_err(|why| format!("{place}: {why}"))? {
            bytes.extend_from_slice(&more);
            self.bytes += more.len();
            check_length(self.bytes)?;
        }
        let (mut signs, first, url) = (PagingInfo::of_headers(&head.headers, url), self.first.clone(), url.clone());
        let parse = move || {
            let (bytes, mut sequel) = (to_utf8(&bytes, named).map_or(bytes, String::into_bytes), None);
            let rows = text::parse_inspecting(&bytes, format, &items, &item, |body| {
                signs.read_body(body, &items);
                let page = ReceivedPage {
                    first: &first,
                    requested: &url,
                    base: &url,
                    signs: &signs,
                    body,
                    items: &items,
                    is_resumed: false,
                };
                sequel = next.as_ref().map(|next| page.sequel(next));
            })?;
            if sequel.is_none() && next.is_some_and(|next| !next.is_header()) {
                return Err(ListError("`next` requires a response that is one JSON value".to_owned()));
            }
            let sequel = sequel.transpose().map_err(|error| format!("the list {error}"))?;
            Ok(ListPage { rows, signs, sequel })
        };
        blocking(parse).await.map_err(|error| error.at(place))
    }
}
