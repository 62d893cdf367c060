//! Tests of the `bytes` codec with an `http` sink that has `chunked: false`.

use std::{fs, sync::atomic::Ordering};

use serde_json::json;
use tempfile::TempDir;
use tenure_connector::{gauge::PipelinePhase, stop::Stop};
use tenure_flow_rules::supervisor::Exit;
use tenure_sinks::registry::{BodyFileSettings, Sinks};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::{Run, accept, finite, responding, response, until_closed};
use crate::{
    flows::upstream::listen,
    support::{eventually, world},
};

const CHUNKED_HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-type: image/png\r\ntransfer-encoding: chunked\r\n\r\n";

/// A flow that uploads, with its node's data directory and its receiver.
struct Upload {
    run: Run,
    data: TempDir,
    receiver: TcpListener,
}

impl Upload {
    async fn start(url: &str, chunked: bool, adjust: impl FnOnce(&mut BodyFileSettings)) -> Upload {
        let ((receiver, address), data) = (listen().await, TempDir::new().unwrap());
        let mut settings = BodyFileSettings::new(data.path().join("spool"), 0, data.path().into());
        adjust(&mut settings);
        let sinks = Sinks::new("tenure/test/1", world()).with_body_files(settings);
        let sink = json!({ "http": { "url": format!("http://{address}/in"), "method": "PUT", "chunked": chunked } });
        Upload { run: Run::start_on(sinks, finite(url), json!({ "bytes": {} }), sink), data, receiver }
    }

    /// Starts an upload whose source sends three bytes, and waits until they are on disk. Returns the source's socket.
    async fn downloading() -> (Upload, TcpStream) {
        let (source, address) = listen().await;
        let upload = Upload::start(&format!("http://{address}"), false, |_| ()).await;
        let (mut upstream, _) = accept(&source).await;
        upstream.write_all(format!("{CHUNKED_HEAD}3\r\nabc\r\n").as_bytes()).await.unwrap();
        eventually("the bytes are on disk", || upload.open_file_lengths() == [3]).await;
        (upload, upstream)
    }

    /// Answers one request like S3, which requires a length. Returns the head and the body of an accepted request.
    async fn receive(&self) -> Option<(String, Vec<u8>)> {
        let (mut request, head) = accept(&self.receiver).await;
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let Some(length) = length.filter(|_| !head.contains("transfer-encoding")) else {
            request.write_all(response("411 Length Required", "").as_bytes()).await.unwrap();
            return None;
        };
        let mut body = vec![0; length.parse().unwrap()];
        request.read_exact(&mut body).await.unwrap();
        request.write_all(response("200 OK", "").as_bytes()).await.unwrap();
        Some((head, body))
    }

    /// Returns the lengths of the files that this process has open in the spool's directory.
    fn open_file_lengths(&self) -> Vec<u64> {
        let spool = self.data.path().canonicalize().unwrap().join("spool");
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten().map(|entry| entry.path());
        let in_spool = descriptors.filter(|path| fs::read_link(path).is_ok_and(|file| file.starts_with(&spool)));
        in_spool.filter_map(|path| Some(fs::metadata(path).ok()?.len())).collect()
    }

    async fn assert_nothing_is_sent_or_kept(self) {
        eventually("the file is closed", || self.open_file_lengths().is_empty()).await;
        assert!(self.receiver.into_std().unwrap().accept().is_err(), "the receiver got a connection");
    }
}

/// Starts a source that sends `body` once, with chunked encoding. Returns its URL.
async fn chunked_source(body: &[u8]) -> String {
    let chunks = body.chunks(70_001).map(|it| [format!("{:x}\r\n", it.len()).as_bytes(), it, b"\r\n"].concat());
    let chunks = chunks.collect::<Vec<_>>().concat();
    responding(vec![[CHUNKED_HEAD.as_bytes(), &chunks, b"0\r\n\r\n"].concat()]).await.0
}

