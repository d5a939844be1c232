//! Runs a client's command inside a running task, like `docker exec`.
//!
//! netd forwards the request to the runner's socket. [`container`] and [`process`] start the command for the two
//! kinds of task, and a [`Session`] connects it to the client.

mod container;
mod process;
mod session;

use kernel::netns::Process;
use model::{ApiError, Code, EndpointId, api::Exec};

use crate::{
    docker::Docker,
    record::{RecordStore, TaskRecord},
};

use session::Session;

/// Starts `exec` in `task`.
///
/// A command that cannot be executed is no error here: its session reports that as a shell would.
pub(crate) async fn start(
    store: &RecordStore,
    docker: &Docker,
    task: &EndpointId,
    mut exec: Exec,
) -> Result<Session, ApiError> {
    exec.check()?;
    let (record, leader) = find_running(store, task).ok_or_else(|| not_running(task))?;
    if exec.tty.is_some() && !record.order.task.env.contains_key("TERM") {
        exec.env.entry("TERM".to_owned()).or_insert_with(|| "xterm".to_owned());
    }

    let started = match &record.container {
        Some(container) => match container::start(docker, &container.name, &leader, &exec).await {
            Err(e) if e.has_status(404) => return Err(not_running(task)),
            started => started.map_err(|e| (e.to_string(), "on its node: systemctl status docker")),
        },
        None => netd_support::sync::spawn_blocking(move || process::start(record.order, &leader, &exec))
            .await
            .unwrap_or_else(|e| Err(e.into()))
            .map_err(|e| (e.to_string(), "on its node: journalctl -u netd-run")),
    };

    started.map_err(|(why, hint)| {
        ApiError::new(
            Code::Unavailable,
            format!("cannot run a command in {task}: {why}"),
            hint,
        )
    })
}

/// Returns the task's record and main process, or `None` if it does not run.
pub(crate) fn find_running(store: &RecordStore, task: &EndpointId) -> Option<(TaskRecord, Process)> {
    let record = store.get(task).ok()?;
    let leader = crate::process::find_main_process(Some(record.process.as_ref()?), &record.netns, task)?;
    Some((record, leader))
}

fn not_running(task: &EndpointId) -> ApiError {
    ApiError::new(
        Code::Conflict,
        format!("task {task} is not running"),
        format!("netctl task inspect {task}"),
    )
    .because("not_running")
    .about("task", task)
}
