//! Tests of decoding and replaying the records that the steps of `each` select.

use proptest::{collection::vec, prelude::*};
use serde_json::{Map, Value, json};
use tenure_document::flow::{Document, Spec, spec::RowColumn};
use tenure_flow_rules::symptom::SymptomKind;

use super::{Decoded, Frame, FrameDecoder, Replayer};
use crate::record::{Batch, Cell, Rejected};

pub(super) fn flow(codec: &Value, mut sink: Value) -> Spec {
    sink["path"] = json!("x");
    let source = json!({ "http": { "url": "http://h" } });
    let flow = json!({ "id": "f", "source": source, "codec": { "ndjson": codec }, "sink": { "sqlite": sink } });
    serde_json::from_value::<Document>(flow).unwrap().check().unwrap()
}

pub(super) fn table(codec: &Value, columns: &Value) -> Spec {
    flow(codec, json!({ "table": "t", "columns": columns }))
}

fn decode_all(spec: &Spec, messages: &[Value]) -> (FrameDecoder, Batch, Decoded) {
    let (mut decoder, mut batch, mut total) = (FrameDecoder::new(spec, None), Batch::default(), Decoded::default());
    for message in messages {
        let frame = Frame { bytes: message.to_string().into_bytes().into(), defect: None };
        total += decoder.decode(&frame, &mut batch).unwrap();
    }
    assert_eq!((total.rows, total.rejected), (batch.rows.len(), batch.rejected.len()));
    (decoder, batch, total)
}

pub(super) fn decode(spec: &Spec, message: &Value) -> Batch {
    decode_all(spec, std::slice::from_ref(message)).1
}

/// Returns each row as an object of the columns that are not NULL.
pub(super) fn rows(spec: &Spec, batch: &Batch) -> Vec<Value> {
    let value = |(column, cell): (RowColumn<'_>, Cell<'_>)| {
        let value = match cell {
            Cell::Null => return None,
            Cell::Bool(value) => json!(value),
            Cell::Text(text) => json!(text),
            Cell::Number(text) | Cell::Json(text) => serde_json::from_str(text).unwrap(),
        };
        Some((column.name.to_owned(), value))
    };
    batch.rows.iter().map(|row| Value::from_iter(spec.sink.columns().zip(row.iter()).filter_map(value))).collect()
}

pub(super) fn stored(codec: &Value, columns: &Value, message: &Value) -> Value {
    let spec = table(codec, columns);
    let batch = decode(&spec, message);
    assert_eq!(batch.rejected.first().map(|it| &it.error), None);
    rows(&spec, &batch).into()
}

/// Replays a record as it is read back from a sink.
pub(super) fn replay(spec: &Spec, rejected: &Rejected) -> Batch {
    let stored =
        Rejected::from_stored(&rejected.error, rejected.raw.clone(), rejected.length, rejected.details(usize::MAX));
    let mut batch = Batch::default();
    Replayer::new(spec).replay(stored, &mut batch);
    batch
}

pub(super) fn rejected_by_table(spec: &Spec, batch: &Batch, row: usize) -> Rejected {
    let labels = Vec::from_iter(spec.sink.columns().map(|it| Box::<str>::from(it.label())));
    let raw = match crate::record::routing::Routing::of(&spec.sink) {
        Some(routing) => routing.readable(batch.rows.row(row)),
        None => crate::record::text::readable(&labels, batch.rows.row(row).iter()),
    };
    Rejected::of_row("violates a constraint", raw.as_bytes(), &batch.rows, row)
}

#[test]
fn a_record_gets_values_from_each_element_that_encloses_it() {
    let codec = json!({ "each": ["/mc", "/rc"], "where": { "../open": true } });
    let columns = json!({ "at": "^/pt", "market": "../id", "nth": "../{index}", "runner": "/id" });
    let markets = json!([
        { "id": "1.1", "rc": [{ "id": 7 }, { "id": 8 }], "open": true }, { "id": "1.2", "open": true },
        { "id": "1.3", "rc": [{ "id": 1 }], "open": false }, { "rc": { "id": 9 }, "open": true },
    ]);
    let expected = json!([
        { "at": 5, "market": "1.1", "nth": 0, "runner": 7 }, { "at": 5, "market": "1.1", "nth": 0, "runner": 8 },
        { "at": 5, "nth": 3, "runner": 9 },
    ]);
    assert_eq!(stored(&codec, &columns, &json!({ "mc": markets, "pt": 5 })), expected);
}

