//! Runs netd-run's own executable as the init process of a task with `--init` or `--tty`.
//!
//! That process, not the daemon, holds the task's terminal. So the terminal survives a restart of the daemon.

use std::{
    io,
    os::unix::process::ExitStatusExt,
    process::{Command, ExitCode},
};

use model::api::Assignment;

/// This path works after an upgrade has replaced the file, and for users who cannot reach its directory.
const THIS_PROGRAM: &str = "/proc/self/exe";
/// The first argument of an init process, without and with a terminal.
const INIT: &str = "task-init";
const TERMINAL: &str = "task-terminal";

/// Exit statuses of a shell (POSIX, Shell Command Language 2.8.2).
const NOT_EXECUTABLE: i32 = 126;
const NOT_FOUND: i32 = 127;
const SIGNAL_STATUS_BASE: i32 = 128;

/// Returns the task's command line, behind the init process if it needs one.
pub(super) fn command(task: &Assignment) -> impl Iterator<Item = &str> {
    let role = if task.run.tty { TERMINAL } else { INIT };
    let init = (task.run.init || task.run.tty).then_some([THIS_PROGRAM, role]);
    init.into_iter()
        .flatten()
        .chain(task.command.iter().map(String::as_str))
}

/// Runs the task's command to its end, if this process was started as an init. Otherwise returns `None`.
pub(crate) fn run_as_init() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let role = args.next().filter(|role| role == INIT || role == TERMINAL)?;
    let program = args.next()?;
    let mut command = Command::new(&program);
    command.args(args);

    let code = match kernel::isolation::init::run(command, role == TERMINAL) {
        Ok(status) => status
            .code()
            .unwrap_or(SIGNAL_STATUS_BASE + status.signal().unwrap_or_default()),
        Err(e) => {
            let message = format!("netd-run: cannot run {}: {e}", program.display());
            eprintln!("{}", netd_util::escape::line(&message));
            if e.kind() == io::ErrorKind::NotFound {
                NOT_FOUND
            } else {
                NOT_EXECUTABLE
            }
        }
    };
    Some(ExitCode::from(code as u8))
}
