//! Signs with the maintainer's key, through gpg. The secret key stays in gpg's keyring or on its token.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};

use crate::packages;
use crate::process::output;

pub(super) struct Key {
    fingerprint: String,
    /// In ASCII armour.
    public_key: String,
}

impl Key {
    /// Finds the one secret key that `name` selects, and checks that it can sign.
    pub(super) fn find(name: &str) -> anyhow::Result<Key> {
        let listing = output(gpg().args(["--with-colons", "--list-secret-keys", "--", name]))
            .with_context(|| format!("gpg has no secret key `{name}`\n  try: gpg --list-secret-keys"))?;
        let fingerprint = match primary_fingerprints(&listing)[..] {
            [only] => only.to_owned(),
            ref several => bail!(
                "`{name}` selects {} keys\n  try: --key with one of {}",
                several.len(),
                several.join(", ")
            ),
        };

        let export = ["--armor", "--export-options=export-minimal", "--export", &fingerprint];
        let key = Key {
            public_key: output(gpg().args(export))?,
            fingerprint,
        };
        key.sign("--detach-sign", Path::new("/dev/null"), Path::new("-"))?;
        Ok(key)
    }

    pub(super) fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    pub(super) fn public_key(&self) -> &str {
        &self.public_key
    }

    /// Writes the signature of `file` to `signature`.
    pub(super) fn sign_detached(&self, file: &Path, signature: &Path) -> anyhow::Result<()> {
        self.sign("--detach-sign", file, signature)
    }

    /// Writes the text of `file` with its signature to `signed`.
    pub(super) fn sign_inline(&self, file: &Path, signed: &Path) -> anyhow::Result<()> {
        self.sign("--clearsign", file, signed)
    }

    /// Fails unless `signature` is this key's signature of `file`. Other keys in gpg's keyring do not count.
    pub(super) fn verify(&self, file: &Path, signature: &Path, scratch: &Path) -> anyhow::Result<()> {
        let keyring = scratch.join("keyring.gpg");
        output(
            gpg()
                .args(["--yes", "--output"])
                .arg(&keyring)
                .args(["--export", &self.fingerprint]),
        )?;
        output(Command::new("gpgv").arg("--keyring").args([&keyring, signature, file]))?;
        Ok(())
    }

    /// Adds a signature to the package, which changes its checksum.
    pub(super) fn sign_rpm(&self, package: &Path) -> anyhow::Result<()> {
        output(
            Command::new("rpmsign")
                .args(["--define", &format!("__gpg {}", packages::program("gpg")?.display())])
                .args(["--key-id", &self.fingerprint, "--digest-algo=sha256", "--addsign"])
                .arg(package),
        )?;
        Ok(())
    }

    fn sign(&self, mode: &str, file: &Path, to: &Path) -> anyhow::Result<()> {
        output(
            gpg()
                .args(["--yes", "--armor", "--digest-algo=SHA256", "--local-user"])
                .args([&self.fingerprint, "--output"])
                .arg(to)
                .arg(mode)
                .arg(file),
        )
        .with_context(|| {
            format!(
                "the key {} cannot sign\n  try: check that it has not expired; for a passphrase, export GPG_TTY=$(tty)",
                self.fingerprint
            )
        })?;
        Ok(())
    }
}

fn gpg() -> Command {
    let mut gpg = Command::new("gpg");
    gpg.arg("--batch");
    gpg
}

/// Reads gpg's listing with colons, in which a record `fpr` follows each primary key (`sec`) and each subkey (`ssb`).
fn primary_fingerprints(listing: &str) -> Vec<&str> {
    let pairs = listing.lines().zip(listing.lines().skip(1));
    pairs
        .filter(|(key, _)| key.starts_with("sec:"))
        .filter_map(|(_, fingerprint)| fingerprint.split(':').nth(9))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subkeys_do_not_count_as_keys() {
        let listing = "sec:u:3072:1:A:\nfpr:::::::::AAAA:\nuid:u:\nssb:u:3072:1:B:\nfpr:::::::::BBBB:\n\
                       sec:u:3072:1:C:\nfpr:::::::::CCCC:\n";
        assert_eq!(primary_fingerprints(listing), ["AAAA", "CCCC"]);
    }
}
