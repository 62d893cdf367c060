//! Property tests: any document yields either a spec or errors with locations, and JSON and YAML yield the same spec.

use std::{collections::BTreeMap, time::Duration};

use proptest::{
    collection::{btree_map, vec},
    option,
    prelude::*,
    sample::{Index, select},
};
use serde_json::json;
use tenure_document::{
    flow::{
        Document,
        guarantees::OnLeaseLoss,
        spec::{
            self, AnswerRule, BytesCodec, Codec, Column, CommitLayout, Condition, ContinuityMode, ContinuitySettings,
            Exec, Hello, Keepalive, Lines, Ndjson, OnConflict, OrderedPosition, Placement, Position, PositionOrder,
            Postgres, Readers, Secret, Serve, Sink, Source, Span, Sqlite, Stdout, Step, Subprotocols, Supervision, Tcp,
            Text, TypedColumn, Values, WebSocket,
        },
    },
    load::{DocumentError, LoadedDocuments, from_json},
};
use tenure_flow_rules::backlog::is_live;

/// Generates mostly plain words, and sometimes arbitrary text. The text strategy and the strategies that use it are
/// boxed, because an unboxed strategy for a whole document overflows the stack.
fn a_text() -> BoxedStrategy<String> {
    prop_oneof![
        4 => select(vec!["", "a", "eu", "h:1", "/seq", "{position}", "{a}", "x.db", "-", "null", "~", "1e3", "0x1f", "yes", "- a: b", "#", "%", "'\"", "ü"])
            .prop_map(str::to_owned),
        2 => "\\PC{0,12}",
        1 => vec(any::<char>(), 0..6).prop_map(|text| text.into_iter().collect()),
    ]
    .boxed()
}

fn a_map() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map(a_text(), a_text(), 0..3)
}

fn a_value() -> impl Strategy<Value = Values> {
    let value = prop_oneof![
        Just(spec::Value::Null),
        any::<bool>().prop_map(spec::Value::Bool),
        any::<i64>().prop_map(|number| spec::Value::Number(number.into())),
        a_text().prop_map(spec::Value::Text),
    ];
    prop_oneof![value.clone().prop_map(Values::One), vec(value, 0..3).prop_map(Values::Any)]
}

fn a_condition() -> impl Strategy<Value = Condition> {
    (a_text(), option::of(a_value())).prop_map(|(at, is)| Condition {
        at: Some(at),
        is,
        pattern: None,
        save: Default::default(),
    })
}

fn a_secret() -> impl Strategy<Value = Text> {
    let secret = prop_oneof![a_text().prop_map(Secret::Env), a_text().prop_map(Secret::File)];
    prop_oneof![3 => a_text().prop_map(Text::Plain), 1 => secret.prop_map(Text::Secret)]
}

type Conversation = (Option<Hello>, Option<Keepalive>, Vec<AnswerRule>);

fn a_talk() -> impl Strategy<Value = Conversation> {
    let step = prop_oneof![a_text().prop_map(Step::Send), a_condition().prop_map(Step::Expect)];
    let hello = prop_oneof![2 => a_text().prop_map(Hello::Text), 1 => vec(step, 0..3).prop_map(Hello::Steps)];
    let keepalive = (0..100_000u64, option::of(a_text())).prop_map(|(every, send)| Keepalive {
        every: Span(std::time::Duration::from_millis(every)),
        send,
        timeout: None,
    });
    let answer =
        (a_condition(), option::of(a_text())).prop_map(|(to, send)| AnswerRule { to, send, then: Default::default() });
    (option::of(hello), option::weighted(0.3, keepalive), vec(answer, 0..2))
}