#[test]
fn the_key_of_a_member_converts_like_a_field() {
    let columns = json!({ "at": { "at": "{key}", "epoch": "s" }, "price": "" });
    let rows =
        stored(&json!({ "each": { "members": "/prices" } }), &columns, &json!({ "prices": { "1767625445": "a" } }));
    assert_eq!(rows, json!([{ "at": "2026-01-05T15:04:05.000000Z", "price": "a" }]));
}

#[test]
fn parallel_arrays_become_rows() {
    let columns =
        json!({ "time": { "at": "", "type": "text" }, "degrees": "^/hourly/t/{index}", "rain": "^/r/{index}" });
    let message = json!({ "hourly": { "time": ["00:00", "01:00"], "t": [1.5, null] } });
    let rows = stored(&json!({ "each": ["/hourly/time"] }), &columns, &message);
    assert_eq!(rows, json!([{ "time": "00:00", "degrees": 1.5 }, { "time": "01:00" }]));
}

#[test]
fn a_message_is_rejected_if_a_parallel_array_has_another_length_than_its_records() {
    let spec = table(&json!({ "each": ["/time"] }), &json!({ "time": "", "degrees": "^/temp/{index}" }));
    for (time, error) in
        [(json!([7]), "has 3 values, but"), (json!([]), "has 3 values, but"), (json!([7, 8, 9, 10]), "has no value")]
    {
        let batch = decode(&spec, &json!({ "time": time, "temp": [1, 2, 3] }));
        assert!(batch.rows.is_empty() && batch.rejected[0].error.contains(error), "{time}");
    }
    let (codec, columns) = (json!({ "each": ["/series", "/v"] }), json!({ "v": "", "time": "^/time/{index}" }));
    let shared = json!({ "time": [7, 8], "series": [{ "v": [1] }] });
    assert_eq!(stored(&codec, &columns, &shared), json!([{ "v": 1, "time": 7 }]));
}

#[test]
fn a_plain_element_keeps_its_json_text_only_in_a_json_column_or_a_text_column_of_a_released_document() {
    let cell_is_json = |each: Value, column: Value| {
        let batch = decode(&table(&json!({ "each": each }), &json!({ "c": column })), &json!({ "a": ["x"] }));
        batch.rows.row(0).cell(0) == Cell::Json("\"x\"")
    };
    assert!(cell_is_json(json!("/a"), json!("")) && cell_is_json(json!(["/a"]), json!({ "at": "", "type": "JSONB" })));
    assert!(cell_is_json(json!("/a"), json!({ "at": "", "type": "text" })));
    assert!(!cell_is_json(json!(["/a"]), json!("")) && !cell_is_json(json!("/a"), json!({ "at": "", "type": "uuid" })));
}

#[test]
fn a_message_with_an_unexpected_shape_is_rejected_whole_and_keeps_its_cursor_back() {
    let good = json!({ "b": [{ "v": 1 }], "p": [1] });
    for (each, a, error) in [
        (json!("/a/b"), json!([good]), "give it a step of its own"),
        (json!("/a/*/b"), json!([good]), "give it a step of its own"),
        (json!(["/a", "/b"]), json!([good, [good]]), "give it a step of its own"),
        (json!(["/a", "/b"]), json!([good, "none"]), "found a plain value"),
        (json!(["/a", "/typo"]), json!([good]), "no element has the field"),
        (json!([{ "members": "/a" }, "/b"]), json!([good]), "needs an object at \"/a\""),
    ] {
        let spec = table(&json!({ "each": each, "position": "^/next" }), &json!({ "v": "/v" }));
        let message = json!({ "a": a, "next": "c" });
        let batch = decode(&spec, &message);
        assert_eq!(
            (batch.rows.len(), &batch.position, &batch.rejected[0].raw[..]),
            (0, &None, message.to_string().as_bytes())
        );
        assert!(batch.rejected[0].error.contains(error), "{each}: {}", batch.rejected[0].error);
    }
    let columns = json!({ "v": "/v" });
    let rejected = decode(&table(&json!({ "each": "/a/b" }), &columns), &json!({ "a": [good, good] })).rejected;
    assert_eq!(replay(&table(&json!({ "each": ["/a", "/b"] }), &columns), &rejected[0]).rows.len(), 2);
}

