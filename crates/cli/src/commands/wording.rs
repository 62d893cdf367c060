//! Warns about documents that are valid but probably do not mean what their author intended.

use tenure_document::{flow::Spec, load::LoadedFlow};

use super::failure::note;

/// Warns if a message to an upstream ends with the two characters `\n` instead of a newline. YAML converts `\n` to a
/// newline only inside double quotes.
pub(super) fn warn(found: &[LoadedFlow]) {
    let mut all = found.iter().filter_map(|found| Some((found, unquoted(&found.spec)?)));
    if let Some((LoadedFlow { spec, location: place }, text)) = all.next() {
        let others = match all.count() {
            0 => String::new(),
            others => format!(" (and {others} more)"),
        };
        note(&format!(
            "{place}: {}{others} sends {text}, which ends with a literal backslash and a letter; for a line \
             break, use double quotes in YAML: \"..\\n\"",
            spec.id
        ));
    }
}

fn unquoted(spec: &Spec) -> Option<&str> {
    let talk = spec.source.control_messages();
    let greeting = talk.hello.into_iter().flat_map(|hello| hello.texts());
    let later = talk.keepalive.and_then(|keepalive| keepalive.send.as_deref());
    let answers = talk.answers.iter().filter_map(|answer| answer.send.as_deref());
    let mut texts = greeting.chain(later).chain(answers);
    texts.find(|text| text.ends_with("\\n") || text.ends_with("\\r"))
}