fn a_source() -> BoxedStrategy<Source> {
    let text = || option::of(a_text());
    let address = prop_oneof![3 => Just("h:1".to_owned()), 1 => a_text()];
    let files = || (text(), text(), text());
    let tcp = (address, a_talk(), any::<bool>(), files())
        .prop_map(|(address, (hello, keepalive, answers), tls, (tls_ca, tls_cert, tls_key))| Tcp {
            address,
            hello,
            keepalive,
            answers,
            tls,
            tls_ca,
            tls_cert,
            tls_key,
            ..Tcp::default()
        })
        .boxed();
    let headers = btree_map(prop_oneof!["[a-z]{1,3}", a_text()], a_secret(), 0..2);
    let websocket = (select(vec!["ws://h", "wss://h/{position}", "h"]), a_talk(), headers, text(), files())
        .prop_map(|(url, (hello, keepalive, answers), headers, subprotocol, (tls_ca, tls_cert, tls_key))| WebSocket {
            url: url.to_owned(),
            hello,
            keepalive,
            answers,
            headers,
            subprotocol: subprotocol.map(Subprotocols::Text),
            tls_ca,
            tls_cert,
            tls_key,
            ..WebSocket::default()
        })
        .boxed();
    let exec = (prop_oneof!["[a-z]{1,3}", a_text()], a_talk()).prop_map(|(name, (hello, ..))| Exec {
        name,
        hello,
        ..Exec::default()
    });
    let readers = option::weighted(0.2, select(vec![Readers::One, Readers::Many]));
    prop_oneof![
        (tcp.clone(), readers.clone()).prop_map(|(tcp, readers)| source(json!({ "tcp": tcp, "readers": readers }))),
        websocket.clone().prop_map(Source::from),
        exec.prop_map(Source::from),
        (option::of(tcp), option::of(websocket), readers).prop_map(|(tcp, websocket, readers)| source(
            json!({ "tcp": tcp, "websocket": websocket, "readers": readers })
        )),
    ]
    .boxed()
}

/// Builds a source section, which unlike a valid one may have no kind of source or several.
fn source(section: serde_json::Value) -> Source {
    serde_json::from_value(section).unwrap()
}

fn a_codec() -> BoxedStrategy<Codec> {
    let position = prop_oneof![
        a_text().prop_map(Position::At),
        (a_text(), any::<bool>()).prop_map(|(at, rises)| {
            Position::Ordered(OrderedPosition {
                at,
                order: if rises { PositionOrder::Increasing } else { PositionOrder::Opaque },
                session: rises.then(|| "/day".to_owned()),
            })
        }),
    ];
    let max_line = || option::of(prop_oneof![Just(0), 1..100_000u32, any::<u32>()]);
    prop_oneof![
        (option::of(position), option::weighted(0.3, a_text()), btree_map(a_text(), a_value(), 0..2), max_line())
            .prop_map(|(position, each, only, max_line)| Codec::Ndjson(Ndjson {
                position,
                each: each.map(tenure_document::flow::spec::Each::Pointer),
                only,
                max_line,
                ..Ndjson::default()
            })),
        max_line().prop_map(|max_line| Codec::Lines(Lines { max_line, ..Lines::default() })),
        Just(Codec::Bytes(BytesCodec {})),
    ]
    .boxed()
}

fn a_sink() -> BoxedStrategy<Sink> {
    let column = prop_oneof![
        Just(Column::At("/a".to_owned())),
        a_text().prop_map(Column::At),
        (a_text(), option::of(a_text())).prop_map(|(at, sql_type)| Column::Typed(TypedColumn {
            at,
            sql_type,
            ..TypedColumn::default()
        })),
    ];
    let columns = move || {
        vec((prop_oneof!["[a-z]{1,3}", a_text()], column.clone()), 0..3).prop_map(|all| all.into_iter().collect())
    };
    let table = || prop_oneof![4 => Just("t".to_owned()), 1 => Just("public.t".to_owned()), 1 => a_text()];
    let url = prop_oneof![a_text().prop_map(Secret::Env), a_text().prop_map(Secret::File)];
    let linger = || option::of((0..70_000u64).prop_map(|ms| Span(Duration::from_millis(ms))));
    let manner = || {
        (
            option::of(select(vec![OnConflict::Skip, OnConflict::Update, OnConflict::Merge])),
            any::<bool>(),
            linger(),
            any::<bool>(),
        )
    };
    prop_oneof![
        (url, table(), columns(), manner()).prop_map(
            |(url, table, columns, (on_conflict, empty_as_null, linger, add_columns))| {
                let commits = if add_columns == empty_as_null { CommitLayout::PerFlow } else { CommitLayout::Packed };
                Sink::Postgres(Postgres {
                    url,
                    table,
                    tables: Box::default(),
                    columns,
                    add_columns,
                    on_conflict,
                    key: Box::default(),
                    newer_by: None,
                    empty_as_null,
                    linger,
                    commits,
                })
            }
        ),
        (prop_oneof![Just("x.db".to_owned()), a_text()], table(), columns(), manner()).prop_map(
            |(path, table, columns, (on_conflict, empty_as_null, linger, add_columns))| {
                Sink::Sqlite(Sqlite {
                    path,
                    table,
                    tables: Box::default(),
                    columns,
                    add_columns,
                    on_conflict,
                    key: Box::default(),
                    newer_by: None,
                    empty_as_null,
                    linger,
                })
            }
        ),
        Just(Sink::Stdout(Stdout {})),
        a_text().prop_map(|name| Sink::Serve(Serve { token: Secret::Env(name) })),
    ]
    .boxed()
}

