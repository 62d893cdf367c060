//! Stores that are unsuitable, misconfigured or down, and prefixes with unusual contents.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use serde_json::{Map, json};
use tenure_document::flow::reason::Code;
use tenure_system::access::FlowAccess;
use tenure_testbed::{
    minio::{KMS_KEY, Minio},
    proxy::{FaultProxy, Towards},
};

use super::{Lake, SERVER, STATE};
use crate::support::{eventually, sinks::*};

/// Starts a proxy that passes each piece of a response through `rewrite`.
fn rewriting(rewrite: fn(&mut [u8])) -> FaultProxy {
    FaultProxy::scripted(SERVER.port, move |link| {
        loop {
            let (towards, mut bytes) = link.receive()?;
            if towards == Towards::Client {
                rewrite(&mut bytes);
            }
            link.send(towards, &bytes)?;
        }
    })
}

fn report_success(response: &mut [u8]) {
    if response.starts_with(b"HTTP/1.1 412") {
        response[9..12].copy_from_slice(b"200");
        let header = memchr::memmem::find(response, b"X-Amz-Id-2:").expect("MinIO sends this header");
        response[header..header + 11].copy_from_slice(b"ETag:      ");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_object_store_that_ignores_conditional_writes_is_rejected() {
    let (lake, proxy) = (Lake::on(&SERVER), rewriting(report_success));
    let sink = lake.open_through(&proxy);
    assert_refuses(&claim_failure(&sink, 1).await, "ignores conditional writes");
    assert_eq!(lake.files(), 0);
    assert_eq!(sink.fence(&grant("f", 2, 1)).await, Ok(()), "the flow can be removed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_object_store_whose_conditional_writes_are_not_atomic_is_rejected() {
    // Like such a store, the proxy refuses only a version that was already outdated when the race began.
    let proxy = FaultProxy::scripted(SERVER.port, |link| {
        let mut is_racing = false;
        loop {
            let (towards, mut bytes) = link.receive()?;
            let has = |text: &str| memchr::memmem::find(&bytes, text.as_bytes()).is_some();
            if bytes.starts_with(b"PUT ") {
                is_racing = has("if-match: ") && !has(&"0".repeat(32));
            } else if is_racing {
                report_success(&mut bytes);
            }
            link.send(towards, &bytes)?;
        }
    });
    let lake = Lake::on(&SERVER);
    assert_refuses(&claim_failure(&lake.open_through(&proxy), 1).await, "two concurrent conditional writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_rejects_checksums_works_with_checksum_none() {
    let proxy = FaultProxy::scripted(SERVER.port, |link| {
        loop {
            let (towards, bytes) = link.receive()?;
            if towards == Towards::Server && memchr::memmem::find(&bytes, b"x-amz-checksum-").is_some() {
                return link
                    .send(Towards::Client, b"HTTP/1.1 501 No\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
            }
            link.send(towards, &bytes)?;
        }
    });
    let (lake, endpoint) = (Lake::on(&SERVER), format!("http://{}", proxy.address));
    let error = claim_failure(&lake.open_through(&proxy), 1).await;
    assert!(error.detail.contains("checksum: none"), "{error}");
    let (sink, g) = first_claim(lake.open(json!({ "endpoint": endpoint, "checksum": "none" }))).await;
    assert_eq!((write(&sink, &g, 1, rows([1])).await, lake.numbers()), (committed(1, 0), vec![1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_claim_explains_what_is_wrong_with_the_bucket_or_credentials() {
    let lake = Lake::on(&SERVER);
    SERVER.request(&["-X", "PUT", "-d", "other data"], &format!("{}/t/f/000000000001.parquet", lake.bucket));
    for (settings, error) in [
        (json!({ "secret_key": { "value": "wrong" } }), "check the access key and the secret key"),
        (json!({ "url": "s3://missing/t" }), "create the bucket"),
        (json!({}), "Tenure did not write this file"),
    ] {
        assert_refuses(&claim_failure(&lake.open(settings), 1).await, error);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_of_a_finite_feed_is_retried_after_an_access_denied_error() {
    static IS_DENIED: AtomicBool = AtomicBool::new(false);
    fn deny(response: &mut [u8]) {
        if response.starts_with(b"HTTP/1.1 ") && IS_DENIED.load(Ordering::Relaxed) {
            response[9..12].copy_from_slice(b"403");
        }
    }
    let (lake, proxy) = (Lake::on(&SERVER), rewriting(deny));
    let mut sink = lake.sink(json!({ "n": { "at": "/n", "type": "bigint" } }));
    sink["s3"]["endpoint"] = json!(format!("http://{}", proxy.address));
    let flow = first_claim(open(&sinks("a/1"), &finite_spec("f", sink))).await;
    IS_DENIED.store(true, Ordering::Relaxed);
    let written = start_write(&flow, 1, rows([1]));
    eventually("the error is reported", || flow.0.blocked().is_some_and(|it| it.code == Code::SinkRefuses)).await;
    IS_DENIED.store(false, Ordering::Relaxed);
    assert_eq!((written.await.unwrap(), lake.numbers()), (committed(1, 0), vec![1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_encrypted_as_requested_in_a_bucket_with_object_lock() {
    let lake = Lake { bucket: "locked".to_owned(), ..Lake::on(&SERVER) };
    SERVER.request(&["-X", "PUT", "-H", "x-amz-bucket-object-lock-enabled: true"], "locked");
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    SERVER.request(&["-X", "PUT", "-d", rule], "locked?object-lock=");
    for (seq, encryption, expected) in [(1, json!("aes256"), "AES256"), (2, json!({ "kms_key": KMS_KEY }), "aws:kms")] {
        let (sink, g) = (lake.open(json!({ "encryption": encryption })), grant("f", seq, 1));
        sink.claim(&g).await.unwrap();
        assert_eq!(write(&sink, &g, seq, rows([seq as i64])).await, committed(1, 0));
        for key in [&format!("t/f/{seq:012}.parquet"), STATE] {
            let headers = SERVER.request(&["--head"], &format!("locked/{key}"));
            assert!(headers.contains(&format!("X-Amz-Server-Side-Encryption: {expected}")), "{headers}");
            assert!(headers.contains("COMPLIANCE"), "{headers}");
        }
    }
    assert_eq!(lake.numbers(), [1, 2]);
}

#[tokio::test]
async fn a_flow_needs_permission_to_use_the_aws_credentials_of_its_node() {
    let flow = spec("f", json!({ "s3": { "url": "s3://lake/t", "endpoint": "http://127.0.0.1:1" } }));
    let opens = |name: &str| {
        sinks("a/1")
            .restricted(FlowAccess { env: Some(vec![name.to_owned()]), directories: None })
            .handle(&flow)
            .is_ok()
    };
    assert_eq!(["FEED_*", "AWS_ACCESS_KEY_ID"].map(opens), [false, true]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_with_500_columns_can_be_read_back_under_an_unusual_key_prefix() {
    let lake = Lake::on(&SERVER);
    let columns = Map::from_iter((0..500).map(|n| (format!("column_{n}"), json!("/n"))));
    for prefix in ["", "/a b+c/é=%41?#&<"] {
        let (sink, g) =
            first_claim(lake.open(json!({ "url": format!("s3://{}{prefix}", lake.bucket), "columns": columns }))).await;
        assert_eq!(write(&sink, &g, 1, at("1", text_rows([["x"; 500]]))).await, committed(1, 0));
        assert_eq!(sink.claim(&grant("f", 2, 1)).await, claimed(1, Some("1")), "{prefix}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_file_is_found_beyond_the_first_page_of_a_listing() {
    let lake = Lake::on(&SERVER);
    let (sink, g) = lake.claim().await;
    assert_eq!(write(&sink, &g, 1, at("1", rows([1]))).await, committed(1, 0));
    SERVER.request(&["-X", "PUT", "-d", "x", "--parallel"], &format!("{}/t/f/000000000001-[1-1001]", lake.bucket));
    lake.run(&format!("DELETE {STATE}"));
    assert_eq!(sink.claim(&grant("f", 2, 1)).await, claimed(1, Some("1")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_succeeds_on_a_store_that_refuses_to_complete_an_upload_twice() {
    let proxy = FaultProxy::scripted(SERVER.port, |link| {
        loop {
            let (towards, bytes) = link.receive()?;
            if memchr::memmem::find(&bytes, b"</CompleteMultipartUpload>").is_some() {
                return link
                    .send(Towards::Client, b"HTTP/1.1 400 No\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
            }
            link.send(towards, &bytes)?;
        }
    });
    for is_loaded in [false, true] {
        let lake = Lake::on(&SERVER);
        let (sink, g) = lake.claim().await;
        assert_eq!(write(&sink, &g, 1, at("1", rows([1]))).await, committed(1, 0));
        if is_loaded {
            lake.delete_file(1);
        }
        assert_eq!(lake.open_through(&proxy).claim(&grant("f", 2, 2)).await, claimed(1, Some("1")));
    }
}

/// MinIO responds with `InvalidPart` while another node completes the same upload, which may then never be removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_succeeds_if_completing_its_upload_reports_an_invalid_part() {
    const BODY: &str = "<Error><Code>InvalidPart</Code><Message>no part</Message></Error>";
    for is_published in [false, true] {
        let refusals = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&refusals);
        let proxy = FaultProxy::scripted(SERVER.port, move |link| {
            let mut is_completing = false;
            loop {
                let (towards, bytes) = link.receive()?;
                is_completing |= memchr::memmem::find(&bytes, b"</CompleteMultipartUpload>").is_some();
                // Either every response is replaced, or the first request never reaches the store.
                let is_due =
                    if is_published { towards == Towards::Client } else { counter.load(Ordering::SeqCst) == 0 };
                if is_completing && is_due {
                    counter.fetch_add(1, Ordering::SeqCst);
                    let head = format!("HTTP/1.1 400 No\r\nconnection: close\r\ncontent-length: {}", BODY.len());
                    return link.send(Towards::Client, format!("{head}\r\n\r\n{BODY}").as_bytes());
                }
                link.send(towards, &bytes)?;
            }
        });
        let lake = Lake::on(&SERVER);
        let (sink, g) = first_claim(lake.open_through(&proxy)).await;
        assert_eq!(write(&sink, &g, 1, at("1", rows([1]))).await, committed(1, 0));
        assert_eq!((refusals.load(Ordering::SeqCst) > 0, lake.numbers()), (true, vec![1]));
    }
}

/// MinIO is left in this state if a completion fails halfway.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_part_that_the_store_has_forgotten_is_sent_again() {
    let server = Arc::new(Minio::start());
    let (damaged, is_due) = (Arc::clone(&server), AtomicBool::new(true));
    let proxy = FaultProxy::scripted(server.port, move |link| {
        loop {
            let (towards, bytes) = link.receive()?;
            let is_completing = memchr::memmem::find(&bytes, b"</CompleteMultipartUpload>").is_some();
            if is_completing && is_due.swap(false, Ordering::SeqCst) {
                damaged.forget_parts();
            }
            link.send(towards, &bytes)?;
        }
    });
    let lake = Lake::on(&server);
    let settings = json!({ "endpoint": format!("http://{}", proxy.address), "encryption": "aes256" });
    let (sink, g) = first_claim(lake.open(settings)).await;
    assert_eq!(write(&sink, &g, 1, at("1", rows([1]))).await, committed(1, 0));
    assert_eq!(sink.claim(&grant("f", 2, 2)).await, claimed(1, Some("1")));
    assert_eq!((lake.numbers(), sink.warnings()), (vec![1], vec![]));
}
