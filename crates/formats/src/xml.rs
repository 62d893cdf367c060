//! Converts an XML document to JSON.

mod encoding;
mod references;

use std::collections::HashMap;

use encoding_rs::Encoding;
use quick_xml::{
    Reader,
    events::{BytesStart, Event},
};

use self::{encoding::text_of, references::References};
use crate::json::{DecodeError, JsonWriter, MAX_NESTING_DEPTH, Written, invalid};

/// Maximum number of different names among the attributes and children of one element.
const MAX_NAMES_PER_ELEMENT: usize = 10_000;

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
    fn start(
        tag: &BytesStart<'_>,
        references: &References,
        size: usize,
        max_bytes: usize,
    ) -> Result<OpenElement, DecodeError> {
        let mut element = OpenElement { name: tag.name().as_ref().to_owned(), size, ..OpenElement::default() };
        for attribute in tag.attributes().with_checks(false) {
            let attribute = attribute.map_err(invalid)?;
            let mut json = JsonWriter::new(max_bytes);
            json.scalar(&references.attribute(&attribute.value)?)?;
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
    reader.config_mut().allow_dangling_amp = true;
    let mut references = References::default();
    let (mut current, mut enclosing) = (OpenElement::default(), Vec::new());
    loop {
        match reader.read_event().map_err(|error| invalid(format!("{error}, at byte {}", reader.error_position())))? {
            Event::Start(_) if enclosing.len() == MAX_NESTING_DEPTH => return Err(DecodeError::TooDeep),
            Event::Start(tag) => {
                let child = OpenElement::start(&tag, &references, current.size, out.max_bytes)?;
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
            Event::GeneralRef(reference) => references.resolve(&reference.xml10_content(), &mut current.text)?,
            Event::DocType(doctype) => references.read_doctype(&doctype.xml10_content()),
            Event::Empty(_) | Event::Comment(_) | Event::Decl(_) | Event::PI(_) => (),
            Event::Eof if !enclosing.is_empty() => return Err(invalid(format!("<{}> is not closed", current.name))),
            Event::Eof if matches!(current.members[..], [(_, 1, _)]) && current.text.trim_ascii().is_empty() => {
                return current.write(out);
            }
            Event::Eof => return Err(invalid("it must consist of exactly one root element")),
        }
    }
}
