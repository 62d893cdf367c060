use serde_json::{Value, json};

use super::*;
use crate::load::LoadedDocuments;

/// Returns a test catalog. `keys` are added to its default template, and replace any default keys with the same names.
fn catalog(keys: Value) -> Value {
    let mut flow = json!({
        "id": "c.${id}", "params": { "key": "${key|none}" }, "source": { "tcp": { "address": "${host|h}:${port|9001}" } },
        "codec": { "lines": {} }, "sink": { "stdout": {} },
    });
    flow.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
    json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "secrets": ["key"], "flow": flow })
}

fn filled(catalog: &Value, row: &str) -> Option<Result<Value, BadRow>> {
    let read = LoadedDocuments::from_text("c.json", &catalog.to_string());
    assert_eq!(read.errors, []);
    let template = Template::new(&read.catalogs[0].document).unwrap();
    template.fill(3, serde_json::from_str(row).unwrap()).next().map(|flow| flow.map(|flow| json!(flow)))
}

fn flow(keys: Value, row: &str) -> Value {
    filled(&catalog(keys), row).unwrap().unwrap()
}

#[test]
fn a_row_value_is_converted_to_the_type_of_the_field_that_it_fills() {
    let keys = json!({
        "labels": { "n": "${n}", "zone": "${/place/zones/1}", "price": "$${n}" }, "placement": { "weight": "${w}" },
        "source": { "tcp": { "address": "h:${port|9001}", "tls": "${tls}" } },
        "supervision": { "freshness": "${freshness|null}" },
    });
    let row =
        r#"{"ID": 123456789012345678901, "n": 7.0, "w": "3", "tls": "TRUE", "port": null, "place": {"zones": [1, 2]}}"#;
    let flow = flow(keys, row);
    assert_eq!(flow["id"], "c.123456789012345678901");
    assert_eq!(flow["labels"], json!({ "n": "7", "zone": "2", "price": "${n}" }));
    assert_eq!(flow["source"], json!({ "tcp": { "address": "h:9001", "tls": true } }));
    assert_eq!((&flow["placement"]["weight"], &flow["supervision"]), (&json!(3), &Value::Null));
}

