//! Command failures, with their messages and exit codes.

use std::{
    fmt::Display,
    io::{self, Write},
    process::ExitCode,
};

use owo_colors::OwoColorize;
use serde_json::json;
use tenure_api::problem::Problem;
use tenure_document::{
    load::DocumentError,
    text::{printable_json, printable_lines},
};

use super::format::Format;

/// The reason why a command failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// A general error (exit code 1).
    Failed(String),
    /// The arguments are invalid (exit code 2).
    Usage(String),
    /// The flow, node or other object does not exist (exit code 3).
    NotFound(String),
    /// The request conflicts with the cluster's current state (exit code 4).
    Conflict(String),
    /// The cluster is unreachable or does not accept writes (exit code 5).
    Unavailable(String),
    /// The documents contain errors (exit code 1).
    Documents(Vec<DocumentError>),
    /// The reader of standard output has closed the pipe (exit code 0).
    BrokenPipe,
    /// The errors have already been printed, and only this exit code remains to be returned.
    Reported(u8),
}

impl Failure {
    pub(super) fn failed(message: impl Into<String>) -> Failure {
        Failure::Failed(message.into())
    }

    /// Returns the failure for files that contain no flow documents.
    pub(super) fn no_document(files: &[String]) -> Failure {
        Failure::Failed(format!("no flow documents found in {}", files.join(", ")))
    }

    /// Prints the error and returns the exit code.
    pub(super) fn report(self, format: Format) -> ExitCode {
        ExitCode::from(self.print(format))
    }

    /// Prints the error to standard error, and returns the exit code as a number.
    fn print(self, format: Format) -> u8 {
        let code = self.code();
        match (self, format) {
            (Failure::BrokenPipe | Failure::Reported(_), _) => (),
            (Failure::Documents(mistakes), Format::Table) => documents(&mistakes),
            (Failure::Documents(mistakes), Format::Json | Format::Ndjson) => {
                let mistakes: Vec<String> = mistakes.iter().map(ToString::to_string).collect();
                let message = "the documents contain errors; nothing was changed";
                line(printable_json(
                    &json!({ "error": { "message": message, "exit_code": code, "mistakes": mistakes } }).to_string(),
                ));
            }
            (
                Failure::Failed(m)
                | Failure::Usage(m)
                | Failure::NotFound(m)
                | Failure::Conflict(m)
                | Failure::Unavailable(m),
                format,
            ) => match format {
                Format::Table => error(&m),
                Format::Json | Format::Ndjson => {
                    line(printable_json(&json!({ "error": { "message": m, "exit_code": code } }).to_string()));
                }
            },
        }
        code
    }

    fn about(self, what: &str) -> Failure {
        // Add the object's name only if the message does not already start with it.
        let prefixed = |message: String| if message.starts_with(what) { message } else { format!("{what}: {message}") };
        match self {
            Failure::Failed(m) => Failure::Failed(prefixed(m)),
            Failure::Usage(m) => Failure::Usage(prefixed(m)),
            Failure::NotFound(m) => Failure::NotFound(prefixed(m)),
            Failure::Conflict(m) => Failure::Conflict(prefixed(m)),
            Failure::Unavailable(m) => Failure::Unavailable(prefixed(m)),
            other @ (Failure::Documents(_) | Failure::BrokenPipe | Failure::Reported(_)) => other,
        }
    }

    fn code(&self) -> u8 {
        match self {
            Failure::BrokenPipe => 0,
            Failure::Failed(_) | Failure::Documents(_) => 1,
            Failure::Usage(_) => 2,
            Failure::NotFound(_) => 3,
            Failure::Conflict(_) => 4,
            Failure::Unavailable(_) => 5,
            Failure::Reported(code) => *code,
        }
    }
}

/// Collects the failures of a command that continues after an error. Each failure is printed immediately, and the
/// highest exit code is kept.
pub(super) struct Failures {
    format: Format,
    worst: Option<u8>,
}

impl Failures {
    /// Creates an empty collection that prints failures in `format`.
    pub(super) fn new(format: Format) -> Failures {
        Failures { format, worst: None }
    }

