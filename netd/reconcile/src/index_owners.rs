//! Finds out whose index a problem of the mesh core names, since that core knows services only by number.

use std::sync::Arc;

use model::{EndpointId, Intent, Map, problem::Subject};
use netd_agent::endpoints::Endpoint;

use crate::desired::port_mappings::service_index;

/// The services and the local endpoints of one pass.
#[derive(Debug, Default)]
pub struct IndexOwners {
    pub(crate) intent: Arc<Intent>,
    pub(crate) endpoints: Map<EndpointId, Endpoint>,
}

impl IndexOwners {
    /// Returns the service with this index, or the endpoint whose port mappings it stands for.
    pub(crate) fn find(&self, index: u32) -> Subject {
        let mut services = self.intent.services.iter();
        if let Some((name, _)) = services.find(|(_, service)| service.index == index) {
            return Subject::Service { name: name.clone() };
        }

        let mut endpoints = self.endpoints.iter();
        match endpoints.find(|(_, endpoint)| service_index(endpoint) == Some(index)) {
            Some((id, _)) => Subject::Endpoint { id: id.clone() },
            // A removed service keeps its index while its tasks stop.
            None => Subject::Other,
        }
    }
}
