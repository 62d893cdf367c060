//! Asks for confirmation before a command does something that cannot be undone.

use std::io::{self, IsTerminal, Write};

use tenure_document::text::printable_lines;

use super::failure::Failure;

/// The option that skips the question.
#[derive(clap::Args)]
pub(super) struct Confirm {
    /// Do not ask for confirmation. The command asks only when it runs on a terminal.
    #[arg(long, short = 'y')]
    yes: bool,
}

impl Confirm {
    /// Returns whether [`Confirm::ask`] will ask. A script is never asked, so that it cannot block.
    pub(super) fn will_ask(&self) -> bool {
        !self.yes && io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    /// Asks a yes-or-no question on the terminal.
    ///
    /// # Errors
    /// Fails unless the user enters `y` or `yes`.
    pub(super) fn ask(&self, question: &str) -> Result<(), Failure> {
        if !self.will_ask() {
            return Ok(());
        }
        write!(io::stderr(), "{} [y/N] ", printable_lines(question))?;
        let mut reply = String::new();
        io::stdin().read_line(&mut reply)?;
        match reply.trim().to_ascii_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Failure::failed("cancelled; nothing was changed")),
        }
    }
}
