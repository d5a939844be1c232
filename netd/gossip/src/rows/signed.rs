//! Encodes, signs and verifies rows, the facts that nodes gossip about themselves.
//!
//! Any node may relay a row, so its owner signs it with Ed25519. The signature also covers the cluster's id. On
//! the wire a row is a two-byte length, its postcard encoding, and the signature.

use model::{EndpointRow, Row, RowBody, RowKey, Shared};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

/// Maximum size of an encoded row without its signature, in bytes. A signed row fits one packet.
pub const MAX_ROW: usize = 1200;

/// Size of an Ed25519 signature, in bytes (RFC 8032 5.1.6).
pub const SIGNATURE_LEN: usize = 64;

/// Longest host name in a row (RFC 1035 2.3.4).
const MAX_HOSTNAME: usize = 253;

/// Longest version text in a row.
const MAX_VERSION: usize = 64;

/// Separates signatures of rows from all others that the same key makes.
const CONTEXT: &[u8] = b"netd row 1\0";

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    /// It ends too early.
    #[error("a row is cut short; hint: all nodes must run the same version of netd: netctl node ls -o wide")]
    Short,
    /// It is longer than [`MAX_ROW`].
    #[error("a row of {0} bytes is longer than {MAX_ROW}; hint: shorter names")]
    Long(usize),
    #[error("a row is malformed: {0}; hint: all nodes must run the same version of netd: netctl node ls -o wide")]
    Malformed(&'static str),
}

/// A row with its signature. Keeps the original bytes, so that a relay forwards exactly what the owner signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedRow {
    row: Shared<Row>,
    bytes: Box<[u8]>,
    signature: [u8; SIGNATURE_LEN],
}

impl SignedRow {
    pub fn row(&self) -> &Row {
        &self.row
    }

    pub(crate) fn shared(&self) -> &Shared<Row> {
        &self.row
    }

    /// Size on the wire, in bytes.
    pub fn size(&self) -> usize {
        2 + self.bytes.len() + SIGNATURE_LEN
    }

    /// Orders rows of one key by version, then by bytes. So all nodes agree even if an owner signed two rows with one
    /// version.
    pub(super) fn rank(&self) -> (u64, &[u8], &[u8]) {
        (self.row.version, &self.bytes, &self.signature)
    }

    /// The bytes that a digest covers.
    pub(super) fn parts(&self) -> [&[u8]; 2] {
        [&self.bytes, &self.signature]
    }

    /// Appends length (2 octets, big endian), row, signature.
    pub fn encode(&self, out: &mut Vec<u8>) {
        // The constructors keep it below MAX_ROW.
        let len = u16::try_from(self.bytes.len()).unwrap_or(u16::MAX);
        out.extend_from_slice(&len.to_be_bytes());
        out.extend_from_slice(&self.bytes);
        out.extend_from_slice(&self.signature);
    }

    /// Takes one row off the front of `input`. The signature is not checked here.
    pub fn decode(input: &mut &[u8]) -> Result<SignedRow, RowError> {
        let (len, rest) = input.split_first_chunk::<2>().ok_or(RowError::Short)?;
        let len = usize::from(u16::from_be_bytes(*len));
        if len > MAX_ROW {
            return Err(RowError::Long(len));
        }
        let (bytes, rest) = rest.split_at_checked(len).ok_or(RowError::Short)?;
        let (signature, rest) = rest.split_first_chunk::<SIGNATURE_LEN>().ok_or(RowError::Short)?;

        let (row, trailing) =
            postcard::take_from_bytes::<Row>(bytes).map_err(|_| RowError::Malformed("it does not decode"))?;
        if !trailing.is_empty() {
            return Err(RowError::Malformed("it is longer than its canonical encoding"));
        }
        validate_row(&row)?;

        *input = rest;
        Ok(SignedRow {
            row: row.into(),
            bytes: bytes.into(),
            signature: *signature,
        })
    }

    /// Whether `key` (Ed25519, 32 bytes) signed this row for this cluster.
    pub fn verify(&self, cluster: &str, key: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, key)
            .verify(&signed_message(cluster, &self.bytes), &self.signature)
            .is_ok()
    }
}

/// Decodes concatenated rows. Fails if any of them is invalid.
pub fn decode_all(mut input: &[u8]) -> Result<Vec<SignedRow>, RowError> {
    let mut out = Vec::new();
    while !input.is_empty() {
        out.push(SignedRow::decode(&mut input)?);
    }
    Ok(out)
}

/// Signs this node's rows.
pub struct RowSigner {
    cluster: String,
    pair: Ed25519KeyPair,
}

impl std::fmt::Debug for RowSigner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Signer")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl RowSigner {
    pub fn new(cluster: impl Into<String>, pair: Ed25519KeyPair) -> Self {
        RowSigner {
            cluster: cluster.into(),
            pair,
        }
    }

    /// The 32-byte public key.
    pub fn public(&self) -> &[u8] {
        self.pair.public_key().as_ref()
    }

    /// Signs a row. Errors: it is malformed or longer than [`MAX_ROW`].
    pub fn sign(&self, row: Row) -> Result<SignedRow, RowError> {
        validate_row(&row)?;
        let bytes = postcard::to_allocvec(&row)
            .map_err(|_| RowError::Malformed("it does not encode"))?
            .into_boxed_slice();
        if bytes.len() > MAX_ROW {
            return Err(RowError::Long(bytes.len()));
        }

        let signature = self.pair.sign(&signed_message(&self.cluster, &bytes));
        let signature = signature
            .as_ref()
            .try_into()
            .map_err(|_| RowError::Malformed("its signature has a wrong length"))?;
        Ok(SignedRow {
            row: row.into(),
            bytes,
            signature,
        })
    }
}

/// Builds the bytes that the signature of an encoded row covers.
fn signed_message(cluster: &str, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(CONTEXT.len() + cluster.len() + 1 + bytes.len());
    out.extend_from_slice(CONTEXT);
    out.extend_from_slice(cluster.as_bytes());
    out.push(0);
    out.extend_from_slice(bytes);
    out
}

/// Validates a row's form, regardless of its owner.
fn validate_row(row: &Row) -> Result<(), RowError> {
    let malformed = |why| Err(RowError::Malformed(why));
    if row.version == 0 {
        return malformed("its version is 0");
    }

    match (&row.key, &row.body) {
        (_, RowBody::Tombstone) | (RowKey::Address(_), RowBody::Address(_)) => Ok(()),
        (RowKey::Node, RowBody::Node(node)) => {
            if node.hostname.len() > MAX_HOSTNAME || node.version.len() > MAX_VERSION {
                return malformed("a name in it is too long");
            }
            Ok(())
        }
        (RowKey::Endpoint(_), RowBody::Endpoint(endpoint)) => {
            if endpoint.listening.len() > EndpointRow::MAX_LISTENING {
                return malformed("it lists too many listening ports");
            }
            if !endpoint.listening.is_sorted() {
                return malformed("its listening ports are not sorted");
            }
            Ok(())
        }
        _ => malformed("its key and its content are of two kinds"),
    }
}