    /// Prints and records a failure, so that the command can continue. `what` names the object that failed, and is put
    /// in front of the message.
    ///
    /// # Errors
    /// Returns `failure` if it means that standard output is closed, because the command should then stop.
    pub(super) fn note(&mut self, what: &str, failure: Failure) -> Result<(), Failure> {
        if let Failure::BrokenPipe = failure {
            return Err(failure);
        }
        // Higher exit codes are more severe: not found, then conflict, then cluster unavailable.
        self.worst = self.worst.max(Some(failure.about(what).print(self.format)));
        Ok(())
    }

    /// Returns the overall result of the command.
    ///
    /// # Errors
    /// Returns the highest exit code if any failure was recorded.
    pub(super) fn end(self) -> Result<(), Failure> {
        self.worst.map_or(Ok(()), |code| Err(Failure::Reported(code)))
    }
}

/// Prints an error message to standard error.
pub(super) fn error(message: &str) {
    line(format_args!("{} {}", "error:".red().bold(), printable_lines(message)));
}

/// Prints a line to standard error. Write errors are ignored, so that the exit code is right even if the stream is
/// closed.
fn line(text: impl Display) {
    let _ignored = writeln!(anstream::stderr(), "{text}");
}

/// Prints a note. It goes to standard error, so that it does not disturb programs that parse standard output.
pub(super) fn note(message: &str) {
    line(format_args!("{} {}", "note:".bold(), printable_lines(message)));
}

/// Prints a warning to standard error.
pub(super) fn warning(message: &str) {
    line(format_args!("{} {}", "warning:".yellow().bold(), printable_lines(message)));
}

fn documents(mistakes: &[DocumentError]) {
    let terminal = io::IsTerminal::is_terminal(&io::stderr());
    for mistake in mistakes {
        line(printable_lines(&mistake.to_string()));
        if terminal && let Some(snippet) = mistake.snippet() {
            line(printable_lines(&snippet).dimmed());
        }
    }
    let documents = if mistakes.len() == 1 { "error" } else { "errors" };
    error(&format!("{} {documents} in the documents; nothing was changed", mistakes.len()));
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::BrokenPipe,
            _ => Failure::Failed(error.to_string()),
        }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Failure {
        let mut message = format!("{} ({})", problem.detail, problem.code);
        if problem.mistakes.len() > 1 {
            message.extend(problem.mistakes.iter().map(|m| format!("\n  {m}")));
        }
        if problem.changed != tenure_api::problem::NOTHING_CHANGED {
            message.push_str(&format!("\n  {}", problem.changed));
        }
        if let Some(hint) = &problem.hint {
            message.push_str(&format!("\n  {hint}"));
        }
        match (problem.status, problem.code.as_str()) {
            (404, _) => Failure::NotFound(message),
            (409 | 412, _) => Failure::Conflict(message),
            (_, "bad_name" | "bad_query") => Failure::Usage(message),
            (503, _) | (_, "outcome_unknown") => Failure::Unavailable(message),
            _ => Failure::Failed(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::*;

    #[test]
    fn a_command_with_several_failures_exits_with_the_most_severe_code() {
        let mut failures = Failures::new(Format::Table);
        for failure in [Failure::Conflict("b".into()), Failure::NotFound("a".into()), Failure::failed("c")] {
            failures.note("x", failure).unwrap();
        }
        assert_eq!(failures.end().unwrap_err().code(), 4);
        assert!(Failures::new(Format::Table).end().is_ok());
        assert!(Failures::new(Format::Table).note("x", Failure::BrokenPipe).is_err());
    }

    #[test]
    fn the_exit_code_depends_on_the_kind_of_api_error() {
        for (status, name, code) in [
            (StatusCode::BAD_REQUEST, "bad_name", 2),
            (StatusCode::BAD_REQUEST, "bad_query", 2),
            (StatusCode::BAD_REQUEST, "not_utf8", 1),
            (StatusCode::NOT_FOUND, "flow_not_found", 3),
            (StatusCode::NOT_FOUND, "path_not_found", 3),
        ] {
            assert_eq!(Failure::from(Problem::new(status, name, "")).code(), code, "{name}");
        }
    }
}
