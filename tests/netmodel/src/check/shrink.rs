//! Finds the smallest cluster that shows a mismatch.
//!
//! It shrinks the state, not the history: it drops services and features from the failing cluster, builds each smaller
//! one anew, and keeps those that still fail in the same way.

use anyhow::Result;

use super::mismatch::{Mismatch, Subject, Symptom};
use super::{Checker, print_commands};
use crate::plan::Recipe;
use crate::spec::{Node, Placement};

/// The probes of each trial.
const PROBES: usize = 60;
const TRACES: usize = 12;

impl Checker {
    pub(super) fn print_smallest_cluster(
        &mut self,
        recipe: &Recipe,
        placement: &Placement,
        mismatch: &Mismatch,
    ) -> Result<()> {
        println!("Shrinking {}", mismatch.kind());
        let mut smallest = pinned(recipe, placement);
        let Some(mut example) = self.reproduce(&smallest, mismatch)? else {
            println!("A new cluster with the same services does not show it, so it depends on the changes before it.");
            println!("The cluster was:");
            print_commands(&smallest.cluster());
            return Ok(());
        };

        // Dropping a feature can make a service unnecessary, so this repeats until nothing can go.
        let mut has_shrunk = true;
        while std::mem::take(&mut has_shrunk) {
            for simplification in smallest.simplifications() {
                let Some(smaller) = smallest.simplified(simplification) else {
                    continue;
                };
                if let Some(found) = self.reproduce(&smaller, mismatch)? {
                    println!("  it does not need {simplification}");
                    (smallest, example, has_shrunk) = (smaller, found, true);
                }
            }
        }

        println!("The smallest cluster that shows it:");
        print_commands(&smallest.cluster());
        println!("{example}");

        // With --keep, the lab should have this cluster.
        self.reproduce(&smallest, mismatch).map(drop)
    }

    /// Builds the cluster, and looks for a mismatch with the symptom and the subject of `wanted`.
    fn reproduce(&mut self, recipe: &Recipe, wanted: &Mismatch) -> Result<Option<Mismatch>> {
        let is_present = |service| recipe.services.contains_key(&service);
        if !wanted
            .subject
            .client
            .into_iter()
            .chain(wanted.subject.server)
            .all(is_present)
        {
            return Ok(None);
        }
        if let Err(error) = self.rig.rebuild(&recipe.cluster()) {
            return Ok((wanted.symptom == Symptom::NotAtRest).then(|| Mismatch::not_at_rest(&error)));
        }

        let is_general = wanted.subject == Subject::default();
        let candidates = self.candidates(usize::MAX, |rig, probe| {
            is_general || Subject::of(&rig.model, probe) == wanted.subject
        });
        let found = match wanted.symptom {
            Symptom::NotAtRest
            | Symptom::BrokenFlow
            | Symptom::LeakDuringChange
            | Symptom::LeakAfterCommand
            | Symptom::InheritedRights => Vec::new(),
            Symptom::WrongTunnel => Vec::from_iter(self.check_wire(&candidates)?),
            Symptom::TraceDisagrees => self.check_traces(&candidates, TRACES)?,
            Symptom::PolicyCheckDisagrees => self.check_policy_answers(usize::MAX)?,
            _ => {
                let cases = self.select(candidates, PROBES);
                self.check_packets(&cases)?
            }
        };
        Ok(found
            .into_iter()
            .find(|found| (found.symptom, found.subject) == (wanted.symptom, wanted.subject)))
    }
}

/// Adds constraints that keep each task on its present node.
fn pinned(recipe: &Recipe, placement: &Placement) -> Recipe {
    let mut recipe = recipe.clone();
    for id in recipe.services.keys() {
        let mut nodes = Vec::from_iter(placement.tasks_of(*id).map(|(_, task)| task.node));
        nodes.dedup();

        // Constraints cannot ask for two tasks on one node and one on another, so further tasks get other nodes.
        let others = Vec::from_iter(Node::ALL.into_iter().filter(|node| !nodes.contains(node)));
        recipe.pinned.entry(*id).or_insert([nodes, others].concat());
    }
    recipe
}
