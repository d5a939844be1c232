//! `netctl completion`

use clap_complete::env::Shells;
use model::{ApiError, Code};

use crate::Run;

/// The shell sets this variable to request completions.
pub(crate) const ASKED: &str = "NETCTL_COMPLETE";

/// Prints the script that registers completion with a shell.
pub(crate) fn script(shell: clap_complete::Shell) -> Run {
    let fault = |why: String| ApiError::new(Code::Internal, why, "");
    let shells = Shells::builtins();
    let shell = shells
        .completer(&shell.to_string())
        .ok_or_else(|| fault(format!("there is no completion for {shell}")))?;
    shell
        .write_registration(ASKED, "netctl", "netctl", "netctl", &mut std::io::stdout())
        .map_err(|e| fault(format!("cannot print: {e}")))
}
