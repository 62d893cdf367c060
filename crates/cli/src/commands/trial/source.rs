//! Wraps a flow's real source, so that the recorder sees each message and can attribute the codec's decisions to it.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::record::Position;
use tenure_connector::source::{
    Chunk, End, Ending, Opener, Source, SourceCharset, SourceReport, SourceSecrets, with_converter,
};
use tenure_document::flow::{Reason, Spec};
use tenure_flow_rules::supervisor::Exit;

use super::{
    messages::RecordingMessages,
    recorder::{Recorder, TrialEnd},
};

/// Number of bytes after which the body of a flow with the `bytes` codec is not read further.
const MAX_DOWNLOAD_BYTES: u64 = 1024 * 1024;
/// How long after a page the flow may take to request the next one.
const NEXT_PAGE_TIMEOUT: Duration = Duration::from_millis(500);

type Opening = BoxFuture<'static, Result<Box<dyn Source>, Reason>>;

pub(super) struct RecordingOpener {
    pub(super) opener: Arc<dyn Opener>,
    pub(super) recorder: Arc<Recorder>,
}

impl Opener for RecordingOpener {
    fn secrets(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<SourceSecrets, Reason>> {
        self.opener.secrets(spec)
    }

    fn open(&self, spec: &Arc<Spec>, position: Option<&Position>) -> Opening {
        self.open_if_changed(spec, position, None)
    }

    fn open_if_changed(&self, spec: &Arc<Spec>, position: Option<&Position>, etag: Option<&str>) -> Opening {
        self.recorder.recording().requests += 1;
        let (opening, recorder) = (self.opener.open_if_changed(spec, position, etag), Arc::clone(&self.recorder));
        Box::pin(async move {
            let mut source = opening.await?;
            recorder.recording().was_open = true;
            let (converter, secrets) = (source.converter(), source.secrets().unwrap_or_default());
            let recording: Box<dyn Source> = match source.messages() {
                Some(_) => Box::new(RecordingMessages::new(source, recorder)),
                None => Box::new(RecordingSource { source, recorder, pieces: VecDeque::new(), end: None }),
            };
            Ok(with_converter(secrets.guard(recording), converter))
        })
    }
}

/// Delivers at most one line or message for each poll. The pipeline decodes and writes it before it polls again.
struct RecordingSource {
    source: Box<dyn Source>,
    recorder: Arc<Recorder>,
    /// The data that has been received but not delivered yet.
    pieces: VecDeque<(Vec<u8>, End)>,
    /// The reason why the source ended, which is returned after the last piece.
    end: Option<Reason>,
}

impl Source for RecordingSource {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        let RecordingSource { source, recorder, pieces, end } = self;
        recorder.note_outcome();
        if recorder.has_enough() {
            // Raising the stop signal wakes the pipeline.
            recorder.end(TrialEnd::Records);
            return Poll::Pending;
        }
        if let Some((bytes, end)) = pieces.pop_front() {
            let chunk = Chunk { bytes: &bytes, end };
            recorder.piece(chunk);
            take(chunk);
            return Poll::Ready(Ok(()));
        }
        if let Some(reason) = end.take() {
            if source.ending().is_complete && recorder.next_poll_is_too_late() {
                end_unless_page_follows(recorder);
            }
            return Poll::Ready(Err(reason));
        }
        let read = source.poll_next(cx, &mut |chunk| match chunk.end {
            End::Open => {
                pieces.extend(chunk.bytes.split_inclusive(|byte| *byte == b'\n').map(|line| (line.to_vec(), End::Open)))
            }
            end => pieces.push_back((chunk.bytes.to_vec(), end)),
        });
        match read {
            Poll::Pending if pieces.is_empty() => return Poll::Pending,
            Poll::Pending | Poll::Ready(Ok(())) => (),
            Poll::Ready(Err(reason)) => *end = Some(reason),
        }
        Poll::Ready(Ok(()))
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.source.poll_close(cx)
    }

    fn position_committed(&mut self, position: Option<&Position>) {
        self.source.position_committed(position);
    }

    /// Counts answered messages in the recording instead of the gauge, whose counts are attributed to the codec.
    fn take_report(&mut self) -> SourceReport {
        let SourceReport { filtered, filtered_bytes, problem } = self.source.take_report();
        let mut recording = self.recorder.recording();
        recording.answered += filtered;
        recording.answered_bytes += filtered_bytes;
        SourceReport { problem, ..SourceReport::default() }
    }

    fn needs_polling(&self) -> bool {
        self.source.needs_polling()
    }

    fn ending(&self) -> Ending {
        self.source.ending()
    }

    fn charset(&self) -> Option<&'static SourceCharset> {
        self.source.charset()
    }
}

/// Ends the trial after a complete response, unless the flow requests another page without waiting for the next poll.
fn end_unless_page_follows(recorder: &Arc<Recorder>) {
    if !recorder.spec.source.capabilities().has_pages {
        return recorder.end(TrialEnd::Polled);
    }
    let (recorder, requests) = (Arc::clone(recorder), recorder.recording().requests);
    tokio::spawn(async move {
        tokio::time::sleep(NEXT_PAGE_TIMEOUT).await;
        if recorder.recording().requests == requests {
            recorder.end(TrialEnd::Polled);
        }
    });
}

/// Reads the start of the response for a flow with the `bytes` codec, which has no records and no pipeline.
pub(super) async fn download(opener: &dyn Opener, recorder: &Recorder) -> Exit {
    let read = async {
        let mut download = opener.download(&recorder.spec).await?;
        recorder.recording().was_open = true;
        while let Some(bytes) = poll_fn(|cx| download.poll_next(cx)).await? {
            recorder.piece(Chunk { bytes: &bytes, end: End::Open });
            let length = bytes.len() as u64;
            if recorder.gauge.bytes.fetch_add(length, Ordering::Relaxed) + length > MAX_DOWNLOAD_BYTES {
                recorder.end(TrialEnd::Bytes);
                return Ok(Exit::Stopped);
            }
        }
        Ok::<_, Reason>(Exit::Finished)
    };
    tokio::select! {
        exit = read => exit.unwrap_or_else(Exit::Failed),
        _ = poll_fn(|cx| recorder.stop.watch(cx).map_or(Poll::Pending, Poll::Ready)) => Exit::Stopped,
    }
}
