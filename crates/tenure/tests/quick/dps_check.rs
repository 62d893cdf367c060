//! Runs `tenure dps check` as a process. The tests with EDC compare its results with real transfers.

use std::{
    fs::{self, File},
    process::Command,
};

use serde_json::{Value, json};
use tempfile::TempDir;

/// Valid settings whose secret path is not available, as on a machine that is not a server.
const SETTINGS: &str = "[dps]\nlisten = '127.0.0.1:7074'\npath.env = 'NOT_SET_ANYWHERE'\nhttp-data = true\n\
                        data = '127.0.0.1:7075'\nreach = ['127.0.0.1/32']\nsecrets.dir = 'DIR/secrets'\n\
                        [dps.register]\nurl = 'http://127.0.0.1:1'\nendpoint = 'http://127.0.0.1:7074'\n";

struct Outcome {
    code: i32,
    stdout: String,
    stderr: String,
}

/// Checks standard input in a new directory, which has the secret `present`, and `settings` as its `tenure.toml`.
fn check(settings: Option<&str>, input: impl AsRef<[u8]>, options: &[&str]) -> Outcome {
    let dir = TempDir::new().unwrap();
    let at = |name: &str| dir.path().join(name);
    fs::create_dir(at("secrets")).unwrap();
    fs::write(at("secrets/present"), "hidden").unwrap();
    fs::write(at("input"), input).unwrap();
    if let Some(settings) = settings {
        fs::write(at("tenure.toml"), settings.replace("DIR", dir.path().to_str().unwrap())).unwrap();
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(["dps", "check", "-f", "-"]).args(options).current_dir(dir.path()).env_remove("TENURE_CONFIG");
    let output = command.stdin(File::open(at("input")).unwrap()).output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(!stdout.contains("hidden") && !stderr.contains("hidden"), "a secret is printed: {stdout}{stderr}");
    Outcome { code: output.status.code().unwrap(), stdout, stderr }
}

fn legacy_settings() -> String {
    format!("{SETTINGS}api = 'legacy'\n")
}

fn asset(id: &str, changes: Value) -> Value {
    let mut address = json!({ "type": "HttpData", "baseUrl": "http://me:hidden@127.0.0.1:9/api?key=hidden" });
    address.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    json!({ "@id": id, "@type": "Asset", "dataAddress": address })
}

/// Returns the result and the reason for one asset.
fn result(settings: Option<&str>, asset: &Value) -> String {
    let Outcome { code, stdout, stderr } = check(settings, asset.to_string(), &["--output", "json"]);
    let report: Value = serde_json::from_str(&stdout).unwrap_or_else(|_| panic!("{stdout}{stderr}"));
    let checked = &report["assets"][0];
    assert_eq!(code, i32::from(checked["result"] == "refused"), "{stdout}");
    format!("{}: {}", checked["result"].as_str().unwrap(), checked["reason"].as_str().unwrap_or_default())
}

#[test]
fn an_asset_that_a_start_request_would_refuse_is_named_with_the_reason_even_without_settings() {
    for (changes, expected) in [
        (json!({ "authKey": "X-Key", "authCode": "hidden", "proxyPath": "true" }), "accepted"),
        (json!({ "isNonFinite": "often" }), "refused: dataAddress: isNonFinite must be true or false"),
        (json!({ "baseUrl": "ftp://me:hidden@127.0.0.1/" }), "refused: dataAddress: baseUrl must be a URL"),
        (json!({ "method": "HEAD" }), "\"HEAD\" is not supported"),
        (json!({ "oauth2:clientSecret": "hidden" }), "oauth2:clientSecretKey"),
        (json!({ "type": "AzureStorage", "key": "hidden" }), "other_data_plane: "),
        (json!({ "type": "AmazonS3", "secretAccessKey": "hidden" }), "unsupported properties: [\"baseUrl\"]"),
    ] {
        let found = result(None, &asset("a", changes));
        assert!(found.contains(expected), "{found}");
    }
}

#[test]
fn reach_and_secrets_are_checked_only_with_settings() {
    let login =
        |url: &str| json!({ "oauth2:tokenUrl": url, "oauth2:clientId": "c", "oauth2:clientSecretKey": "present" });
    for (changes, expected) in [
        (login("http://127.0.0.1:9/token"), "accepted"),
        (login("http://127.0.0.2:9/token"), "refused: oauth2:tokenUrl: 127.0.0.2 is not allowed"),
        (json!({ "baseUrl": "http://127.0.0.2:9" }), "listed in dps.reach"),
        (json!({ "baseUrl": "http://127.0.0.1:7070" }), "port 7070 is not allowed"),
        (json!({ "authKey": "X-Key", "secretName": "absent" }), "secrets/absent cannot be read"),
    ] {
        let asset = asset("a", changes);
        let found = result(Some(&legacy_settings()), &asset);
        assert!(found.contains(expected), "{found}");
        assert_eq!(result(None, &asset), "accepted: ");
    }

    let input = asset("a", json!({ "authKey": "X-Key", "secretName": "present" })).to_string();
    let warnings = check(None, &input, &[]).stderr;
    for expected in
        ["were not checked", "older signalling API is assumed", "use HTTPS: 127.0.0.1\n", "these files: present\n"]
    {
        assert!(warnings.contains(expected), "{warnings}");
    }
    assert_eq!(check(Some(&legacy_settings()), &input, &[]).stderr, "");
    let restricted = check(Some(&(legacy_settings() + "[flow-access]\ndirectories = ['DIR/other']\n")), &input, &[]);
    assert!(restricted.code == 1 && restricted.stdout.contains("[flow-access]"), "{}", restricted.stdout);
}

#[test]
fn an_asset_can_have_the_nodes_credentials_sent_only_to_a_trusted_host() {
    let with_secret = json!({ "baseUrl": "https://api.vendor.invalid", "authKey": "X-Key", "secretName": "present" });
    let with_login = json!({ "oauth2:tokenUrl": "https://id.vendor.invalid", "oauth2:clientId": "c", "oauth2:clientSecretKey": "present" });
    let in_s3 = json!({ "dataAddress": { "type": "AmazonS3", "endpointOverride": "https://s3.vendor.invalid",
                                         "region": "eu-west-1", "bucketName": "b", "objectName": "o" } });
    let trusting = legacy_settings().replace("[dps]\n", "[dps]\ntrusted-hosts = ['*.vendor.invalid']\n");
    for asset in [asset("a", with_secret), asset("a", with_login), in_s3] {
        let found = result(Some(&legacy_settings()), &asset);
        assert!(found.contains("vendor.invalid would receive this data plane's own credentials"), "{found}");
        assert_eq!(result(Some(&trusting), &asset), "accepted: ");
        assert!(check(None, asset.to_string(), &[]).stderr.contains("dps.trusted-hosts must have these hosts"));
    }
    let with_own_key = json!({ "baseUrl": "https://api.vendor.invalid", "authKey": "X-Key", "authCode": "hidden" });
    assert_eq!(result(Some(&legacy_settings()), &asset("a", with_own_key)), "accepted: ");
}

#[test]
fn the_registration_decides_which_address_and_which_types_are_checked() {
    let (legacy, old) = (legacy_settings(), asset("a", json!({ "type": "ProxyHttpData" })));
    let new = json!({ "@id": "a", "dataplaneMetadata": { "properties": old["dataAddress"] } });
    let types = format!("{legacy}source-types = ['HttpData', 'AzureStorage']\n");
    let azure = json!({ "dataAddress": { "type": "AzureStorage", "container": "c" } });
    let both = json!({ "dataAddress": azure["dataAddress"], "dataplaneMetadata": new["dataplaneMetadata"] });
    let custom =
        json!({ "dataplaneMetadata": { "properties": asset("a", json!({ "type": "Custom" }))["dataAddress"] } });
    for (settings, asset, expected) in [
        (Some(legacy.as_str()), &old, "accepted"),
        (Some(legacy.as_str()), &new, "does not send dataplaneMetadata"),
        (Some(SETTINGS), &old, "copy the properties of dataAddress"),
        (Some(SETTINGS), &new, "accepted"),
        (Some(SETTINGS), &azure, "refused: the address type \"AzureStorage\" is not supported"),
        (Some(SETTINGS), &custom, "accepted"),
        (Some(legacy.as_str()), &azure, "other_data_plane: "),
        (None, &new, "accepted"),
        (None, &both, "accepted"),
        (Some(types.as_str()), &old, "other_data_plane: "),
        (Some(types.as_str()), &azure, "refused: "),
    ] {
        let found = result(settings, asset);
        assert!(found.contains(expected), "{asset}: {found}");
    }
}

#[test]
fn input_without_assets_and_unusable_settings_are_errors() {
    let error = r#"[{"message":"Request could not be authenticated","type":"AuthenticationFailed"}]"#;
    for (input, expected) in [("", "is empty"), ("[]\n[]", "has no assets"), (error, "could not be authenticated")] {
        let Outcome { code, stdout, stderr } = check(None, input, &[]);
        assert!(code == 1 && stdout.is_empty() && stderr.contains(expected), "{stdout}{stderr}");
    }
    for (settings, expected) in [("", "no [dps] section"), ("dps.listen = '127.0.0.1:1'", "dps.http-data = true")] {
        let input = asset("a", json!({})).to_string();
        let Outcome { code, stderr, .. } = check(Some(settings), input, &["--config", "tenure.toml"]);
        assert!(code == 2 && stderr.contains(expected), "{stderr}");
    }
}

#[test]
fn a_list_that_may_be_incomplete_causes_a_warning() {
    let page =
        |ids: std::ops::Range<u32>| Value::from_iter(ids.map(|id| asset(&id.to_string(), json!({})))).to_string();
    let warnings = |input: String| check(Some(&legacy_settings()), input, &[]).stderr;
    assert!(warnings(page(0..50)).contains("exactly 50 assets"));
    assert!(warnings(page(0..50) + &page(50..100)).contains("exactly 50 assets"));
    assert!(warnings(page(0..2) + &page(1..3)).contains("\"1\" more than once"));
    assert_eq!(warnings(page(0..50) + "[]"), "");
}

#[test]
fn utf16_is_read_and_control_characters_in_an_asset_are_escaped() {
    let text = format!("\u{feff}{}", json!([asset("ü", json!({})), asset("a\u{1b}[2J\nb", json!({}))]));
    let Outcome { code, stdout, .. } = check(None, Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)), &[]);
    let lines = Vec::from_iter(stdout.lines());
    assert!(code == 1 && lines[0].starts_with(r"a\u{1b}[2J\nb: refused: "), "{stdout}");
    assert_eq!(lines[1..], ["2 assets: 1 accepted, 1 refused, 0 for another data plane"]);
}
