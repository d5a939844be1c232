//! `netctl completion`: prints a script that makes the shell call netctl for completions.
//!
//! [`crate::tab_candidates`] answers those calls.

use clap_complete::env::Shells;
use model::{ApiError, Code};

use crate::CommandResult;

/// The shell sets this variable to request completions.
pub(crate) const COMPLETION_ENV: &str = "NETCTL_COMPLETE";

/// Prints the script that registers completion with a shell.
pub(crate) fn print_script(shell: clap_complete::Shell) -> CommandResult {
    let internal_error = |why: String| ApiError::new(Code::Internal, why, "");
    let shells = Shells::builtins();
    let shell = shells
        .completer(&shell.to_string())
        .ok_or_else(|| internal_error(format!("there is no completion for {shell}")))?;
    shell
        .write_registration(COMPLETION_ENV, "netctl", "netctl", "netctl", &mut std::io::stdout())
        .map_err(|e| internal_error(format!("cannot print: {e}")))
}
