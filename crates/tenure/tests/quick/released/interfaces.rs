//! The HTTP API and the command line of release 0.5.0 keep working, and the documents of every release stay valid.

use std::process::Command;

use serde_json::{Value, json};
use tenure_api::openapi;
use tenure_document::{
    flow::{Reason, reason::Code},
    release::{ADDED_TO_CATALOGS, LATER, Release},
};

use super::growth::{breaks_of_api, breaks_of_schema, places};
use crate::support::upgraded::fixtures;

/// All releases, oldest first.
const RELEASES: [&str; 5] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"];
/// The releases whose API and command line must keep working.
const SUPPORTED: &[&str] = RELEASES.split_at(4).1;

fn recorded(version: &str, file: &str) -> Value {
    serde_json::from_slice(&std::fs::read(fixtures(version).join(file)).unwrap()).unwrap()
}

fn released_api() -> Value {
    recorded("0.1.0", "openapi.json")
}

fn released_schema() -> Value {
    recorded("0.1.0", "flow.schema.json")
}

#[test]
fn a_client_of_a_supported_release_can_use_this_api() {
    for version in SUPPORTED {
        let mut breaks = breaks_of_api(&recorded(version, "openapi.json"), &openapi::document());
        // This list was absent when it was empty, and no rollout has unapproved effects any more.
        breaks.retain(|it| it != "/components/schemas/CatalogView/allOf/1/properties/effects: is gone");
        assert!(breaks.is_empty(), "clients of release {version} lose this:\n{}", breaks.join("\n"));
    }
}

#[test]
fn a_flow_document_of_any_release_is_still_valid() {
    for version in RELEASES {
        let breaks = breaks_of_schema(&recorded(version, "flow.schema.json"), &openapi::flow_schema());
        assert!(breaks.is_empty(), "flow documents for release {version} lose this:\n{}", breaks.join("\n"));
    }
}

#[test]
fn a_catalog_of_any_release_is_still_valid() {
    // Catalogs came with 0.2.0.
    for version in &RELEASES[1..] {
        let breaks = breaks_of_schema(&recorded(version, "catalog.schema.json"), &openapi::catalog_schema());
        assert!(breaks.is_empty(), "catalogs for release {version} lose this:\n{}", breaks.join("\n"));
    }
}

#[test]
fn all_released_commands_flags_and_environment_variables_still_exist() {
    for version in SUPPORTED {
        let commands = std::fs::read_to_string(fixtures(version).join("commands.txt")).unwrap();
        for (command, names) in commands.lines().map(|line| line.split_once(": ").unwrap()) {
            let words = command.split(' ').skip(1);
            let output = Command::new(env!("CARGO_BIN_EXE_tenure")).args(words).arg("--help").output().unwrap();
            assert!(output.status.success(), "`{command}` of release {version} is gone");
            let help = String::from_utf8(output.stdout).unwrap();
            // Descriptions and examples can mention a flag that no longer exists.
            let is_definition =
                |line: &&str| line.starts_with("  -") || line.starts_with("      --") || line.contains("[env: ");
            let defined =
                Vec::from_iter(help.lines().filter(is_definition).flat_map(|it| it.split([' ', ',', '=', '[', ']'])));
            for name in names.split(' ') {
                assert!(defined.contains(&name), "`{command}` has lost {name} of release {version}");
            }
        }
    }
}

/// A field that is missing from the table, or listed with too early a release, would stop flows on older nodes.
#[test]
fn every_new_field_of_flow_documents_is_listed_with_the_release_that_added_it() {
    let now = places(&openapi::flow_schema());
    let is_in = |place: &str, known: &str| {
        let mut parts = place.split('.');
        known.split('.').all(|known| parts.next().is_some_and(|part| known == part || known == "*"))
    };
    // Only the latest release shares a cluster with this one.
    for version in RELEASES.into_iter().rev().take(1) {
        let before = places(&recorded(version, "flow.schema.json"));
        let later = || LATER.iter().filter(|(_, since)| *since > Release::of(version));
        let unknown: Vec<&String> =
            now.difference(&before).filter(|place| !later().any(|(known, _)| is_in(place, known))).collect();
        assert!(
            unknown.is_empty(),
            "tenure_document::release::LATER must list these as newer than {version}: {unknown:?}"
        );
        for (place, since) in later() {
            let is_new = now.iter().any(|it| is_in(it, place)) && !before.iter().any(|it| is_in(it, place));
            assert!(is_new, "{place} is listed for {since}, but is not new");
        }
    }
}

