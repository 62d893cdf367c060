//! Finds the names of the message types in a registry's Protobuf schema.
//!
//! A message's header names its type by the index of each enclosing `message` declaration. Nothing else in the schema
//! matters here, and the registry has validated it, so only `package`, `message` and braces are recognised.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost_reflect::{
    prost::Message as _,
    prost_types::{DescriptorProto, FileDescriptorProto},
};

/// The file, which is named after its package, and then all of its message types.
#[derive(Debug)]
pub(crate) struct TypeNames(Vec<Scope>);

#[derive(Debug, Default)]
struct Scope {
    name: String,
    /// The places of the types that this scope declares.
    types: Vec<usize>,
}

const FILE: usize = 0;

impl TypeNames {
    pub(crate) fn parse(schema: &str) -> TypeNames {
        let mut names = TypeNames(vec![Scope::default()]);
        // Some registries return a descriptor in Base64 if a producer has registered it in that form.
        match STANDARD.decode(schema.trim()).ok().and_then(|bytes| FileDescriptorProto::decode(&bytes[..]).ok()) {
            Some(file) => {
                names.0[FILE].name = file.package().to_owned();
                names.add_descriptors(FILE, &file.message_type);
            }
            None => names.add_source(schema),
        }
        names
    }

    /// Returns the full name of the type at `indexes`.
    pub(super) fn at(&self, indexes: &[usize]) -> Option<String> {
        let mut scope = &self.0[FILE];
        let mut name = scope.name.clone();
        for index in indexes {
            scope = &self.0[*scope.types.get(*index)?];
            name.extend([if name.is_empty() { "" } else { "." }, scope.name.as_str()]);
        }
        Some(name)
    }

    fn add(&mut self, parent: usize, name: &str) -> usize {
        let place = self.0.len();
        self.0.push(Scope { name: name.to_owned(), types: Vec::new() });
        self.0[parent].types.push(place);
        place
    }

    fn add_descriptors(&mut self, parent: usize, types: &[DescriptorProto]) {
        for descriptor in types {
            let place = self.add(parent, descriptor.name());
            self.add_descriptors(place, &descriptor.nested_type);
        }
    }

    fn add_source(&mut self, mut source: &str) {
        // Each open brace has an entry, which is `None` unless the brace starts a message type.
        let (mut open, mut statement) = (vec![Some(FILE)], Vec::<&str>::new());
        while let Some(token) = next_token(&mut source) {
            match (token, &statement[..], open.last().copied().flatten()) {
                (";", ["package", name @ ..], Some(FILE)) => self.0[FILE].name = name.concat(),
                ("{", ["message", name] | ["export" | "local", "message", name], Some(parent)) => {
                    open.push(Some(self.add(parent, name)));
                }
                ("{", ..) => open.push(None),
                ("}", ..) => _ = open.pop(),
                (";", ..) => (),
                _ => {
                    statement.push(token);
                    continue;
                }
            }
            statement.clear();
        }
    }
}

/// Removes the next word, string or other character from `source`. Skips comments and white space.
fn next_token<'s>(source: &mut &'s str) -> Option<&'s str> {
    let mut rest = source.trim_start();
    while let Some((start, end)) = [("//", "\n"), ("/*", "*/")].into_iter().find(|(start, _)| rest.starts_with(start)) {
        rest = rest[start.len()..].split_once(end)?.1.trim_start();
    }
    let is_in_word = |it: char| it.is_alphanumeric() || it == '_';
    let length = match rest.chars().next()? {
        quote @ ('"' | '\'') => {
            let mut is_escaped = false;
            let is_end = |it: char| {
                let was_escaped = is_escaped;
                is_escaped = it == '\\' && !was_escaped;
                it == quote && !was_escaped
            };
            rest[1..].find(is_end)? + 2
        }
        first if is_in_word(first) => rest.find(|it| !is_in_word(it)).unwrap_or(rest.len()),
        other => other.len_utf8(),
    };
    let (token, after) = rest.split_at(length);
    *source = after;
    Some(token)
}
