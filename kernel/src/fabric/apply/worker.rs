//! Executes the steps of an overlay plan that belong to one namespace, and gives each step its result.
//!
//! Plain rtnetlink steps are queued and sent together. Other steps, such as sysctls or devices that span
//! two namespaces, flush the queue and run at once.

use std::path::Path;

use nix::errno::Errno;
use overlay::{Ns, OverlayStep};

use super::{
    broken::{Broken, deletes_link},
    devices::{create_encrypted_vxlan, create_tunnel, create_veth},
    gro,
    requests::StepSocket,
    veth_removal,
};
use crate::{
    fabric::{StepError, sandbox},
    firewall::ebpf_table,
    netlink::{Refusal, Request},
    netns::{self, Netns},
    rtnl::{Rtnl, request},
    sysctl::Sysctls,
};

/// One result for each step, in the steps' order.
pub(super) type StepOutcome = Vec<Result<(), StepError>>;

/// Executes `group` in the calling thread's namespace.
pub(super) fn apply_steps(group: &[OverlayStep], broken: &mut Broken) -> StepOutcome {
    let rtnl = match Rtnl::open() {
        Ok(rtnl) => rtnl,
        Err(e) => return fail_all(group.len(), StepError::Rtnl(e), "an rtnetlink socket"),
    };
    let mut worker = NamespaceWorker {
        socket: StepSocket::new(rtnl),
        sysctls: Sysctls::default(),
        pending: Vec::new(),
        requests: Vec::new(),
        results: Vec::new(),
    };
    worker.results.resize_with(group.len(), || None);

    // Consecutive deletions of devices share a request. All other steps are taken one by one.
    let mut start = 0;
    for run in group.chunk_by(|a, b| deletes_link(a) == deletes_link(b)) {
        if run.len() > 1 && run.iter().all(deletes_link) {
            worker.flush(group, broken);
            worker.delete_links(start, run, broken);
        } else {
            for (position, step) in (start..).zip(run) {
                worker.apply_step(position, step, group, broken);
            }
        }
        start += run.len();
    }
    worker.flush(group, broken);

    // Every step should have a result by now.
    let skipped = || Err(StepError::Skipped("an earlier step".to_owned()));
    worker
        .results
        .into_iter()
        .map(|result| result.unwrap_or_else(skipped))
        .collect()
}

/// Fails `count` steps for one cause. The first reports `error`, and the others are skipped for lack of
/// `missing`.
pub(super) fn fail_all(count: usize, error: StepError, missing: &str) -> StepOutcome {
    let mut results = vec![Err(error)];
    results.resize_with(count, || Err(StepError::Skipped(missing.to_owned())));
    results
}

/// Works on the steps of one namespace.
struct NamespaceWorker {
    socket: StepSocket,
    sysctls: Sysctls,
    /// The steps whose requests wait in `requests`, in the same order.
    pending: Vec<QueuedStep>,
    requests: Vec<Request>,
    /// One slot for each step of the group; `None` until the step has ended.
    results: Vec<Option<Result<(), StepError>>>,
}

struct QueuedStep {
    /// The step's index in its group.
    position: usize,
    request_count: usize,
}

impl NamespaceWorker {
    fn record_result(
        &mut self,
        position: usize,
        step: &OverlayStep,
        result: Result<(), StepError>,
        broken: &mut Broken,
    ) {
        if result.is_err() {
            broken.record_failure(step);
        }
        if let Some(slot) = self.results.get_mut(position) {
            *slot = Some(result);
        }
    }

