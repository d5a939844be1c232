//! Follows the access log of this node's HTTPS proxy.
//!
//! `caddy_log` reads the lines that Caddy writes inside its container. Each is counted, and appended to the node's
//! own `access_log`, which outlives the container. `probe` examines the routes that answer 502. The decisions are in
//! `netd_https::traffic`.
//!
//! Caddy writes to files, so it never waits for netd. With its writer for sockets, a hung netd would block the sites
//! over TCP, and a restart would lose lines over UDP. On standard output, dockerd and netd-run would each copy every
//! line, and requests would push Caddy's own messages out of the task's log.
//!
//! netd reads the files through `/proc/PID/root`, and holds their directory open, so it gets a task's last lines after
//! the container has gone. After a restart it reads them from their start, and skips the lines up to the newest
//! millisecond in its own log. With `https-access-log=off`, the time of an empty file serves as that limit. Caddy then
//! still writes lines, without their personal fields, because the counters come from them.

mod access_log;
mod caddy_log;
mod probe;
#[cfg(test)]
mod test_directory;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use model::{EndpointId, Intent, https::PROXY, problem::Cause};
use netd_https::{
    proxy,
    traffic::{LoggedRequest, NodeTraffic, targets_of},
};
use netd_lifecycle::{ClusterMember, Daemon, MemberLocal};
use netd_support::problems::record_result;
use netd_util::{IgnorePoison, clock::unix_ms};
use tokio::{task::block_in_place, time::sleep};

use self::{access_log::AccessLogFile, caddy_log::CaddyLog};
use crate::ApiState;

/// The pause between two reads. Caddy keeps some 40,000 lines, which is enough for 150,000 requests a second.
const READ_INTERVAL: Duration = Duration::from_millis(250);
const ERASE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// What this node knows about the requests of its proxy.
pub(crate) struct LocalTraffic {
    counters: Mutex<NodeTraffic>,
    pub(crate) log: AccessLogFile,
}

impl LocalTraffic {
    pub(crate) fn of(daemon: &Daemon, member: &ClusterMember) -> Arc<LocalTraffic> {
        static TRAFFIC: MemberLocal<LocalTraffic> = MemberLocal::new();
        TRAFFIC.get_or_init(member, || LocalTraffic {
            counters: Mutex::default(),
            log: AccessLogFile::new(&daemon.config.node.state_dir),
        })
    }

    pub(crate) fn counters(&self) -> MutexGuard<'_, NodeTraffic> {
        self.counters.lock().ignore_poison()
    }
}

/// Follows the proxy's tasks whenever this node has any, until the future is dropped.
pub async fn run_https_traffic(daemon: ApiState) {
    let daemon = &daemon;
    daemon
        .while_member(|member| async move {
            let traffic = LocalTraffic::of(daemon, &member);
            // Both run in one task, so no request is appended after the erasure.
            tokio::join!(follow_proxy(&member, &traffic), erase_log_when_off(&member, &traffic));
        })
        .await;
}

async fn follow_proxy(member: &ClusterMember, traffic: &LocalTraffic) {
    let mut intents = member.intent_changes();
    while intents
        .wait_for(|intent| !tasks_here(member, intent).is_empty())
        .await
        .is_ok()
    {
        tokio::select! {
            () = follow_tasks(member, traffic) => {}
            () = probe::run(member, traffic) => {}
        }
        *traffic.counters() = NodeTraffic::default();
    }
}

/// Deletes the stored requests whenever the log is turned off, even if the proxy has left this node long ago.
async fn erase_log_when_off(member: &ClusterMember, traffic: &LocalTraffic) {
    let mut intents = member.intent_changes();
    while intents.wait_for(|intent| is_log_off(intent)).await.is_ok() {
        let erased = block_in_place(|| traffic.log.erase());
        record_result(Cause::Https, "delete the access log of HTTPS", "netctl doctor", &erased);

        if erased.is_err() {
            sleep(ERASE_RETRY_DELAY).await;
        } else if intents.wait_for(|intent| !is_log_off(intent)).await.is_err() {
            return;
        }
    }
}

fn is_log_off(intent: &Intent) -> bool {
    intent.fields.cluster.access_log_off
}

/// Returns the proxy's tasks that the log has placed on this node. There are two during an update.
fn tasks_here(member: &ClusterMember, intent: &Intent) -> Vec<EndpointId> {
    let name = proxy::name();
    let placements = proxy::find(intent).and_then(|_| intent.placements.get(&name));
    let slots = placements.and_then(|by_node| by_node.get(&member.me));
    let slots = slots.into_iter().flat_map(|slots| slots.iter());
    slots.map(|slot| EndpointId::task(&name, slot)).collect()
}

