//! Hands the result of a pass to the agent, to `netctl status` and to the log.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::view;
use model::{
    Intent, Shared,
    api::KernelWrites,
    problem::{Cause, Explain, Problem},
};
use netd_agent::datapath::Reconciled;
use netd_gossip::facts::Facts;
use netd_support::sync::watch;

use super::PassLoop;
use crate::outcome::PassOutcome;

impl PassLoop {
    /// Lets `netctl status` name a colliding address without waiting for the next pass.
    pub(super) fn publish_collisions(&mut self) {
        let intent = self.inputs.intent.borrow().clone();
        let mut problems = self.status.borrow().problems.clone();
        self.kernel
            .report_collisions(&self.inputs.config, &intent, Duration::ZERO, &mut problems);

        let peers = self.kernel.peers();
        self.status.send_if_modified(|status| {
            let has_changed = status.problems != problems || status.peers != *peers;
            if has_changed {
                let status = Arc::make_mut(status);
                status.problems = problems;
                status.peers.clone_from(peers);
            }
            has_changed
        });
    }

    pub(super) fn read_counters(&mut self) {
        match self.kernel.counters() {
            Ok(now) => {
                if let Ok(mut counters) = self.counters.lock() {
                    *counters = now;
                }
            }
            Err(e) => tracing::warn!("counters of the data path: {}", e.explain()),
        }
    }

    /// Records in the agent's table of endpoints which of them are attached, and their problems.
    fn update_endpoint_table(&mut self, before: &Reconciled, outcome: &PassOutcome) {
        let Ok(mut table) = self.inputs.endpoints.lock() else {
            return;
        };

        // An entry can be out of date only if it has changed, its attachment has, or it had or has a problem.
        let changed = self.unchanged_by_status.diff(&self.endpoints).map(|(id, ..)| id);
        let reattached = before.attached.diff(&outcome.attached).map(|(id, ..)| id);
        let due = changed
            .chain(reattached)
            .chain(before.impaired.keys())
            .chain(outcome.impaired.keys())
            .chain(before.endpoints.keys())
            .chain(outcome.endpoints.keys());

        let mut unchanged_by_status = self.endpoints.clone();
        for (id, endpoint) in due.filter_map(|id| self.endpoints.get_key_value(id)) {
            let attached = outcome.attached.contains_key(id);
            let problem = outcome.endpoints.get(id);
            let impairment = outcome.impaired.get(id).copied().unwrap_or_default();
            if endpoint.attached != attached
                || endpoint.impairment != impairment
                || endpoint.problem.as_ref() != problem
            {
                table.update_volatile(id, |endpoint| {
                    endpoint.attached = attached;
                    endpoint.impairment = impairment;
                    endpoint.problem = problem.cloned();
                });
                // Visit it again next time: an endpoint recreated with this id could equal the old snapshot.
                unchanged_by_status.remove(id);
            }
        }
        self.unchanged_by_status = unchanged_by_status;
    }

    pub(super) fn publish_missing_intent(&self, before: &Reconciled) {
        let mut status = before.clone();
        status.writes.runs = self.runs;
        let problem = Problem::new(
            "this node knows no intent from its disk or from a manager, so it leaves the kernel unchanged",
            "start a manager: netctl cluster members",
        );
        status.problems = vec![problem.caused_by(Cause::Managers)];
        self.status.send_replace(Arc::new(status));
    }

    pub(super) fn publish_hold(&self, before: &Reconciled, problem: Problem) {
        if before.is_on_hold {
            return;
        }
        tracing::warn!("{problem}");
        self.status.send_replace(Arc::new(Reconciled {
            is_on_hold: true,
            problems: vec![problem.caused_by(Cause::Membership)],
            ..before.clone()
        }));
    }

    /// Hands the outcome to the agent's table of endpoints and to the subscribers of the status. Keeps `facts` for
    /// the next comparison.
    pub(super) fn publish_status(
        &mut self,
        mut outcome: PassOutcome,
        before: &Reconciled,
        intent: &Intent,
        facts: Arc<Facts>,
        began: Instant,
    ) {
        let is_applied = outcome.problems.is_empty();
        for id in &self.ended {
            let why = Problem::new("its process has ended", format!("netctl endpoint rm {id}"));
            outcome.endpoints.insert(id.clone(), why);
            outcome.unguarded.remove(id);
        }
        self.update_endpoint_table(before, &outcome);

        let mut held = before.held.clone();
        view::update_pending_acks(&mut held, &self.facts, &facts);
        self.facts = facts;
        let status = Reconciled {
            // A single endpoint's problem, such as a vanished namespace, does not hold the revision back.
            applied: if is_applied { intent.revision } else { before.applied },
            began: Some(began),
            tried: intent.revision,
            held,
            writes: KernelWrites {
                last: outcome.writes,
                total: self.total_writes,
                runs: self.runs,
            },
            is_on_hold: false,
            problems: outcome.all_problems(),
            bypassed: outcome.bypassed,
            peers: self.kernel.peers().clone(),
            endpoints: outcome.endpoints,
            attached: outcome.attached,
            impaired: outcome.impaired,
            shut_in: outcome.shut_in,
            egress_resolvers: outcome.egress_resolvers,
            policy_failure: outcome.policy_failure,
            unguarded: outcome.unguarded,
            mtu: outcome.mtu,
            addresses: outcome.addresses.unwrap_or(before.addresses.clone()),
            floating: outcome.floating,
            locations: outcome.locations,
            encryption: outcome.encryption.map(Shared::new),
        };
        self.status.send_replace(Arc::new(status));
    }
}

/// Updates the host's addresses in the status. Wakes its subscribers only if they differ.
pub(super) fn publish_host_addresses(status: &watch::Sender<Arc<Reconciled>>, addresses: &BTreeSet<IpAddr>) {
    status.send_if_modified(|status| {
        let changed = status.addresses != *addresses;
        if changed {
            Arc::make_mut(status).addresses.clone_from(addresses);
        }
        changed
    });
}

/// Logs the problems that are new since the status `before`, and a summary if the pass has written anything or its
/// problems differ.
pub(super) fn log_outcome(outcome: &PassOutcome, before: &Reconciled, revision: u64, began: Instant) {
    if outcome.writes > 0 || outcome.all_problems() != before.problems {
        tracing::info!(
            revision,
            writes = outcome.writes,
            problems = outcome.count_problems(),
            us = began.elapsed().as_micros() as u64,
            "reconciled"
        );
    }

    let is_new = |problem: &&Problem| !before.problems.iter().any(|known| known.message == problem.message);
    for problem in outcome.problems.iter().chain(&outcome.object_problems).filter(is_new) {
        tracing::warn!("not applied: {problem}");
    }
    for problem in outcome.lasting_problems.iter().filter(is_new) {
        tracing::warn!("{problem}");
    }
}
