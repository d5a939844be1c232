//! netd-run as a task's init process, which also holds its terminal. So the terminal outlives the daemon.

use std::{
    io,
    os::unix::process::ExitStatusExt,
    process::{Command, ExitCode},
};

use model::api::Assignment;

/// Works after an upgrade has replaced the file, and for users who cannot reach its folder.
const THIS_PROGRAM: &str = "/proc/self/exe";
const INIT: &str = "task-init";
const TERMINAL: &str = "task-terminal";

/// The words that start a task.
pub(super) fn command(task: &Assignment) -> impl Iterator<Item = &str> {
    let role = if task.run.tty { TERMINAL } else { INIT };
    let init = (task.run.init || task.run.tty).then_some([THIS_PROGRAM, role]);
    init.into_iter()
        .flatten()
        .chain(task.command.iter().map(String::as_str))
}

/// Returns `None` unless this process was started as an init. Exit codes are those of a shell.
pub(crate) fn run_as_init() -> Option<ExitCode> {
    let mut words = std::env::args_os().skip(1);
    let role = words.next().filter(|role| role == INIT || role == TERMINAL)?;
    let program = words.next()?;
    let mut command = Command::new(&program);
    command.args(words);
    let code = match kernel::isolation::init::run(command, role == TERMINAL) {
        Ok(status) => status.code().unwrap_or(128 + status.signal().unwrap_or_default()),
        Err(e) => {
            eprintln!("netd-run: cannot run {}: {e}", program.display());
            if e.kind() == io::ErrorKind::NotFound { 127 } else { 126 }
        }
    };
    Some(ExitCode::from(code as u8))
}
