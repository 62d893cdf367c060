//! Reads EDC's `AmazonS3` address, which names an asset's object or a consumer's destination.

use serde_json::Value;
use tenure_aws::object_read::bucket_url;
use tenure_document::{
    flow::spec::{S3Keys, Secret, is_s3_object_name, is_s3_region},
    percent,
};
use url::Url;

use crate::message::{Message, local};

const S3_TYPE: &str = "AmazonS3";
/// The properties that an asset may have.
pub(crate) const S3_PROPERTIES: [&str; 10] = [
    "region",
    "bucketName",
    "folderName",
    "objectName",
    "keyName",
    "endpointOverride",
    "accessKeyId",
    "secretAccessKey",
    "sessionToken",
    "secret",
];

/// A bucket or a folder, and perhaps an object in it.
#[derive(Debug)]
pub(crate) struct S3Address {
    /// The URL of the bucket or the folder, without a slash at its end.
    pub(crate) folder: String,
    /// The name of the property that determines the server, for use in errors.
    pub(crate) field: String,
    pub(crate) object: S3Object,
}

/// What a request to S3 needs besides its URL.
#[derive(Debug)]
pub(crate) struct S3Object {
    pub(crate) name: Option<String>,
    pub(crate) region: String,
    pub(crate) keys: Option<S3Keys>,
}

impl S3Address {
    /// Whether an address has this type. `kind` is its type, unless that is one of the `properties`.
    pub(crate) fn is_one(kind: Option<&str>, properties: &Message) -> bool {
        let mut kinds =
            kind.into_iter().chain(["type", "@type"].into_iter().filter_map(|it| properties.given(it).ok()?));
        kinds.any(|kind| local(kind) == S3_TYPE)
            || properties.member("bucketName").is_some() && properties.member("baseUrl").is_none()
    }

    /// Reads the properties, whose names have no namespace. `name_properties` may have the object's name.
    pub(crate) fn read(properties: &Message, name_properties: &[&str]) -> Result<S3Address, String> {
        let place = properties.place;
        let (bucket, region) = (properties.required(&["bucketName"])?.trim(), properties.required(&["region"])?.trim());
        if !is_s3_region(region) {
            return Err(format!("{place}region must be the name of a region, such as eu-central-1"));
        }
        if !is_s3_object_name(bucket)
            || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        {
            return Err(format!("{place}bucketName must consist of letters, digits, hyphens and dots"));
        }
        let (field, mut folder) = match properties.given("endpointOverride")? {
            Some(endpoint) => {
                let is_plain =
                    |url: &Url| url.query().is_none() && url.fragment().is_none() && url.username().is_empty();
                let invalid = || format!("{place}endpointOverride must be a URL without a query or a user name");
                let url = Url::parse(endpoint.trim()).ok().filter(is_plain).ok_or_else(invalid)?;
                ("endpointOverride", format!("{}/{bucket}", url.as_str().trim_end_matches('/')))
            }
            None => ("bucketName", bucket_url(bucket, region)),
        };
        let checked = |property: &str, name: &str| match is_s3_object_name(name) {
            true => Ok(name.to_owned()),
            false => Err(format!("{place}{property} must have no segment that is empty, `.` or `..`")),
        };
        if let Some(name) = properties.given("folderName")?.map(|it| it.trim_matches('/')).filter(|it| !it.is_empty()) {
            folder = below(&folder, &checked("folderName", name)?);
        }
        let mut name = None;
        for property in name_properties {
            if let (None, Some(given)) = (&name, properties.given(property)?) {
                name = Some(checked(property, given)?);
            }
        }
        let object = S3Object { name, region: region.to_owned(), keys: keys(properties)? };
        Ok(S3Address { folder, field: format!("{place}{field}"), object })
    }
}

/// Returns the URL of the object or the folder `name`.
pub(crate) fn below(folder: &str, name: &str) -> String {
    name.split('/').fold(folder.to_owned(), |url, segment| format!("{url}/{}", percent::component(segment)))
}

/// Reads the keys. A consumer's control plane puts the keys from its vault into the property `secret`, as JSON.
fn keys(properties: &Message) -> Result<Option<S3Keys>, String> {
    let from_vault = match properties.member("secret") {
        Some(Value::String(json)) => Message::parse(json.as_bytes()).ok(),
        Some(Value::Object(members)) => Some(Message { members: members.clone(), place: "" }),
        Some(_) | None => None,
    };
    let keys = from_vault.as_ref().unwrap_or(properties);
    let secret = |name| Ok::<_, String>(keys.given(name)?.map(|text| Secret::Value(text.trim().to_owned())));
    match (secret("accessKeyId")?, secret("secretAccessKey")?) {
        (Some(access_key), Some(secret_key)) => {
            Ok(Some(S3Keys { access_key, secret_key, session_token: secret("sessionToken")? }))
        }
        (None, None) if properties.member("secret").is_some_and(|it| it != "") => {
            Err(format!("{}secret must be a JSON object with accessKeyId and secretAccessKey", properties.place))
        }
        (None, None) => Ok(None),
        _ => Err(format!("{}accessKeyId and secretAccessKey must be set together", properties.place)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(changes: &Value) -> Result<S3Address, String> {
        let mut properties = Message::parse(br#"{"bucketName": "b", "region": "eu-central-1"}"#)?;
        properties.members.extend(changes.as_object().unwrap().clone());
        S3Address::read(&properties, &["objectName"])
    }

    #[test]
    fn the_url_has_the_bucket_and_the_folder() {
        for (changes, url) in [
            (json!({}), "https://b.s3.eu-central-1.amazonaws.com"),
            (json!({ "bucketName": "a.b", "folderName": "x y/" }), "https://s3.eu-central-1.amazonaws.com/a.b/x%20y"),
            (json!({ "endpointOverride": "http://minio:9000/", "folderName": "a/?" }), "http://minio:9000/b/a/%3F"),
        ] {
            assert_eq!(read(&changes).unwrap().folder, url);
        }
    }

    #[test]
    fn no_property_can_lead_to_another_server_or_bucket() {
        for (name, value) in [
            ("region", "x.example/"),
            ("bucketName", "x.example/"),
            ("bucketName", ".."),
            ("folderName", "../other"),
            ("objectName", "a/../../other"),
            ("endpointOverride", "https://h/?"),
            ("accessKeyId", "without its secret"),
            ("secret", "not JSON"),
        ] {
            assert!(read(&json!({ name: value })).unwrap_err().contains(name), "{name}");
        }
    }

    #[test]
    fn the_keys_from_a_consumers_vault_are_read() {
        let secret = json!({ "edctype": "x", "accessKeyId": "a", "secretAccessKey": "s", "sessionToken": "t" });
        let keys = read(&json!({ "secret": secret.to_string() })).unwrap().object.keys.unwrap();
        let values = keys.resolve(tenure_system::secret::resolve).unwrap();
        assert_eq!(values, ("a".to_owned(), "s".to_owned(), Some("t".to_owned())));
    }
}