#[tokio::test]
async fn a_body_of_unknown_length_reaches_a_receiver_that_requires_a_length() {
    let mut refused = Upload::start(&chunked_source(b"abc").await, true, |_| ()).await;
    assert_eq!(refused.receive().await, None);
    assert!(refused.run.failure().await.contains("411 Length Required"));

    for length in [0, 1, 256 << 10, 17_000_001] {
        let body: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(length / 251 + 1)[..length].to_vec();
        let mut upload = Upload::start(&chunked_source(&body).await, false, |_| ()).await;
        let (head, received) = upload.receive().await.expect("the request has a length");
        assert!(received == body && head.contains("content-type: image/png\r\n"), "{length}: {head}");
        assert_eq!(upload.run.exit().await, Exit::Finished);
        assert_eq!(upload.run.gauge.bytes.load(Ordering::Relaxed), length as u64);
        eventually("the file is closed", || upload.open_file_lengths().is_empty()).await;
    }
}

#[tokio::test]
async fn a_body_of_known_length_is_streamed_without_the_disk_or_its_limit() {
    let (url, _server) = responding(vec![response("200 OK", "abc")]).await;
    let mut upload = Upload::start(&url, false, |settings| settings.max_body_bytes = 1).await;
    assert_eq!(upload.receive().await.unwrap().1, b"abc");
    assert_eq!(upload.run.exit().await, Exit::Finished);
    assert!(!upload.data.path().join("spool").exists());
}

#[tokio::test]
async fn a_flow_that_is_measuring_its_body_is_running_and_can_be_stopped() {
    let (mut upload, mut upstream) = Upload::downloading().await;
    let gauge = &upload.run.gauge;
    assert_eq!((gauge.phase(), gauge.bytes.load(Ordering::Relaxed)), (PipelinePhase::Running, 3));
    assert_eq!(fs::read_dir(upload.data.path().join("spool")).unwrap().count(), 0, "the file has no name");
    upload.run.stop.raise(Stop::Flush);
    assert_eq!((upload.run.exit().await, until_closed(&mut upstream).await), (Exit::Stopped, vec![]));
    upload.assert_nothing_is_sent_or_kept().await;
}

#[tokio::test]
async fn nothing_is_sent_if_the_source_is_cut_off() {
    let (mut upload, upstream) = Upload::downloading().await;
    drop(upstream);
    let failure = upload.run.failure().await;
    assert!(failure.starts_with("source_closed") && failure.contains("cut off"), "{failure}");
    upload.assert_nothing_is_sent_or_kept().await;
}

#[tokio::test]
async fn nothing_is_sent_if_the_source_stalls() {
    let (mut upload, _upstream) = Upload::downloading().await;
    tokio::time::pause();
    let Exit::Failed(reason) = (&mut upload.run.task).await.unwrap() else { panic!("the flow did not fail") };
    tokio::time::resume();
    assert!(reason.detail.contains("sent no data for 60 s"), "{reason}");
    upload.assert_nothing_is_sent_or_kept().await;
}

#[tokio::test]
async fn a_body_of_unknown_length_is_sent_only_up_to_the_size_limit() {
    let limited = |settings: &mut BodyFileSettings| settings.max_body_bytes = 1_000_000;
    let upload = Upload::start(&chunked_source(&vec![7; 1_000_000]).await, false, limited).await;
    assert_eq!(upload.receive().await.unwrap().1.len(), 1_000_000);

    let mut upload = Upload::start(&chunked_source(&vec![7; 1_000_001]).await, false, limited).await;
    let failure = upload.run.failure().await;
    assert!(failure.starts_with("sink_refuses") && failure.contains("limit of 1000000 bytes"), "{failure}");
    upload.assert_nothing_is_sent_or_kept().await;
}

#[tokio::test]
async fn a_body_does_not_take_the_disk_space_that_is_reserved() {
    let reserve_all = |settings: &mut BodyFileSettings| settings.spool_limit = u64::MAX;
    let mut upload = Upload::start(&chunked_source(b"abc").await, false, reserve_all).await;
    let failure = upload.run.failure().await;
    assert!(failure.contains("reserved for the store") && failure.contains("free some disk space"), "{failure}");
    upload.assert_nothing_is_sent_or_kept().await;
}