#[test]
fn a_later_page_may_lack_the_field_of_a_step_but_the_flow_notes_it() {
    let spec = table(&json!({ "each": ["/a", "/b"], "position": "^/next" }), &json!({ "v": "/v" }));
    let pages = [json!({ "a": [{ "b": [] }], "next": "c1" }), json!({ "a": [{}], "next": "c2" })];
    let (decoder, batch, decoded) = decode_all(&spec, &pages);
    assert_eq!((&*batch.position.unwrap().0, decoded.filtered), ("c2", 1));
    assert_eq!(decoder.records.observer.symptom().map(|it| it.kind), Some(SymptomKind::NoArray));
}

/// Returns the number of messages in which a field has seemed to be renamed, since its step last found it.
fn renamed_in(spec: &Spec, messages: &[Value]) -> u64 {
    let (decoder, ..) = decode_all(spec, messages);
    decoder.symptom().filter(|it| it.kind == SymptomKind::RenamedArray).map_or(0, |it| it.count)
}

#[test]
fn a_renamed_field_of_a_later_step_is_reported_until_it_returns_and_its_page_can_be_replayed() {
    let page = |element: Value| json!({ "data": [{ "id": "idle" }, element], "next": "c1" });
    let (good, columns) = (page(json!({ "gps": [{ "lat": 1 }] })), json!({ "v": "../id", "lat": "/lat" }));
    let spec = table(&json!({ "each": ["/data", "/gps"] }), &columns);
    for element in [json!({ "locations": [{ "lat": 1 }] }), json!({ "gps": null, "fix": { "gps": [{ "lat": 1 }] } })] {
        let mut renamed = page(element);
        assert_eq!(renamed_in(&spec, &[good.clone(), renamed.clone(), page(json!({})), renamed.clone()]), 2);
        assert_eq!(renamed_in(&spec, &[renamed.clone(), good.clone()]), 0);

        renamed["next"] = json!("c2");
        let paged = table(&json!({ "each": ["/data", "/gps"], "position": "^/next" }), &columns);
        let (_, batch, decoded) = decode_all(&paged, &[good.clone(), renamed]);
        assert_eq!((&*batch.position.unwrap().0, decoded.rejected, decoded.filtered), ("c2", 1, 0));
        let corrected = table(&json!({ "each": ["/data", "/locations"], "position": "^/next" }), &columns);
        let has_locations = String::from_utf8_lossy(&batch.rejected[0].raw).contains("locations");
        assert_eq!(replay(&corrected, &batch.rejected[0]).rows.len(), usize::from(has_locations));
    }
    let deep = table(&json!({ "decode": "xml", "each": ["/a", "/b", "/c"] }), &json!({ "v": "/v" }));
    assert_eq!(renamed_in(&deep, &[json!({ "a": { "x": { "c": { "v": "1" } } } })]), 1);
}

#[test]
fn a_page_with_only_a_known_sibling_is_not_rejected_but_a_page_with_a_former_copy_is() {
    let spec = table(&json!({ "each": ["/data", "/bids"], "position": "^/next" }), &json!({ "price": "/price" }));
    let page = |element: Value| json!({ "data": [element], "next": "c1" });
    let only_other = page(json!({ "other": [{ "price": 3 }] }));
    let beside = |other: Value| page(json!({ "bids": [{ "price": 1 }, { "price": 4 }], "other": other }));
    let both = beside(json!([{ "price": 2 }]));
    let rejected = |pages: &[Value]| decode_all(&spec, pages).1.rejected.len();
    assert_eq!(rejected(&[both.clone(), only_other.clone()]), 0);
    for copy in [json!([{ "price": 1 }]), json!([{ "price": "4.0" }, { "price": "1.0" }])] {
        assert_eq!(rejected(&[beside(copy), only_other.clone()]), 1);
    }
    assert_eq!(rejected(&[vec![both.clone()], vec![only_other.clone(); 40]].concat()), 8);

    // A sibling that first appears late is learned after one suspicion.
    let mut pages = vec![page(json!({ "bids": [{ "price": 1 }] })); 20];
    pages.extend([only_other.clone(), both, only_other.clone(), only_other]);
    assert_eq!(rejected(&pages), 1);
}

