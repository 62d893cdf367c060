//! Reads the assets that EDC's management API returns, as one or more pages or as single assets.

use serde_json::{Map, Value};

use crate::message::{EDC_NAMESPACE, Message, local};

/// Maximum number of characters of an error response that are quoted.
const MAX_QUOTED_CHARS: usize = 200;

/// The assets of one or more files, in their order.
#[derive(Default)]
pub struct AssetList {
    pub(super) assets: Vec<ListedAsset>,
    /// The length of the last page, unless single assets came after it.
    last_page: Option<usize>,
}

/// An asset, with the properties that a control plane would send in a start request.
pub(super) struct ListedAsset {
    pub(super) id: String,
    /// What the older API sends.
    pub(super) address: Option<Message>,
    /// What Data Plane Signaling sends.
    pub(super) metadata: Option<Message>,
}

/// The reason why a text is not a list of assets. Lines are counted from 1.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum AssetListError {
    /// The text has no JSON value at all.
    #[error("the input is empty; check that the request to the management API has succeeded")]
    Empty,
    /// The text ends in the middle of a JSON value.
    #[error("the JSON is incomplete; fetch the list again")]
    Truncated,
    /// The text is not JSON.
    #[error("line {0} is not valid JSON; expected the response to POST /v3/assets/request of EDC's management API")]
    Syntax(usize),
    /// The text is an error response with this message.
    #[error("this is an error response instead of a list of assets: {0:?}")]
    Response(String),
    /// A value is not an asset.
    #[error("item {item} of the JSON that starts on line {line} is not an asset, because {why}")]
    NotAnAsset {
        /// The line on which the page or the single value starts.
        line: usize,
        /// The value's position in its page, counted from 1.
        item: usize,
        /// What is wrong with the value.
        why: &'static str,
    },
}

impl AssetList {
    /// Adds the assets in a sequence of JSON values, each of which is an asset or an array of assets.
    ///
    /// # Errors
    /// Fails if the text contains anything else, or nothing.
    pub fn add(&mut self, text: &str) -> Result<(), AssetListError> {
        // Each of several concatenated files may have a byte order mark.
        let is_blank = |c: char| c.is_whitespace() || c == '\u{feff}';
        let (mut rest, mut line) = (text, 1);
        if rest.chars().all(is_blank) {
            return Err(AssetListError::Empty);
        }
        loop {
            let start = rest.trim_start_matches(is_blank);
            line += rest[..rest.len() - start.len()].matches('\n').count();
            let mut values = serde_json::Deserializer::from_str(start).into_iter::<Value>();
            match values.next() {
                None => return Ok(()),
                Some(Ok(value)) => self.add_value(value, line)?,
                Some(Err(error)) if error.is_eof() => return Err(AssetListError::Truncated),
                Some(Err(error)) => return Err(AssetListError::Syntax(line + error.line().saturating_sub(1))),
            }
            let (read, unread) = start.split_at(values.byte_offset());
            (rest, line) = (unread, line + read.matches('\n').count());
        }
    }

    fn add_value(&mut self, value: Value, line: usize) -> Result<(), AssetListError> {
        self.last_page = value.as_array().map(Vec::len);
        let items = if let Value::Array(items) = value { items } else { vec![value] };
        for (item, value) in (1..).zip(&items) {
            let asset = ListedAsset::read(value, self.assets.len() + 1);
            self.assets.push(asset.map_err(|why| match value["message"].as_str() {
                Some(text) => AssetListError::Response(text.chars().take(MAX_QUOTED_CHARS).collect()),
                None => AssetListError::NotAnAsset { line, item, why },
            })?);
        }
        Ok(())
    }

    /// Whether the list has no assets.
    pub fn is_empty(&self) -> bool {
        self.assets.is_empty()
    }

    /// Returns the number of assets in the last page. Single assets, such as lines of NDJSON, count as one page.
    pub(super) fn last_page_length(&self) -> usize {
        self.last_page.unwrap_or(self.assets.len())
    }
}

