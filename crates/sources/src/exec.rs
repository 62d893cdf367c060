//! The `exec` source, which reads the standard output of a command configured by the operator.

use std::{
    collections::BTreeMap,
    process::{ExitStatus, Stdio},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::future::BoxFuture;
use rustix::process::{Pid, Signal, kill_process_group};
use tenure_connector::source::{Chunk, End, Source, SourceSecrets};
use tenure_document::flow::{Reason, reason::Code};
use tokio::{
    process::{Child, ChildStderr, ChildStdin, ChildStdout, Command},
    time::timeout,
};
use tracing::info;

use crate::{
    bytes::poll_read,
    conversation::{Greeting, Script, begin},
    duplex::{DuplexSource, Outgoing},
    outbox::Outbox,
    spawner,
};

/// The environment variables that a command inherits. All others are removed, because a node's environment holds the
/// secrets of all its flows.
const INHERITED_VARIABLES: [&str; 10] =
    ["PATH", "HOME", "USER", "LOGNAME", "LANG", "LC_ALL", "TZ", "TMPDIR", "SSL_CERT_FILE", "SSL_CERT_DIR"];
/// Maximum number of bytes from the end of a command's standard error that are quoted in a reason.
const MAX_STDERR_BYTES: usize = 1024;
/// Maximum time to wait for a command to exit after it has closed its output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time to wait for a command to exit after SIGTERM, before it is killed.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The commands that a node may run, by the name that flows use: `[exec.NAME] command = [..]`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ExecList(BTreeMap<String, Vec<String>>);

impl ExecList {
    /// Creates the list from pairs of name and argument vector, with the program first. Empty vectors are ignored.
    pub fn new(commands: impl IntoIterator<Item = (String, Vec<String>)>) -> ExecList {
        ExecList(commands.into_iter().filter(|(_, argv)| !argv.is_empty()).collect())
    }

    /// Returns the names of the commands in sorted order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Runs a configured command to completion and returns its output. Fails if the output exceeds `max_bytes` or the
    /// command does not exit successfully.
    pub async fn output(&self, name: &str, max_bytes: usize) -> Result<Vec<u8>, Reason> {
        let child = spawner::spawn(name, self.command(name)?).await?;
        let (mut running, mut printed) =
            (Box::new(Running::new(child, name.into(), SourceSecrets::default())), Vec::new());
        drop(running.stdin.take());
        while std::future::poll_fn(|cx| running.poll_next(cx, &mut |chunk| printed.extend(chunk.bytes))).await {
            if printed.len() > max_bytes {
                let detail = format!("the command {name:?} printed more than {} MiB", max_bytes >> 20);
                return Err(Reason::new(Code::SourceFailed, detail));
            }
        }
        let end = running.ended().await;
        if end.code == Code::SourceClosed { Ok(printed) } else { Err(end) }
    }

    pub(crate) fn command(&self, name: &str) -> Result<Command, Reason> {
        let Some((program, arguments)) = self.0.get(name).and_then(|argv| argv.split_first()) else {
            let listed: Vec<&str> = self.names().collect();
            let detail = format!(
                "the command {name:?} is not configured on this node (it has [{}]); add [exec.{name}] to its \
                 tenure.toml",
                listed.join(", ")
            );
            return Err(Reason::new(Code::ExecNotListed, detail));
        };
        let mut command = Command::new(program);
        command.args(arguments).env_clear();
        command.envs(INHERITED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }
}

/// Starts a configured command without a shell. The greeting writes the flow's `hello` to the command's standard input.
/// Standard input stays open until the flow ends. The command and its descendants can therefore treat the end of input
/// as a signal to exit.
pub(crate) async fn open(
    list: Arc<ExecList>,
    name: &str,
    script: Script,
    secrets: &SourceSecrets,
) -> Result<Greeting, Reason> {
    let command = list.command(name)?;
    let running = Running::new(spawner::spawn(name, command).await?, name.into(), secrets.clone());
    Ok(begin(Feed::Running(Box::new(running)), script))
}

/// A source that reads the output of a command.
enum Feed {
    Running(Box<Running>),
    /// The command's output has ended, and its exit status is being collected.
    Ending(BoxFuture<'static, Reason>),
    /// The command has been sent SIGTERM.
    Closing(BoxFuture<'static, ()>),
}

impl Source for Feed {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        loop {
            match self {
                Feed::Ending(reason) => {
                    let reason = ready!(reason.as_mut().poll(cx));
                    if reason.code == Code::SourceClosed {
                        // The command exited successfully, so its last line is complete even without a line break.
                        take(Chunk { bytes: &[], end: End::Record });
                    }
                    return Poll::Ready(Err(reason));
                }
                Feed::Closing(_) => return Poll::Pending,
                Feed::Running(running) => match running.poll_next(cx, take) {
                    Poll::Ready(false) => {}
                    Poll::Ready(true) => return Poll::Ready(Ok(())),
                    Poll::Pending => return Poll::Pending,
                },
            }
            if let Some(running) = self.take() {
                *self = Feed::Ending(Box::pin(running.ended()));
            }
        }
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(running) = self.take() {
            *self = Feed::Closing(Box::pin(running.terminate()));
        }
        if let Feed::Closing(closing) = self { closing.as_mut().poll(cx) } else { Poll::Ready(()) }
    }
}

impl DuplexSource for Feed {
    fn send(&mut self, outgoing: Outgoing) {
        if let (Feed::Running(running), Outgoing::Text(text)) = (self, outgoing) {
            running.out.bytes.extend_from_slice(text.as_bytes());
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Reason>> {
        if let Feed::Running(running) = self {
            ready!(running.poll_said(cx));
        }
        Poll::Ready(Ok(()))
    }
}

impl Feed {
    /// Takes ownership of the command, if it is still running and is not being shut down.
    fn take(&mut self) -> Option<Box<Running>> {
        match self {
            Feed::Running(_) => match std::mem::replace(self, Feed::Closing(Box::pin(std::future::ready(())))) {
                Feed::Running(running) => Some(running),
                _ => None,
            },
            _ => None,
        }
    }
}

struct Running {
    name: Box<str>,
    /// The command's process group. This field is declared before `child` so that it is dropped first. The group is
    /// then killed before the child is reaped, while the child's process ID cannot yet be reused.
    group: Group,
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: Option<ChildStdout>,
    stderr: Option<ChildStderr>,
    stderr_tail: Vec<u8>,
    /// Bytes queued for the command's standard input.
    out: Outbox,
    /// The secrets passed to the command, which are redacted from its error output.
    secrets: SourceSecrets,
}

impl Running {
    fn new(mut child: Child, name: Box<str>, secrets: SourceSecrets) -> Running {
        let group = Group(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
        let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        Running { name, group, child, stdin, stdout, stderr, stderr_tail: Vec::new(), out: Outbox::default(), secrets }
    }

    /// Returns true after passing a chunk to `take`, and false at the end of the output.
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<bool> {
        self.drain_stderr(cx);
        let _leaving = self.poll_said(cx);
        let Some(stdout) = &mut self.stdout else { return Poll::Ready(false) };
        poll_read(stdout, cx, |bytes| {
            take(Chunk { bytes, end: End::Open });
            !bytes.is_empty()
        })
        .map(|read| read.unwrap_or(false))
    }

    /// Flushes the input that is queued for the command. A write error means that the command has closed its standard
    /// input. The error is ignored, because the command's output or exit status is more informative.
    fn poll_said(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let (Some(stdin), false) = (&mut self.stdin, self.out.is_empty())
            && ready!(self.out.poll_send(stdin, cx)).is_err()
        {
            (self.stdin, self.out) = (None, Outbox::default());
        }
        Poll::Ready(())
    }

    /// Drains the command's standard error, so that the command never blocks on writing to it. Logs each line, and
    /// keeps the last bytes to quote if the command ends.
    fn drain_stderr(&mut self, cx: &mut Context<'_>) {
        while let Some(stderr) = &mut self.stderr {
            let (stderr_text, name, secrets) = (&mut self.stderr_tail, &self.name, &self.secrets);
            match poll_read(stderr, cx, |bytes| {
                for line in secrets.redact(String::from_utf8_lossy(bytes).into_owned()).lines() {
                    let line: String = line.chars().take(MAX_STDERR_BYTES).collect();
                    info!(command = %name, "command wrote to stderr: {line:?}");
                }
                stderr_text.extend_from_slice(bytes);
                stderr_text.drain(..stderr_text.len().saturating_sub(MAX_STDERR_BYTES));
                bytes.is_empty()
            }) {
                Poll::Pending => return,
                Poll::Ready(Ok(false)) => {}
                Poll::Ready(Ok(true) | Err(_)) => self.stderr = None,
            }
        }
    }

    /// Sends SIGTERM and gives the command and its descendants time to clean up, for example to remove a lock file. The
    /// wait ends early once the command has exited and no descendant holds the output pipes open.
    async fn terminate(mut self: Box<Self>) {
        drop(self.stdin.take());
        self.group.signal(Signal::TERM);
        let ending = async {
            std::future::poll_fn(|cx| {
                self.drain_stderr(cx);
                while let Some(stdout) = &mut self.stdout {
                    match ready!(poll_read(stdout, cx, |bytes| bytes.is_empty())) {
                        Ok(false) => {}
                        Ok(true) | Err(_) => self.stdout = None,
                    }
                }
                if self.stderr.is_some() { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
            self.child.wait().await
        };
        let _late = timeout(TERMINATE_TIMEOUT, ending).await;
    }

    async fn ended(mut self: Box<Self>) -> Reason {
        drop((self.stdin.take(), self.stdout.take()));
        let drained = timeout(
            EXIT_TIMEOUT,
            std::future::poll_fn(|cx| {
                self.drain_stderr(cx);
                if self.stderr.is_some() { Poll::Pending } else { Poll::Ready(()) }
            }),
        );
        // Ignore a timeout here, and use the error output that has arrived so far. A descendant of the command may keep
        // the pipe open.
        let _late = drained.await;
        let exit = timeout(EXIT_TIMEOUT, self.child.wait()).await;
        self.group.kill();
        self.reason(exit.ok().and_then(Result::ok))
    }

    fn reason(&self, exit: Option<ExitStatus>) -> Reason {
        let how = match exit {
            Some(status) => format!("ended with {status}"),
            None => "closed its output without exiting and was killed".to_owned(),
        };
        let stderr_text = String::from_utf8_lossy(&self.stderr_tail);
        let suffix = if stderr_text.trim().is_empty() {
            String::new()
        } else {
            format!("; last error output: {}", stderr_text.trim())
        };
        let code = if exit.is_some_and(|status| status.success()) { Code::SourceClosed } else { Code::SourceFailed };
        Reason::new(code, format!("the command {:?} {how}{suffix}", self.name)).announced()
    }
}

/// The process group of a command. It includes all descendants that did not move to another group.
struct Group(Option<Pid>);

impl Group {
    fn signal(&self, signal: Signal) {
        if let Some(group) = self.0 {
            // The error can be ignored, because it means that the group has no processes left to signal.
            let _gone = kill_process_group(group, signal);
        }
    }

    fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.0 = None;
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.kill();
    }
}
