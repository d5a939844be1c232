//! The encoded state: a format byte, the fields that release 0.1 knows, and a list of extensions if there are any.

use std::sync::Arc;

use model::fields::Fields;
use serde::{Deserialize, Serialize};

use super::{State, resource::encode};

/// First byte of a snapshot that release 0.1 reads. It ignores the extensions. No release wrote format 1.
const PLAIN: u8 = 2;
/// First byte of a snapshot with a required extension.
const FORMAT: u8 = 3;

/// A part of the state that release 0.1 lacks. Add no tag: new data goes into `fields`, which has names.
#[derive(Serialize, Deserialize)]
struct Extension {
    tag: String,
    /// Whether a release that does not know the tag must refuse the snapshot.
    required: bool,
    body: Vec<u8>,
}

/// Why a snapshot cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("the snapshot has format {0}, this netd knows {FORMAT}; hint: the netd that wrote it")]
    Newer(u8),
    #[error("the snapshot holds {0:?}, which this netd does not know; hint: the netd that wrote it")]
    UnknownExtension(String),
    #[error("the snapshot holds a field or a value that this netd does not know: {0}; hint: the netd that wrote it")]
    UnknownField(String),
    #[error("the snapshot cannot be read: {0}; try: netctl cluster restore FILE")]
    Malformed(String),
}

impl From<postcard::Error> for SnapshotError {
    fn from(e: postcard::Error) -> SnapshotError {
        SnapshotError::Malformed(e.to_string())
    }
}

impl State {
    fn extensions(&self) -> Result<Vec<Extension>, SnapshotError> {
        let annotated = self
            .intent
            .records
            .values()
            .any(|r| !r.labels.is_empty() || !r.annotations.is_empty());
        let mut all = vec![
            ("newer-commands", false, encode(&self.newer_commands)?),
            ("refusal-causes", false, encode(&self.requests.causes())?),
            ("request-notes", false, encode(&self.requests.notes)?),
            ("jobs", true, encode(&self.intent.jobs)?),
            ("records", annotated, encode(&self.intent.records)?),
            ("clock", false, encode(&self.clock_offset)?),
        ];
        for resource in self.resources() {
            all.push((resource.tag(), true, resource.encode()?));
        }
        all.push(("fields", self.intent.fields != Fields::default(), self.encode_fields()?));
        let present = all.into_iter().filter_map(|(tag, required, body)| {
            let (tag, body) = (tag.to_owned(), body?);
            Some(Extension { tag, required, body })
        });
        Ok(present.collect())
    }

    fn extend(&mut self, Extension { tag, required, body }: Extension) -> Result<(), SnapshotError> {
        if let Some(resource) = self.resources_mut().into_iter().find(|r| r.tag() == tag) {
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

    /// Encodes the whole state for a snapshot.
    pub fn encode(&self) -> Result<Vec<u8>, SnapshotError> {
        let extensions = self.extensions()?;
        let required = extensions.iter().any(|e| e.required);
        let bytes = postcard::to_extend(self, vec![if required { FORMAT } else { PLAIN }])?;
        match extensions.is_empty() {
            true => Ok(bytes),
            false => Ok(postcard::to_extend(&extensions, bytes)?),
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<State, SnapshotError> {
        match bytes.split_first() {
            Some((format @ (&PLAIN | &FORMAT), body)) => {
                let (mut state, rest): (State, _) = postcard::take_from_bytes(body)?;
                if *format == FORMAT || !rest.is_empty() {
                    for extension in postcard::from_bytes::<Vec<Extension>>(rest)? {
                        state.extend(extension)?;
                    }
                }
                state.derive();
                state.record_files();
                Ok(state)
            }
            Some((&f, _)) if f > FORMAT => Err(SnapshotError::Newer(f)),
            Some((&f, _)) => Err(SnapshotError::Malformed(format!("format {f}"))),
            None => Err(SnapshotError::Malformed("empty".into())),
        }
    }
}
