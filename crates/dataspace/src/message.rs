//! Parses and builds Data Plane Signaling messages, in protocol versions RC2, RC3 and RC4. Unknown JSON fields are
//! ignored, `null` counts as absent, and errors name the invalid field.

use ring::digest::{SHA256, digest};
use serde_json::{Map, Value, json};
use tenure_control::transfer::{ID_PREFIX, TransferState};
use tenure_document::id::FlowId;

const MAX_TEXT_BYTES: usize = 16 * 1024;
/// The namespace of EDC's own names.
pub(crate) const EDC_NAMESPACE: &str = "https://w3id.org/edc/v0.0.1/ns/";
/// The namespace of the properties with which Tractus-X renews a token.
pub(crate) const TRACTUS_X_NAMESPACE: &str = "https://w3id.org/tractusx/auth/";
const PARTNER_NUMBER_PROPERTY: &str = "https://w3id.org/catenax/credentials/bpn";

/// A JSON object, with its path within the message for use in errors.
#[derive(Clone, Default)]
pub(crate) struct Message {
    pub(crate) members: Map<String, Value>,
    pub(crate) place: &'static str,
}

impl Message {
    /// Parses a request body. An empty body counts as an empty object, because older control planes send some requests
    /// without one.
    pub(crate) fn parse(body: &[u8]) -> Result<Message, String> {
        let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body).trim_ascii();
        let members = if body.is_empty() { Ok(Map::new()) } else { serde_json::from_slice(body) };
        Ok(Message { members: members.map_err(|error| format!("the body is not a JSON object: {error}"))?, place: "" })
    }

    /// Returns the string value of the first of `names` that is present.
    pub(crate) fn text(&self, names: &[&str]) -> Result<Option<&str>, String> {
        let Some((name, value)) = names.iter().find_map(|name| Some((name, self.member(name)?))) else {
            return Ok(None);
        };
        let text = value.as_str().filter(|text| text.len() <= MAX_TEXT_BYTES && !text.contains(char::is_control));
        text.map(Some).ok_or_else(|| {
            format!(
                "{}{name} must be a string of at most {MAX_TEXT_BYTES} bytes without control characters",
                self.place
            )
        })
    }

    pub(crate) fn required(&self, names: &[&str]) -> Result<&str, String> {
        self.text(names)?
            .filter(|text| !text.is_empty())
            .ok_or_else(|| format!("{}{} is missing", self.place, names.join(" or ")))
    }

    /// Returns the string value of a field, unless it is blank.
    pub(crate) fn given(&self, name: &str) -> Result<Option<&str>, String> {
        Ok(self.text(&[name])?.filter(|text| !text.trim().is_empty()))
    }

    /// Returns a Boolean field, which may also be a string in any letter case. The default is false.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, String> {
        let invalid = || format!("{}{name} must be true or false", self.place);
        match self.member(name) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(*flag),
            Some(Value::String(text)) if text.trim().is_empty() => Ok(false),
            Some(Value::String(text)) => text.trim().to_ascii_lowercase().parse().map_err(|_| invalid()),
            Some(_) => Err(invalid()),
        }
    }

    /// Returns the consumer's business partner number, which a Tractus-X control plane puts into a start message.
    pub(crate) fn partner_number(&self) -> Result<Option<String>, String> {
        let properties = self.object("properties", "properties: ").ok().flatten().unwrap_or_default();
        Ok(properties.given(PARTNER_NUMBER_PROPERTY)?.map(str::to_owned))
    }

    /// Returns the consumer's `did:web` identifier. With the older API, only a Tractus-X control plane names it.
    pub(crate) fn consumer_did(&self) -> Option<String> {
        let properties = self.object("properties", "").ok().flatten().unwrap_or_default();
        let audience = format!("{TRACTUS_X_NAMESPACE}audience");
        let named = [properties.text(&[&audience, "tx-auth:audience"]), self.text(&["counterPartyId"])];
        named.into_iter().flatten().flatten().find(|id| id.starts_with("did:web:")).map(str::to_owned)
    }

    pub(crate) fn object(&self, name: &str, place: &'static str) -> Result<Option<Message>, String> {
        let object = |value: &Value| value.as_object().cloned().ok_or_else(|| format!("{name} must be an object"));
        Ok(self.member(name).map(object).transpose()?.map(|members| Message { members, place }))
    }

    pub(crate) fn member(&self, name: &str) -> Option<&Value> {
        self.members.get(name).filter(|value| !value.is_null())
    }

    /// Returns the scalar JSON field called `name`, in any namespace, as a string.
    pub(crate) fn property(&self, name: &str) -> Option<String> {
        match self.member(name).or_else(|| Some(self.members.iter().find(|(key, _)| local(key) == name)?.1))? {
            Value::String(text) => Some(text.clone()),
            plain @ (Value::Number(_) | Value::Bool(_)) => Some(plain.to_string()),
            _ => None,
        }
    }

    /// Whether these properties of an asset say where its data is.
    pub(crate) fn has_location(&self) -> bool {
        ["baseUrl", "bucketName"].into_iter().any(|name| self.property(name).is_some())
    }

    /// Returns a copy whose field names have no namespace.
    pub(crate) fn with_local_names(&self) -> Message {
        let members = self.members.iter().map(|(name, value)| (local(name).to_owned(), value.clone()));
        Message { members: members.collect(), place: self.place }
    }

    /// Returns the `endpointProperties` of a data address as one object. JSON-LD writes a list of one property as that
    /// property alone.
    pub(crate) fn endpoint_properties(&self, place: &'static str) -> Result<Message, String> {
        let list = match self.member("endpointProperties") {
            None => &[],
            Some(Value::Array(list)) => list.as_slice(),
            Some(one @ Value::Object(_)) => std::slice::from_ref(one),
            Some(_) => return Err(format!("{}endpointProperties must be a list", self.place)),
        };
        let pair = |property: &Value| {
            let field = |name| property.as_object()?.iter().find(|(key, _)| local(key) == name).map(|(_, it)| it);
            Some((field("name")?.as_str()?.to_owned(), field("value")?.clone()))
        };
        Ok(Message { members: list.iter().filter_map(pair).collect(), place })
    }

    /// Hashes the whole message except its ID. The hash does not depend on the order of JSON fields or of the data
    /// address's properties.
    pub(crate) fn digest(&self, verb: &str) -> String {
        let mut content = Value::Object(self.members.clone());
        content["messageId"] = verb.into();
        content.sort_all_objects();
        if let Some(Value::Array(properties)) = content.pointer_mut("/dataAddress/endpointProperties") {
            properties.sort_by_cached_key(Value::to_string);
        }
        hashed(&content.to_string())
    }
}