#[test]
fn a_renamed_array_of_a_table_is_reported_while_the_other_tables_get_rows() {
    let tables = json!([
        { "table": "orders", "columns": { "id": "/id" } },
        { "table": "tags", "each": "/tags", "columns": { "tag": "" } },
        { "table": "lines", "each": "/lines", "columns": { "of": "../id", "sku": "/sku" } },
    ]);
    let [good, renamed] = ["lines", "line_items"].map(|name| json!({ "id": 1, "tags": ["x"], name: [{ "sku": "a" }] }));
    for codec in [json!({}), json!({ "each": "" })] {
        let spec = flow(&codec, json!({ "tables": tables }));
        assert_eq!(renamed_in(&spec, &[good.clone(), renamed.clone(), json!({ "id": 2 }), renamed.clone()]), 2);
        assert_eq!(renamed_in(&spec, &[renamed.clone(), good.clone()]), 0);
        assert_eq!(renamed_in(&spec, &[json!({ "id": 1, "payments": [{ "amount": 5 }] })]), 0);
    }
}

#[test]
fn the_other_arrays_of_an_element_without_records_are_not_mistaken_for_a_renamed_field() {
    let columns = json!({ "id": "/id", "at": "/time" });
    let record = json!({ "id": 1, "time": 2 });
    for (step, conditions, element) in [
        ("/gps", json!({}), json!({ "id": "v3" })),
        ("/gps", json!({}), json!({ "engine": [{ "time": 2, "state": "on" }] })),
        ("/trip_update/stop_time_update", json!({}), json!({ "alert": { "informed_entity": [record] } })),
        ("/rc", json!({}), json!({ "marketDefinition": { "id": 1, "time": 2, "runners": [record] } })),
        ("/trades", json!({ "../type": "trade" }), json!({ "type": "quote", "quotes": [record] })),
    ] {
        let spec = table(&json!({ "each": ["/data", step], "where": conditions }), &columns);
        assert_eq!(renamed_in(&spec, &[json!({ "data": [element] })]), 0, "{element}");
    }
    let sides = ["bids", "asks"].map(|side| json!({ "table": side, "each": format!("/{side}"), "columns": columns }));
    assert_eq!(renamed_in(&flow(&json!({}), json!({ "tables": sides })), &[json!({ "asks": [record] })]), 0);
}

#[test]
fn a_message_that_copies_a_large_value_into_many_records_is_refused_even_if_they_are_filtered_out() {
    let message = json!({ "a": [{ "big": "x".repeat(500_000), "b": vec![json!({ "v": 1 }); 100_000] }] });
    for wanted in [1, 2] {
        let spec = table(&json!({ "each": ["/a", "/b"], "where": { "/v": wanted } }), &json!({ "big": "../big" }));
        let batch = decode(&spec, &message);
        assert!(batch.rows.is_empty() && batch.rejected[0].error.contains("would use more than"));
    }
}

fn orders(price: &Value) -> Spec {
    let tables = json!([
        { "table": "orders", "columns": { "id": "/id", "total": price } },
        { "table": "lines", "each": "/body/lines", "where": { "/gift": null }, "columns": { "of": "../id", "sku": "/sku" } },
        { "table": "tags", "each": "/tags", "columns": { "order": "^/id", "tag": "" } },
    ]);
    let codec = json!({ "position": { "at": "/id", "order": "increasing" }, "parse_json": ["/body"] });
    flow(&codec, json!({ "tables": tables }))
}