    /// Executes or queues `step`, which is at `position` in `group`.
    fn apply_step(&mut self, position: usize, step: &OverlayStep, group: &[OverlayStep], broken: &mut Broken) {
        if !Self::can_queue(step) {
            // The step runs at once, and must not overtake the queued ones.
            self.flush(group, broken);
        }
        if self.awaits_filters(step, group) {
            // The kernel goes on after a refusal, so in one batch the device would come up without its filter.
            self.flush(group, broken);
        }
        if let Some(link) = broken.failed_dependency(step) {
            return self.record_result(position, step, Err(StepError::Skipped(link)), broken);
        }

        gro::disable_before(step);
        let result = match step {
            OverlayStep::SetSysctl { key, value, .. } => {
                self.sysctls.set(key, value).map(drop).map_err(StepError::from)
            }
            OverlayStep::SetFilter(filter) => ebpf_table::set(filter).map(drop).map_err(StepError::from),
            OverlayStep::RemoveFilter => ebpf_table::remove().map(drop).map_err(StepError::from),
            OverlayStep::CreateVeth {
                far: Ns::Sandbox(path) | Ns::Task(path),
                ..
            } => self.execute_with_namespace(step, path, create_veth),
            // Only the host has a veth to itself.
            OverlayStep::CreateVeth { far: Ns::Host, .. } => {
                self.execute_with_namespace(step, Path::new("/proc/thread-self/ns/net"), create_veth)
            }
            OverlayStep::CreateVxlan {
                socket_in: Some(origin),
                ..
            }
            | OverlayStep::CreateTunnel {
                socket_in: Some(origin),
                ..
            } => self.create_from(origin, step),
            OverlayStep::CreateTunnel { sandbox, .. } => self.execute_with_namespace(step, sandbox, create_tunnel),
            OverlayStep::CreateSandbox { path, alias } => sandbox::create(path, alias),
            OverlayStep::DeleteLink { name, .. } if overlay::names::is_task_veth(name) => {
                self.flush(group, broken);
                self.delete_veth(step, name)
            }
            OverlayStep::RemoveSandbox { path } => netns::remove(path).map_err(StepError::from),
            _ => match self.socket.requests(step) {
                Ok(requests) => {
                    self.pending.push(QueuedStep {
                        position,
                        request_count: requests.len(),
                    });
                    self.requests.extend(requests);
                    return;
                }
                Err(e) => Err(e),
            },
        };
        self.record_result(position, step, result, broken);
    }

    /// Sends requests that refer to another namespace immediately, while its descriptor is open.
    fn execute_with_namespace(
        &mut self,
        step: &OverlayStep,
        path: &Path,
        requests: fn(&OverlayStep, &Netns) -> Vec<Request>,
    ) -> Result<(), StepError> {
        let netns = Netns::open(path)?;
        let results = self.socket.rtnl.execute(&requests(step, &netns))?;
        self.socket.forget_indices();
        combine_results(step, results)
    }

    /// Creates a VXLAN device in `origin`, where its socket stays, and moves it to its place.
    fn create_from(&mut self, origin: &Path, step: &OverlayStep) -> Result<(), StepError> {
        let mut rtnl = Netns::open(origin)?.rtnl()?;
        // Without netd's mark, `origin` is not the namespace of its WireGuard device.
        if !sandbox::is_marked(&mut rtnl, overlay::names::WIREGUARD_ALIAS)? {
            return Err(StepError::Skipped(origin.display().to_string()));
        }
        let results = match step {
            OverlayStep::CreateTunnel { sandbox, .. } => rtnl.execute(&create_tunnel(step, &Netns::open(sandbox)?))?,
            _ => rtnl.execute(&create_encrypted_vxlan(step, &Netns::current()?))?,
        };
        self.socket.forget_indices();
        combine_results(step, results)
    }

    /// Whether `step` brings a device up while the result of a queued filter is unknown.
    fn awaits_filters(&self, step: &OverlayStep, group: &[OverlayStep]) -> bool {
        let mut queued = self.pending.iter().filter_map(|queued| group.get(queued.position));
        matches!(step, OverlayStep::ChangeLink { change, .. } if change.up)
            && queued.any(|step| matches!(step, OverlayStep::AddClsact { .. } | OverlayStep::AddClassifier { .. }))
    }

    /// Whether a step may be queued behind those that wait.
    fn can_queue(step: &OverlayStep) -> bool {
        !matches!(
            step,
            OverlayStep::SetSysctl { .. }
                | OverlayStep::SetFilter(_)
                | OverlayStep::RemoveFilter
                | OverlayStep::CreateVeth { .. }
                | OverlayStep::CreateVxlan { socket_in: Some(_), .. }
                | OverlayStep::CreateTunnel { .. }
                | OverlayStep::CreateSandbox { .. }
                | OverlayStep::RemoveSandbox { .. }
        )
    }

