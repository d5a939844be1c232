//! Signs of life from netd-run.
//!
//! A heartbeat file tells the local netd that netd-run works, and whether Docker answers. While netd is down, a
//! [`Witness`] tells other nodes in its place which of this node's tasks still run.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use kernel::netns::Process;
use netd_liveness::witness::{
    Witness,
    pulse::{self, RunnerPulse},
    wire::{self, Answer},
};
use netd_support::sync::watch;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    docker::{Docker, DockerError, Method, with_timeout},
    record::{RecordStore, TaskRecord},
};

const PING_INTERVAL: Duration = Duration::from_secs(3);
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Docker counts as silent after this many failed pings in a row, which outlast a restart of dockerd.
const MAX_FAILED_PINGS: u32 = 3;

pub(crate) struct Vitals {
    folder: PathBuf,
    witness: Option<Witness>,
    tasks: JoinSet<()>,
}

impl Vitals {
    pub(crate) fn start(netd_socket: &Path, store: RecordStore, docker: Docker) -> Vitals {
        let folder = netd_socket.with_file_name("");
        let witness = Witness::start(&folder, move || describe_tasks(&store))
            .inspect_err(|e| tracing::warn!("cannot answer other nodes while netd is down: {e}"))
            .ok();

        let is_engine_silent = watch::Sender::new(false);
        let mut tasks = JoinSet::new();
        tasks.spawn(netd_support::sync::boxed(write_heartbeats(
            folder.clone(),
            witness.is_some(),
            is_engine_silent.subscribe(),
        )));
        tasks.spawn(netd_support::sync::boxed(ping_docker(docker, is_engine_silent)));
        Vitals { folder, witness, tasks }
    }

    /// Ends the heartbeat, and waits as long as the witness needs to announce its end.
    pub(crate) async fn stop(mut self) {
        self.tasks.shutdown().await;
        pulse::end::<RunnerPulse>(&self.folder);
        sleep(self.witness.as_ref().map_or(Duration::ZERO, Witness::announce_shutdown)).await;
    }
}

async fn write_heartbeats(folder: PathBuf, is_witness: bool, is_engine_silent: watch::Receiver<bool>) {
    for count in 0.. {
        let pulse = RunnerPulse {
            pid: std::process::id(),
            is_witness,
            is_engine_silent: *is_engine_silent.borrow(),
        };
        // The directory is missing until netd creates it. Without a heartbeat, netd merely does not tell other
        // nodes to rely on the witness.
        if let Err(e) = pulse::beat(&folder, count, &pulse) {
            tracing::trace!("no pulse in {}: {e}", folder.display());
        }
        sleep(pulse::INTERVAL).await;
    }
}

async fn ping_docker(docker: Docker, is_silent: watch::Sender<bool>) {
    // `None` until the first answer: Docker may be absent, or take long to boot.
    let mut failures: Option<u32> = None;
    loop {
        let next = Instant::now() + PING_INTERVAL;
        failures = match with_timeout(PING_TIMEOUT, docker.stream(Method::GET, "/_ping", &[])).await {
            Err(DockerError::Unreachable(_)) => failures.map(|count| count.saturating_add(1)),
            _ => Some(0),
        };
        is_silent.send_replace(failures.is_some_and(|count| count >= MAX_FAILED_PINGS));
        sleep_until(next).await;
    }
}

/// Builds the witness's answer from the records. A task that cannot be examined counts as running.
fn describe_tasks(store: &RecordStore) -> Answer {
    let Ok(records) = store.load() else {
        return Answer {
            has_tasks: true,
            ..Answer::default()
        };
    };

    let (running, ended): (Vec<_>, Vec<_>) = records.iter().partition(|record| is_running(record));
    Answer {
        // An ended task counts too, while its result waits for netd.
        has_tasks: !running.is_empty() || ended.iter().any(|record| record.done.is_some()),
        is_last: false,
        ended: ended.iter().map(|record| wire::digest(&record.order.task.id)).collect(),
    }
}

fn is_running(record: &TaskRecord) -> bool {
    let Some(identity) = &record.process else {
        return false;
    };
    match Process::find(identity.pid, identity.start) {
        Ok(process) => process.is_some_and(|process| !process.is_stopped()),
        Err(_) => true,
    }
}