#[test]
fn a_table_with_its_own_each_gets_the_elements_of_each_new_record() {
    let body = json!({ "lines": [{ "sku": "a" }, { "sku": "b", "gift": true }] }).to_string();
    let (spec, order) = (orders(&json!("/total")), json!({ "id": 1, "total": "n/a", "body": body, "tags": ["x"] }));
    let expected =
        [json!({ "id": 1, "total": "n/a" }), json!({ "of": 1, "sku": "a" }), json!({ "order": 1, "tag": "x" })];
    let (_, batch, decoded) = decode_all(&spec, &[order.clone(), order.clone()]);
    assert_eq!((rows(&spec, &batch), decoded.repeated, decoded.filtered), (expected.to_vec(), 1, 1));

    // A row that a table rejects is replayed alone. A record that the codec rejects has stored no row yet.
    for (row, expected) in expected.iter().enumerate() {
        let replayed = replay(&spec, &rejected_by_table(&spec, &batch, row));
        assert_eq!(rows(&spec, &replayed), std::slice::from_ref(expected));
    }
    let strict = decode(&orders(&json!({ "at": "/total", "epoch": "s" })), &order);
    assert_eq!((strict.rows.len(), rows(&spec, &replay(&spec, &strict.rejected[0]))), (0, expected.to_vec()));
}

fn xml(each: &str, columns: &Value, converted: &Value) -> Value {
    stored(&json!({ "decode": "xml", "each": each }), columns, converted)
}

#[test]
fn an_xml_step_covers_every_occurrence_whatever_its_prefix() {
    let (one, two) = (json!({ "v": { "n": "1" } }), json!({ "x:v": [{ "n": "2" }, { "x:n": "3" }] }));
    let (columns, all) = (json!({ "n": "/n" }), json!([{ "n": "1" }, { "n": "2" }, { "n": "3" }]));
    assert_eq!(xml("/siri/d/v", &columns, &json!({ "siri": { "d": one } })), json!([all[0]]));
    let message = json!({ "ns2:siri": { "@id": "m", "d": [one, null, two] } });
    assert_eq!(xml("/siri/d/v", &columns, &message), all);

    let spec = table(&json!({ "decode": "xml", "each": "/siri/d/v" }), &json!({ "n": "/n", "of": "^/siri/@id" }));
    let replayed = replay(&spec, &rejected_by_table(&spec, &decode(&spec, &message), 1));
    assert_eq!(rows(&spec, &replayed), [json!({ "n": "2", "of": "m" })]);
}

#[test]
fn an_xml_column_does_not_depend_on_attributes_or_on_the_number_of_elements() {
    let columns = json!({
        "guid": "/guid", "text": "/guid/#text", "json": { "at": "/guid", "type": "json" }, "title": "/title",
        "first": "/link/0/@href", "links": "/link/@href", "tags": { "at": "/tag", "type": "text[]" },
    });
    let guid = json!({ "@isPermaLink": "false", "#text": "b" });
    let items = json!([
        { "guid": "a", "media:title": "no", "title": "t", "link": { "@href": "1" }, "tag": "x" },
        { "guid": guid, "dc:title": "u", "link": [{ "@href": "1" }, { "@xlink:href": "2" }], "tag": [guid, "y"] },
    ]);
    let expected = json!([
        { "guid": "a", "text": "a", "json": "a", "title": "t", "first": "1", "links": "1", "tags": ["x"] },
        { "guid": "b", "text": "b", "json": guid, "title": "u", "first": "1", "links": ["1", "2"], "tags": ["b", "y"] },
    ]);
    assert_eq!(xml("/rss/item", &columns, &json!({ "rss": { "item": items } })), expected);
}

/// Returns an element whose field `in` has what the `steps` expect, most of the time. `true` stands for `members`.
fn an_element(steps: &[bool]) -> BoxedStrategy<Value> {
    let fields = (prop_oneof![Just(json!(1_767_625_445)), Just(json!("bad"))], proptest::option::of(0..99_u8));
    let Some((&is_members, rest)) = steps.split_first() else {
        return fields.prop_map(|(v, id)| json!({ "v": v, "id": id })).boxed();
    };
    let collection = vec(an_element(rest), 0..4).prop_map(move |elements| match is_members {
        true => Value::from_iter(elements.into_iter().zip(["k\"0", "k1", "k2"]).map(|(element, key)| (key, element))),
        false => elements.into(),
    });
    let inner = prop_oneof![20 => collection, 2 => Just(Value::Null), 1 => Just(json!("n/a"))];
    let parallel_length = prop_oneof![20 => Just(None), 1 => (0..4_usize).prop_map(Some)];
    let element = |((_, id), inner, length): ((Value, Option<u8>), Value, Option<usize>)| {
        let fitting = inner.as_array().map(Vec::len).or(inner.as_object().map(Map::len)).unwrap_or(1);
        json!({ "id": id, "in": inner, "p": (["p", "q", "r"][..length.unwrap_or(fitting)]) })
    };
    (fields, inner, parallel_length).prop_map(element).boxed()
}