fn a_supervision() -> BoxedStrategy<Supervision> {
    let span = prop_oneof![0..100_000u64, any::<u64>()].prop_map(|ms| Span(std::time::Duration::from_millis(ms)));
    let lost = select(vec![OnLeaseLoss::RideThrough, OnLeaseLoss::Stop]);
    (option::of(span.clone()), option::weighted(0.3, span), option::weighted(0.3, lost))
        .prop_map(|(freshness, reconnect, on_lease_loss)| Supervision {
            freshness,
            reconnect,
            on_lease_loss,
            ..Supervision::default()
        })
        .boxed()
}

fn a_continuity() -> BoxedStrategy<Box<ContinuitySettings>> {
    let span = || option::of(prop_oneof![0..100_000u64, any::<u64>()].prop_map(|ms| Span(Duration::from_millis(ms))));
    let mode = select(vec![ContinuityMode::Overlap, ContinuityMode::Standby]);
    let repeats = select(vec![None, Some(spec::ContinuityRepeats::Sequence)]);
    (mode, repeats, span(), span(), span(), option::weighted(0.3, a_condition()))
        .prop_map(|(mode, repeats, settle, window, renew_every, renew_on)| {
            Box::new(ContinuitySettings { mode, repeats, settle, window, renew_every, renew_on })
        })
        .boxed()
}

prop_compose! {
    pub(crate) fn any_document()(
        id in "[a-z0-9][a-z0-9._-]{0,9}",
        labels in a_map(), params in btree_map(a_text(), a_secret().prop_map(spec::Param::from), 0..3), source in a_source(), codec in a_codec(), sink in a_sink(),
        weight in prop_oneof![3 => 1..9i64, 1 => any::<i64>()], require in a_map(), spread in option::weighted(0.2, a_text()),
        (supervision, continuity) in (a_supervision(), option::weighted(0.2, a_continuity())),
    ) -> Document {
        let placement = Placement { weight, require, spread };
        Document { id: tenure_document::id::FlowId::new(&id).unwrap(), labels, params, source, codec, sink, placement, supervision, continuity, backfill: None, row_hosts: Box::default() }
    }
}

/// Generates text that usually resembles YAML.
fn yaml_like() -> impl Strategy<Value = String> {
    let piece = select(vec![
        "id: a",
        "source:",
        " tcp: {address: 'h:1'}",
        "codec: {lines: {}}",
        "sink: {stdout: {}}",
        "placement: {weight: 1}",
        "\n",
        "\n",
        "\n",
        "  ",
        "---\n",
        "- ",
        ": ",
        "{",
        "}",
        "[",
        "]",
        ",",
        "'",
        "\"",
        "&a ",
        "*a",
        "!!str ",
        "|\n",
        ">-\n",
        "# c\n",
        "%YAML 1.2\n",
        "?",
        "\t",
        "\r",
        "null",
        "~",
        "1e9",
        "0o7",
        "\u{85}",
        "\u{feff}",
        "\u{2028}",
        "ü",
        "\0",
        "...\n",
        "<<: ",
    ]);
    vec(prop_oneof![6 => piece.prop_map(str::to_owned), 1 => "\\PC{0,6}"], 0..40).prop_map(|pieces| pieces.concat())
}

