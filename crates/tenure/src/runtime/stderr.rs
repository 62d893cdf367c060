//! Standard error of a process that must go on whoever reads it: it may be closed, or a pipe that is
//! full and that nobody empties.
//!
//! One thread writes. Everybody else leaves lines with it and never waits for them; what cannot be
//! written is lost.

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
use tenure_core::text::{printable, printable_json, printable_lines};
use tracing::Level;
use tracing_subscriber::{
    field::RecordFields,
    fmt::{
        FormatFields,
        format::{DefaultFields, Writer},
        time::{FormatTime as _, SystemTime},
    },
};

/// So many lines wait for the thread; what is said beyond that is dropped.
const WAITING: usize = 64 * 1024;
/// How long the last words of something that ends may take to be written.
pub const LAST_WORDS: Duration = Duration::from_millis(100);

enum Said {
    Line(Vec<u8>),
    /// Everything from before it is written.
    Mark(SyncSender<()>),
}

static PEN: LazyLock<SyncSender<Said>> = LazyLock::new(|| {
    let (pen, said) = mpsc::sync_channel(WAITING);
    // Without the thread nothing is ever taken, and all that is said is lost.
    drop(thread::Builder::new().name("tenure-stderr".to_owned()).spawn(move || write(&said)));
    pen
});

fn write(said: &Receiver<Said>) {
    for one in said {
        match one {
            Said::Line(line) => drop(io::stderr().write_all(&line)),
            Said::Mark(written) => {
                let _nobody_waits = written.send(());
            }
        }
    }
}

/// Whether the reader of the lines expects JSON.
static JSON: AtomicBool = AtomicBool::new(false);

/// From now on every line is a JSON object, as those of the log are.
pub fn speak_json() {
    JSON.store(true, Ordering::Relaxed);
}

/// Leaves a line to be written, whatever is logged.
pub fn say(level: Level, line: impl Display) {
    let line = if JSON.load(Ordering::Relaxed) {
        printable_json(&json(level, &line.to_string())).into_owned()
    } else {
        printable_lines(&line.to_string())
    };
    drop(PEN.try_send(Said::Line(format!("{line}\n").into_bytes())));
}

fn json(level: Level, message: &str) -> String {
    let mut timestamp = String::new();
    // Without a time the line is still worth reading.
    let _no_time = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let fields = json!({ "message": message });
    json!({ "timestamp": timestamp, "level": level.as_str(), "fields": fields, "target": "tenure" }).to_string()
}

/// Waits until what was said before is written, but not for longer than that.
pub fn settle(within: Duration) {
    let (mark, written) = mpsc::sync_channel(1);
    if PEN.try_send(Said::Mark(mark)).is_ok() {
        let _late = written.recv_timeout(within);
    }
}

/// Has panics told here, too. By itself a thread that panics writes, and waits until it can.
pub fn take_panics() {
    panic::set_hook(Box::new(|panic| {
        say(Level::ERROR, format_args!("thread '{}' {panic}", thread::current().name().unwrap_or("without a name")));
        let trace = Backtrace::capture();
        if trace.status() == BacktraceStatus::Captured {
            say(Level::ERROR, trace);
        }
        // The process may be about to end for it.
        settle(LAST_WORDS);
    }));
    hide_driver_cancellations();
}

/// Keeps the MongoDB driver's harmless panics at shutdown from the current panic hook, and passes on all others.
///
/// The driver assumes that the tasks of its connection pool never end. When the runtime shuts down and cancels them, a
/// task that is asking for a connection panics just before it would have been cancelled, too.
pub fn hide_driver_cancellations() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if !is_driver_cancellation(panic) {
            report(panic);
        }
    }));
}

fn is_driver_cancellation(panic: &PanicHookInfo<'_>) -> bool {
    /// The driver's source file, and the error that it unwraps there.
    const KNOWN: [(&str, &str); 3] = [
        ("src/runtime/join_handle.rs", "JoinError::Cancelled"),
        ("src/cmap/connection_requester.rs", "SendError"),
        ("src/cmap/connection_requester.rs", "RecvError"),
    ];
    let file = panic.location().map_or("", |location| location.file());
    let message = panic.payload().downcast_ref::<String>().map_or("", String::as_str);
    file.contains("mongodb") && KNOWN.iter().any(|(source, error)| file.ends_with(source) && message.contains(error))
}

/// Lines of the log.
#[derive(Clone, Copy, Debug)]
pub struct Log;

impl Write for Log {
    /// The log writes a line at a time.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        drop(PEN.try_send(Said::Line(printable_json(&text).as_bytes().to_vec())));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The message and the fields of a line of the text log, with their control characters escaped.
pub struct PrintableFields;

impl<'w> FormatFields<'w> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}
