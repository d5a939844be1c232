//! Splits the state into the body and the extensions of a snapshot, and joins them again.
//!
//! [`crate::stored::codec`] has the encoding.

use std::sync::Arc;

use model::{ServiceSpec, fields::Fields, intent::Network};

use super::State;
use crate::{
    ipam::SHORTEST_V4_PREFIX,
    stored::codec::{self, Extension, SnapshotError, encode_extension},
};

impl State {
    /// Encodes the extensions whose values differ from their defaults.
    fn extensions(&self) -> Result<Vec<Extension>, SnapshotError> {
        // A reader may drop the records' times and versions, but not what users have set.
        let has_annotations = self
            .intent
            .records
            .values()
            .any(|record| !record.labels.is_empty() || !record.annotations.is_empty());
        let has_fields = self.intent.fields != Fields::default();

        let mut extensions = vec![
            Extension::optional("newer-commands", encode_extension(&self.newer_commands)?),
            Extension::optional("refusal-causes", encode_extension(&self.requests.causes())?),
            Extension::optional("request-notes", encode_extension(&self.requests.notes)?),
            Extension::required("jobs", encode_extension(&self.intent.jobs)?),
            Extension::if_present("records", has_annotations, encode_extension(&self.intent.records)?),
            Extension::optional("clock", encode_extension(&self.clock_offset)?),
        ];
        for resource in self.resources() {
            extensions.push(Extension::required(resource.tag(), resource.encode()?));
        }
        extensions.push(Extension::if_present("fields", has_fields, self.encode_fields()?));
        Ok(extensions.into_iter().flatten().collect())
    }

    fn apply_extension(&mut self, Extension { tag, required, body }: Extension) -> Result<(), SnapshotError> {
        if let Some(resource) = self.resources_mut().into_iter().find(|resource| resource.tag() == tag) {
            return Ok(resource.decode(&body)?);
        }

        match tag.as_str() {
            "newer-commands" => self.newer_commands = postcard::from_bytes(&body)?,
            "refusal-causes" => self.requests.restore_causes(postcard::from_bytes(&body)?),
            "request-notes" => self.requests.notes = postcard::from_bytes(&body)?,
            "jobs" => Arc::make_mut(&mut self.intent).jobs = postcard::from_bytes(&body)?,
            "records" => Arc::make_mut(&mut self.intent).records = postcard::from_bytes(&body)?,
            "clock" => self.clock_offset = postcard::from_bytes(&body)?,
            "fields" => self.decode_fields(&body)?,
            _ if required => return Err(SnapshotError::UnknownExtension(tag)),
            _ => {}
        }
        Ok(())
    }

    /// Refuses a network, a pool or a service that is larger than any release has allowed. Allocation and placement go
    /// through them one by one, so such a snapshot would stall every manager that applies a command to it.
    fn check_sizes(&self) -> Result<(), SnapshotError> {
        let intent = &self.intent;
        for (name, network) in &intent.networks {
            if network.size() > Network::MAX_SIZE {
                let damage = format!("the network {name} has more than {} addresses", Network::MAX_SIZE);
                return Err(SnapshotError::Malformed(damage));
            }
        }

        let further_pools = &intent.fields.cluster.further_addr_pools;
        for pool in std::iter::once(&intent.settings.default_addr_pool).chain(further_pools) {
            if pool.prefix_len() < SHORTEST_V4_PREFIX {
                let damage = format!("the address pool {pool} is larger than a /{SHORTEST_V4_PREFIX}");
                return Err(SnapshotError::Malformed(damage));
            }
        }

        for (name, service) in &intent.services {
            if service.spec.replicas > ServiceSpec::MAX_REPLICAS {
                let damage = format!(
                    "the service {name} has more than {} replicas",
                    ServiceSpec::MAX_REPLICAS
                );
                return Err(SnapshotError::Malformed(damage));
            }
        }

        if self.autos.end() > u32::from(u16::MAX) + 1 {
            let damage = format!("the automatic ports reach beyond {}", u16::MAX);
            return Err(SnapshotError::Malformed(damage));
        }
        Ok(())
    }

    /// Encodes the whole state for a snapshot.
    pub fn encode(&self) -> Result<Vec<u8>, SnapshotError> {
        codec::encode_snapshot(self, &self.extensions()?)
    }

    /// Decodes a snapshot, and rebuilds the parts of the state that are not stored.
    pub fn decode(bytes: &[u8]) -> Result<State, SnapshotError> {
        let (mut state, extensions) = codec::decode_snapshot::<State>(bytes)?;
        for extension in extensions {
            state.apply_extension(extension)?;
        }

        state.check_sizes()?;
        state.rebuild_derived();
        state.record_files();
        Ok(state)
    }
}
