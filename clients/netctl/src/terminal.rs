//! The size and the mode of the user's terminal.

use std::io::stdin;

use console::Term;
use model::api::TerminalSize;
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};

/// 24 by 80 if no output goes to a terminal.
pub(crate) fn size() -> TerminalSize {
    let size = Term::stdout().size_checked().or_else(|| Term::stderr().size_checked());
    let (rows, columns) = size.unwrap_or((24, 80));
    TerminalSize { rows, columns }
}

/// Passes every key on, Ctrl-C too. Restores the terminal when dropped.
pub(crate) struct RawMode(Termios);

impl RawMode {
    /// Returns `None` if standard input is no terminal.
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
