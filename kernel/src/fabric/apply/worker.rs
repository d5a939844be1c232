//! Sends the steps of one namespace in chains, and gives each step its result.

use std::path::Path;

use nix::errno::Errno;
use overlay::{Ns, OverlayStep};

use super::{
    broken::{Broken, is_removal},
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

pub(super) type StepOutcome = Vec<Result<(), StepError>>;

pub(super) fn in_namespace(group: &[OverlayStep], broken: &mut Broken) -> StepOutcome {
    match Rtnl::open() {
        Ok(rtnl) => {
            let mut hand = NamespaceWorker {
                socket: StepSocket::new(rtnl),
                sysctls: Sysctls::default(),
                pending: Vec::new(),
                requests: Vec::new(),
                results: Vec::new(),
            };
            hand.results.resize_with(group.len(), || None);
            let mut at = 0;
            for run in group.chunk_by(|a, b| is_removal(a) == is_removal(b)) {
                if run.len() > 1 && run.iter().all(is_removal) {
                    hand.flush(group, broken);
                    hand.delete_links(at, run, broken);
                } else {
                    run.iter()
                        .enumerate()
                        .for_each(|(i, step)| hand.step(at + i, step, group, broken));
                }
                at += run.len();
            }
            hand.flush(group, broken);
            // Every step should have a result by now.
            let forgotten = || Err(StepError::Skipped("an earlier step".to_owned()));
            hand.results.into_iter().map(|r| r.unwrap_or_else(forgotten)).collect()
        }
        Err(e) => {
            let mut first = Some(e);
            let each = |_| {
                Err(first
                    .take()
                    .map_or_else(|| StepError::Skipped("an rtnetlink socket".to_owned()), StepError::Rtnl))
            };
            group.iter().map(each).collect()
        }
    }
}

/// Works on the steps of one namespace.
struct NamespaceWorker {
    socket: StepSocket,
    sysctls: Sysctls,
    /// Steps whose requests wait to be sent: index, and number of requests.
    pending: Vec<(usize, usize)>,
    requests: Vec<Request>,
    results: Vec<Option<Result<(), StepError>>>,
}

impl NamespaceWorker {
    fn settle(&mut self, i: usize, step: &OverlayStep, result: Result<(), StepError>, broken: &mut Broken) {
        if result.is_err() {
            broken.note(step);
        }
        if let Some(position) = self.results.get_mut(i) {
            *position = Some(result);
        }
    }

    fn step(&mut self, i: usize, step: &OverlayStep, group: &[OverlayStep], broken: &mut Broken) {
        if !self.waits(step) {
            // Later steps depend on this result.
            self.flush(group, broken);
        }
        if let Some(link) = broken.blocks(step) {
            return self.settle(i, step, Err(StepError::Skipped(link)), broken);
        }
        gro::disable_before(step);
        let result = match step {
            OverlayStep::SetSysctl { key, value, .. } => {
                self.sysctls.set(key, value).map(|_| None).map_err(StepError::from)
            }
            OverlayStep::SetFilter(filter) => ebpf_table::set(filter).map(|_| None).map_err(StepError::from),
            OverlayStep::RemoveFilter => ebpf_table::remove().map(|_| None).map_err(StepError::from),
            OverlayStep::CreateVeth {
                far: Ns::Sandbox(path) | Ns::Task(path),
                ..
            } => self.with_far(step, path, create_veth).map(|()| None),
            OverlayStep::CreateVxlan {
                socket_in: Some(origin),
                ..
            }
            | OverlayStep::CreateTunnel {
                socket_in: Some(origin),
                ..
            } => self.create_from(origin, step).map(|()| None),
            OverlayStep::CreateTunnel { sandbox, .. } => self.with_far(step, sandbox, create_tunnel).map(|()| None),
            OverlayStep::CreateSandbox { path, alias } => sandbox::create(path, alias).map(|()| None),
            OverlayStep::DeleteLink { name, .. } if overlay::names::is_task_veth(name) => {
                self.flush(group, broken);
                self.delete_veth(step, name).map(|()| None)
            }
            OverlayStep::RemoveSandbox { path } => netns::remove(path).map(|()| None).map_err(StepError::from),
            _ => self.socket.requests(step).map(Some),
        };
        match result {
            Ok(None) => self.settle(i, step, Ok(()), broken),
            Ok(Some(requests)) => {
                self.pending.push((i, requests.len()));
                self.requests.extend(requests);
            }
            Err(e) => self.settle(i, step, Err(e), broken),
        }
    }

    /// Sends requests that refer to another namespace immediately, while its descriptor is open.
    fn with_far(
        &mut self,
        step: &OverlayStep,
        path: &Path,
        requests: fn(&OverlayStep, &Netns) -> Vec<Request>,
    ) -> Result<(), StepError> {
        let netns = Netns::open(path)?;
        let results = self.socket.rtnl.execute(&requests(step, &netns))?;
        self.socket.forget_indices();
        verdict(step, results)
    }

    /// Creates a VXLAN device in `origin`, where its socket stays, and moves it to its place.
    fn create_from(&mut self, origin: &Path, step: &OverlayStep) -> Result<(), StepError> {
        let mut rtnl = Netns::open(origin)?.rtnl()?;
        if !sandbox::is_marked(&mut rtnl, overlay::names::WIREGUARD_ALIAS)? {
            return Err(StepError::Skipped(origin.display().to_string()));
        }
        let results = match step {
            OverlayStep::CreateTunnel { sandbox, .. } => rtnl.execute(&create_tunnel(step, &Netns::open(sandbox)?))?,
            _ => rtnl.execute(&create_encrypted_vxlan(step, &Netns::current()?))?,
        };
        self.socket.forget_indices();
        verdict(step, results)
    }

    /// Whether a step may be queued behind those that wait.
    fn waits(&self, step: &OverlayStep) -> bool {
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

    fn flush(&mut self, group: &[OverlayStep], broken: &mut Broken) {
        if self.requests.is_empty() {
            return;
        }
        let requests = std::mem::take(&mut self.requests);
        let pending = std::mem::take(&mut self.pending);
        match self.socket.rtnl.execute(&requests) {
            Ok(results) => {
                let mut results = results.into_iter();
                for (i, n) in pending {
                    let Some(step) = group.get(i) else { continue };
                    let of_step: Vec<_> = results.by_ref().take(n).collect();
                    self.settle(i, step, verdict(step, of_step), broken);
                }
            }
            // Without replies the outcome is unknown until the next observation.
            Err(e) => {
                let mut first = Some(StepError::from(e));
                for (i, _) in pending {
                    let Some(step) = group.get(i) else { continue };
                    let error = first
                        .take()
                        .unwrap_or_else(|| StepError::Skipped("an answer of the kernel".to_owned()));
                    self.settle(i, step, Err(error), broken);
                }
            }
        }
    }

    fn delete_veth(&mut self, step: &OverlayStep, name: &str) -> Result<(), StepError> {
        self.socket.forget_indices();
        verdict(step, veth_removal::delete(&mut self.socket.rtnl, name)?)
    }

    /// Removes devices in groups.
    fn delete_links(&mut self, at: usize, run: &[OverlayStep], broken: &mut Broken) {
        for (chunk, from) in run
            .chunks(request::DELETE_AT_ONCE)
            .zip((at..).step_by(request::DELETE_AT_ONCE))
        {
            let mut there = Vec::new();
            for (i, step) in (from..).zip(chunk) {
                match self.socket.index(step.link().unwrap_or_default()) {
                    Ok(index) => there.push((i, step, index)),
                    Err(StepError::NoLink(_)) => self.settle(i, step, Ok(()), broken),
                    Err(e) => self.settle(i, step, Err(e), broken),
                }
            }
            let indices: Vec<u32> = there.iter().map(|(_, _, index)| *index).collect();
            if indices.is_empty() {
                continue;
            }
            // The last result is the group's deletion, and applies to every step.
            let mut results = self
                .socket
                .rtnl
                .execute(&request::delete_links(&indices))
                .map_err(|e| e.to_string());
            let removal = results.as_mut().ok().and_then(Vec::pop).unwrap_or(Ok(()));
            for (n, (i, step, _)) in there.into_iter().enumerate() {
                let result = match &results {
                    Ok(each) => verdict(
                        step,
                        each.get(n).cloned().into_iter().chain([removal.clone()]).collect(),
                    ),
                    Err(e) => Err(StepError::Skipped(e.clone())),
                };
                self.settle(i, step, result, broken);
            }
            self.socket.forget_indices();
        }
    }
}

/// Combines the results of a step's requests. Deleting a missing object, or adding an existing rule or filter, counts
/// as success.
fn verdict(step: &OverlayStep, results: Vec<Result<(), Refusal>>) -> Result<(), StepError> {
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
        let harmless = removal && refusal.is_absent() || repeatable && refusal.errno == Errno::EEXIST;
        if !harmless {
            return Err(StepError::Refused(refusal));
        }
    }
    Ok(())
}
