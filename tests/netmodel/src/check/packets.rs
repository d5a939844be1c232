//! Checks the packets of a cluster at rest.

use std::time::Duration;

use anyhow::Result;

use super::judge::judge;
use super::mismatch::{Mismatch, Subject, Symptom};
use super::{Checker, SHOWN_OF_A_KIND};
use crate::plan::probes::Case;
use crate::spec::{Model, Place, Probe};

/// The time that a change may still need in the kernels after every node has reported it.
const SETTLING: Duration = Duration::from_secs(1);
/// How often a mismatch is repeated. It stands if any repetition fails, since a balancer may choose a working task
/// by chance.
const REPETITIONS: usize = 4;

type Failure = (Probe, Mismatch);

impl Checker {
    /// Sends each probe, and returns the mismatches that show again a moment later. Counts those that do not.
    pub(super) fn check_packets(&mut self, cases: &[Case]) -> Result<Vec<Mismatch>> {
        self.totals.probes += cases.len();
        for case in cases {
            *self.totals.by_rule.entry(case.prediction.rule).or_default() += 1;
        }

        let (mut suspects, _) = self.probe(cases)?;
        if suspects.is_empty() {
            return Ok(Vec::new());
        }

        // A floating address may have moved meanwhile, towards a node that serves it better.
        let holders = self.rig.model.placement.holders.clone();
        std::thread::sleep(SETTLING);
        if let Err(error) = self.rig.wait_for_rest() {
            let unrepeated = suspects.into_iter().map(|(_, mismatch)| mismatch);
            return Ok(unrepeated.chain([Mismatch::not_at_rest(&error)]).collect());
        }

        // A lost packet may be bad luck on a busy machine. A leak cannot, so it needs no second proof.
        let is_leak = |(_, mismatch): &mut Failure| mismatch.symptom == Symptom::Leak;
        let mut confirmed = Vec::new();
        if holders == self.rig.model.placement.holders {
            confirmed.extend(suspects.extract_if(.., is_leak).map(|(_, mismatch)| mismatch));
        }

        let model = &self.rig.model;
        let mut open = Vec::from_iter(suspects.iter().map(|(probe, _)| Case::new(model, *probe)));

        for _ in 0..REPETITIONS {
            let (failed, passed) = self.probe(&open)?;
            suspects.retain(|(suspect, _)| failed.iter().all(|(probe, _)| probe != suspect));
            confirmed.extend(failed.into_iter().map(|(_, mismatch)| mismatch));
            open = passed;
        }

        for (_, mismatch) in suspects {
            let count = self.totals.vanished.entry(mismatch.kind()).or_default();
            *count += 1;
            if *count <= SHOWN_OF_A_KIND {
                println!("This did not show again:\n{mismatch}");
            }
        }
        Ok(confirmed)
    }

    /// Sends each probe once. Returns those that have failed, and those that have passed.
    fn probe(&mut self, cases: &[Case]) -> Result<(Vec<Failure>, Vec<Case>)> {
        let observations = self.rig.round().probe(cases)?;
        let (mut failed, mut passed) = (Vec::new(), Vec::new());
        for (case, observed) in cases.iter().zip(observations) {
            let model = &self.rig.model;
            match judge(&case.prediction.outcome, &observed) {
                None => passed.push(case.clone()),
                Some(symptom) => failed.push((case.probe, Mismatch::of_case(model, case, symptom, &observed))),
            }
        }
        Ok((failed, passed))
    }

    /// Checks that the tunnel is readable on the wire if and only if encryption is off.
    pub(super) fn check_wire(&mut self, cases: &[Case]) -> Result<Option<Mismatch>> {
        let crossing = cases.iter().filter(|case| crosses_the_tunnel(&self.rig.model, case));
        let crossing = Vec::from_iter(crossing.take(50).cloned());
        if crossing.is_empty() {
            return Ok(None);
        }

        let packets = self.rig.round().count_plain_tunnel_packets(&crossing)?;
        let is_plain = self.rig.model.has_plain_tunnel();
        Ok(((packets > 0) != is_plain).then(|| Mismatch {
            symptom: Symptom::WrongTunnel,
            rule: "encryption hides the tunnel",
            subject: Subject::default(),
            details: [
                format!("{} connections between the tasks of two nodes", crossing.len()),
                format!("{} plain VXLAN on the wire", if is_plain { "some" } else { "no" }),
                format!("{packets} packets of it"),
            ],
        }))
    }
}

/// Whether the probe goes from a task to the address of a task on another node.
fn crosses_the_tunnel(model: &Model, case: &Case) -> bool {
    let Probe::Connection(connection) = case.probe else {
        return false;
    };
    let (Place::Task(client), Some(server)) = (connection.client, model.placement.task_at(connection.to.ip())) else {
        return false;
    };
    let tasks = &model.placement.tasks;
    case.prediction.outcome.is_answered() && tasks[&client].node != tasks[&server].node
}
