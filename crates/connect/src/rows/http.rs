//! Rows of a web service: one GET.

use bytes::Bytes;
use hyper::{
    Request, StatusCode,
    header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LINK, TRANSFER_ENCODING},
};
use tenure_core::catalog::{HttpRows, RowFormat};

use super::{RowList, blocking, list::check_length, resolved, text};
use crate::{
    encoding::to_utf8,
    http::{HttpClient, charset, content_coding},
};

pub(super) async fn read(from: &HttpRows, client: &HttpClient) -> Result<RowList, String> {
    let HttpRows { url, bearer, tls_ca, format, items, item } = from.clone();
    let mut request = Request::get(&url).header(ACCEPT, "application/json, */*;q=0.5");
    if let Some(bearer) = &bearer {
        request = request.header(AUTHORIZATION, format!("Bearer {}", resolved(bearer).await?));
    }
    let request = request.body(Bytes::new()).map_err(|error| format!("`url` or `bearer`: {error}"))?;
    let (head, mut body) = client.send(request, tls_ca.as_deref()).await?.into_parts();
    let place = url.split('?').next().unwrap_or_default();
    let texts = |name| head.headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    if head.status != StatusCode::OK {
        let hint =
            if head.status.is_redirection() { "; redirects are not followed, so name the final URL" } else { "" };
        return Err(format!("{place} answers {}{hint}", head.status));
    }
    if texts(LINK).any(names_next_page) {
        return Err(format!("{place} answers one page of several; let a command (`exec`) fetch them all"));
    }
    if let Some(coding) = content_coding(&head.headers) {
        return Err(format!("{place} answers with {coding}, which is not unpacked; let a command (`exec`) fetch it"));
    }
    let named = texts(CONTENT_TYPE).next().and_then(charset);
    let format = format.unwrap_or_else(|| text::format_of(texts(CONTENT_TYPE).next().unwrap_or_default()));
    // Only JSON shows by itself that it is whole.
    if format != RowFormat::Json && texts(CONTENT_LENGTH).chain(texts(TRANSFER_ENCODING)).next().is_none() {
        return Err(format!("{place} answers without Content-Length, so a list that broke off would look whole"));
    }
    let mut bytes = Vec::new();
    while let Some(more) = body.next().await.map_err(|why| format!("{place}: {why}"))? {
        bytes.extend_from_slice(&more);
        check_length(bytes.len())?;
    }
    let parse = move || text::parse(&to_utf8(&bytes, named).map_or(bytes, String::into_bytes), format, &items, &item);
    blocking(parse).await.map_err(|why| format!("{place}: {why}"))
}

/// True if a `Link` header has the relation `next`, in any letter case and among others (RFC 8288).
fn names_next_page(header: &str) -> bool {
    let outside_of_urls = header.split('<').map(|link| link.split_once('>').map_or("", |(_, parameters)| parameters));
    let mut parameters = outside_of_urls.flat_map(|it| it.split([';', ','])).filter_map(|it| it.split_once('='));
    parameters.any(|(name, value)| {
        name.trim().eq_ignore_ascii_case("rel")
            && value.split(['"', '\'', ' ', '\t']).any(|it| it.eq_ignore_ascii_case("next"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_next_page_is_found_however_its_link_is_spelled() {
        for link in [r#"</2>; rel="next""#, r#"</2>; rel="last next""#, "</1>; rel=prev, </2>; REL = Next"] {
            assert!(names_next_page(link), "{link}");
        }
        for link in ["</a?x;rel=next>; rel=self", r#"</a>; rel="nextgen"; title="next""#] {
            assert!(!names_next_page(link), "{link}");
        }
    }
}