/// Returns the process ids of the proxy's running tasks on this node.
fn running_pids(member: &ClusterMember) -> Vec<u32> {
    let tasks = tasks_here(member, &member.intent());
    tasks.iter().filter_map(|id| member.tasks().running_pid(id)).collect()
}

/// Reads the logs of the proxy's tasks. Returns when this node has none any more, and the last one is read to its end.
async fn follow_tasks(member: &ClusterMember, traffic: &LocalTraffic) {
    let stored_until_ms = if is_log_off(&member.intent()) {
        // Nothing says which of Caddy's lines an earlier run has counted.
        unix_ms()
    } else {
        block_in_place(|| traffic.log.newest_time_ms())
    };
    let mut collector = Collector {
        member,
        traffic,
        logs: BTreeMap::new(),
        stored_until_ms,
    };
    let mut revision = None;
    loop {
        let intent = member.intent();
        if revision.replace(intent.revision) != Some(intent.revision) {
            let targets = targets_of(&intent);
            traffic.counters().set_routes(targets, unix_ms());
        }

        // With `spawn_blocking`, a write could happen after a leaving node has wiped its state.
        let has_more = block_in_place(|| collector.read_once());
        if collector.logs.is_empty() && tasks_here(member, &intent).is_empty() {
            return;
        }
        if has_more {
            tokio::task::yield_now().await;
        } else {
            sleep(READ_INTERVAL).await;
        }
    }
}

struct Collector<'a> {
    member: &'a ClusterMember,
    traffic: &'a LocalTraffic,
    /// By process id. A log stays until its process has ended, since a replaced task still finishes its requests.
    logs: BTreeMap<u32, FollowedLog>,
    /// The time of the last request that an earlier run of netd has stored.
    stored_until_ms: u64,
}

struct FollowedLog {
    log: CaddyLog,
    /// Lines up to this time are skipped, until the first newer one appears.
    skip_until_ms: Option<u64>,
}

impl Collector<'_> {
    /// Reads a piece of each task's log. Returns whether more is there already.
    fn read_once(&mut self) -> bool {
        let mut outcome = self.open_new_logs();
        let mut has_more = false;

        for (pid, mut followed) in std::mem::take(&mut self.logs) {
            // A process that had ended before the read can add nothing after it.
            let had_ended = followed.log.has_ended();
            let mut is_at_end = true;
            match followed.log.read_lines() {
                Ok(Some(lines)) => {
                    is_at_end = false;
                    has_more |= followed.log.is_behind();
                    self.take_lines(&lines, &mut followed.skip_until_ms);
                }
                Ok(None) => {}
                Err(error) => outcome = Err(error),
            }
            if !(had_ended && is_at_end) {
                self.logs.insert(pid, followed);
            }
        }

        let work = format!("read the access log of {PROXY}");
        record_result(Cause::Https, &work, &format!("netctl service ps {PROXY}"), &outcome);
        has_more
    }

    fn open_new_logs(&mut self) -> io::Result<()> {
        for pid in running_pids(self.member) {
            if !self.logs.contains_key(&pid)
                && let Some(log) = CaddyLog::open(pid)?
            {
                tracing::debug!(pid, "following the access log of {PROXY}");
                let skip_until_ms = Some(self.stored_until_ms);
                self.logs.insert(pid, FollowedLog { log, skip_until_ms });
            }
        }
        Ok(())
    }

    /// Counts the requests in `lines`, and stores them unless the log is off.
    fn take_lines(&self, lines: &[u8], skip_until_ms: &mut Option<u64>) {
        let mut requests = Vec::new();
        for line in lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let parsed = LoggedRequest::parse(line);
            let Ok(mut request) = parsed else {
                let hint = "check that the cluster's setting https-image names Caddy 2.11";
                record_result(Cause::Https, &format!("parse the access log of {PROXY}"), hint, &parsed);
                continue;
            };
            if skip_until_ms.is_some_and(|until| request.record.at_ms <= until) {
                continue;
            }
            *skip_until_ms = None;
            request.record.hostname.clone_from(&self.member.hostname);
            requests.push(request);
        }

        let mut counters = self.traffic.counters();
        for request in &requests {
            counters.count(request);
        }
        drop(counters);

        // Caddy follows a change of the setting only with its next reload.
        let is_log_on = !is_log_off(&self.member.intent());
        requests.retain(|request| is_log_on && !request.is_anonymous());
        let written = self.traffic.log.append(requests.iter().map(|request| &request.record));
        record_result(Cause::Https, "write the access log of HTTPS", "df -h", &written);
    }
}