impl ListedAsset {
    /// `number` is the asset's position in the list, and names an asset that has no ID.
    fn read<'v>(value: &'v Value, number: usize) -> Result<ListedAsset, &'static str> {
        let asset = value.as_object().ok_or("it is not an object")?;
        let prefixes = edc_prefixes(&value["@context"]);
        let metadata = object(asset, "dataplaneMetadata").map_err(|()| "its dataplaneMetadata is not an object")?;
        let address = object(asset, "dataAddress").map_err(|()| "its dataAddress is not an object")?;
        let is_asset = field(asset, "@type").and_then(Value::as_str).is_some_and(|kind| kind.ends_with("Asset"));
        if !is_asset && address.is_none() && metadata.is_none() {
            return Err("it has neither the type Asset, a dataAddress nor a dataplaneMetadata");
        }
        let address = address.map(|address| {
            // A request that creates an asset may have the address's properties one level down.
            let nested = |(name, value): (&'v String, &'v Value)| {
                let is_edcs = name.trim_start_matches(EDC_NAMESPACE) == "properties" || is_prefixed(name, &prefixes);
                plain(value).as_object().filter(|_| is_edcs && local(name) == "properties")
            };
            let outer = address.iter().filter(|field| nested(*field).is_none());
            properties(outer.chain(address.iter().filter_map(nested).flatten()), &prefixes, "dataAddress: ")
        });
        let metadata = metadata.map(|metadata| dps_properties(metadata, &prefixes)).transpose()?.flatten();
        let id = ["@id", "id", "name"].into_iter().find_map(|name| field(asset, name)?.as_str());
        Ok(ListedAsset { id: id.map_or_else(|| format!("asset {number}"), str::to_owned), address, metadata })
    }
}

/// Returns the properties in an asset's `dataplaneMetadata`.
fn dps_properties(metadata: &Map<String, Value>, prefixes: &[&str]) -> Result<Option<Message>, &'static str> {
    const PLACE: &str = "dataplaneMetadata.properties: ";
    let all =
        object(metadata, "properties").map_err(|()| "the properties of its dataplaneMetadata are not an object")?;
    // A control plane sends the content of a JSON literal as it is.
    let is_literal =
        metadata.iter().any(|(name, value)| local(name) == "properties" && only_item(value).get("@value").is_some());
    Ok(all.map(|all| {
        if is_literal {
            Message { members: all.clone(), place: PLACE }
        } else {
            properties(all.iter(), prefixes, PLACE)
        }
    }))
}

/// Whether a name starts with `edc:`, or with another prefix for EDC's namespace.
fn is_prefixed(name: &str, prefixes: &[&str]) -> bool {
    name.split_once(':').is_some_and(|(prefix, _)| prefix == "edc" || prefixes.contains(&prefix))
}

/// Returns the field with this name in any namespace, unless it is null or an empty list.
fn field<'v>(of: &'v Map<String, Value>, name: &str) -> Option<&'v Value> {
    let found = of.iter().find(|(key, _)| local(key) == name).map(|(_, value)| plain(value));
    found.filter(|value| !value.is_null() && !value.as_array().is_some_and(Vec::is_empty))
}

/// Like [`field`], but fails if the value is not an object.
fn object<'v>(of: &'v Map<String, Value>, name: &str) -> Result<Option<&'v Map<String, Value>>, ()> {
    field(of, name).map(|value| value.as_object().ok_or(())).transpose()
}

/// Removes what JSON-LD may put around a value: a list of one item, and an object with `@value`.
fn plain(value: &Value) -> &Value {
    only_item(value).get("@value").unwrap_or(only_item(value))
}

fn only_item(value: &Value) -> &Value {
    if let Some([only]) = value.as_array().map(Vec::as_slice) { only_item(only) } else { value }
}

/// Returns the prefixes that stand for EDC's namespace in a JSON-LD context.
fn edc_prefixes(context: &Value) -> Vec<&str> {
    let contexts = context.as_array().map_or(std::slice::from_ref(context), Vec::as_slice);
    let terms = contexts.iter().filter_map(Value::as_object).flatten();
    terms.filter(|(_, meaning)| meaning.as_str() == Some(EDC_NAMESPACE)).map(|(term, _)| term.as_str()).collect()
}

