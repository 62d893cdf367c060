//! Parses an Avro schema from a registry.
//!
//! Registries accept schemas that break the specification's rules for names and defaults, which the library enforces.
//! Decoding needs neither, so the library gets only the structure of a schema, with a generated name for each type.

use std::{collections::HashMap, sync::Once};

use apache_avro::{
    AvroResult, Schema,
    validator::{
        EnumSymbolNameValidator, RecordFieldNameValidator, set_enum_symbol_name_validator,
        set_record_field_name_validator,
    },
};
use serde_json::{Value, json};

use crate::json::{DecodeError, invalid};

const PRIMITIVES: [&str; 8] = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];

/// Accepts any text as a field's name or an enum's symbol. Those become part of the JSON, so they are not replaced.
struct AnyName;

impl RecordFieldNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl EnumSymbolNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

/// Parses schemas, each of which may use the types of those before it.
pub(super) fn parse_all<'t>(texts: impl Iterator<Item = &'t str>) -> Result<Vec<Schema>, DecodeError> {
    static VALIDATORS: Once = Once::new();
    VALIDATORS.call_once(|| {
        drop(set_record_field_name_validator(Box::new(AnyName)));
        drop(set_enum_symbol_name_validator(Box::new(AnyName)));
    });
    // As the fields of one record, the schemas share their types, and need no name of their own.
    let (mut types, mut fields) = (NamedTypes::default(), Vec::new());
    for (at, text) in texts.enumerate() {
        let structure = types.structure(&serde_json::from_str(text).map_err(invalid)?, "")?;
        fields.push(json!({ "name": at.to_string(), "type": structure }));
    }
    match Schema::parse(json!({ "type": "record", "name": "All", "fields": fields })).map_err(invalid)? {
        Schema::Record(all) => Ok(all.fields.into_iter().map(|field| field.schema).collect()),
        _ => unreachable!("a record is parsed as a record"),
    }
}

#[derive(Default)]
struct NamedTypes {
    /// The generated name for each full name. Several referenced schemas may define a type, and the latest one counts.
    generated: HashMap<String, String>,
    /// The generated name for each full alias. An alias never hides the name of another type.
    aliases: HashMap<String, String>,
    count: usize,
}

impl NamedTypes {
    /// Returns the parts of `schema` that decoding needs.
    fn structure(&mut self, schema: &Value, namespace: &str) -> Result<Value, DecodeError> {
        let mut structure = match (schema, schema["type"].as_str()) {
            (Value::String(name), _) => return self.resolve(name, namespace).map(Value::from),
            (Value::Array(union), _) => return union.iter().map(|it| self.structure(it, namespace)).collect(),
            (_, Some("record" | "error")) => return self.record(schema, namespace),
            (_, Some("enum")) => {
                let name = self.define(schema, namespace)?.0;
                return Ok(json!({ "type": "enum", "name": name, "symbols": schema["symbols"] }));
            }
            (_, Some("array")) => {
                return Ok(json!({ "type": "array", "items": self.structure(&schema["items"], namespace)? }));
            }
            (_, Some("map")) => {
                return Ok(json!({ "type": "map", "values": self.structure(&schema["values"], namespace)? }));
            }
            (_, Some("fixed")) => {
                json!({ "type": "fixed", "name": self.define(schema, namespace)?.0, "size": schema["size"] })
            }
            (Value::Object(_), _) => json!({ "type": self.structure(&schema["type"], namespace)? }),
            _ => return Err(invalid("a type is missing")),
        };
        if schema["logicalType"].is_string() {
            for key in ["logicalType", "precision", "scale"].into_iter().filter(|key| !schema[key].is_null()) {
                structure[key] = schema[key].clone();
            }
        }
        Ok(structure)
    }

    fn record(&mut self, schema: &Value, namespace: &str) -> Result<Value, DecodeError> {
        let (name, namespace) = self.define(schema, namespace)?;
        let fields = schema["fields"].as_array().ok_or_else(|| invalid("a record has no `fields`"))?;
        let field = |it: &Value| Ok(json!({ "name": it["name"], "type": self.structure(&it["type"], namespace)? }));
        let fields = fields.iter().map(field).collect::<Result<Vec<_>, DecodeError>>()?;
        Ok(json!({ "type": "record", "name": name, "fields": fields }))
    }

    /// Adds a type. Returns its generated name and its namespace.
    fn define<'s>(&mut self, schema: &'s Value, enclosing: &'s str) -> Result<(String, &'s str), DecodeError> {
        let name = schema["name"].as_str().ok_or_else(|| invalid("a type has no `name`"))?;
        let (namespace, name) =
            name.rsplit_once('.').unwrap_or((schema["namespace"].as_str().unwrap_or(enclosing), name));
        self.count += 1;
        let generated = format!("Type{}", self.count);
        self.generated.insert(format!("{namespace}.{name}"), generated.clone());
        for alias in schema["aliases"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            let full = if alias.contains('.') { alias.to_owned() } else { format!("{namespace}.{alias}") };
            self.aliases.insert(full, generated.clone());
        }
        Ok((generated, namespace))
    }

    fn resolve<'n>(&'n self, name: &'n str, namespace: &str) -> Result<&'n str, DecodeError> {
        if PRIMITIVES.contains(&name) {
            return Ok(name);
        }
        let found = [&self.generated, &self.aliases].into_iter().find_map(|names| {
            let find = |namespace: &str| names.get(&format!("{namespace}.{name}"));
            // Like Java's parser, this also finds a type without a namespace from inside a namespace.
            if name.contains('.') { names.get(name) } else { find(namespace).or_else(|| find("")) }
        });
        found.map(String::as_str).ok_or_else(|| invalid(format!("the type {name} is not defined")))
    }
}
