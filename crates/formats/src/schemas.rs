//! The schemas that one connection has received from its registry.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tenure_codec::conversion::SchemaFormat;

use crate::{
    avro::AvroSchema,
    json::{DecodeError, invalid},
    protobuf::TypeNames,
};

/// Maximum number of schemas that a flow keeps. Further schemas replace them.
const MAX_SCHEMAS: usize = 256;

#[derive(Debug)]
pub(crate) enum ParsedSchema {
    Avro(Box<AvroSchema>),
    Protobuf(TypeNames),
    Json,
}

/// Each schema by its ID, or the reason why it cannot be used.
#[derive(Debug, Default)]
pub(crate) struct Schemas(Mutex<HashMap<u32, Result<Arc<ParsedSchema>, String>>>);

impl Schemas {
    pub(crate) fn contains(&self, id: u32) -> bool {
        self.0.lock().contains_key(&id)
    }

    pub(crate) fn add(&self, id: u32, format: SchemaFormat, schema: &str, references: &[String]) {
        let parsed = match format {
            SchemaFormat::Avro => AvroSchema::parse(schema, references)
                .map(|it| ParsedSchema::Avro(Box::new(it)))
                .map_err(|why| format!("schema {id} is not a valid Avro schema: {why}")),
            SchemaFormat::Protobuf => Ok(ParsedSchema::Protobuf(TypeNames::parse(schema))),
            SchemaFormat::Json => Ok(ParsedSchema::Json),
            SchemaFormat::Other => Err(format!("schema {id} is not for Avro, Protobuf or JSON")),
        };
        let mut all = self.0.lock();
        if all.len() == MAX_SCHEMAS {
            all.clear();
        }
        all.insert(id, parsed.map(Arc::new));
    }

    pub(crate) fn get(&self, id: u32) -> Result<Arc<ParsedSchema>, DecodeError> {
        let found = self.0.lock().get(&id).cloned();
        found.ok_or_else(|| invalid(format!("the registry has no schema {id}")))?.map_err(DecodeError::Invalid)
    }
}