/// The reference implementation. It adds each record's row to `found`, and returns `None` for an unexpected shape.
fn walk(steps: &[bool], element: &Value, row: &Map<String, Value>, found: &mut Vec<Value>) -> Option<()> {
    let mut row = row.clone();
    row.insert(format!("id{}", steps.len()), element["id"].clone());
    let Some((is_members, rest)) = steps.split_first() else {
        row.insert("v".into(), element["v"].clone());
        row.retain(|_, value| !value.is_null());
        found.push(row.into());
        return Some(());
    };
    let inner: Vec<(Option<&String>, &Value)> = match (&element.as_object()?["in"], is_members) {
        (Value::Null, _) => Vec::new(),
        (Value::Object(members), true) => members.iter().map(|(key, value)| (Some(key), value)).collect(),
        (_, true) => return None,
        (Value::Array(elements), false) => elements.iter().map(|value| (None, value)).collect(),
        (single, false) => vec![(None, single)],
    };
    if rest.is_empty() && !element["in"].is_null() && element["p"].as_array()?.len() != inner.len() {
        return None;
    }
    for (index, (key, inner)) in inner.into_iter().enumerate() {
        row.extend([(format!("index{}", rest.len()), json!(index)), (format!("key{}", rest.len()), json!(key))]);
        if rest.is_empty() {
            row.insert("p".into(), element["p"].get(index)?.clone());
        }
        walk(rest, inner, &row, found)?;
    }
    Some(())
}

/// Returns the flow that [`walk`] describes. The codec has the first steps, and the table has any further ones.
fn nested_flow(steps: &[bool], in_codec: usize, v: &Value) -> Spec {
    let mut columns = json!({ "v": v, "p": "../p/{index}", format!("id{}", steps.len()): "^/id" });
    for (up, is_members) in steps.iter().rev().enumerate() {
        let prefix = "../".repeat(up);
        columns[format!("id{up}")] = json!(if up == 0 { "/id".to_owned() } else { format!("{prefix}id") });
        columns[format!("index{up}")] = json!(format!("{prefix}{{index}}"));
        if *is_members {
            columns[format!("key{up}")] = json!(format!("{prefix}{{key}}"));
        }
    }
    let step = |is_members: &bool| if *is_members { json!({ "members": "/in" }) } else { json!("/in") };
    let each = |steps: &[bool]| (!steps.is_empty()).then(|| Value::from_iter(steps.iter().map(step)));
    let (outer, inner) = steps.split_at(in_codec.min(steps.len()));
    let tables = json!([{ "table": "t", "each": each(inner), "columns": columns }]);
    let sink = if inner.is_empty() { json!({ "table": "t", "columns": columns }) } else { json!({ "tables": tables }) };
    flow(&json!({ "each": each(outer) }), sink)
}

proptest! {
    #[test]
    fn steps_select_the_same_records_as_a_walk_over_the_parsed_message(
        (steps, message) in vec(any::<bool>(), 1..4).prop_flat_map(|steps| (Just(steps.clone()), an_element(&steps))),
        in_codec in 0..4_usize,
    ) {
        let (lenient, mut found) = (nested_flow(&steps, in_codec, &json!("/v")), Vec::new());
        let batch = decode(&lenient, &message);
        if walk(&steps, &message, &Map::new(), &mut found).is_none() {
            let raw = Vec::from_iter(batch.rejected.iter().map(|it| it.raw.to_vec()));
            prop_assert_eq!((batch.rows.len(), raw), (0, vec![message.to_string().into_bytes()]));
            let again = replay(&lenient, &batch.rejected[0]);
            prop_assert_eq!((again.rows.len(), again.rejected.len()), (0, 1));
            return Ok(());
        }
        let (records, plain): (Vec<_>, Vec<_>) = found.into_iter().partition(|row| row.get("v").is_some());
        prop_assert_eq!((&rows(&lenient, &batch), batch.rejected.len()), (&records, plain.len()));
        for (row, expected) in records.iter().enumerate() {
            let replayed = replay(&lenient, &rejected_by_table(&lenient, &batch, row));
            prop_assert_eq!(rows(&lenient, &replayed), std::slice::from_ref(expected));
        }

        // Each record that a stricter flow rejects becomes the same row in a replay, even after a failed one.
        let strict = nested_flow(&steps, in_codec, &json!({ "at": "/v", "epoch": "s" }));
        let again = decode(&strict, &message).rejected.into_iter().flat_map(|it| replay(&strict, &it).rejected);
        let replayed = Vec::from_iter(again.flat_map(|it| rows(&lenient, &replay(&lenient, &it))));
        prop_assert_eq!(replayed, Vec::from_iter(records.into_iter().filter(|row| row["v"] == "bad")));
    }
}

