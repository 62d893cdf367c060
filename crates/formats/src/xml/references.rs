//! Resolves references such as `&amp;` as feed readers do: HTML's entities are known, and an `&` that starts no
//! reference is text. Entities that the document declares are never expanded.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    sync::LazyLock,
};

use quick_xml::{
    escape::{resolve_xml_entity, unescape},
    events::BytesRef,
};

use crate::json::{DecodeError, Written, invalid};

/// The text of each of HTML's entities, by its name.
static HTML_ENTITIES: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    let entry = |it: &entities::Entity| Some((it.entity.strip_prefix('&')?.strip_suffix(';')?, it.characters));
    entities::ENTITIES.iter().filter_map(entry).collect()
});

/// Resolves the references in one document.
#[derive(Default)]
pub(super) struct References {
    /// The entities of HTML to which the document's type gives another value. `None` if the document has no type.
    redefined: Option<HashSet<&'static str>>,
}

impl References {
    /// Takes the contents of a `<!DOCTYPE>`.
    pub(super) fn read_doctype(&mut self, doctype: &str) {
        let redefined = doctype.split("<!ENTITY").skip(1).filter_map(|declaration| {
            let (name, rest) = declaration.trim_start().split_once(char::is_whitespace)?;
            let (name, usual) = HTML_ENTITIES.get_key_value(name)?;
            let value = rest.trim_start().strip_prefix(['"', '\'']).and_then(|rest| rest.split(['"', '\'']).next());
            value.and_then(|value| unescape(value).ok()).is_none_or(|value| value != *usual).then_some(*name)
        });
        self.redefined.get_or_insert_default().extend(redefined);
    }

    /// Appends the text that `&name;` stands for.
    pub(super) fn resolve(&self, name: &str, out: &mut String) -> Written {
        let is_redefined = || self.redefined.as_ref().is_some_and(|all| all.contains(name));
        let of_html = || HTML_ENTITIES.get(name).copied().filter(|_| !is_redefined());
        if let Ok(Some(character)) = BytesRef::new(name).resolve_char_ref() {
            out.push(character);
        } else if let Some(text) = resolve_xml_entity(name).or_else(of_html) {
            out.push_str(text);
        } else if self.redefined.is_some() && is_name(name) {
            // Keeping the reference as text would silently replace the value that the document's type gives it.
            return Err(invalid(format!("the entity &{name}; is not supported, because only a DOCTYPE defines it")));
        } else {
            out.extend(["&", name, ";"]);
        }
        Ok(())
    }

    /// Returns the value of an attribute, in which each tab and each line break counts as a space.
    pub(super) fn attribute<'a>(&self, raw: &'a str) -> Result<Cow<'a, str>, DecodeError> {
        if !raw.contains(['&', '\t', '\r', '\n']) {
            return Ok(raw.into());
        }
        let spaced = raw.replace("\r\n", " ").replace(['\t', '\r', '\n'], " ");
        let mut pieces = spaced.split('&');
        let mut value = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            if let Some((name, rest)) = piece.split_once(';') {
                self.resolve(name, &mut value)?;
                value.push_str(rest);
            } else {
                value.extend(["&", piece]);
            }
        }
        Ok(value.into())
    }
}

fn is_name(text: &str) -> bool {
    text.starts_with(|it: char| it.is_alphabetic() || it == '_')
        && text.chars().all(|it| it.is_alphanumeric() || "_-.:".contains(it))
}