    /// Sends the queued requests, and records the results of their steps.
    fn flush(&mut self, group: &[OverlayStep], broken: &mut Broken) {
        if self.requests.is_empty() {
            return;
        }

        let requests = std::mem::take(&mut self.requests);
        let pending = std::mem::take(&mut self.pending);
        match self.socket.rtnl.execute(&requests) {
            Ok(results) => {
                let mut results = results.into_iter();
                for QueuedStep {
                    position,
                    request_count,
                } in pending
                {
                    let Some(step) = group.get(position) else { continue };
                    let replies: Vec<_> = results.by_ref().take(request_count).collect();
                    self.record_result(position, step, combine_results(step, replies), broken);
                }
            }
            // Without replies the outcome is unknown until the next observation.
            Err(e) => {
                let results = fail_all(pending.len(), e.into(), "an answer of the kernel");
                for (QueuedStep { position, .. }, result) in pending.into_iter().zip(results) {
                    let Some(step) = group.get(position) else { continue };
                    self.record_result(position, step, result, broken);
                }
            }
        }
    }

    fn delete_veth(&mut self, step: &OverlayStep, name: &str) -> Result<(), StepError> {
        self.socket.forget_indices();
        combine_results(step, veth_removal::delete(&mut self.socket.rtnl, name)?)
    }

    /// Deletes the devices of `run`, many with one request. `start` is the position of its first step.
    fn delete_links(&mut self, mut start: usize, run: &[OverlayStep], broken: &mut Broken) {
        for chunk in run.chunks(request::DELETE_AT_ONCE) {
            self.delete_link_group(start, chunk, broken);
            start += chunk.len();
        }
    }

    fn delete_link_group(&mut self, start: usize, steps: &[OverlayStep], broken: &mut Broken) {
        let mut existing = Vec::new();
        let mut indices = Vec::new();
        for (position, step) in (start..).zip(steps) {
            match self.socket.index(step.link().unwrap_or_default()) {
                Ok(index) => {
                    existing.push((position, step));
                    indices.push(index);
                }
                // The device is gone already.
                Err(StepError::NoLink(_)) => self.record_result(position, step, Ok(()), broken),
                Err(e) => self.record_result(position, step, Err(e), broken),
            }
        }
        if indices.is_empty() {
            return;
        }

        match self.socket.rtnl.execute(&request::delete_links(&indices)) {
            Ok(mut replies) => {
                // Each device has one reply. The last reply is the group's deletion, and applies to every step.
                let deletion = replies.pop().unwrap_or(Ok(()));
                let mut replies = replies.into_iter();
                for (position, step) in existing {
                    let own_reply = replies.next().unwrap_or(Ok(()));
                    let result = combine_results(step, vec![own_reply, deletion.clone()]);
                    self.record_result(position, step, result, broken);
                }
            }
            Err(e) => {
                for (position, step) in existing {
                    self.record_result(position, step, Err(StepError::Skipped(e.to_string())), broken);
                }
            }
        }
        self.socket.forget_indices();
    }
}

/// Combines the results of a step's requests. Deleting a missing object, or adding an existing rule or filter, counts
/// as success.
fn combine_results(step: &OverlayStep, results: Vec<Result<(), Refusal>>) -> Result<(), StepError> {
    let removal = matches!(
        step,
        OverlayStep::DeleteLink { .. }
            | OverlayStep::DeleteAddress { .. }
            | OverlayStep::DeleteNeighbour { .. }
            | OverlayStep::DeleteFdb { .. }
            | OverlayStep::DeleteClassifier { .. }
            | OverlayStep::DeleteStray(_)
            | OverlayStep::DeleteRoute { .. }
            | OverlayStep::DeleteRule { .. }
    );
    let repeatable = matches!(
        step,
        OverlayStep::AddRule { .. } | OverlayStep::AddClsact { .. } | OverlayStep::AddClassifier { .. }
    );
    for refusal in results.into_iter().filter_map(Result::err) {
        let harmless = (removal && refusal.is_absent()) || (repeatable && refusal.errno == Errno::EEXIST);
        if !harmless {
            return Err(StepError::Refused(refusal));
        }
    }
    Ok(())
}
