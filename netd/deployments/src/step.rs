//! A step of a rollback, and the queries that both planning and ordering need.

use model::{Intent, Name, PortRange, ServiceSpec, spec::PortList};

use crate::stages;

/// The storing of one service's specification.
#[derive(Debug)]
pub struct Step {
    pub name: Name,
    pub action: Action,
    pub spec: ServiceSpec,
    /// The services that take back one of its routes. They must be ready first, so that no request is lost.
    pub waits_for: Vec<Name>,
    /// Whether its present tasks may write to other files than those of `spec`.
    pub has_other_files: bool,
}

impl Step {
    /// Returns the specification to store instead of `spec`, if a port, route or alias must wait for the former files.
    /// Once it is rolled out, [`crate::second_stage`] gives the one to store next.
    pub fn first_stage(&self, current: &ServiceSpec) -> Option<ServiceSpec> {
        if !self.has_other_files {
            return None;
        }
        stages::first_stage(&self.spec, current)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Scales a created service to 0, because a restored one needs its files. Its tasks must end before the next step.
    Stop,
    /// Creates a service again that the deployment has removed.
    Recreate,
    /// Returns a service to its former specification.
    Restore,
    /// Takes the ports, routes and aliases of restored services from a created one.
    HandBack,
}

pub(crate) fn spec_of<'a>(intent: &'a Intent, name: &Name) -> Option<&'a ServiceSpec> {
    intent.services.get(name).map(|service| &service.spec)
}

/// Whether `spec` publishes a port of `place`. The number 0 stands for one that netd chooses, and is never in the way.
pub(crate) fn publishes(spec: &ServiceSpec, place: &PortRange) -> bool {
    place.first != 0 && PortList::of(spec).places().any(|own| own.clashes(place))
}
