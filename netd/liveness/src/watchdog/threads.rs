//! Reads the states of this process's threads from `/proc`.

use std::fs;

/// The states of proc_pid_stat(5) for a thread that runs or is runnable, and for one in an uninterruptible wait.
const RUNNING: char = 'R';
const UNINTERRUPTIBLE: char = 'D';

pub(crate) fn current_id() -> i32 {
    thread_local! {
        static ID: i32 = nix::unistd::gettid().as_raw();
    }
    ID.with(|id| *id)
}

pub(crate) fn is_running(thread: i32) -> bool {
    state(thread) == Some(RUNNING)
}

/// Whether a thread other than the caller's computes, or waits uninterruptibly.
pub(crate) fn is_any_other_busy() -> bool {
    let mut others = all_ids().filter(|thread| *thread != current_id());
    others.any(|thread| matches!(state(thread), Some(RUNNING | UNINTERRUPTIBLE)))
}

/// Lists each thread's id, name and state, and the kernel function in which it waits.
pub(crate) fn describe_all() -> String {
    let descriptions = all_ids().map(|thread| {
        let name = read(thread, "comm");
        let state = state(thread).unwrap_or('?');
        format!("{thread} {} {state} {}", name.trim(), read(thread, "wchan"))
    });
    Vec::from_iter(descriptions).join(", ")
}

fn all_ids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn state(thread: i32) -> Option<char> {
    // The state follows the name, which is in parentheses and may contain any character.
    read(thread, "stat").rsplit_once(") ")?.1.chars().next()
}

/// Returns an empty text if the thread has ended.
fn read(thread: i32, file: &str) -> String {
    fs::read_to_string(format!("/proc/self/task/{thread}/{file}")).unwrap_or_default()
}