#[test]
fn a_credential_parameter_from_a_catalog_row_is_treated_as_a_secret() {
    let keys = json!({ "params": { "key": "Bearer ${KEY}", "feed": "${feed}", "own": "a=b&c" } });
    let flow = flow(keys, r#"{"id": 1, "key": "k", "feed": "${key}&{key}"}"#);
    let wanted = json!({ "key": { "value": "Bearer k" }, "feed": { "text": "${key}&{key}" }, "own": "a=b&c" });
    assert_eq!(flow["params"], wanted);
}

#[test]
fn the_error_for_an_invalid_row_gives_its_flow_id_and_the_cause() {
    for (row, flow, why) in [
        (r#"{"id": 1, "port": 0}"#, Some("c.1"), "source.tcp.address: \"h:0\" is not host:port"),
        (r#"{"id": 1, "key": "MARKER\nQUIT"}"#, Some("c.1"), "params.key: key contains a control character"),
        (r#"{"id": 1, "key": {"env": "MARKER"}}"#, Some("c.1"), "params.key: key is a list or an object"),
        (
            r#"{"id": 1, "Host": "a", "HOST": "b"}"#,
            Some("c.1"),
            "source.tcp.address: host is ambiguous: it matches both the columns HOST and Host",
        ),
        (r#"{"host": "h"}"#, None, "row 3: id: the row has no id"),
        (r#"{"id": 1e21}"#, None, "row 3: id: id is 1e21"),
        (r#"{"id": "a b"}"#, None, "row 3: id: \"c.a b\" is not a valid flow ID"),
        ("7", None, "row 3: the row is not an object with columns"),
    ] {
        let bad = filled(&catalog(json!({})), row).unwrap().unwrap_err();
        assert_eq!(bad.flow.as_ref().map(FlowId::as_str), flow);
        assert!(bad.why.starts_with(why) && !bad.why.contains("MARKER"), "{}", bad.why);
    }
}

#[test]
fn the_error_for_an_invalid_flow_id_includes_the_normalised_id() {
    for (id, invalid_id, suggests_lower) in [
        (json!("Acme-EU"), Some("c.acme-eu"), true),
        (json!(" acme\n"), Some("c.acme"), false),
        (json!("a b"), Some("c.a b"), false),
        (json!(" "), None, false),
        (json!(null), None, false),
        (json!(1e21), None, false),
    ] {
        let bad = filled(&catalog(json!({})), &json!({ "id": id }).to_string()).unwrap().unwrap_err();
        assert_eq!((&bad.flow, bad.invalid_id.as_deref()), (&None, invalid_id), "{id}");
        assert_eq!(bad.why.contains("write ${lower(id)} in flow.id"), suggests_lower, "{}", bad.why);
    }
}

#[test]
fn the_lower_function_converts_a_row_value_to_lower_case() {
    let keys = json!({
        "id": "c.${lower(id)}", "params": { "key": "${lower(key)}" },
        "labels": { "plan": "${lower(/contract/plan)}", "zone": "${lower(zone)|EU}" },
    });
    let row = r#"{"id": "Acme-EU", "key": "ÄB", "contract": {"plan": "Gold"}, "host": "h", "port": 1}"#;
    let flow = flow(keys.clone(), row);
    assert_eq!((&flow["id"], &flow["params"]["key"]), (&json!("c.acme-eu"), &json!({ "value": "äb" })));
    assert_eq!(flow["labels"], json!({ "plan": "gold", "zone": "EU" }));
    let notices = template(keys).notices(&[serde_json::from_str(row).unwrap()]);
    assert!(matches!(&notices[..], [only] if only.contains("column zone;")), "{notices:?}");

    let shown = catalog(json!({ "labels": { "key": "${lower(key)}" } }));
    let problems = Template::new(&serde_json::from_value(shown).unwrap()).unwrap_err();
    assert!(problems[0].message.starts_with("key is a secret"), "{problems:?}");
}

#[test]
fn a_row_may_supply_credentials_but_not_a_token_url_or_a_secret_file() {
    let keys = |oauth2: &Value, hmac: &Value| {
        json!({ "params": { "token": { "oauth2": oauth2 }, "sign": { "hmac": hmac } },
                "source": { "http": { "url": "https://h/?a={token}&b={sign}" } } })
    };
    let oauth2 = json!({ "url": "https://h/token", "client_id": "${id}", "client_secret": { "value": "${key}" },
                         "scope": "read:${id}" });
    let hmac = json!({ "key": { "value": "${key}" }, "message": "{now}", "encoding": "hex" });
    let params = &flow(keys(&oauth2, &hmac), r#"{"id": 7, "key": "k"}"#)["params"];
    let expected = json!({ "url": "https://h/token", "client_id": "7", "client_secret": { "value": "k" },
                           "scope": "read:7" });
    assert_eq!((&params["token"]["oauth2"], &params["sign"]["hmac"]["key"]), (&expected, &json!({ "value": "k" })));

    for (key, value) in [
        ("url", json!("https://${id}/token")),
        ("tls_ca", json!("${id}")),
        ("client_id", json!({ "file": "${id}" })),
        ("client_secret", json!({ "env": "${id}" })),
        ("scope", json!("${key}")),
        ("key", json!({ "file": "${id}" })),
        ("message", json!("${id}")),
    ] {
        let (mut oauth2, mut hmac) = (oauth2.clone(), hmac.clone());
        let login = if hmac.get(key).is_some() { &mut hmac } else { &mut oauth2 };
        login[key] = value;
        let problems = Template::new(&serde_json::from_value(catalog(keys(&oauth2, &hmac))).unwrap()).unwrap_err();
        assert!(problems[0].path.contains(&format!(".{key}")), "{problems:?}");
    }
}

#[test]
fn a_where_filter_accepts_common_spellings_of_true_and_false() {
    let mut catalog = catalog(json!({}));
    catalog["where"] = json!({ "enabled": true });
    let is_taken = |enabled: &str| filled(&catalog, &format!(r#"{{"id": 1, "enabled": {enabled}}}"#)).is_some();
    assert!(["true", "\"TRUE\"", "\"t\"", "1", "1.0", "\"1.0\"", "\"Yes\""].into_iter().all(is_taken));
    assert!(!["false", "\"FALSE\"", "0", "0.0", "null"].into_iter().any(is_taken));
    let unclear = filled(&catalog, r#"{"id": 1, "enabled": "WAHR"}"#).unwrap().unwrap_err();
    assert!(unclear.why.starts_with("enabled is neither true"), "{}", unclear.why);
}

fn template(keys: Value) -> Template {
    Template::new(&LoadedDocuments::from_text("c.json", &catalog(keys).to_string()).catalogs[0].document).unwrap()
}

#[test]
fn a_template_warns_about_a_column_that_no_row_has_in_any_letter_case() {
    let keys = json!({ "labels": { "a": "${änderung|x}", "b": "${nmae|x}" } });
    let row = r#"{"id": 1, "ÄNDERUNG": "y", "name": "n", "host": "h", "port": 1, "key": "k"}"#;
    assert_eq!(flow(keys.clone(), row)["labels"]["a"], "y");
    let notices = template(keys).notices(&[serde_json::from_str(row).unwrap()]);
    assert!(matches!(&notices[..], [only] if only.contains("column nmae;")), "{notices:?}");
}

/// Returns the keys of a template that may have the given `continuity` section.
fn with_continuity(continuity: Value) -> Value {
    json!({ "sink": { "sqlite": { "path": "f", "table": "t", "on_conflict": "skip" } }, "continuity": continuity })
}

#[test]
fn a_catalog_row_may_supply_every_continuity_setting() {
    let mut keys = with_continuity(json!({
        "mode": "${mode}", "window": "${window}", "renew_every": "${age}",
        "renew_on": { "at": "${field}", "is": "${notice}" },
    }));
    keys["codec"] = json!({ "ndjson": {} });
    let row = r#"{"id": 1, "mode": "standby", "window": "2m", "age": "23h", "field": "/op", "notice": "bye"}"#;
    let expected = json!({
        "mode": "standby", "window": "2m", "renew_every": "23h", "renew_on": { "at": "/op", "is": "bye" },
    });
    assert_eq!(flow(keys.clone(), row)["continuity"], expected);
    let bad = filled(&catalog(keys), &row.replace("2m", "2s")).unwrap().unwrap_err();
    assert!(bad.why.starts_with("continuity.window: 2s is too short"), "{}", bad.why);
}

#[test]
fn a_template_may_use_a_placeholder_for_its_continuity_mode() {
    let mut keys = with_continuity(json!({ "mode": "${mode|overlap}", "window": "${window|null}" }));
    keys["supervision"] = json!({ "on_lease_loss": "${lease|null}" });
    assert_eq!(flow(keys.clone(), r#"{"id": 1}"#)["continuity"], json!({ "mode": "overlap" }));
    let sample = SampleFlow::all(&serde_json::from_value(catalog(keys)).unwrap()).unwrap().remove(0);
    assert_eq!(json!(sample.spec.continuity), json!({ "mode": "overlap" }));
}
