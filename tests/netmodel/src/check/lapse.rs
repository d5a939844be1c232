//! Takes a running task out of use for a while. It must keep its TCP connections, by every way and through every node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::eventually;

use super::Checker;
use super::judge::judge;
use super::mismatch::{Mismatch, Symptom};
use crate::plan::probes::{Case, server_service};
use crate::plan::walk::Lapse;
use crate::protocol::Ending;
use crate::rig::Observation;
use crate::rig::api::{self, Status};
use crate::spec::{Node, Place, Probe, Protocol, ServiceId, Source, TaskId};

const OPEN_FLOWS: usize = 60;
/// The longest time until all nodes have taken the task out of use. A node without events polls for listeners.
const NOTICE_LIMIT: Duration = Duration::from_secs(60);
/// The time from a node's view to its kernel, with room for a busy machine. No command waits for that.
const KERNEL_DELAY: Duration = Duration::from_secs(1);

impl Checker {
    /// Checks the connections to the only task of `id` during its lapse, and after it.
    pub(super) fn check_lapse(&mut self, id: ServiceId, lapse: Lapse) -> Result<Vec<Mismatch>> {
        let first_task = self.rig.model.placement.tasks_of(id).next();
        let (task, _) = first_task.with_context(|| format!("{id} has no task"))?;

        let mut candidates = self.candidates(usize::MAX, |rig, probe| {
            let is_tcp =
                matches!(probe, Probe::Connection(to) if to.protocol == Protocol::Tcp && to.source == Source::Any);
            is_tcp && server_service(&rig.model, probe) == Some(id)
        });
        candidates.retain(|case| case.prediction.outcome.is_answered());
        let cases = self.select(candidates, OPEN_FLOWS);
        let opened = self.rig.round().open_flows(&cases)?;
        let mut flows = Vec::from_iter(cases.iter().zip(&opened));
        flows.retain(|(_, opened)| opened.ending == Some(Ending::Answered));
        ensure!(
            flows.len() > cases.len() / 2,
            "only {} of {} connections to {id} have opened",
            flows.len(),
            cases.len()
        );

        self.set_lapse(task, lapse, true)?;
        self.wait_until_unused(id)?;
        let mut mismatches = self.find_broken_flows(&flows)?;

        self.set_lapse(task, lapse, false)?;
        self.rig.wait_for_rest()?;
        if mismatches.is_empty() {
            mismatches = self.find_broken_flows(&flows)?;
        }
        for (_, opened) in &flows {
            self.rig.round().close_flow(opened)?;
        }
        Ok(mismatches)
    }

    fn set_lapse(&mut self, task: TaskId, lapse: Lapse, has_lapsed: bool) -> Result<()> {
        match lapse {
            Lapse::ClosedListeners => self.rig.round().set_listening(Place::Task(task), !has_lapsed),
            Lapse::Unhealthy => {
                let host = self.rig.host(self.rig.model.placement.tasks[&task].node);
                let command = format!("endpoint update {task} --healthy {}", !has_lapsed);
                host.netctl(&command)?.ok().map(drop)
            }
        }
    }

    fn wait_until_unused(&self, id: ServiceId) -> Result<()> {
        for node in Node::ALL {
            eventually(
                &format!("{node} to take the task of {id} out of use"),
                NOTICE_LIMIT,
                || {
                    let status: Status = api::get(self.rig.host(node), "/v1/status")?;
                    let service = status.services.iter().find(|view| view.name == id.to_string());
                    Ok(service.is_some_and(|view| view.backends.iter().all(|backend| !backend.in_use)))
                },
            )?;
        }
        std::thread::sleep(KERNEL_DELAY);
        Ok(())
    }

    fn find_broken_flows(&mut self, flows: &[(&Case, &Observation)]) -> Result<Vec<Mismatch>> {
        let observations = self.rig.round().repeat(flows)?;
        self.totals.surviving_flows += flows.len();

        let observed = flows.iter().map(|(case, _)| case).zip(observations);
        let broken = observed.filter(|(case, observed)| judge(&case.prediction.outcome, observed).is_some());
        let describe = |(case, observed)| Mismatch::of_case(&self.rig.model, case, Symptom::BrokenFlow, &observed);
        Ok(broken.map(|(case, observed)| describe((*case, observed))).collect())
    }
}