fn properties<'v>(
    fields: impl Iterator<Item = (&'v String, &'v Value)>,
    prefixes: &[&str],
    place: &'static str,
) -> Message {
    let property = |(name, value): (&String, &Value)| {
        let short = name.split_once(':').filter(|(prefix, _)| prefixes.contains(prefix));
        (short.map_or(name.as_str(), |(_, short)| short).to_owned(), plain(value).clone())
    };
    let fields = fields.filter(|(name, _)| !matches!(name.as_str(), "@id" | "@context"));
    Message { members: fields.map(property).collect(), place }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::data_address::without_namespace;

    fn read(text: &str) -> Result<AssetList, AssetListError> {
        let mut list = AssetList::default();
        list.add(text).map(|()| list)
    }

    #[test]
    fn an_address_is_read_in_every_spelling_of_json_ld() {
        let full = |name: &str| format!("{EDC_NAMESPACE}{name}");
        for asset in [
            json!({ "dataAddress": { "@id": "_:b0", "baseUrl": "u" } }),
            json!({ "dataAddress": { "properties": { "baseUrl": "u" } }, "dataplaneMetadata": { "labels": [] } }),
            json!({ "dataAddress": { "edc:properties": { "baseUrl": "u" } }, "dataplaneMetadata": { "properties": [] } }),
            json!({ "edc:dataAddress": { "edc:baseUrl": "u" } }),
            json!({ "@context": ["c", { "e": EDC_NAMESPACE }], "e:dataAddress": { "e:baseUrl": "u" } }),
            json!({ full("dataAddress"): [{ full("baseUrl"): [{ "@value": "u" }] }] }),
            json!({ "dataplaneMetadata": { "properties": { "baseUrl": "u" } }, "dataAddress": null }),
            json!({ "dataplaneMetadata": { "properties": { "@type": "@json", "@value": { "baseUrl": "u" } } } }),
        ] {
            let ListedAsset { address, metadata, .. } = read(&asset.to_string()).unwrap().assets.remove(0);
            let found = without_namespace(&address.xor(metadata).unwrap()).members;
            assert_eq!(Value::Object(found), json!({ "baseUrl": "u" }), "{asset}");
        }
    }

    #[test]
    fn foreign_properties_and_json_literals_are_kept_as_they_are() {
        let members = json!({ "kafka:properties": "x", "https://example.com/properties": { "baseUrl": "u" } });
        let literal = json!({ "header:X": ["a"], "@id": "i" });
        let asset = json!({ "dataAddress": members, "dataplaneMetadata": { "properties": { "@value": literal } } });
        let ListedAsset { address, metadata, .. } = read(&asset.to_string()).unwrap().assets.remove(0);
        assert_eq!([address, metadata].map(|it| Value::Object(it.unwrap().members)), [members, literal]);
    }

    #[test]
    fn pages_and_single_assets_are_joined_in_their_order() {
        let text = "\u{feff}[{\"@id\":\"a\",\"@type\":\"Asset\"}]\u{feff}[]\r\n{\"name\":\"b\",\"dataAddress\":{}}\n\n\
                    {\"@type\":\"edc:Asset\"}\n";
        let ids = Vec::from_iter(read(text).unwrap().assets.into_iter().map(|asset| asset.id));
        assert_eq!(ids, ["a", "b", "asset 3"]);
    }

    #[test]
    fn anything_other_than_assets_is_an_error_even_after_a_valid_page() {
        use AssetListError::{Empty, NotAnAsset, Response, Syntax, Truncated};
        let after_a_page = |text: &str| read(&format!("[\n{{\"@type\":\"Asset\"}}]\n{text}")).err().unwrap();
        assert_eq!(read(" \n").err(), Some(Empty));
        assert_eq!(after_a_page(r#"[{"@type":"As"#), Truncated);
        assert_eq!(after_a_page("\n<html>"), Syntax(4));
        assert_eq!(after_a_page(r#"[{"message":"No","type":"AuthenticationFailed"}]"#), Response("No".to_owned()));
        assert_eq!(after_a_page(r#"{"message":"Not Found","status":"404"}"#), Response("Not Found".to_owned()));
        for other in [r#"[{"@type":"PolicyDefinition"}]"#, "null", "{}", r#"{"dataAddress":"text"}"#] {
            assert!(matches!(after_a_page(other), NotAnAsset { line: 3, item: 1, .. }), "{other}");
        }
    }
}
