//! The backup file: the managers' whole state, encrypted with a passphrase or a key file.
//!
//! ```text
//! "netdbkup" | format u32 | rounds u32 | salt 16 | check 16 | octets u64   | pieces, each 64 KiB + 16 | SHA-256 of it all
//! ```
//!
//! The digest detects damage, and the check detects a wrong passphrase. Each piece authenticates its position and
//! whether it is the last, so none can be dropped or moved. Numbers are little endian.

use std::{num::NonZeroU32, ops::Range};

use model::{ApiError, Code, problem::Problem};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey},
    digest::{SHA256, digest},
    pbkdf2,
};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8; 8] = b"netdbkup";
const FORMAT: u32 = 1;

// The positions of the header's fields.
const FORMAT_OFFSET: usize = 8;
const ROUNDS_OFFSET: usize = 12;
const SALT_BYTES: Range<usize> = 16..32;
const CHECK_BYTES: Range<usize> = 32..48;
const PLAIN_LEN_OFFSET: usize = 48;
const HEADER_LEN: usize = 56;

const PIECE_LEN: usize = 64 << 10;
const TAG_LEN: usize = 16;
const DIGEST_LEN: usize = 32;
/// Rounds of PBKDF2-HMAC-SHA256: about a quarter of a second, as OWASP advises for 2023.
const ROUNDS: u32 = 600_000;
/// The most rounds that a file may ask for, which bounds the time to open it.
const MAX_ROUNDS: u32 = 10_000_000;
/// Minimum length of a passphrase, in bytes.
pub const MIN_SECRET: usize = 8;

#[derive(Debug, thiserror::Error)]
#[error("{}", self.describe())]
pub enum BackupError {
    /// The passphrase is too short.
    Short,
    /// Not a backup.
    Foreign,
    /// Made by a newer netd.
    Newer(u32),
    Damaged(&'static str),
    WrongSecret,
    /// The random source or a library failed.
    Seal,
}

impl BackupError {
    /// Returns the message and the hint for the user.
    fn describe(&self) -> Problem {
        match self {
            Self::Short => Problem::new(
                format!("the passphrase has fewer than {MIN_SECRET} characters"),
                "use a longer one, or --key-file",
            ),
            Self::Foreign => Problem::new(
                "the file is not a netd backup",
                "give a file that was written by: netctl cluster backup FILE",
            ),
            Self::Newer(format) => Problem::new(
                format!("the backup has format {format}, this netd knows {FORMAT}"),
                "the netd that wrote it",
            ),
            Self::Damaged(why) => Problem::new(format!("the backup is damaged: {why}"), "another copy of it"),
            Self::WrongSecret => Problem::new(
                "this is not the passphrase or key file that the backup was sealed with",
                "repeat the command with the passphrase or key file that made this backup",
            ),
            Self::Seal => Problem::new("the backup cannot be sealed", "look at the host's log"),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub struct BackupContent {
    pub cluster: String,
    /// Version of the netd that made it.
    pub version: String,
    /// The state machine, encoded.
    pub state: Vec<u8>,
    /// In ms since 1970. It is stored after the other fields, and an old backup lacks it.
    #[serde(skip)]
    pub made_ms: Option<u64>,
}

/// Derives the encryption key, and the check value by which a wrong passphrase is told from a damaged file.
fn derive_key(secret: &[u8], salt: &[u8], rounds: u32) -> Option<(LessSafeKey, [u8; 16])> {
    let mut out = [0; 64];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        NonZeroU32::new(rounds)?,
        salt,
        secret,
        &mut out,
    );
    let key = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, out.get(..32)?).ok()?);
    let check = digest(&SHA256, out.get(32..)?).as_ref().get(..16)?.try_into().ok()?;
    Some((key, check))
}

fn nonce(piece: usize) -> Nonce {
    // The salt gives each file its own key, so a counter is a safe nonce.
    let mut n = [0; 12];
    n[..8].copy_from_slice(&(piece as u64).to_le_bytes());
    Nonce::assume_unique_for_key(n)
}

/// Builds a piece's associated data. Marking the last piece reveals a file that was cut between two pieces.
fn aad(last: bool) -> Aad<[u8; 1]> {
    Aad::from([u8::from(last)])
}

/// Encrypts a backup. Key derivation is deliberately slow.
pub fn seal(content: &BackupContent, secret: &[u8]) -> Result<Vec<u8>, BackupError> {
    seal_with(content, secret, ROUNDS)
}

fn seal_with(content: &BackupContent, secret: &[u8], rounds: u32) -> Result<Vec<u8>, BackupError> {
    if secret.len() < MIN_SECRET {
        return Err(BackupError::Short);
    }

    let plain = postcard::to_allocvec(&(content, content.made_ms)).map_err(|_| BackupError::Seal)?;
    let salt: [u8; 16] = netd_identity::random().map_err(|_| BackupError::Seal)?;
    let (key, check) = derive_key(secret, &salt, rounds).ok_or(BackupError::Seal)?;

    let mut out =
        Vec::with_capacity(HEADER_LEN + plain.len() + plain.len() / PIECE_LEN * TAG_LEN + TAG_LEN + DIGEST_LEN);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&FORMAT.to_le_bytes());
    out.extend_from_slice(&rounds.to_le_bytes());
    out.extend_from_slice(&salt);
    out.extend_from_slice(&check);
    out.extend_from_slice(&(plain.len() as u64).to_le_bytes());

