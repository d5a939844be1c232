//! A node's secrets on disk, in `<state_dir>/identity` (0700, files 0600).
//!
//! With the setting `autolock`, managers *seal* (encrypt) these files, and start *locked* until the operator
//! supplies the key.
//!
//! The operator's [`UnlockKey`] seals only the file `lock`, which holds the key for all other files. So one key always
//! opens everything, even after a crash during sealing or key rotation. Reading from a locked vault fails.

use std::{
    fs,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    str::FromStr,
    sync::{Mutex, MutexGuard},
};

use model::ids::NodeId;
use netd_config::write_atomic;
use netd_util::IgnorePoison;
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest::{SHA256, digest},
};
use serde::{Deserialize, Serialize};

use crate::{
    IdentityError,
    join_token::{decode_base32, encode_base32, take_digits},
    random,
};

pub(crate) const KEY_FILE: &str = "key.pem";
pub(crate) const CREDENTIALS_FILE: &str = "credentials.json";
pub(crate) const IDENTITY_DIR: &str = "identity";
const LOCK_FILE: &str = "lock";
/// The files that `autolock` seals.
const SEALED: [&str; 3] = [KEY_FILE, CREDENTIALS_FILE, LOG_KEY];
/// Key of the managers' log.
pub const LOG_KEY: &str = "log.key";
/// First bytes of a sealed file.
const MAGIC: &[u8] = b"NETD-SEALED-1\n";
const PREFIX: &str = "NETDKEY-1-";
const CHECKSUM_BYTES: usize = 4;
/// Digits of a key in base32.
const KEY_DIGITS: usize = ((32 + CHECKSUM_BYTES) * 8).div_ceil(5);

/// The operator's key for `autolock`. It has 256 random bits, so it needs no stretching.
#[derive(Clone, PartialEq, Eq)]
pub struct UnlockKey([u8; 32]);

impl std::fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UnlockKey").finish_non_exhaustive()
    }
}

impl UnlockKey {
    pub fn create() -> Result<UnlockKey, IdentityError> {
        random().map(UnlockKey)
    }

    pub(crate) fn from_octets(octets: [u8; 32]) -> UnlockKey {
        UnlockKey(octets)
    }

    pub(crate) fn octets(&self) -> &[u8; 32] {
        &self.0
    }

    /// The text form, `NETDKEY-1-...`, with a 32-bit checksum against typos.
    pub fn reveal(&self) -> String {
        let text = [&self.0[..], &self.checksum()].concat();
        format!("{PREFIX}{}", encode_base32(&text))
    }

    fn checksum(&self) -> [u8; CHECKSUM_BYTES] {
        let sum = digest(&SHA256, &[b"netd unlock check", &self.0[..]].concat());
        *sum.as_ref().first_chunk().unwrap_or(&[0; CHECKSUM_BYTES])
    }

    /// An identifier that reveals nothing about the key.
    pub fn name(&self) -> String {
        let sum = digest(&SHA256, &[b"netd unlock name", &self.0[..]].concat());
        data_encoding::HEXLOWER.encode(sum.as_ref().get(..4).unwrap_or_default())
    }
}

impl FromStr for UnlockKey {
    type Err = IdentityError;
    fn from_str(s: &str) -> Result<Self, IdentityError> {
        const MALFORMED: IdentityError = IdentityError::UnlockKey("is not of the form NETDKEY-1-...");
        // Tolerate quotes, a comment, or netctl's whole output.
        let (_, mut rest) = s.split_once(PREFIX).ok_or(MALFORMED)?;
        let digits = take_digits(&mut rest, KEY_DIGITS);
        if rest.starts_with(|c: char| c.is_ascii_alphanumeric()) {
            return Err(MALFORMED);
        }

        let octets = decode_base32(&digits).ok_or(MALFORMED)?;
        let (key, checksum) = octets.split_first_chunk::<32>().ok_or(MALFORMED)?;
        let key = UnlockKey(*key);
        if key.checksum() != *checksum {
            return Err(IdentityError::UnlockKey("has a typo: its checksum does not match"));
        }
        Ok(key)
    }
}

