use proptest::{collection::vec, prelude::*, sample::select};
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor,
    prost::{
        Message as _,
        encoding::{WireType, encode_key, encode_varint},
    },
};
use serde_json::{Value, json};
use tenure_codec::conversion::Converter;
use tenure_formats::JsonConverter;

use crate::DESCRIPTORS;

pub(crate) fn decode(message: &str) -> Value {
    json!({ "protobuf": { "descriptors": "kinds.desc", "message": message } })
}

fn converter(message: &str) -> JsonConverter {
    crate::converter(decode(message), json!({}))
}

/// Encodes a field. `content` has no length and no end tag.
fn field(number: u32, wire_type: WireType, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_key(number, wire_type, &mut bytes);
    if wire_type == WireType::LengthDelimited {
        encode_varint(content.len() as u64, &mut bytes);
    }
    bytes.extend(content);
    if wire_type == WireType::StartGroup {
        encode_key(number, WireType::EndGroup, &mut bytes);
    }
    bytes
}

fn nested(number: u32, content: &[u8]) -> Vec<u8> {
    field(number, WireType::LengthDelimited, content)
}

#[test]
fn every_kind_of_field_from_the_reference_encoder_has_its_exact_value() {
    let message = include_bytes!("../../../tenure/tests/samples/kinds.pb");
    let expected = concat!(
        r#"{"small":-1,"text":"ä","child":{"number":-3,~},"chosen":{"small":0,~},"numbers":[1,-2],"children":[{~}],"#,
        r#""by_number":{"10":{"text":"x",~},"9":{~}},"levels":{"a":"LOW"},"part":{"sizes":[4,5],"inner":{"#,
        r#""numbers":[],"children":[],"by_number":{},"levels":{},"part":{"sizes":[]},"by_flag":{},"history":[],"#,
        r#""tags":[]}},"value":{"k":[1.5,null,true]},"length":-1.000000005,"#,
        r#""any":{"type_url":"/kinds.All","value":{"small":2,~}},"wrapped":"","a":-4,"b":-5,"c":6,"#,
        r#""by_flag":{"true":"/w=="},"history":["HIGH","LOW"],"tags":[""],"[kinds.ratios]":[0.5],"#,
        r#""[kinds.more]":{"small":1,~}}"#
    );
    let empty = r#""numbers":[],"children":[],"by_number":{},"levels":{},"by_flag":{},"history":[],"tags":[]"#;
    assert_eq!(converter("kinds.All").convert(message, None), Ok(expected.replace('~', empty)));
}

#[test]
fn an_invalid_message_is_rejected_with_its_cause() {
    let converter = converter("kinds.All");
    let deep = |wrap: &dyn Fn(&[u8]) -> Vec<u8>| (0..500).fold(Vec::new(), |inner, _| wrap(&inner));
    for (message, cause) in [
        (nested(1, b"x"), "kinds.All.small has the wire type LengthDelimited instead of Varint"),
        (nested(2, b"\xff"), "not UTF-8"),
        (nested(12, &nested(1, b"")), "Duration.seconds has the wire type"),
        (nested(100, &[0; 9]), "buffer underflow"),
        // The two parts of a message are not joined in the middle of a field.
        ([nested(3, b"\x08"), nested(3, b"\x01")].concat(), "invalid varint"),
        (nested(99, b""), "none of the fields of kinds.All"),
        (deep(&|inner| nested(3, inner)), "levels deep"),
        (nested(11, &deep(&|inner| nested(6, &nested(1, inner)))), "levels deep"),
        (deep(&|inner| field(50, WireType::StartGroup, inner)), "recursion limit"),
    ] {
        let error = converter.convert(&message, None).unwrap_err().0;
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

/// Returns the content of a value that is neither a message nor packed.
fn scalar(kind: &Kind) -> BoxedStrategy<Vec<u8>> {
    let varint = |number| {
        let mut bytes = Vec::new();
        encode_varint(number, &mut bytes);
        bytes
    };
    match kind.wire_type() {
        WireType::Varint => prop_oneof![4 => 0..3_u64, 1 => any::<u64>()].prop_map(varint).boxed(),
        WireType::ThirtyTwoBit => vec(any::<u8>(), 4).boxed(),
        WireType::SixtyFourBit => vec(any::<u8>(), 8).boxed(),
        _ => select(&["", "a", "\u{8}\u{1}", "/kinds.All"][..]).prop_map(Vec::from).boxed(),
    }
}

/// Returns messages whose fields, including an unknown one, come in any order and any number of times.
fn messages(descriptor: &MessageDescriptor, depth: u32) -> BoxedStrategy<Vec<u8>> {
    let fields = descriptor.fields().map(|it| (it.number(), it.kind(), it.is_group(), it.is_list()));
    let extensions = descriptor.extensions().map(|it| (it.number(), it.kind(), it.is_group(), it.is_list()));
    let all = Vec::from_iter(fields.chain(extensions).chain([(99, Kind::Int64, false, false)]));
    let occurrence = move |(number, kind, is_group, is_list): (u32, Kind, bool, bool)| {
        let wire_type = if is_group { WireType::StartGroup } else { kind.wire_type() };
        let content = match &kind {
            Kind::Message(_) if depth == 0 => Just(Vec::new()).boxed(),
            Kind::Message(inner) => messages(inner, depth - 1),
            _ => scalar(&kind),
        };
        let single = content.clone().prop_map(move |content| field(number, wire_type, &content));
        if is_list && kind.wire_type() != WireType::LengthDelimited {
            prop_oneof![single, vec(content, 0..3).prop_map(move |all| nested(number, &all.concat()))].boxed()
        } else {
            single.boxed()
        }
    };
    // A few fields are chosen first, so that they are often repeated.
    let occurrences = move |some| vec(select(some).prop_flat_map(occurrence), 0..7);
    vec(select(all), 1..6).prop_flat_map(occurrences).prop_map(|all| all.concat()).boxed()
}

#[test]
fn repeated_and_unordered_fields_are_merged_as_the_library_merges_them() {
    let descriptor = DescriptorPool::decode(DESCRIPTORS).unwrap().get_message_by_name("kinds.All").unwrap();
    let converter = converter("kinds.All");
    proptest!(ProptestConfig::with_cases(1_000), |(message in messages(&descriptor, 3))| {
        // A message without any known field would be rejected.
        let message = [nested(2, b""), message].concat();
        let merged = DynamicMessage::decode(descriptor.clone(), &message[..]).unwrap().encode_to_vec();
        prop_assert_eq!(converter.convert(&message, None), converter.convert(&merged, None));
    });
}