    let pieces = plain.chunks(PIECE_LEN).len();
    for (i, piece) in plain.chunks(PIECE_LEN).enumerate() {
        let mut sealed = piece.to_vec();
        key.seal_in_place_append_tag(nonce(i), aad(i + 1 == pieces), &mut sealed)
            .map_err(|_| BackupError::Seal)?;
        out.extend_from_slice(&sealed);
    }

    let sum = digest(&SHA256, &out);
    out.extend_from_slice(sum.as_ref());
    Ok(out)
}

/// A backup that is fast to decrypt, for the fuzzer.
pub fn example(secret: &[u8]) -> Vec<u8> {
    let content = BackupContent {
        made_ms: None,
        cluster: "c1".into(),
        version: "0.1.0".into(),
        state: vec![1; 100],
    };
    seal_with(&content, secret, 2).unwrap_or_default()
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Checks all that needs no secret: the magic, the format and the digest.
///
/// Returns the file without its digest, which is at least [`HEADER_LEN`] bytes long.
fn verify_framing(file: &[u8]) -> Result<&[u8], BackupError> {
    if !file.starts_with(MAGIC) {
        return Err(BackupError::Foreign);
    }
    let short = || BackupError::Damaged("it is cut short");
    match u32_at(file, FORMAT_OFFSET).ok_or_else(short)? {
        FORMAT => {}
        format => return Err(BackupError::Newer(format)),
    }

    let body_end = file
        .len()
        .checked_sub(DIGEST_LEN)
        .filter(|n| *n >= HEADER_LEN)
        .ok_or_else(short)?;
    let (body, sum) = file.split_at(body_end);
    if digest(&SHA256, body).as_ref() != sum {
        return Err(BackupError::Damaged("its checksum does not match"));
    }
    Ok(body)
}

/// Decrypts and joins the pieces that follow the header.
fn decrypt_pieces(key: &LessSafeKey, sealed: &[u8]) -> Result<Vec<u8>, BackupError> {
    let pieces = sealed.chunks(PIECE_LEN + TAG_LEN).len();
    let mut plain = Vec::with_capacity(sealed.len());
    for (i, piece) in sealed.chunks(PIECE_LEN + TAG_LEN).enumerate() {
        let mut piece = piece.to_vec();
        let opened = key
            .open_in_place(nonce(i), aad(i + 1 == pieces), &mut piece)
            .map_err(|_| BackupError::Damaged("a chunk failed authentication"))?;
        plain.extend_from_slice(opened);
    }
    Ok(plain)
}

/// Verifies and decrypts a backup file.
pub fn open(file: &[u8], secret: &[u8]) -> Result<BackupContent, BackupError> {
    let (header, sealed) = verify_framing(file)?.split_at(HEADER_LEN);

    let rounds = u32_at(header, ROUNDS_OFFSET)
        .filter(|rounds| (1..=MAX_ROUNDS).contains(rounds))
        .ok_or(BackupError::Damaged("its header is invalid"))?;
    let (key, check) = derive_key(secret, &header[SALT_BYTES], rounds).ok_or(BackupError::Seal)?;
    if header[CHECK_BYTES] != check {
        return Err(BackupError::WrongSecret);
    }

    let plain = decrypt_pieces(&key, sealed)?;
    if header[PLAIN_LEN_OFFSET..] != (plain.len() as u64).to_le_bytes() {
        return Err(BackupError::Damaged("its length does not match its header"));
    }

    let (content, rest) =
        postcard::take_from_bytes(&plain).map_err(|_| BackupError::Damaged("its content cannot be read"))?;
    Ok(BackupContent {
        // An old backup ends after the content, so its time is unknown.
        made_ms: postcard::from_bytes(rest).unwrap_or_default(),
        ..content
    })
}

impl From<BackupError> for ApiError {
    fn from(e: BackupError) -> ApiError {
        match e {
            BackupError::Seal => e.describe().into_error(Code::Internal),
            BackupError::WrongSecret => e.describe().into_error(Code::Invalid).because("wrong_secret"),
            _ => e.describe().into_error(Code::Invalid),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(state_len: usize) -> BackupContent {
        BackupContent {
            made_ms: None,
            cluster: "c1".into(),
            version: "1".into(),
            state: (0..state_len).map(|i| (i * 7) as u8).collect(),
        }
    }

    #[test]
    fn what_was_sealed_is_opened_by_its_secret_alone() {
        for state_len in [0, 1, PIECE_LEN - 10, PIECE_LEN * 2 + 5] {
            let file = seal_with(&content(state_len), b"long enough", 2).unwrap();
            assert_eq!(open(&file, b"long enough").unwrap().state, content(state_len).state);
            assert!(matches!(open(&file, b"another one"), Err(BackupError::WrongSecret)));
        }
        assert!(matches!(seal(&content(1), b"short"), Err(BackupError::Short)));
        let secret: Vec<u8> = (0..200).collect();
        let file = seal_with(&content(300), &secret, 2).unwrap();
        assert!(
            !file.windows(32).any(|w| content(300).state.windows(32).any(|s| s == w)),
            "it is sealed"
        );
    }

    #[test]
    fn damage_at_any_octet_is_told() {
        let file = seal_with(&content(100), b"long enough", 2).unwrap();
        for at in 0..file.len() {
            let mut bad = file.clone();
            bad[at] ^= 0x10;
            assert!(open(&bad, b"long enough").is_err(), "flipped at {at}");
            assert!(open(&file[..at], b"long enough").is_err(), "cut at {at}");
        }
        let mut newer = file;
        newer[8] = 9;
        assert!(matches!(open(&newer, b"long enough"), Err(BackupError::Newer(9))));
        assert!(matches!(
            open(b"PK\x03\x04 something else", b"long enough"),
            Err(BackupError::Foreign)
        ));
    }
}
