use serde_json::{Value, json};

use super::*;

fn document(value: Value, source: Value) -> Document {
    let flow = json!({ "id": "a", "params": { "p": value }, "source": source, "codec": { "ndjson": {} },
                       "sink": { "stdout": {} } });
    serde_json::from_value::<Document>(flow).unwrap().check().unwrap().into_document()
}

/// Returns the marked document, after checking that it is valid and needs no further marks.
fn marked(document: &Document) -> Option<Value> {
    let marked = document.with_credentials_marked(&KnownParams::default())?;
    assert_eq!(marked.with_credentials_marked(&KnownParams::default()), None);
    Some(json!(marked.check().unwrap().document()))
}

fn url(url: &str) -> Value {
    json!({ "http": { "url": url } })
}

fn hello(hello: Value) -> Value {
    json!({ "tcp": { "address": "h:1", "hello": hello } })
}

fn header(name: &str, value: &str) -> Value {
    json!({ "http": { "url": "http://h/", "headers": { name: value } } })
}

#[test]
fn a_name_is_judged_by_its_words() {
    for name in "key api_key apiKey APIKey X-MBX-APIKEY Proxy-Authorization Cookie ^/auth/token2 accesstoken".split(' ')
    {
        assert!(is_credential_name(name), "{name}");
    }
    for name in "keyword author monkey signal partition_key pageToken token_url key_id /auth/user ü ".split(' ') {
        assert!(!is_credential_name(name), "{name}");
    }
}

#[test]
fn a_parameter_is_marked_only_if_it_is_sent_as_a_credential() {
    let login = json!({ "login": [{ "request": { "url": "http://h/", "body": "user=me&password={p}" } }],
                        "tcp": { "address": "h:1" } });
    for (source, is_credential) in [
        (header("Authorization", "Token {p}"), true),
        (header("Cookie", "sid={p}"), true),
        (header("X-Api-Key", "{p}"), true),
        (url("http://me:{p}@h/"), true),
        (url("http://h/?a=1&api_key={p}"), true),
        (hello(json!("AUTH {p}\n")), true),
        (hello(json!([{ "send": r#"{"login": {"token": "{p}"}}"# }])), true),
        (login, true),
        (header("X-Region", "{p}"), false),
        (url("http://h/{p}?key=1&symbol={p}"), false),
        (url("http://{p}/?key={p}"), false),
        (hello(json!(r#"{"op": "auth", "symbol": "{p}"}"#)), false),
    ] {
        let found = marked(&document(json!({ "text": "a+b" }), source.clone())).map(|it| it["params"]["p"].clone());
        assert_eq!(found, is_credential.then(|| json!({ "value": "a+b" })), "{source}");
    }
}

#[test]
fn a_url_is_marked_only_if_it_contains_a_credential() {
    for (value, is_credential) in [("http://me:pw@h/", true), ("http://h/?a=1&token=t", true), ("http://h/?a=@", false)]
    {
        assert_eq!(marked(&document(json!({ "text": value }), url("{p}"))).is_some(), is_credential, "{value}");
    }
}

#[test]
fn a_parameter_is_not_marked_if_the_flow_would_send_or_store_something_else() {
    for (value, source, is_marked) in [
        ("a%2Bb", url("http://h/?key={p}"), false),
        ("a-b", url("http://h/?key={p}"), true),
        ("a+b", header("X-Key", "{p}"), true),
        ("a+b", hello(json!(r#"{"key": "{p}"}"#)), true),
        ("\"a\"", hello(json!(r#"{"key": {p}}"#)), false),
    ] {
        assert_eq!(marked(&document(json!(value), source.clone())).is_some(), is_marked, "{value} in {source}");
    }
    assert_eq!(marked(&document(json!(["a"]), url("http://h/?key={p}"))), None);
    let mut stored = json!(document(json!({ "text": "a" }), url("http://h/?key={p}")));
    stored["sink"] = json!({ "sqlite": { "path": "f", "table": "t", "columns": { "c": { "param": "p" } } } });
    assert_eq!(marked(&serde_json::from_value(stored).unwrap()), None);
}

#[test]
fn a_marked_parameter_keeps_its_surrounding_white_space() {
    let marked = marked(&document(json!({ "text": " a " }), hello(json!("PASS {p}\n")))).unwrap();
    assert_eq!(text_of_value(marked["params"]["p"]["value"].as_str().unwrap()), " a ");
    assert_eq!(text_of_value(" a\n"), "a");
}

#[test]
fn a_written_header_is_marked_in_every_request() {
    let headers = json!({ "Authorization": "Bearer MARKER", "Accept": "text/plain" });
    let request = json!({ "url": "http://h/", "headers": headers });
    let source = json!({ "login": [{ "request": request }],
                         "websocket": { "url": "ws://h/", "headers": headers, "hello": [{ "request": request }] } });
    let mut flow = json!(document(json!("x"), source));
    flow["sink"] = json!({ "http": request });
    let text = marked(&serde_json::from_value(flow).unwrap()).unwrap().to_string();
    assert_eq!(text.matches(r#""Authorization":{"value":"Bearer MARKER"}"#).count(), 4, "{text}");
    assert_eq!(text.matches(r#""Accept":"text/plain""#).count(), 4, "{text}");
}

#[test]
fn a_parameter_stays_plain_if_it_could_not_be_removed_from_the_links_to_further_pages() {
    for (query, is_marked) in [("key={api_key}&n=1", true), ("q=project%3D{api_key}", false)] {
        let http = serde_json::json!({ "url": format!("https://h/?{query}"), "next": "link" });
        let flow = serde_json::json!({ "id": "a", "params": { "api_key": { "text": "0123456789" } },
            "source": { "http": http }, "codec": { "ndjson": {} }, "sink": { "stdout": {} } });
        let flow: Document = serde_json::from_value(flow).unwrap();
        assert_eq!(flow.with_credentials_marked(&KnownParams::default()).is_some(), is_marked, "{query}");
    }
}

#[test]
fn a_running_flow_gets_the_protections_of_its_latest_document() {
    let plain = |value: &str| document(json!(value), url("http://h/?api_key={p}")).check().unwrap();
    let (running, mut latest) = (plain("0123456789"), plain("0123456789").into_document());
    let hosts = json!([{ "field": "source", "host": "h:80" }, { "field": "source", "host": "other:80" }]);
    latest.row_hosts = serde_json::from_value(hosts).unwrap();
    let protected = running.protected_like(&latest).unwrap();
    assert_eq!(json!(protected.params["p"]), json!({ "value": "0123456789" }));
    assert_eq!(*protected.row_hosts, latest.row_hosts[..1]);
    assert_eq!(protected.protected_like(&latest), None);
    // The flow's sink shows this value.
    assert_eq!(plain("STDOUT").protected_like(&plain("STDOUT")), None);
}
