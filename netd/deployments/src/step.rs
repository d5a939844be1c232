//! A step of a rollback, and the queries that both planning and ordering need.

use model::{Intent, Name, PortRange, ServiceSpec, spec::PortList};

/// The storing of one service's specification.
#[derive(Debug)]
pub struct Step {
    pub name: Name,
    pub action: Action,
    pub spec: ServiceSpec,
    /// The services that take back one of its routes. They must be ready first, so that no request is lost.
    pub waits_for: Vec<Name>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Scales a created service to 0, because a restored one needs its files. Its tasks must end before the next step.
    Stop,
    /// Creates a service again that the deployment has removed.
    Recreate,
    /// Returns a service to its former specification.
    Restore,
    /// Takes the ports and routes of restored services from a created one.
    HandBack,
}

pub(crate) fn spec_of<'a>(intent: &'a Intent, name: &Name) -> Option<&'a ServiceSpec> {
    intent.services.get(name).map(|service| &service.spec)
}

/// Whether `spec` publishes a port of `place`. The number 0 stands for one that netd chooses, and is never in the way.
pub(crate) fn publishes(spec: &ServiceSpec, place: &PortRange) -> bool {
    place.first != 0 && PortList::of(spec).places().any(|own| own.clashes(place))
}
