//! Ends the program at a panic in any thread or task, so that systemd restarts it.
//!
//! tokio and `std::thread` catch a panic, and the program would go on without that part while it looks healthy.

use std::backtrace::{Backtrace, BacktraceStatus};

/// The status with which Rust exits after a panic in `main`.
const EXIT_STATUS: i32 = 101;

/// Installs a hook that prints each panic and exits the process.
///
/// `except` names the threads that catch their panics and recover. Their panics are only printed.
pub fn exit_on_panic(except: &'static [&'static str]) {
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("without a name");

        // Bypass tracing, whose locks this thread may hold.
        crate::startup::log::fatal(&format!("thread {name} {panic}"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            crate::startup::log::fatal(&backtrace.to_string());
        }

        if !except.contains(&name) {
            std::process::exit(EXIT_STATUS);
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command, thread};

    use super::*;

    /// Runs itself as the program, with the name of the thread that panics in this variable.
    #[test]
    fn a_panic_that_nobody_joins_ends_the_program() {
        const THREAD: &str = "NETD_TEST_PANIC_IN";
        if let Ok(name) = env::var(THREAD) {
            exit_on_panic(&["recovers"]);
            let _ = thread::Builder::new()
                .name(name)
                .spawn(|| panic!("planted"))
                .unwrap()
                .join();
            return;
        }
        for (name, status) in [("worker", EXIT_STATUS), ("recovers", 0)] {
            let mut program = Command::new(env::current_exe().unwrap());
            let ended = program
                .args(["--nocapture", "nobody_joins"])
                .env(THREAD, name)
                .output()
                .unwrap();
            let said = String::from_utf8_lossy(&ended.stderr);
            assert_eq!(ended.status.code(), Some(status), "{said}");
            assert!(
                said.contains(&format!("thread {name} panicked at")) && said.contains("planted"),
                "{said}"
            );
        }
    }
}