/// The non-secret identity of a locked manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedNode {
    pub cluster: String,
    /// Id of this node.
    pub node: NodeId,
}

#[derive(Serialize, Deserialize)]
struct LockFile {
    /// [`UnlockKey::name`] of the key that opens it.
    key: String,
    about: LockedNode,
    /// The key of the other files, sealed.
    sealed: Vec<u8>,
}

enum VaultState {
    /// Nothing is sealed.
    Plain,
    /// Sealed, and the key is not available.
    Locked(Box<LockFile>),
    /// Sealed with `key`, which in turn is sealed by the unlock key `name`.
    Open { key: [u8; 32], name: String },
}

/// Reads and writes the files with a node's secrets, and seals them transparently.
pub struct Vault {
    dir: PathBuf,
    /// Held throughout sealing, unsealing and unlocking. Concurrent calls would each pick a file key, and the lock file
    /// holds only one. Acquire before `state`.
    change: Mutex<()>,
    state: Mutex<VaultState>,
}

impl std::fmt::Debug for Vault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Vault").field("dir", &self.dir).finish_non_exhaustive()
    }
}

fn disk_error(path: &Path) -> impl Fn(std::io::Error) -> IdentityError {
    let path = path.to_owned();
    move |e| match e.kind() {
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => IdentityError::DiskFull(path.clone()),
        _ => IdentityError::Disk {
            path: path.clone(),
            why: e.to_string(),
        },
    }
}

fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, IdentityError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(disk_error(path)(e)),
    }
}

fn cipher(key: &[u8; 32]) -> Result<LessSafeKey, IdentityError> {
    let key = UnboundKey::new(&CHACHA20_POLY1305, key).map_err(|_| IdentityError::Random)?;
    Ok(LessSafeKey::new(key))
}

/// Returns nonce, ciphertext and tag. Authenticates `name`, so that files cannot be swapped.
fn seal(key: &[u8; 32], name: &str, plain: &[u8]) -> Result<Vec<u8>, IdentityError> {
    let nonce: [u8; NONCE_LEN] = random()?;
    let mut body = plain.to_vec();
    cipher(key)?
        .seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(name.as_bytes()),
            &mut body,
        )
        .map_err(|_| IdentityError::Random)?;
    Ok([&nonce[..], &body].concat())
}

fn unseal(key: &[u8; 32], name: &str, sealed: &[u8]) -> Option<Vec<u8>> {
    let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
    let mut body = body.to_vec();
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let cipher = cipher(key).ok()?;
    let plain = cipher
        .open_in_place(nonce, Aad::from(name.as_bytes()), &mut body)
        .ok()?;
    Some(plain.to_vec())
}

impl Vault {
    /// Opens a state directory's vault. It starts locked if it has a lock file.
    pub fn open(state_dir: &Path) -> Result<Vault, IdentityError> {
        let dir = state_dir.join(IDENTITY_DIR);
        let path = dir.join(LOCK_FILE);
        let state = match read_if_exists(&path)? {
            None => VaultState::Plain,
            Some(json) => VaultState::Locked(serde_json::from_slice(&json).map_err(|e| IdentityError::Disk {
                path,
                why: e.to_string(),
            })?),
        };
        Ok(Vault {
            dir,
            change: Mutex::new(()),
            state: Mutex::new(state),
        })
    }

