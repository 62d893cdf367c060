//! Non-blocking output to standard error. The process must keep running even if standard error is closed, or is a full
//! pipe that is never drained.
//!
//! A dedicated thread does the writing. All other threads queue their lines and never wait. Lines that cannot be
//! written are lost. `tracing-appender` cannot do this job: it flushes only once, may take a second to do so, and
//! reports a timeout on standard output, which belongs to the `stdout` sink.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    fmt::{self, Display},
    io::{self, Write},
    panic::{self, PanicHookInfo},
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, SyncSender},
    },
    thread,
    time::Duration,
};

use serde_json::json;
use tenure_document::text::{printable, printable_json, printable_lines};
use tracing::Level;
use tracing_subscriber::{
    field::RecordFields,
    fmt::{
        FormatFields,
        format::{DefaultFields, Writer},
        time::{FormatTime as _, SystemTime},
    },
};

/// Maximum number of queued lines. Further lines are dropped.
const MAX_QUEUED_LINES: usize = 64 * 1024;
/// Maximum time to wait for queued lines to be written before the process exits.
pub const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

enum Queued {
    Line(Vec<u8>),
    /// A flush marker. The writer thread signals it once all earlier lines are written.
    Flush(SyncSender<()>),
}

static QUEUE: LazyLock<SyncSender<Queued>> = LazyLock::new(|| {
    let (sender, receiver) = mpsc::sync_channel(MAX_QUEUED_LINES);
    // If the thread cannot be spawned, the queue is never read and all output is lost.
    drop(thread::Builder::new().name("tenure-stderr".to_owned()).spawn(move || write(&receiver)));
    sender
});

fn write(receiver: &Receiver<Queued>) {
    for one in receiver {
        match one {
            Queued::Line(line) => drop(io::stderr().write_all(&line)),
            Queued::Flush(written) => {
                let _nobody_waits = written.send(());
            }
        }
    }
}

/// Whether lines are written as JSON.
static JSON: AtomicBool = AtomicBool::new(false);

/// Switches to writing every line as a JSON object, in the same format as the log.
pub fn enable_json() {
    JSON.store(true, Ordering::Relaxed);
}

/// Queues a line for standard error, regardless of the log level filter.
pub fn write_line(level: Level, line: impl Display) {
    let line = if JSON.load(Ordering::Relaxed) {
        printable_json(&json(level, &line.to_string())).into_owned()
    } else {
        printable_lines(&line.to_string())
    };
    drop(QUEUE.try_send(Queued::Line(format!("{line}\n").into_bytes())));
}

fn json(level: Level, message: &str) -> String {
    let mut timestamp = String::new();
    // The line is still useful without a timestamp, so ignore a formatting error.
    let _no_time = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let fields = json!({ "message": message });
    json!({ "timestamp": timestamp, "level": level.as_str(), "fields": fields, "target": "tenure" }).to_string()
}

/// Waits until all queued lines have been written, or until the timeout expires.
pub fn flush(timeout: Duration) {
    let (mark, written) = mpsc::sync_channel(1);
    if QUEUE.try_send(Queued::Flush(mark)).is_ok() {
        let _late = written.recv_timeout(timeout);
    }
}

/// Routes panic messages through the queue too. The default hook writes directly, which can block the panicking thread.
pub fn install_panic_hook() {
    panic::set_hook(Box::new(|panic| {
        write_line(Level::ERROR, format_args!("thread '{}' {panic}", thread::current().name().unwrap_or("<unnamed>")));
        let trace = Backtrace::capture();
        if trace.status() == BacktraceStatus::Captured {
            write_line(Level::ERROR, trace);
        }
        // Flush now, because the panic may be about to terminate the process.
        flush(FLUSH_TIMEOUT);
    }));
    hide_driver_cancellations();
}

/// Wraps the current panic hook so that it ignores the harmless panics of the MongoDB driver at shutdown. All other
/// panics still reach the hook.
///
/// The driver assumes that the tasks of its connection pool never end. When the runtime shuts down and cancels those
/// tasks, any other task that is requesting a connection panics. That task was about to be cancelled anyway.
pub fn hide_driver_cancellations() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if !is_driver_cancellation(panic) {
            report(panic);
        }
    }));
}

fn is_driver_cancellation(panic: &PanicHookInfo<'_>) -> bool {
    /// The MongoDB driver's known panics at shutdown, as pairs of a source file and the error named in the panic
    /// message.
    const KNOWN_PANICS: [(&str, &str); 3] = [
        ("src/runtime/join_handle.rs", "JoinError::Cancelled"),
        ("src/cmap/connection_requester.rs", "SendError"),
        ("src/cmap/connection_requester.rs", "RecvError"),
    ];
    let file = panic.location().map_or("", |location| location.file());
    let message = panic.payload().downcast_ref::<String>().map_or("", String::as_str);
    file.contains("mongodb")
        && KNOWN_PANICS.iter().any(|(source, error)| file.ends_with(source) && message.contains(error))
}

/// A log writer that queues its lines for standard error.
#[derive(Clone, Copy, Debug)]
pub struct Log;

impl Write for Log {
    /// Queues one line. The logger always passes a complete line per call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        drop(QUEUE.try_send(Queued::Line(printable_json(&text).as_bytes().to_vec())));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Formats the message and fields of a text log line with their control characters escaped.
pub struct PrintableFields;

impl<'w> FormatFields<'w> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}
