//! Converts an XML document to JSON. Entities that the document declares are never expanded.

use std::{borrow::Cow, collections::HashMap};

use encoding_rs::{Encoding, UTF_8};
use quick_xml::{
    Reader, XmlVersion,
    escape::resolve_xml_entity,
    events::{BytesRef, BytesStart, Event},
};

use crate::json::{DecodeError, JsonWriter, MAX_NESTING_DEPTH, Written, invalid};

/// Maximum number of different names among the attributes and children of one element.
const MAX_NAMES_PER_ELEMENT: usize = 10_000;
/// The number of bytes in which the XML declaration is looked for.
const MAX_DECLARATION_BYTES: usize = 200;

/// An element whose end has not been read yet.
#[derive(Default)]
struct OpenElement {
    name: String,
    /// The name of each attribute or child, its number of occurrences, and their JSON separated by commas.
    members: Vec<(String, usize, String)>,
    indexes: HashMap<String, usize>,
    text: String,
    /// The size of the JSON in this element and in those that enclose it, in bytes.
    size: usize,
}

impl OpenElement {
    fn start(tag: &BytesStart<'_>, size: usize, max_bytes: usize) -> Result<OpenElement, DecodeError> {
        let mut element = OpenElement { name: tag.name().as_ref().to_owned(), size, ..OpenElement::default() };
        for attribute in tag.attributes().with_checks(false) {
            let attribute = attribute.map_err(invalid)?;
            let mut json = JsonWriter::new(max_bytes);
            json.scalar(&attribute.normalized_value(XmlVersion::Implicit1_0).map_err(invalid)?)?;
            element.add(format!("@{}", attribute.key.as_ref()), json)?;
        }
        Ok(element)
    }

    fn add(&mut self, name: String, json: JsonWriter) -> Written {
        let (max_bytes, json) = (json.max_bytes, json.finish());
        self.size += json.len();
        if self.size > max_bytes {
            return Err(DecodeError::TooLarge(max_bytes));
        }
        if let Some((_, count, all)) = self.indexes.get(&name).map(|index| &mut self.members[*index]) {
            *count += 1;
            all.extend([",", &json]);
        } else if self.members.len() == MAX_NAMES_PER_ELEMENT {
            return Err(invalid(format!("an element has more than {MAX_NAMES_PER_ELEMENT} different children")));
        } else {
            self.indexes.insert(name.clone(), self.members.len());
            self.members.push((name, 1, json));
        }
        Ok(())
    }

    fn write(&self, out: &mut JsonWriter) -> Written {
        let text = Some(self.text.trim_ascii()).filter(|text| !text.is_empty());
        if self.members.is_empty() {
            return out.scalar(&text);
        }
        out.object(|out| {
            for (name, count, json) in &self.members {
                if *count == 1 { out.key(name)?.raw(json)? } else { out.key(name)?.array(|out| out.raw(json))? }
            }
            text.map_or(Ok(()), |text| out.key("#text")?.scalar(text))
        })
    }
}

pub(crate) fn decode(message: &[u8], charset: Option<&'static Encoding>, out: &mut JsonWriter) -> Written {
    let text = text_of(message, charset)?;
    let mut reader = Reader::from_str(&text);
    reader.config_mut().expand_empty_elements = true;
    let (mut current, mut enclosing) = (OpenElement::default(), Vec::new());
    loop {
        match reader.read_event().map_err(|error| invalid(format!("{error}, at byte {}", reader.error_position())))? {
            Event::Start(_) if enclosing.len() == MAX_NESTING_DEPTH => return Err(DecodeError::TooDeep),
            Event::Start(tag) => {
                let child = OpenElement::start(&tag, current.size, out.max_bytes)?;
                enclosing.push(std::mem::replace(&mut current, child));
            }
            Event::End(_) => {
                let parent = enclosing.pop().ok_or_else(|| invalid("an end tag has no start tag"))?;
                let (child, mut json) = (std::mem::replace(&mut current, parent), JsonWriter::new(out.max_bytes));
                child.write(&mut json)?;
                current.add(child.name, json)?;
            }
            Event::Text(text) => current.text.push_str(&text.xml10_content()),
            Event::CData(text) => current.text.push_str(&text.xml10_content()),
            Event::GeneralRef(reference) => current.text.push_str(&resolve(&reference)?),
            Event::Empty(_) | Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::DocType(_) => (),
            Event::Eof if !enclosing.is_empty() => return Err(invalid(format!("<{}> is not closed", current.name))),
            Event::Eof if matches!(current.members[..], [(_, 1, _)]) && current.text.trim_ascii().is_empty() => {
                return current.write(out);
            }
            Event::Eof => return Err(invalid("it must consist of exactly one root element")),
        }
    }
}

fn resolve(reference: &BytesRef<'_>) -> Result<Cow<'static, str>, DecodeError> {
    if let Some(character) = reference.resolve_char_ref().map_err(invalid)? {
        return Ok(character.to_string().into());
    }
    let name = reference.xml10_content();
    resolve_xml_entity(&name).map(Cow::Borrowed).ok_or_else(|| invalid(format!("the entity &{name}; is not supported")))
}

/// Decodes a message. A declared encoding applies only to text that is not UTF-8, because declarations are often wrong.
fn text_of<'m>(message: &'m [u8], charset: Option<&'static Encoding>) -> Result<Cow<'m, str>, DecodeError> {
    let declared = || {
        let start = String::from_utf8_lossy(&message[..message.len().min(MAX_DECLARATION_BYTES)]);
        let Ok(Event::Decl(declaration)) = Reader::from_str(&start).read_event() else { return None };
        Encoding::for_label(declaration.encoding()?.ok()?.as_bytes())
    };
    let encoding = if std::str::from_utf8(message).is_ok() { None } else { charset.or_else(declared) };
    // A byte order mark takes precedence.
    match encoding.unwrap_or(UTF_8).decode(message) {
        (text, _, false) => Ok(text),
        (_, used, true) => Err(invalid(format!("it is not valid {}", used.name()))),
    }
}
