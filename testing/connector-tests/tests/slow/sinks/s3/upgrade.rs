//! The change from format version 1 to version 2. The tests of the `tenure` crate cover the files of release 0.3.0.

use serde_json::json;

use super::{Lake, SERVER, STATE};
use crate::support::sinks::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_continues_from_version_1_after_its_files_were_deleted() {
    let lake = Lake::on(&SERVER);
    let state = json!({
        "version": 1, "file": 2, "token": grant("f", 1, 1).token, "holder": format!("{:032x}", 1), "seq": 1, "nonce": 5,
        "position": "1", "origin": 0, "about": null, "at": 9, "rejected": 0, "replayed": 0, "lost_file": null,
    });
    SERVER.request(&["-X", "PUT", "--data-binary", &state.to_string()], &format!("{}/{STATE}", lake.bucket));

    let (sink, g) = (lake.open(json!({})), grant("f", 2, 2));
    assert_eq!(sink.claim(&g).await, claimed(1, Some("1")));
    assert_eq!((lake.state()["version"].as_u64(), lake.files()), (Some(2), 0));
    assert_eq!(write(&sink, &g, 2, rows([2])).await, committed(1, 0));
    assert_eq!((lake.state()["file"].as_u64(), lake.numbers()), (Some(3), vec![2]));
}
