//! The secrets that a flow's texts name.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use tenure_core::flow::{
    Reason, Spec,
    reason::Code,
    spec::{Secret, Text},
};

use super::{Chunk, Source};
use crate::{percent, secret};

/// So many bytes of a secret are hidden even without the rest.
const TELLING: usize = 8;

/// Their values, as they were when the source was opened.
#[derive(Clone, Default)]
pub(super) struct Secrets(Arc<[Known]>);

struct Known {
    /// The parameter or the header that holds it.
    name: String,
    place: Secret,
    value: String,
}

impl Secrets {
    /// Reads them, on the node that needs them. Files may take long, and not on the threads of feeds.
    pub(super) async fn of(spec: &Spec) -> Result<Secrets, Reason> {
        let places: Vec<(String, Secret)> = spec
            .params
            .iter()
            .chain(spec.source.headers())
            .filter_map(|(name, text)| match text {
                Text::Secret(place) => Some((name.clone(), place.clone())),
                Text::Plain(_) | Text::Literal { .. } => None,
            })
            .chain(spec.source.ingest.iter().map(|ingest| ("token".to_owned(), ingest.token.clone())))
            .collect();
        let has_files = places.iter().any(|(_, place)| matches!(place, Secret::File(_)));
        let read = || {
            let known = |(name, place)| Ok(Known { value: secret::resolve(&place)?, name, place });
            places.into_iter().map(known).collect::<Result<_, _>>().map(Secrets)
        };
        if !has_files {
            return read();
        }
        let gone = |error| Err(Reason::new(Code::SecretMissing, format!("secrets could not be read: {error}")));
        tokio::task::spawn_blocking(read).await.unwrap_or_else(gone)
    }

    /// The text with its secret filled in.
    pub(super) fn text(&self, text: &Text) -> String {
        match text {
            Text::Plain(text) | Text::Literal { text } => text.clone(),
            Text::Secret(place) => {
                let known = self.0.iter().find(|known| known.place == *place);
                known.map_or_else(String::new, |known| known.value.clone())
            }
        }
    }

    /// Upstreams repeat what they were sent, and everybody may read a reason.
    pub(super) fn taken_out_of(&self, reason: Reason) -> Reason {
        Reason { detail: self.hidden(reason.detail), ..reason }
    }

    /// The text with the names of secrets in their places.
    pub(super) fn hidden(&self, mut text: String) -> String {
        // Shorter ones are no secrets, and stand in other words.
        for Known { name, value, .. } in self.0.iter().filter(|known| known.value.len() >= 4) {
            let in_json = serde_json::Value::from(value.as_str()).to_string();
            // Of a URL or a `Bearer KEY` an upstream repeats a part.
            let parts = value.split([' ', '/', '?', '&', '=', ':', '@']).filter(|part| part.len() >= TELLING);
            for value in [&percent::component(value), &in_json[1..in_json.len() - 1], value] {
                text = text.replace(value, &format!("{{{name}}}"));
            }
            for part in parts {
                text = without_beginnings(&text, part, &format!("{{{name}}}"));
            }
        }
        text
    }

    /// The source, whose last words are then without them, too.
    pub(super) fn guard(self, source: Box<dyn Source>) -> Box<dyn Source> {
        if self.0.is_empty() { source } else { Box::new(Guarded { source, secrets: self }) }
    }
}

/// Replaces the secret, and any beginning of it that tells something: long answers are cut before they get here.
fn without_beginnings(mut text: &str, secret: &str, by: &str) -> String {
    let mut clean = String::new();
    while let Some(at) = text.find(&secret[..secret.ceil_char_boundary(TELLING)]) {
        let same = text[at..].chars().zip(secret.chars()).take_while(|(one, other)| one == other);
        clean.extend([&text[..at], by]);
        text = &text[at + same.map(|(one, _)| one.len_utf8()).sum::<usize>()..];
    }
    clean + text
}

/// A source that was opened with secrets.
struct Guarded {
    source: Box<dyn Source>,
    secrets: Secrets,
}

impl Source for Guarded {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        self.source.poll_next(cx, take).map_err(|reason| self.secrets.taken_out_of(reason))
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.source.poll_close(cx)
    }

    fn settled(&mut self) {
        self.source.settled();
    }

    fn again_after(&self) -> Option<Duration> {
        self.source.again_after()
    }

    fn is_waited_for(&self) -> bool {
        self.source.is_waited_for()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_secret_is_hidden_too() {
        let value = "wss://h/v1?token=0123456789abcdef".to_owned();
        let secrets = Secrets([Known { name: "url".to_owned(), place: Secret::Value(value.clone()), value }].into());
        let said = secrets.hidden("no /v1?token=0123456789abcdef, no 0123456789a..".to_owned());
        assert_eq!(said, "no /v1?token={url}, no {url}..");
    }
}