/// Returns whether the text contains only characters that YAML allows.
fn yaml_holds(text: &str) -> bool {
    let printable = |c: char| {
        matches!(c, '\t' | '\n' | '\r' | ' '..='~' | '\u{85}' | '\u{a0}'..='\u{d7ff}' | '\u{e000}'..='\u{fffd}' | '\u{10000}'..)
            && c != '\u{feff}'
    };
    text.chars().all(printable)
}

const KEYS: [&str; 9] = ["id", "labels", "params", "source", "codec", "sink", "placement", "supervision", "continuity"];

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn validating_any_document_returns_a_spec_or_errors_that_name_a_field(document in any_document()) {
        match document.clone().check() {
            Ok(spec) => {
                prop_assert_eq!(spec.document(), &document);
                prop_assert_eq!(document.check(), Ok(spec));
            }
            Err(problems) => {
                prop_assert!(!problems.is_empty());
                for problem in problems {
                    let key = problem.path.split('.').next().unwrap();
                    prop_assert!(KEYS.contains(&key) && !problem.message.is_empty(), "{}", problem);
                }
            }
        }
    }

    #[test]
    fn continuity_is_allowed_only_for_non_strict_flows_with_a_live_feed(document in any_document()) {
        if document.continuity_obstacles().is_empty() {
            prop_assert!(is_live(&document));
            prop_assert_eq!(document.into_fence_spec().on_lease_loss(), OnLeaseLoss::RideThrough);
        } else {
            prop_assert!(document.continuity.is_none() || document.check().is_err());
        }
    }

    #[test]
    fn json_and_yaml_parsing_give_the_same_spec_or_the_same_errors(document in any_document(), pretty in any::<bool>()) {
        let json = if pretty { serde_json::to_string_pretty(&document) } else { serde_json::to_string(&document) }.unwrap();
        let again: Document = serde_json::from_str(&json).unwrap();
        prop_assert_eq!(&again, &document);
        let as_json = from_json("f", 1, &json);
        let as_yaml = LoadedDocuments::from_text("f", &format!("---\n{json}\n"));
        match document.check() {
            Ok(spec) => {
                prop_assert_eq!(as_json, Ok(spec.clone()), "{}", json);
                // The YAML parser may reject a document that contains a character that YAML forbids. It must never
                // parse the document differently from the JSON parser.
                prop_assert!(as_yaml.errors.is_empty() || !yaml_holds(&json), "{json}: {:?}", as_yaml.errors);
                prop_assert!(as_yaml.flows.iter().all(|found| found.spec == spec), "{json}");
                prop_assert_eq!(as_yaml.flows.len() + as_yaml.errors.len(), 1);
            }
            Err(problems) => {
                // JSON and YAML must both report all errors, with the same messages.
                let words: Vec<String> = problems.iter().map(ToString::to_string).collect();
                let messages = |mistakes: Vec<DocumentError>| mistakes.into_iter().map(|m| m.message).collect::<Vec<_>>();
                prop_assert_eq!(&messages(as_json.unwrap_err()), &words, "{}", json);
                prop_assert!(messages(as_yaml.errors) == words || !yaml_holds(&json), "{json}");
                prop_assert!(as_yaml.flows.is_empty());
            }
        }
    }

    #[test]
    fn a_truncated_json_document_is_always_rejected(document in any_document(), cut in any::<Index>()) {
        let json = serde_json::to_string(&document).unwrap();
        let ends: Vec<usize> = json.char_indices().map(|(at, _)| at).collect();
        let half = &json[..*cut.get(&ends)];
        prop_assert!(from_json("f", 1, half).is_err(), "{}", half);
    }

    #[test]
    fn parsing_arbitrary_text_never_reports_a_line_number_outside_the_text(text in prop_oneof![yaml_like(), "\\PC{0,80}"]) {
        let all = LoadedDocuments::from_text("f", &text);
        let lines = text.split(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}']).count();
        for mistake in &all.errors {
            prop_assert!((1..=lines + 1).contains(&mistake.location.line) && mistake.location.column >= 1, "{}", mistake);
            drop(mistake.snippet());
        }
        for found in &all.flows {
            prop_assert!((1..=lines).contains(&found.location.line), "{}", found.location);
        }
    }
}
