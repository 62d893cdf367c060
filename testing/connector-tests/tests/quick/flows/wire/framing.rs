//! Tests that `expect` and `answers` split a stream as the codec does.

use serde_json::json;
use tenure_connector::source::Opener as _;
use tenure_testbed::upstream::Upstream;

use crate::{
    flows::sources::{drain, sources},
    support::spec,
};

#[tokio::test]
async fn control_messages_are_recognized_in_a_stream_with_custom_framing() {
    type Frame = fn(&str) -> Vec<u8>;
    let framings: [(_, Frame); 2] = [
        (json!({ "delimiter": "||" }), |text| format!("{text}||").into_bytes()),
        (json!({ "length_prefix": { "bytes": 2, "order": "big" } }), |text| {
            [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
        }),
    ];
    for (framing, frame) in framings {
        let upstream = Upstream::start(move |mut client| {
            let feed = ["{\"seq\":\n1}", "{\"ok\":\ntrue}", "{\"ping\":7}", "{\"seq\":2}"].map(frame).concat();
            client.send(feed).line();
        });
        let tcp = json!({
            "address": upstream.address.to_string(),
            "hello": [{ "expect": { "at": "/ok" } }],
            "answers": [{ "to": { "at": "/ping" }, "send": "pong {/ping}" }],
        });
        let codec = json!({ "ndjson": { "framing": framing } });
        let flow = json!({ "id": "f", "source": { "tcp": tcp }, "codec": codec, "sink": { "stdout": {} } });
        let mut source = sources().open(&spec(&flow.to_string()), None).await.unwrap();
        assert_eq!(drain(&mut *source).await.0, ["{\"seq\":\n1}", "{\"seq\":2}"].map(frame).concat());
        assert_eq!(upstream.requests(), ["pong 7\n"]);
    }
}
