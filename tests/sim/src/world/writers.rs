//! Drives [`cluster::fences`] with a model of the runner's leases, and checks that no slot has two writers.
//!
//! Leases and fences count the simulation's time, which never leaps: they rely on clocks that run at the same rate.

use std::{collections::BTreeMap, time::Duration};

use cluster::{
    fences::{self, FenceId},
    state::Command,
};
use model::{Intent, Name, NodeId};
use netd_raft::node::Input;

use super::{
    World,
    client::{LeaderTask, Purpose},
};
use crate::{
    event::{LeaseRequest, Packet},
    oracle::{Check, broken},
};

type Slot = (Name, u32);

/// A host's tasks that stop when cut off. A reboot loses all of it. Times are in µs.
#[derive(Default)]
pub(crate) struct WriterHost {
    /// Answers that the view has not reached yet: the time of the request, and the leader's revision.
    answers: Vec<(u64, u64)>,
    /// The time of the request that last renewed each slot's lease.
    renewed: BTreeMap<Slot, u64>,
    tasks: BTreeMap<Slot, Writer>,
    /// On a manager: the requests that wait for Raft to confirm its lead, by the id of the read.
    pub(super) confirming: BTreeMap<u64, LeaseRequest>,
}

/// A task that writes until its grace is over.
struct Writer {
    /// Unless its lease is renewed. The runner keeps this time even while the daemon stands still.
    ends_at: u64,
    grace: u64,
}

impl World {
    /// Asks each manager that believes it leads, so also a deposed one.
    fn ask_for_lease(&mut self, host: usize) {
        let request = LeaseRequest {
            host,
            boot: self.hosts[host].boot,
            asked_at: self.now,
        };
        for to in 0..self.hosts.len() {
            if self.hosts[to].manager.as_ref().is_some_and(|m| m.peer().is_leader()) {
                self.packet(host, to, Packet::AskLease(request));
            }
        }
    }

    pub(super) fn confirm_lead(&mut self, host: usize, request: LeaseRequest) {
        let h = &mut self.hosts[host];
        if h.manager.is_some() {
            h.next_read += 1;
            let id = h.next_read;
            h.writers.confirming.insert(id, request);
            self.input(host, Input::Read { id });
        }
    }

    pub(super) fn grant_lease(&mut self, host: usize, request: LeaseRequest) {
        if let Some(revision) = self.hosts[host].manager.as_ref().map(|m| m.read().intent().revision) {
            self.packet(host, request.host, Packet::Lease(request, revision));
        }
    }

    pub(super) fn on_lease(&mut self, request: LeaseRequest, revision: u64) {
        let h = &mut self.hosts[request.host];
        if h.boot == request.boot {
            h.writers.answers.push((request.asked_at, revision));
        }
    }

    pub(super) fn renew_leases(&mut self, host: usize, me: NodeId, view: &Intent) {
        let h = &mut self.hosts[host];
        let reached = h
            .writers
            .answers
            .extract_if(.., |(_, revision)| *revision <= view.revision);
        if let Some((asked_at, _)) = reached.max() {
            for (name, _, slot) in fences::leased_slots(view, me) {
                let renewed = h.writers.renewed.entry((name.clone(), slot)).or_default();
                *renewed = asked_at.max(*renewed);
            }
        }
        if h.rounds.is_multiple_of(2) && fences::leased_slots(view, me).next().is_some() {
            self.ask_for_lease(host);
        }
    }

    /// When a slot's lease ends, and its task's grace. `None`: the task needs no lease.
    fn lease(&self, host: usize, slot: &Slot) -> Option<(u64, u64)> {
        let h = &self.hosts[host];
        let spec = h.view.services.get(&slot.0)?.template(slot.1).0;
        let lasts = spec.stop_when_cut_off_ms? * 1000;
        Some((
            h.writers.renewed.get(slot).map_or(0, |at| at + lasts),
            spec.stop_grace_ms * 1000,
        ))
    }

    fn writes(&self, host: usize, slot: &Slot) -> bool {
        self.hosts[host]
            .writers
            .tasks
            .get(slot)
            .is_some_and(|task| task.ends_at > self.now)
    }

    pub(super) fn may_write(&self, host: usize, me: NodeId, slot: &Slot) -> bool {
        fences::conflicting_writer(&self.hosts[host].view, &slot.0, slot.1, me, self.writes(host, slot)).is_none()
            && self.lease(host, slot).is_none_or(|(until, _)| until > self.now)
    }

    /// Runs a task for each endpoint with a lease, stops the others, and lifts the fences of those that have ended.
    pub(super) fn run_writers(&mut self, host: usize, me: NodeId, view: &Intent) -> Check {
        for task in self.hosts[host].writers.tasks.values_mut() {
            task.ends_at = task.ends_at.min(self.now + task.grace);
        }
        let endpoints = self.hosts[host].kept.endpoints.keys();
        let leased =
            Vec::from_iter(endpoints.filter_map(|slot| self.lease(host, slot).map(|lease| (slot.clone(), lease))));
        for (slot, (until, grace)) in leased {
            if let Some(other) = (0..self.hosts.len()).find(|other| *other != host && self.writes(*other, &slot)) {
                return broken(
                    23,
                    format!("{}.{} writes on the hosts {other} and {host}", slot.0, slot.1),
                );
            }
            self.hosts[host].writers.tasks.insert(
                slot,
                Writer {
                    ends_at: until + grace,
                    grace,
                },
            );
        }
        if self.leader().is_some_and(|leader| self.connected(host, leader)) {
            let stopped = fences::liftable_fences(view, me, |name, slot| self.writes(host, &(name.clone(), slot)));
            self.lift(host, stopped);
        }
        Ok(())
    }

    pub(super) fn expire_fences(&mut self, host: usize, intent: &Intent) {
        let expired = self.hosts[host]
            .leader
            .fences
            .expired(Duration::from_micros(self.now), intent);
        self.expired_fences.extend(expired.iter().cloned());
        self.lift(host, expired);
    }

    fn lift(&mut self, host: usize, fences: Vec<FenceId>) {
        let client = LeaderTask::Fences.client(host);
        if self.clients[client].is_idle() {
            for fence in fences {
                self.order(client, Command::LiftFence(fence), Purpose::Other);
            }
        }
    }

    pub(super) fn fences_are_lifted(&self) -> Result<(), String> {
        let intent = self.oracle.state.intent();
        match intent
            .register()
            .writers
            .iter()
            .find(|(_, writers)| !writers.fences.is_empty())
        {
            Some((name, _)) => Err(format!("{name} still has a fence")),
            None => Ok(()),
        }
    }
}