#[test]
fn every_new_field_of_catalogs_is_listed_with_the_release_that_added_it() {
    let before = places(&recorded(RELEASES[RELEASES.len() - 1], "catalog.schema.json"));
    let new = Vec::from_iter(places(&openapi::catalog_schema()).into_iter().filter(|place| !before.contains(place)));
    let is_in_new_field = |place: &str| new.iter().any(|outer| place.starts_with(&format!("{outer}.")));
    let outermost = Vec::from_iter(new.iter().map(String::as_str).filter(|place| !is_in_new_field(place)));
    assert_eq!(outermost, Vec::from_iter(ADDED_TO_CATALOGS.iter().map(|(place, _)| *place)));
}

/// A node drops a whole status report or record that has an unknown code.
#[test]
fn every_reason_is_sent_with_a_code_that_the_previous_release_knows() {
    let known = std::fs::read_to_string(fixtures(RELEASES[RELEASES.len() - 1]).join("reasons.txt")).unwrap();
    for &code in Code::ALL {
        let sent = json!(Reason::new(code, ""))["code"].take();
        let is_known = known.lines().any(|known| Code::named(known).is_some_and(|known| json!(known) == sent));
        assert!(is_known, "{sent} needs a substitute; see \"Compatibility\" in CONTRIBUTING.md");
    }
}

#[test]
fn the_package_version_is_at_least_as_new_as_every_known_release() {
    let this = Release::of(env!("CARGO_PKG_VERSION"));
    assert!(RELEASES.iter().all(|version| Release::of(version) <= this), "{this}");
    assert!(LATER.iter().all(|(_, since)| *since <= this), "{this}");
}

/// Changes a copy of the released API by one thing and gives the breaks.
fn api_with(change: impl FnOnce(&mut Value)) -> Vec<String> {
    let mut latter = released_api();
    change(&mut latter);
    breaks_of_api(&released_api(), &latter)
}

fn schema_with(change: impl FnOnce(&mut Value)) -> Vec<String> {
    let mut latter = released_schema();
    change(&mut latter);
    breaks_of_schema(&released_schema(), &latter)
}

fn at<'v>(document: &'v mut Value, place: &str) -> &'v mut Value {
    document.pointer_mut(place).unwrap_or_else(|| panic!("{place} is nowhere"))
}

fn remove(document: &mut Value, place: &str) {
    let (within, key) = place.rsplit_once('/').unwrap();
    let removed = match at(document, within) {
        Value::Object(map) => map.remove(&key.replace("~1", "/")).is_some(),
        Value::Array(list) => {
            let before = list.len();
            list.retain(|item| item != key);
            list.len() < before
        }
        _ => false,
    };
    assert!(removed, "{place} is nowhere");
}

#[test]
fn an_unchanged_api_or_schema_has_no_breaking_changes() {
    assert_eq!((api_with(|_| ()), schema_with(|_| ())), (vec![], vec![]));
}

#[test]
fn a_removed_part_of_the_api_is_reported_as_a_breaking_change() {
    for place in [
        "/paths/~1v1~1plan/get",
        "/paths/~1v1~1flows~1{id}/put/responses/412",
        "/paths/~1v1~1flows/post/requestBody/content/application~1x-ndjson",
        "/components/schemas/HolderView/properties/phase",
        "/components/schemas/Flow.Sqlite/properties/table",
    ] {
        let breaks = api_with(|api| remove(api, place));
        assert!(breaks.contains(&format!("{place}: is gone")), "{place}: {breaks:?}");
    }
    let breaks = schema_with(|schema| remove(schema, "/$defs/Tcp/properties/hello"));
    assert_eq!(breaks, ["/$defs/Tcp/properties/hello: is gone"]);
}

#[test]
fn a_breaking_change_inside_one_variant_of_a_schema_is_detected() {
    let former = recorded("0.2.0", "flow.schema.json");
    assert_eq!(breaks_of_schema(&former, &former), [""; 0]);
    let mut latter = former.clone();
    at(&mut latter, "/$defs/ParamColumn/properties/param")["maxLength"] = json!(20);
    assert_eq!(breaks_of_schema(&former, &latter), ["/$defs/ParamColumn/properties/param: maxLength 20 was null"]);
}

#[test]
fn a_removed_parameter_or_a_new_required_parameter_is_a_breaking_change() {
    let list = "/paths/~1v1~1flows/get";
    let breaks = api_with(|api| {
        at(api, &format!("{list}/parameters")).as_array_mut().unwrap().retain(|one| one["name"] != "cursor");
    });
    assert!(matches!(&breaks[..], [one] if one.starts_with(list) && one.ends_with("\"cursor\" is gone")), "{breaks:?}");
    let add = |required: bool| {
        move |api: &mut Value| {
            let more = json!({ "name": "tenant", "in": "query", "required": required, "schema": { "type": "string" } });
            at(api, &format!("{list}/parameters")).as_array_mut().unwrap().push(more);
        }
    };
    assert_eq!(api_with(add(false)), [""; 0]);
    assert_eq!(api_with(add(true)), [format!("{list}: the parameter \"tenant\" is demanded now")]);
}

