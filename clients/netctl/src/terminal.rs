//! The user's terminal: its size and raw mode for `netctl exec` and `top`, and the question before a plan is applied.

use std::io::{IsTerminal, stdin};

use console::Term;
use model::{ApiError, Code, api::TerminalSize};
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};

use crate::{CommandResult, output::stderr};

/// Asks the user to confirm the plan. Without a terminal, the answer is no.
pub(crate) fn confirm_plan() -> CommandResult {
    let mut answer = String::new();
    if stdin().is_terminal() {
        stderr("Apply this plan? [y/N] ");
        // An unreadable answer is a no.
        let _ = stdin().read_line(&mut answer);
    }
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(ApiError::new(
            Code::Invalid,
            "the plan was not confirmed, so nothing has changed",
            "--yes",
        )),
    }
}

/// Returns the terminal's size, or 24 rows by 80 columns if neither output stream is a terminal.
pub(crate) fn size() -> TerminalSize {
    let size = Term::stdout().size_checked().or_else(|| Term::stderr().size_checked());
    let (rows, columns) = size.unwrap_or((24, 80));
    TerminalSize { rows, columns }
}

/// Keeps the terminal in raw mode until dropped. Every key then arrives as input, including Ctrl-C.
pub(crate) struct RawMode(Termios);

impl RawMode {
    /// Switches to raw mode. Returns `None` if standard input is not a terminal.
    pub(crate) fn enter() -> Option<RawMode> {
        let saved = tcgetattr(stdin()).ok()?;
        let mut raw = saved.clone();
        cfmakeraw(&mut raw);
        tcsetattr(stdin(), SetArg::TCSANOW, &raw).ok()?;
        Some(RawMode(saved))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Fails only if the terminal is gone.
        let _ = tcsetattr(stdin(), SetArg::TCSANOW, &self.0);
    }
}
