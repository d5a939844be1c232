//! Dry runs: the placement that a change would produce.

use model::{Name, ServiceSpec, intent::Placed};

use super::{Command, CommandRefusal, State};
use crate::placement::SlotMove;

/// A change to preview.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proposal {
    Spec(Box<ServiceSpec>),
    Replicas(u32),
    /// The value is the maximum number of slots to move.
    Rebalance(u32),
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Preview {
    /// Where the slots are.
    pub before: Placed,
    /// Where they would be.
    pub after: Placed,
    /// Slots that would move to another node.
    pub moves: Vec<SlotMove>,
    /// Why some slots would stay unplaced.
    pub problem: Option<String>,
}

impl State {
    /// Previews a change by running the code that would apply it. This changes the state, so call it on a copy.
    pub fn preview(mut self, name: &Name, proposal: &Proposal) -> Result<Preview, CommandRefusal> {
        let copy = &mut self;
        let placed = |s: &State| s.intent.placements.get(name).map(|p| (**p).clone()).unwrap_or_default();
        let before = placed(copy);
        let index = copy.applied + 1;
        match proposal {
            Proposal::Spec(spec) => {
                super::extended_syntax::of_service(&copy.intent, &copy.files, name, spec)?;
                copy.change(index).fields.apply(&super::extended_syntax::patch());
                copy.assume_room(index, name, spec);
                let old = copy.intent.services.get(name).cloned();
                copy.put_service(index, name, (**spec).clone(), old)?
            }
            Proposal::Replicas(replicas) => copy.run(
                index,
                &Command::Scale {
                    name: name.clone(),
                    replicas: *replicas,
                },
            )?,
            Proposal::Rebalance(budget) => copy.rebalance(index, name, *budget)?,
        };
        let after = placed(copy);
        Ok(Preview {
            moves: SlotMove::between(&before, &after),
            before,
            after,
            problem: copy.intent.services.get(name).and_then(|s| s.problem.clone()),
        })
    }
}
