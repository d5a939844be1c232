//! Encodes the state for Raft's snapshots and for backups.
//!
//! The encoding has a format byte, the fields that release 0.1 knows, and a list of tagged [`Extension`]s if there are
//! any. A reader skips an unknown extension unless it is marked as required. So an older release can read a snapshot
//! for as long as the cluster uses nothing that it would lose.

use std::sync::Arc;

use model::{ServiceSpec, fields::Fields, intent::Network};
use serde::{Deserialize, Serialize};

use super::{State, resource::encode};
use crate::ipam::SHORTEST_V4_PREFIX;

/// First byte of a snapshot that release 0.1 reads. It ignores the extensions. No release wrote format 1.
const PLAIN_FORMAT: u8 = 2;
/// First byte of a snapshot with a required extension.
const EXTENDED_FORMAT: u8 = 3;

/// A part of the state that release 0.1 lacks. Add no tag: new data goes into `fields`, which has names.
#[derive(Serialize, Deserialize)]
struct Extension {
    tag: String,
    /// Whether a release that does not know the tag must refuse the snapshot.
    required: bool,
    body: Vec<u8>,
}

impl Extension {
    fn if_present(tag: &str, required: bool, body: Option<Vec<u8>>) -> Option<Self> {
        body.map(|body| Self {
            tag: tag.to_owned(),
            required,
            body,
        })
    }

    fn required(tag: &str, body: Option<Vec<u8>>) -> Option<Self> {
        Self::if_present(tag, true, body)
    }

    fn optional(tag: &str, body: Option<Vec<u8>>) -> Option<Self> {
        Self::if_present(tag, false, body)
    }
}

/// Why a snapshot cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("the snapshot has format {0}, this netd knows {EXTENDED_FORMAT}; hint: the netd that wrote it")]
    Newer(u8),
    #[error("the snapshot holds {0:?}, which this netd does not know; hint: the netd that wrote it")]
    UnknownExtension(String),
    #[error("the snapshot holds a field or a value that this netd does not know: {0}; hint: the netd that wrote it")]
    UnknownField(String),
    #[error(
        "the snapshot cannot be read: {0}; hint: run the netd that wrote it; if that fails too, go back to a backup: netctl cluster restore FILE"
    )]
    Malformed(String),
}

impl From<postcard::Error> for SnapshotError {
    fn from(e: postcard::Error) -> SnapshotError {
        SnapshotError::Malformed(e.to_string())
    }
}

impl State {
    /// Encodes the extensions whose values differ from their defaults.
    fn extensions(&self) -> Result<Vec<Extension>, SnapshotError> {
        // An older release may drop the records' times and versions, but not what users have set.
        let has_annotations = self
            .intent
            .records
            .values()
            .any(|record| !record.labels.is_empty() || !record.annotations.is_empty());
        let has_fields = self.intent.fields != Fields::default();

        let mut extensions = vec![
            Extension::optional("newer-commands", encode(&self.newer_commands)?),
            Extension::optional("refusal-causes", encode(&self.requests.causes())?),
            Extension::optional("request-notes", encode(&self.requests.notes)?),
            Extension::required("jobs", encode(&self.intent.jobs)?),
            Extension::if_present("records", has_annotations, encode(&self.intent.records)?),
            Extension::optional("clock", encode(&self.clock_offset)?),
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
        let extensions = self.extensions()?;
        let any_required = extensions.iter().any(|extension| extension.required);
        let format = if any_required { EXTENDED_FORMAT } else { PLAIN_FORMAT };

        let bytes = postcard::to_extend(self, vec![format])?;
        if extensions.is_empty() {
            return Ok(bytes);
        }
        Ok(postcard::to_extend(&extensions, bytes)?)
    }

    /// Decodes a snapshot of this or an older release, and rebuilds the parts of the state that are not stored.
    pub fn decode(bytes: &[u8]) -> Result<State, SnapshotError> {
        match bytes.split_first() {
            Some((format @ (&PLAIN_FORMAT | &EXTENDED_FORMAT), body)) => {
                let (mut state, rest): (State, _) = postcard::take_from_bytes(body)?;
                if *format == EXTENDED_FORMAT || !rest.is_empty() {
                    for extension in postcard::from_bytes::<Vec<Extension>>(rest)? {
                        state.apply_extension(extension)?;
                    }
                }

                state.check_sizes()?;
                state.rebuild_derived();
                state.record_files();
                Ok(state)
            }
            Some((&format, _)) if format > EXTENDED_FORMAT => Err(SnapshotError::Newer(format)),
            Some((&format, _)) => Err(SnapshotError::Malformed(format!("format {format}"))),
            None => Err(SnapshotError::Malformed("empty".into())),
        }
    }
}
