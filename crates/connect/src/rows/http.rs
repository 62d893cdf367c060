//! Rows of a web service: one GET.

use bytes::Bytes;
use hyper::{
    Request, StatusCode,
    header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LINK, TRANSFER_ENCODING},
};
use tenure_core::catalog::{HttpRows, RowFormat};

use super::{RowList, blocking, list::check_length, resolved, text};
use crate::http::HttpClient;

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
    if texts(LINK).any(|link| link.replace('"', "").contains("rel=next")) {
        return Err(format!("{place} answers one page of several; let a command (`exec`) fetch them all"));
    }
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
    blocking(move || text::parse(&bytes, format, &items, &item)).await.map_err(|why| format!("{place}: {why}"))
}