/// Strips the namespace from a name.
pub(crate) fn local(name: &str) -> &str {
    name.rsplit(['/', '#', ':']).next().unwrap_or(name)
}

/// Returns the first 32 hex digits of the SHA-256 of `text`.
pub(crate) fn hashed(text: &str) -> String {
    hex::encode(&digest(&SHA256, text.as_bytes()).as_ref()[..16])
}

/// Returns the flow ID for a transfer. It normally contains the transfer ID, but uses a hash of that ID in two cases:
///
/// - The transfer ID is not valid in a flow ID.
/// - The transfer ID already looks like a hash, and so could collide with the hash of another transfer ID.
pub(crate) fn flow_id(transfer: &str) -> FlowId {
    let own = FlowId::new(&format!("{ID_PREFIX}{transfer}"))
        .ok()
        .filter(|_| !(transfer.len() == 33 && transfer.starts_with('x')));
    own.unwrap_or_else(|| {
        FlowId::new(&format!("{ID_PREFIX}x{}", hashed(transfer))).expect("hex digits are valid in a flow ID")
    })
}

/// Builds a status message. Its ID is derived from the request that it responds to, so every server sends the same ID.
pub(crate) fn status(request_key: &str, transfer: &str, state: TransferState) -> Value {
    json!({ "messageId": hashed(request_key), "dataFlowId": transfer, "state": state })
}