    fn lock(&self) -> MutexGuard<'_, VaultState> {
        // No code panics while it holds the lock.
        self.state.lock().ignore_poison()
    }

    fn begin_change(&self) -> MutexGuard<'_, ()> {
        self.change.lock().ignore_poison()
    }

    /// The node's identity, if the vault is locked.
    pub fn locked(&self) -> Option<LockedNode> {
        match &*self.lock() {
            VaultState::Locked(lock_file) => Some(lock_file.about.clone()),
            _ => None,
        }
    }

    pub fn is_sealed(&self) -> bool {
        !matches!(&*self.lock(), VaultState::Plain)
    }

    /// Whether the files are sealed under this unlock key.
    pub fn is_sealed_with(&self, key: &UnlockKey) -> bool {
        matches!(&*self.lock(), VaultState::Open { name, .. } if *name == key.name())
    }

    /// Opens a locked vault. A wrong key changes nothing.
    pub fn unlock(&self, key: &UnlockKey) -> Result<(), IdentityError> {
        let _change_guard = self.begin_change();
        let mut state = self.lock();
        let VaultState::Locked(lock_file) = &*state else {
            return Ok(());
        };

        let opened = unseal(key.octets(), LOCK_FILE, &lock_file.sealed).and_then(|key| key.try_into().ok());
        let Some(file_key) = opened else {
            return Err(IdentityError::WrongKey {
                want: lock_file.key.clone(),
                got: key.name(),
            });
        };

        let name = lock_file.key.clone();
        *state = VaultState::Open { key: file_key, name };
        drop(state);
        // Finish any sealing that a crash interrupted.
        self.seal_plain_files()
    }

    /// Returns `None` if the file does not exist.
    pub fn read(&self, name: &str) -> Result<Option<Vec<u8>>, IdentityError> {
        let path = self.dir.join(name);
        let Some(bytes) = read_if_exists(&path)? else {
            return Ok(None);
        };
        let Some(sealed) = bytes.strip_prefix(MAGIC) else {
            return Ok(Some(bytes));
        };

        match &*self.lock() {
            VaultState::Open { key, .. } => unseal(key, name, sealed).map(Some).ok_or(IdentityError::Disk {
                path,
                why: "it cannot be decrypted with this node's key".into(),
            }),
            VaultState::Locked(_) => Err(IdentityError::Locked),
            VaultState::Plain => Err(IdentityError::Disk {
                path,
                why: "it is sealed, but the autolock data is missing".into(),
            }),
        }
    }

    /// Writes a file, sealed if the vault is.
    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<(), IdentityError> {
        let path = self.dir.join(name);
        // Hold the lock until the write is done. If the key changed meanwhile, the file would be unreadable.
        let state = self.lock();
        let sealed = match &*state {
            VaultState::Plain => None,
            VaultState::Open { key, .. } => Some([MAGIC, &seal(key, name, bytes)?].concat()),
            VaultState::Locked(_) => return Err(IdentityError::Locked),
        };

        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.map_err(disk_error(&self.dir))?;
        write_atomic(&path, sealed.as_deref().unwrap_or(bytes), 0o600).map_err(disk_error(&path))
    }

    /// Deletes a file, if it is there.
    pub fn remove(&self, name: &str) -> Result<(), IdentityError> {
        let path = self.dir.join(name);
        match fs::remove_file(&path) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(disk_error(&path)(e)),
            _ => Ok(()),
        }
    }

    /// Deletes all files, including the lock file.
    pub fn wipe(&self) -> Result<(), IdentityError> {
        let _change_guard = self.begin_change();
        match fs::remove_dir_all(&self.dir) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(disk_error(&self.dir)(e)),
            _ => {}
        }
        *self.lock() = VaultState::Plain;
        Ok(())
    }

    /// Seals the files under `unlock`, or unseals them for `None`. Idempotent.
    pub fn keep_sealed(&self, unlock: Option<&UnlockKey>, about: &LockedNode) -> Result<(), IdentityError> {
        let _change_guard = self.begin_change();
        let file_key = match (&*self.lock(), unlock) {
            (VaultState::Plain, None) => return Ok(()),
            (VaultState::Open { name, .. }, Some(key)) if *name == key.name() => return Ok(()),
            (VaultState::Locked(_), _) => return Err(IdentityError::Locked),
            (VaultState::Open { key, .. }, _) => *key,
            (VaultState::Plain, Some(_)) => random()?,
        };
        let Some(unlock) = unlock else {
            return self.unseal_all_files(&file_key);
        };

        let file = LockFile {
            key: unlock.name(),
            about: about.clone(),
            sealed: seal(unlock.octets(), LOCK_FILE, &file_key)?,
        };
        let path = self.dir.join(LOCK_FILE);
        let json = serde_json::to_vec(&file).map_err(|e| IdentityError::Disk {
            path: path.clone(),
            why: e.to_string(),
        })?;
        write_atomic(&path, &json, 0o600).map_err(disk_error(&path))?;

        *self.lock() = VaultState::Open {
            key: file_key,
            name: unlock.name(),
        };
        self.seal_plain_files()
    }

    /// Rewrites the sealed files in plain text, and removes the lock file. The caller holds `change`.
    fn unseal_all_files(&self, file_key: &[u8; 32]) -> Result<(), IdentityError> {
        let mut state = self.lock();
        for name in SEALED {
            let path = self.dir.join(name);
            if let Some(bytes) = read_if_exists(&path)?
                && let Some(sealed) = bytes.strip_prefix(MAGIC)
                && let Some(plain) = unseal(file_key, name, sealed)
            {
                write_atomic(&path, &plain, 0o600).map_err(disk_error(&path))?;
            }
        }

        // Remove the lock file last: files that are still sealed need its key.
        self.remove(LOCK_FILE)?;
        *state = VaultState::Plain;
        Ok(())
    }

    /// Seals what is not sealed yet.
    fn seal_plain_files(&self) -> Result<(), IdentityError> {
        for name in SEALED {
            if let Some(plain) = read_if_exists(&self.dir.join(name))?
                && !plain.starts_with(MAGIC)
            {
                self.write(name, &plain)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn about() -> LockedNode {
        LockedNode {
            cluster: "c1".into(),
            node: NodeId(1),
        }
    }

    /// A state folder that is deleted at the end.
    struct Dir(PathBuf);
    impl Dir {
        fn new(name: &str) -> Dir {
            let dir = std::env::temp_dir().join(format!("netd-vault-{}-{name}", std::process::id()));
            let _ = fs::remove_dir_all(&dir);
            fs::create_dir_all(&dir).unwrap();
            Dir(dir)
        }
        fn holds(&self, needle: &[u8]) -> bool {
            fs::read_dir(self.0.join(IDENTITY_DIR)).unwrap().any(|f| {
                let bytes = fs::read(f.unwrap().path()).unwrap();
                bytes.windows(needle.len()).any(|w| w == needle)
            })
        }
    }
    impl Drop for Dir {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    const CANARY: &[u8] = b"the canary that must not be seen";

    #[test]
    fn a_key_survives_its_text_and_slips_are_seen() {
        let key = UnlockKey::create().unwrap();
        let text = key.reveal();
        assert!(text.starts_with(PREFIX));
        assert_eq!(text.parse::<UnlockKey>().unwrap(), key);
        assert_eq!(format!(" {text}\n").parse::<UnlockKey>().unwrap(), key);
        assert!(!format!("{key:?}").contains(&text[12..20]));
        for at in PREFIX.len()..text.len() {
            let mut slip = text.clone().into_bytes();
            slip[at] = if slip[at] == b'a' { b'b' } else { b'a' };
            let slip = String::from_utf8(slip).unwrap();
            assert!(slip.parse::<UnlockKey>().is_err(), "{slip}");
        }
        for bad in ["", "NETDKEY-1-", "NETD1-a-b", &text[..text.len() - 1], &text.repeat(9)] {
            assert!(bad.parse::<UnlockKey>().is_err(), "{bad}");
        }
    }

    #[test]
    fn sealed_files_open_with_the_key_alone() {
        let dir = Dir::new("seal");
        let vault = Vault::open(&dir.0).unwrap();
        for name in SEALED {
            vault.write(name, CANARY).unwrap();
        }
        assert!(dir.holds(CANARY));
        let key = UnlockKey::create().unwrap();
        vault.keep_sealed(Some(&key), &about()).unwrap();
        assert!(!dir.holds(CANARY) && !dir.holds(key.octets()));
        assert_eq!(vault.read(LOG_KEY).unwrap().as_deref(), Some(CANARY));
        vault.write(LOG_KEY, b"anew").unwrap();

        let again = Vault::open(&dir.0).unwrap();
        assert_eq!(again.locked(), Some(about()));
        assert!(matches!(again.read(LOG_KEY), Err(IdentityError::Locked)));
        assert!(matches!(again.write(LOG_KEY, CANARY), Err(IdentityError::Locked)));
        let wrong = again.unlock(&UnlockKey::create().unwrap());
        assert!(matches!(wrong, Err(IdentityError::WrongKey { .. })));
        assert!(again.locked().is_some());
        again.unlock(&key).unwrap();
        assert_eq!(again.read(LOG_KEY).unwrap().as_deref(), Some(&b"anew"[..]));

        // Rotation invalidates the old key and leaves the files unchanged.
        let new = UnlockKey::create().unwrap();
        again.keep_sealed(Some(&new), &about()).unwrap();
        let third = Vault::open(&dir.0).unwrap();
        assert!(third.unlock(&key).is_err());
        third.unlock(&new).unwrap();
        assert_eq!(third.read(super::KEY_FILE).unwrap().as_deref(), Some(CANARY));

        third.keep_sealed(None, &about()).unwrap();
        let plain = Vault::open(&dir.0).unwrap();
        assert!(plain.locked().is_none());
        assert_eq!(plain.read(LOG_KEY).unwrap().as_deref(), Some(&b"anew"[..]));
    }

    #[test]
    fn two_who_seal_at_once_leave_what_opens() {
        for _ in 0..50 {
            let dir = Dir::new("both");
            let vault = Vault::open(&dir.0).unwrap();
            for name in SEALED {
                vault.write(name, CANARY).unwrap();
            }
            let key = UnlockKey::create().unwrap();
            // An API request races with the background task that saw the same log entry.
            std::thread::scope(|s| {
                let both = [(); 2].map(|()| s.spawn(|| vault.keep_sealed(Some(&key), &about())));
                for one in both {
                    one.join().unwrap().unwrap();
                }
            });
            let again = Vault::open(&dir.0).unwrap();
            again.unlock(&key).unwrap();
            for name in SEALED {
                assert_eq!(again.read(name).unwrap().as_deref(), Some(CANARY), "{name}");
            }
        }
    }

    #[test]
    fn a_crash_between_two_files_is_made_good() {
        let dir = Dir::new("crash");
        let vault = Vault::open(&dir.0).unwrap();
        let key = UnlockKey::create().unwrap();
        vault.write(LOG_KEY, b"other").unwrap();
        vault.keep_sealed(Some(&key), &about()).unwrap();
        // Simulate a crash before the credentials were sealed.
        fs::write(dir.0.join(IDENTITY_DIR).join(super::CREDENTIALS_FILE), CANARY).unwrap();
        let again = Vault::open(&dir.0).unwrap();
        again.unlock(&key).unwrap();
        assert!(!dir.holds(CANARY));
        assert_eq!(again.read(super::CREDENTIALS_FILE).unwrap().as_deref(), Some(CANARY));
    }

    #[test]
    fn a_file_moved_or_changed_does_not_open() {
        let dir = Dir::new("moved");
        let vault = Vault::open(&dir.0).unwrap();
        vault.write(LOG_KEY, CANARY).unwrap();
        vault
            .keep_sealed(Some(&UnlockKey::create().unwrap()), &about())
            .unwrap();
        let identity_dir = dir.0.join(IDENTITY_DIR);
        let sealed = fs::read(identity_dir.join(LOG_KEY)).unwrap();
        fs::write(identity_dir.join(super::KEY_FILE), &sealed).unwrap();
        assert!(vault.read(super::KEY_FILE).is_err());
        for at in MAGIC.len()..sealed.len() {
            let mut bad = sealed.clone();
            bad[at] ^= 1;
            fs::write(identity_dir.join(LOG_KEY), &bad).unwrap();
            assert!(vault.read(LOG_KEY).is_err(), "octet {at}");
        }
    }
}
