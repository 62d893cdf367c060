//! Finds out where a flow sends its parameters.

use super::names::is_credential_name;
use crate::{
    flow::{
        Document,
        spec::{MessageKind, MessageValue, Sink, Text, fill_message, leading, placeholders, server_part},
    },
    percent,
};

/// The templates of all requests and messages of a flow.
pub(super) struct Uses<'d> {
    urls: Vec<&'d str>,
    headers: Vec<(&'d String, &'d Text)>,
    /// All templates that are neither URLs nor headers.
    messages: Vec<&'d str>,
}

impl<'d> Uses<'d> {
    pub(super) fn of(document: &'d Document) -> Uses<'d> {
        let (source, history) = (&document.source, document.backfill.as_ref().map(|backfill| &backfill.http));
        let mut urls = Vec::from_iter(source.url().into_iter().chain(history.map(|http| http.url.as_str())));
        urls.extend(source.side_requests().map(|request| request.url.as_str()));
        let mut headers = Vec::from_iter(source.headers().chain(history.into_iter().flat_map(|http| &http.headers)));
        headers.extend(source.side_requests().flat_map(|request| &request.headers));
        if let Sink::Http(sink) = &document.sink {
            headers.extend(&sink.headers);
        }
        let is_message = |template: &&str| {
            let mut others = urls.iter().copied().chain(headers.iter().filter_map(|(_, text)| text.plain()));
            !others.any(|other| std::ptr::eq(other, *template))
        };
        let messages = document.templates().filter(is_message).chain(history.and_then(|it| it.body.as_deref()));
        Uses { messages: messages.collect(), urls, headers }
    }

    /// True if a header that is named like a credential has a fixed text.
    pub(super) fn has_written_credential(&self) -> bool {
        let is_fixed = |text: &Text| text.plain().is_some_and(|text| !text.contains('{'));
        self.headers.iter().any(|(name, text)| is_fixed(text) && is_credential_name(name))
    }

    /// Returns the placeholders in the user info of URLs, in headers that are named like a credential, and after such a
    /// name, as in `?key={k}`, `"token": "{k}"` or `AUTH {k}`.
    pub(super) fn sent_as_credentials(&self) -> impl Iterator<Item = &'d str> {
        let templates = self.headers.iter().filter_map(|(name, text)| match *text {
            Text::Plain(template) => Some((name, template.as_str())),
            Text::Literal { .. } | Text::Secret(_) => None,
        });
        let in_headers = templates.clone().filter(|(name, _)| is_credential_name(name)).map(|(_, template)| template);
        let in_user_info = self.urls.iter().filter_map(|url| Some(server_part(url).rsplit_once('@')?.0));
        let all = self.urls.iter().chain(&self.messages).copied().chain(templates.map(|(_, template)| template));
        in_headers.chain(in_user_info).flat_map(placeholders).chain(all.flat_map(after_credential_names))
    }

    /// True if the parameter is part of a URL's scheme, host or port, which errors and limits refer to.
    pub(super) fn chooses_server(&self, name: &str) -> bool {
        let hosts = self.urls.iter().filter_map(|url| server_part(url).rsplit('@').next());
        hosts.flat_map(placeholders).any(|used| used == name)
    }

    /// True if the flow sends `value` alike whether or not it escapes the parameter, which it does for a secret.
    pub(super) fn needs_no_escaping(&self, name: &str, value: &str) -> bool {
        let is_in = |template: &&str| placeholders(template).any(|used| used == name);
        // A placeholder at the start of a URL is never encoded.
        let mut encoded = self.urls.iter().map(|url| leading(url).map_or(*url, |(_, rest)| rest));
        let is_filled_alike = |template: &str| {
            let filled = |kind, origin: fn(String) -> MessageValue| {
                fill_message(template, kind, false, |used| (used == name).then(|| origin(value.to_owned()))).ok()
            };
            [MessageKind::Hello, MessageKind::Step, MessageKind::Reply]
                .into_iter()
                .all(|kind| filled(kind, MessageValue::Plain) == filled(kind, MessageValue::Opaque))
        };
        (percent::component(value) == value || !encoded.any(|url| is_in(&url)))
            && self.messages.iter().copied().filter(is_in).all(is_filled_alike)
    }
}

fn after_credential_names(template: &str) -> impl Iterator<Item = &str> {
    template.match_indices('{').filter_map(|(at, _)| {
        let (name, _) = leading(&template[at..])?;
        let before = template[..at].trim_end_matches(['"', '\'', '\\', ' ', ':', '=', '>', '[']);
        let label = before.rsplit(|c: char| !c.is_ascii_alphanumeric() && !"_-".contains(c)).next()?;
        is_credential_name(label).then_some(name)
    })
}
