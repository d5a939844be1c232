use super::State;

/// First byte of an encoded [`State`]. No release wrote format 1.
const FORMAT: u8 = 2;

/// Why a snapshot cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("the snapshot has format {0}, this netd knows {FORMAT}; hint: the netd that wrote it")]
    Newer(u8),
    #[error("the snapshot cannot be read: {0}; try: netctl cluster restore FILE")]
    Malformed(String),
}

impl State {
    /// Encodes the whole state for a snapshot.
    pub fn encode(&self) -> Result<Vec<u8>, SnapshotError> {
        postcard::to_extend(self, vec![FORMAT]).map_err(|e| SnapshotError::Malformed(e.to_string()))
    }

    pub fn decode(bytes: &[u8]) -> Result<State, SnapshotError> {
        match bytes.split_first() {
            Some((&FORMAT, body)) => {
                let mut state: State =
                    postcard::from_bytes(body).map_err(|e| SnapshotError::Malformed(e.to_string()))?;
                state.derive();
                Ok(state)
            }
            Some((&f, _)) if f > FORMAT => Err(SnapshotError::Newer(f)),
            Some((&f, _)) => Err(SnapshotError::Malformed(format!("format {f}"))),
            None => Err(SnapshotError::Malformed("empty".into())),
        }
    }
}