#[test]
fn a_changed_type_is_a_breaking_change_in_requests_and_in_responses() {
    let place = "/components/schemas/FlowLine/properties/generation";
    let breaks = api_with(|api| *at(api, &format!("{place}/type")) = json!("string"));
    assert_eq!(breaks, [format!("{place}: string is a new answer")]);
    let breaks = api_with(|api| *at(api, &format!("{place}/type")) = json!(["integer", "null"]));
    assert_eq!(breaks, [format!("{place}: null is a new answer")]);
    let breaks = schema_with(|schema| *at(schema, "/$defs/Tcp/properties/tls/type") = json!("string"));
    assert_eq!(breaks, ["/$defs/Tcp/properties/tls: boolean is not taken any more"]);
}

#[test]
fn a_stricter_schema_or_a_changed_default_is_a_breaking_change() {
    let breaks = schema_with(|schema| {
        at(schema, "/$defs/Tcp/properties")["port"] = json!({ "type": "integer" });
        at(schema, "/$defs/Tcp/required").as_array_mut().unwrap().push(json!("port"));
    });
    assert_eq!(breaks, ["/$defs/Tcp: \"port\" is demanded now"]);
    let breaks = schema_with(|schema| at(schema, "/$defs/Tcp/properties/address")["maxLength"] = json!(20));
    assert_eq!(breaks, ["/$defs/Tcp/properties/address: maxLength 20 was null"]);
    let order = "/$defs/OrderedPosition/properties/order";
    let breaks = schema_with(|schema| *at(schema, &format!("{order}/default")) = json!("increasing"));
    assert_eq!(breaks, [format!("{order}: its default was \"opaque\" and is \"increasing\"")]);
}

#[test]
fn making_a_required_response_field_optional_is_a_breaking_change() {
    let breaks = api_with(|api| remove(api, "/components/schemas/FlowLine/required/desired"));
    assert_eq!(breaks, ["/components/schemas/FlowLine/properties/desired: may be missing now"]);
}

#[test]
fn a_removed_enum_value_is_a_breaking_change() {
    let only = |word: &str| json!({ "const": word, "type": "string" });
    let breaks = schema_with(|schema| *at(schema, "/$defs/Readers") = only("one"));
    assert_eq!(breaks, ["/$defs/Readers/oneOf/1: \"many\" is not taken any more"]);
    let breaks = schema_with(|schema| {
        at(schema, "/$defs/Sink/oneOf").as_array_mut().unwrap().retain(|one| one["properties"]["stdout"].is_null());
    });
    assert_eq!(breaks, ["/$defs/Sink/oneOf/2: {stdout} is not taken any more"]);
}

/// The released command line reads states by a closed list.
#[test]
fn a_new_enum_value_is_allowed_in_requests_but_not_in_responses() {
    let asked = schema_with(|schema| {
        let more = json!({ "const": "few", "type": "string" });
        at(schema, "/$defs/Readers/oneOf").as_array_mut().unwrap().push(more);
    });
    assert_eq!(asked, [""; 0]);
    let states = "/components/schemas/StateView";
    let answered = api_with(|api| *at(api, states) = json!({ "enum": ["running", "asleep"], "type": "string" }));
    assert_eq!(answered, [format!("{states}: \"asleep\" is a new answer")]);
}

#[test]
fn added_routes_fields_and_sinks_are_not_breaking_changes() {
    let breaks = api_with(|api| {
        at(api, "/paths")["/v1/more"] = json!({ "get": { "responses": {} } });
        at(api, "/paths/~1v1~1plan")["post"] = json!({ "responses": {} });
        at(api, "/paths/~1v1~1plan/get/responses")["409"] = json!({});
        for (schema, field) in [("FlowLine", "more"), ("Flow.Tcp", "more"), ("PlanView", "more")] {
            at(api, &format!("/components/schemas/{schema}/properties"))[field] = json!({ "type": "string" });
        }
        let always = at(api, "/components/schemas/FlowLine/required");
        always.as_array_mut().unwrap().push(json!("more"));
    });
    assert_eq!(breaks, [""; 0]);
    let breaks = schema_with(|schema| {
        let sinks = at(schema, "/$defs/Sink/oneOf").as_array_mut().unwrap();
        let fields = json!({ "more": {} });
        let more =
            json!({ "properties": fields, "required": ["more"], "additionalProperties": false, "type": "object" });
        sinks.push(more);
    });
    assert_eq!(breaks, [""; 0]);
}