#[test]
fn a_missing_parallel_array_leaves_its_column_absent() {
    let spec = table(&json!({ "each": ["/time"] }), &json!({ "a": "", "b": "^/temp/{index}" }));
    assert!(decode(&spec, &json!({ "time": [1] })).rows.row(0).is_absent(1));
}

#[test]
fn a_mistyped_each_of_the_only_table_is_reported() {
    let sink = json!({ "tables": [{ "table": "l", "each": "/linez", "columns": { "n": "/n" } }] });
    let order = json!({ "lines": [{ "n": 1 }] });
    let (decoder, _, decoded) = decode_all(&flow(&json!({}), sink.clone()), std::slice::from_ref(&order));
    assert_eq!((decoder.symptom().map(|it| it.kind), decoded.filtered), (Some(SymptomKind::RenamedArray), 1));
    let paged = flow(&json!({ "each": "/orders", "position": "^/next" }), sink);
    let batch = decode(&paged, &json!({ "orders": [order], "next": "c1" }));
    assert_eq!((batch.rejected.len(), batch.position), (1, None));
}

#[test]
fn the_elements_of_a_table_are_part_of_a_records_identity() {
    let levels = json!({ "table": "l", "each": "/levels", "columns": { "p": "", "s": "../s" } });
    for codec in [json!({}), json!({ "each": "" })] {
        let spec = flow(&codec, json!({ "tables": [levels] }));
        let identity = |message: Value| {
            let mut decoder = FrameDecoder::new(&spec, None);
            decoder.set_merge(Some(super::ConnectionMerge::new(&spec)));
            decoder
                .decode(&Frame { bytes: message.to_string().into_bytes().into(), defect: None }, &mut Batch::default());
            decoder.merge().unwrap().take_unlogged()[0].identity
        };
        let first = identity(json!({ "s": "a", "levels": [1], "counter": 1 }));
        assert_eq!(first, identity(json!({ "s": "a", "levels": [1], "counter": 2 })));
        assert_ne!(first, identity(json!({ "s": "a", "levels": [2], "counter": 1 })));
        assert_ne!(first, identity(json!({ "s": "b", "levels": [1], "counter": 1 })));
    }
}

#[test]
fn a_repeated_xml_element_meets_a_condition_if_any_occurrence_does() {
    let codec = json!({ "decode": "xml", "where": { "/item/category": "sport" } });
    let message = json!({ "item": { "category": ["news", { "@domain": "x", "#text": "sport" }] } });
    assert_eq!(stored(&codec, &json!({ "c": "/item/category" }), &message), json!([{ "c": ["news", "sport"] }]));
}

#[test]
fn an_xml_element_that_is_nil_is_null() {
    let message = json!({ "r": { "a": { "@xsi:nil": "true" }, "b": { "@xsi:nil": "false", "#text": "1" } } });
    let columns = json!({ "a": "/r/a", "b": "/r/b" });
    assert_eq!(stored(&json!({ "decode": "xml" }), &columns, &message), json!([{ "b": "1" }]));
}

#[test]
fn the_search_for_a_renamed_field_ends_after_a_few_candidates_that_are_filtered_out() {
    let spec = table(&json!({ "each": ["/a", "/b"], "where": { "../kind": 1 } }), &json!({ "v": "/v" }));
    let element = |kind: u8| json!({ "kind": kind, "other": [{ "v": 1 }] });
    let message = |filtered: usize| json!({ "a": ([vec![element(2); filtered], vec![element(1)]].concat()) });
    assert_eq!([7, 8].map(|filtered| renamed_in(&spec, &[message(filtered)])), [1, 0]);
}
