//! A step of a rollback, and the queries that both planning and ordering need.

use model::{
    Intent, Name, PortRange, ServiceSpec,
    spec::{PortList, PublishMode},
};

/// The storing of one service's specification.
#[derive(Debug)]
pub struct Step {
    pub name: Name,
    pub action: Action,
    pub spec: ServiceSpec,
    /// The services that take back one of its routes. They must be ready first, so that no request is lost.
    pub waits_for: Vec<Name>,
}

impl Step {
    /// Returns a specification to roll out first, if the service gets ports back together with other files.
    ///
    /// A port leads to the service's tasks at once. Until they are replaced, those would answer from the wrong files, and
    /// acknowledge writes that the restored tasks do not have. So this specification still has the `current` ports.
    pub fn spec_without_new_ports(&self, current: &ServiceSpec) -> Option<ServiceSpec> {
        let leaves_files = written_sources(current).any(|old| written_sources(&self.spec).all(|new| new != old));
        let gains_port = PortList::of(&self.spec)
            .places()
            .any(|place| place.mode == PublishMode::Ingress && place.first != 0 && !publishes(current, &place));
        if self.action != Action::Restore || current.replicas == 0 || !leaves_files || !gains_port {
            return None;
        }

        let mut spec = self.spec.clone();
        spec.publish.clone_from(&current.publish);
        spec.fields.port_ranges.clone_from(&current.fields.port_ranges);
        Some(spec)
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
    /// Takes the ports and routes of restored services from a created one.
    HandBack,
}

pub(crate) fn written_sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let mounts = spec.run().mounts.iter().filter(|mount| !mount.read_only);
    let sources = mounts.map(|mount| mount.source.as_str());
    sources.filter(|source| !source.is_empty() && !model::task_data::is_system_path(source))
}

pub(crate) fn spec_of<'a>(intent: &'a Intent, name: &Name) -> Option<&'a ServiceSpec> {
    intent.services.get(name).map(|service| &service.spec)
}

/// Whether `spec` publishes a port of `place`. The number 0 stands for one that netd chooses, and is never in the way.
pub(crate) fn publishes(spec: &ServiceSpec, place: &PortRange) -> bool {
    place.first != 0 && PortList::of(spec).places().any(|own| own.clashes(place))
}
