//! Encodes the log's entries, and the state for Raft's snapshots and for backups.
//!
//! Both begin with a format byte, and go on in postcard, which identifies fields and variants by position. Today's
//! `Command` and `State` have the layout of release 0.1, with additions at the end.
//!
//! A snapshot has the fields that release 0.1 knows, and a list of tagged *extensions* if there are any. A reader skips
//! an unknown extension unless it is marked as required. So an older release can read a snapshot for as long as the
//! cluster uses nothing that it would lose. `state::snapshot` says which part of the state goes into which extension.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// First byte of an encoded entry.
const FORMAT: u8 = 1;

/// Maximum size of an encoded entry, in bytes. Bounds what one request makes every manager store.
pub const MAX_COMMAND: usize = 1 << 20;

/// Why an entry cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// Written by a newer netd.
    #[error("the command has format {0}, this netd knows {FORMAT}; hint: upgrade netd on this node")]
    Newer(u8),
    #[error("the command cannot be read: {0}; hint: run the newest netd that a manager of this cluster has run")]
    Malformed(String),
    /// Beyond [`MAX_COMMAND`].
    #[error("the command has {0} bytes, more than {MAX_COMMAND}; hint: a shorter command or environment")]
    TooLong(usize),
}

pub(crate) fn encode_entry(entry: &impl Serialize) -> Result<Vec<u8>, CodecError> {
    let out = postcard::to_extend(entry, vec![FORMAT]).map_err(|e| CodecError::Malformed(e.to_string()))?;
    if out.len() > MAX_COMMAND {
        return Err(CodecError::TooLong(out.len()));
    }
    Ok(out)
}

pub(crate) fn decode_entry<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_first() {
        Some((&FORMAT, body)) => match postcard::take_from_bytes(body) {
            Ok((entry, [])) => Ok(entry),
            Ok((_, rest)) => Err(CodecError::Malformed(format!("{} bytes too many", rest.len()))),
            Err(e) => Err(CodecError::Malformed(e.to_string())),
        },
        Some((&format, _)) if format > FORMAT => Err(CodecError::Newer(format)),
        Some((&format, _)) => Err(CodecError::Malformed(format!("format {format}"))),
        None => Err(CodecError::Malformed("empty".into())),
    }
}

/// First byte of a snapshot that release 0.1 reads. It ignores the extensions. No release wrote format 1.
const PLAIN_FORMAT: u8 = 2;
/// First byte of a snapshot with a required extension.
const EXTENDED_FORMAT: u8 = 3;

/// A part of the state that release 0.1 lacks. Add no tag: new data goes into `fields`, which has names.
#[derive(Serialize, Deserialize)]
pub(crate) struct Extension {
    pub(crate) tag: String,
    /// Whether a release that does not know the tag must refuse the snapshot.
    pub(crate) required: bool,
    pub(crate) body: Vec<u8>,
}

impl Extension {
    pub(crate) fn if_present(tag: &str, required: bool, body: Option<Vec<u8>>) -> Option<Self> {
        body.map(|body| Self {
            tag: tag.to_owned(),
            required,
            body,
        })
    }

    pub(crate) fn required(tag: &str, body: Option<Vec<u8>>) -> Option<Self> {
        Self::if_present(tag, true, body)
    }

    pub(crate) fn optional(tag: &str, body: Option<Vec<u8>>) -> Option<Self> {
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

/// Encodes a value with postcard. Returns `None` for a value at its default, whose extension is left out.
pub(crate) fn encode_extension<T: Serialize + Default + PartialEq>(value: &T) -> postcard::Result<Option<Vec<u8>>> {
    if *value == T::default() {
        return Ok(None);
    }
    postcard::to_extend(value, Vec::new()).map(Some)
}

pub(crate) fn encode_snapshot(state: &impl Serialize, extensions: &[Extension]) -> Result<Vec<u8>, SnapshotError> {
    let any_required = extensions.iter().any(|extension| extension.required);
    let format = if any_required { EXTENDED_FORMAT } else { PLAIN_FORMAT };

    let bytes = postcard::to_extend(state, vec![format])?;
    if extensions.is_empty() {
        return Ok(bytes);
    }
    Ok(postcard::to_extend(extensions, bytes)?)
}

/// Decodes a snapshot of this or an older release. The caller applies the extensions to the state.
pub(crate) fn decode_snapshot<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, Vec<Extension>), SnapshotError> {
    match bytes.split_first() {
        Some((format @ (&PLAIN_FORMAT | &EXTENDED_FORMAT), body)) => {
            let (state, rest) = postcard::take_from_bytes(body)?;
            if *format == PLAIN_FORMAT && rest.is_empty() {
                return Ok((state, Vec::new()));
            }
            Ok((state, postcard::from_bytes(rest)?))
        }
        Some((&format, _)) if format > EXTENDED_FORMAT => Err(SnapshotError::Newer(format)),
        Some((&format, _)) => Err(SnapshotError::Malformed(format!("format {format}"))),
        None => Err(SnapshotError::Malformed("empty".into())),
    }
}
