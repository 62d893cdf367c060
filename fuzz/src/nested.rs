//! Messages with nested arrays and objects: each record is counted once, and each rejected record can be replayed.

use std::sync::LazyLock;

use serde_json::json;
use tenure_codec::{
    decoder::{Frame, FrameDecoder, Replayer},
    record::Batch,
};
use tenure_document::flow::{Document, Spec};

/// The second flow has the pointers of XML, and reads the input as the JSON that XML is converted to.
static FLOWS: LazyLock<[Spec; 2]> = LazyLock::new(|| {
    [None, Some("xml")].map(|decode| {
        let each = json!(["/a", { "members": "/b" }]);
        let codec = json!({ "each": each, "where": { "../x": null }, "position": "^/c", "decode": decode });
        let time = json!({ "at": "/t", "epoch": "s" });
        let outer = json!({ "key": "{key}", "id": "../i", "time": time, "beside": "^/p/{index}" });
        let inner = json!({ "value": "", "at": "{index}", "id": "../../i", "beside": "../q/{index}" });
        let tables = json!([{ "table": "o", "columns": outer }, { "table": "i", "each": "/d", "columns": inner }]);
        let flow = json!({
            "id": "a", "source": { "http": { "url": "http://h/?{position}" } }, "codec": { "ndjson": codec },
            "sink": { "sqlite": { "path": "x", "tables": tables } },
        });
        serde_json::from_value::<Document>(flow).expect("a document").check().expect("a spec")
    })
});

pub(crate) fn nested(data: &[u8]) {
    for spec in &*FLOWS {
        let (frame, mut batch) = (Frame { bytes: data.into(), defect: None }, Batch::default());
        let decoded = FrameDecoder::new(spec, None).decode(&frame, &mut batch).expect("JSON has no header");
        assert_eq!((batch.rows.len(), batch.rejected.len()), (decoded.rows, decoded.rejected));
        let mut replayer = Replayer::new(spec);
        for rejected in batch.rejected {
            let mut again = Batch::default();
            let filtered = replayer.replay(rejected, &mut again);
            assert!(filtered + again.rows.len() + again.rejected.len() > 0, "a replay has dropped a record");
        }
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    [
        r#"{"c":"n","p":[1,2],"a":[{"i":1,"b":{"k":{"t":1,"d":[1,"x"],"q":[3,4]},"l":{"t":"no"}}},{"x":1,"b":[]}]}"#,
        r##"{"n:a":{"i":{"@u":"m","#text":"1"},"b":{"k":{"t":{"@xsi:nil":"true"},"d":{"e":null}}}}}"##,
    ]
    .map(Vec::from)
    .into()
}
