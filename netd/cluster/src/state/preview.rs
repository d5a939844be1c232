//! Dry runs: the placement that a change would produce.
//!
//! The change runs through the real state machine on a copy of the state, which is then dropped. So a preview has
//! no rules of its own that could differ from those of the change.

use model::{Name, ServiceSpec, intent::Placed};

use super::{Command, CommandRefusal, State, extended_syntax};
use crate::placement::SlotMove;

/// A change to preview.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proposal {
    /// Creates the service, or replaces its specification.
    Spec(Box<ServiceSpec>),
    /// Scales the service.
    Replicas(u32),
    /// Rebalances the service, moving at most this many slots.
    Rebalance(u32),
}

/// The effect of a [`Proposal`] on a service's slots.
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
        let before = self.copy_placement(name);

        let index = self.applied + 1;
        match proposal {
            Proposal::Spec(spec) => {
                // Do what the leader does before it proposes a specification: check its templates, allow the
                // extended syntax, and free addresses.
                extended_syntax::needed_by_service(&self.intent, &self.files, name, spec)?;
                self.intent_mut(index).fields.apply(&extended_syntax::patch());
                self.assume_room(index, name, spec);

                let old = self.intent.services.get(name).cloned();
                self.put_service(index, name, (**spec).clone(), old)?
            }
            Proposal::Replicas(replicas) => self.execute(
                index,
                &Command::Scale {
                    name: name.clone(),
                    replicas: *replicas,
                },
            )?,
            Proposal::Rebalance(budget) => self.rebalance(index, name, *budget)?,
        };

        let after = self.copy_placement(name);
        Ok(Preview {
            moves: SlotMove::between(&before, &after),
            before,
            after,
            problem: self
                .intent
                .services
                .get(name)
                .and_then(|service| service.problem.clone()),
        })
    }

    fn copy_placement(&self, name: &Name) -> Placed {
        self.intent
            .placements
            .get(name)
            .map(|placed| Placed::clone(placed))
            .unwrap_or_default()
    }
}
