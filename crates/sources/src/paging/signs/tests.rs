use hyper::header::{HeaderName, HeaderValue};

use super::*;

fn url() -> Url {
    Url::parse("https://h/api/feeds?page=1").unwrap()
}

/// Returns the outcome after a first page with two rows: the next URL, the end of the list, or an error.
fn after(signs: &PagingInfo) -> Result<Option<String>, String> {
    match signs.next_url(&url()).map_err(|error| error.0)? {
        Some(next) => Ok(Some(next.into())),
        None => signs.check_is_last(2, 1).map(|()| None).map_err(|error| error.0),
    }
}

fn signs_of(body: &str, items: &str) -> PagingInfo {
    let mut signs = PagingInfo::default();
    signs.read_body(serde_json::from_str(body).unwrap(), items);
    signs
}

fn with_fields(fields: &str) -> PagingInfo {
    signs_of(&format!(r#"{{"rows": [{{"next": 1}}, {{"total": 9}}], {fields}}}"#), "/rows")
}

fn with_header(name: &'static str, value: &'static str) -> PagingInfo {
    let headers = HeaderMap::from_iter([(HeaderName::from_static(name), HeaderValue::from_static(value))]);
    PagingInfo::of_headers(&headers, &url())
}

#[test]
fn the_next_page_url_is_found_in_common_body_fields_and_the_link_header() {
    let bodies = [
        r#""count": 54, "next": "https://h:443/api/feeds?page=2#top""#,
        r#""links": {"next": "?page=2", "last": "?page=9"}"#,
        r#""_links": {"next": {"href": "/api/feeds?page=2"}}"#,
        r#""links": [{"rel": "self", "href": "/"}, {"rel": "next", "href": "feeds?page=2"}]"#,
        r#""@odata.nextLink": "feeds?page=2""#,
        r#""hydra:view": {"hydra:next": "/api/feeds?page=2"}"#,
        r#""has_more": true, "meta": {"pagination": {"links": {"next": "?page=2"}}}"#,
    ];
    let links = [r#"<?page=2>; rel="next""#, r#"<?page=2>; rel="last next""#, "</1>; rel=prev, <?page=2>; REL = Next"];
    for signs in bodies.map(with_fields).into_iter().chain(links.map(|link| with_header("link", link))) {
        assert_eq!(after(&signs), Ok(Some("https://h/api/feeds?page=2".to_owned())), "{signs:?}");
    }
}

#[test]
fn unsupported_pagination_is_rejected_with_an_error_that_names_the_field_or_header() {
    for (signs, named) in [
        (with_fields(r#""next": "https://other/?MARKER""#), "the field next points to https://other,"),
        (with_fields(r#""next": "http://h/api/feeds?page=2""#), "points to http://h,"),
        (with_fields(r#""next": "MARKER""#), "the field next "),
        (with_fields(r#""next_page": 2"#), "next_page"),
        (with_fields(r#""truncated": true"#), "truncated"),
        (with_fields(r#""truncated": false, "next_page_token": "MARKER""#), "next_page_token"),
        (with_fields(r#""incomplete_results": false, "meta": {"next_cursor": "MARKER"}"#), "meta.next_cursor"),
        (with_fields(r#""has_more": true"#), "has_more"),
        (with_fields(r#""HasMore": "True""#), "HasMore"),
        (with_fields(r#""count": 2, "nextPageToken": "MARKER""#), "nextPageToken"),
        (with_fields(r#""LastEvaluatedKey": {"id": "MARKER"}"#), "LastEvaluatedKey"),
        (with_fields(r#""response_metadata": {"next_cursor": "MARKER"}"#), "response_metadata.next_cursor"),
        (with_fields(r#""paging": {"next": {"after": "MARKER"}}"#), "paging.next"),
        (with_fields(r#""cursor": "MARKER""#), "cursor"),
        (with_fields(r#""offset": "MARKER""#), "offset"),
        (with_fields(r#""isLast": false"#), "isLast"),
        (with_fields(r#""meta": {"total-pages": 2}"#), "meta.total-pages counts 2 pages"),
        (with_fields(r#""next": null, "TOTAL_COUNT": "3""#), "TOTAL_COUNT counts 3 rows"),
        (signs_of(r#"{"hits": {"total": {"value": 3}, "hits": []}}"#, "/hits/hits"), "hits.total counts 3"),
        (signs_of(r#"{"has_more": true, "data": {"feeds": []}}"#, "/data/feeds"), "has_more"),
        (with_header("x-total-count", "3"), "the header x-total-count counts 3"),
        (with_header("x-wp-totalpages", "2"), "x-wp-totalpages"),
        (with_header("x-next-page", "2"), "x-next-page"),
        (with_header("content-range", "items 0-1/3"), "content-range"),
        (with_header("link", "/2; rel=next"), "malformed"),
    ] {
        let error = after(&signs).expect_err(named);
        assert!(error.contains(named) && error.contains("`exec`") && !error.contains("MARKER"), "{error}");
    }
}

#[test]
fn a_list_response_without_further_pages_is_accepted() {
    for signs in [
        with_fields(r#""count": 2, "next": null, "previous": "/api/feeds?page=0""#),
        with_fields(r#""has_more": false, "cursor": "c", "next_cursor": "c", "total_pages": 1"#),
        with_fields(r#""nextPageToken": "", "nextSyncToken": "t", "next_run_at": "soon", "offset": 0, "page": 1"#),
        with_fields(r#""pageInfo": {"hasNextPage": false, "endCursor": "c"}, "links": {"next": {"href": null}}"#),
        with_fields(r#""account": {"total": 99}, "last": true"#),
        signs_of(r#"{"next": [1, 2]}"#, "/next"),
        with_header("x-total-count", "2"),
        with_header("x-next-page", ""),
        with_header("content-range", "0-1/*"),
        with_header("content-range", "bytes 0-99/100"),
        with_header("link", "</a?x;rel=next>; rel=self"),
        with_header("link", r#"</a>; rel="nextgen"; title="next""#),
    ] {
        assert_eq!(after(&signs), Ok(None), "{signs:?}");
    }
}

#[test]
fn a_paged_list_is_rejected_if_it_has_fewer_rows_than_its_reported_total() {
    let mut last = with_fields(r#""count": 3, "paging": {"cursors": {"after": "c"}}"#);
    last.keep_totals_of(with_fields(r#""count": 4"#));
    assert_eq!(last.check_is_last(4, 2), Ok(()));
    assert!(last.check_is_last(3, 2).unwrap_err().0.contains("counts 4 rows"));
}

#[test]
fn a_flow_warns_only_about_signs_that_ordinary_records_do_not_have() {
    for (fields, expected) in [
        (r#""has_more": true"#, Some("the field has_more")),
        (r#""nextPageToken": "t""#, Some("the field nextPageToken")),
        (r#""total": 55, "offset": 0"#, Some("the field total")),
        (r#""meta": {"count": 55}"#, Some("the field meta.count")),
        (r#""totalResults": 55"#, Some("the field totalResults")),
        (r#""total": 120, "cursor": "c""#, None),
        (r#""total": 2, "limit": 10"#, None),
        (r#""has_more": false, "next_cursor": "c", "total_count": 55"#, None),
    ] {
        assert_eq!(with_fields(fields).unread_page(2), expected, "{fields}");
    }
}

#[test]
fn a_link_in_the_body_comes_with_the_setting_that_follows_it() {
    for (fields, expected) in [
        (r#""meta": {"links": {"next": {"href": "/2"}}}"#, r#""/meta/links/next/href""#),
        (r#""@odata.nextLink": "/2""#, r#""/@odata.nextLink""#),
        (
            r#""link": [{"relation": "next", "url": "/2"}]"#,
            r#"{"in":"/link","where":{"/relation":"next"},"at":"/url"}"#,
        ),
    ] {
        assert_eq!(serde_json::to_string(&with_fields(fields).link_setting()).unwrap(), expected);
    }
}
