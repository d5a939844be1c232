//! `cargo xtask release`: builds a folder that any web server can serve. docs/design/releases.md describes its layout.
//!
//! The files of each version lie in a directory of their own, and are never changed. Both repositories index the
//! packages of all versions that the folder holds, so that a host can go back to an older one.

mod bill_of_materials;
mod checksums;
mod crates;
mod image;
mod notices;
mod repositories;
mod signing;

use std::fs::{self, File};
use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use anyhow::{Context, ensure};

use crate::arch::Arch;
use crate::build::{self, Profile};
use crate::package::{self, Contact, Packing, Url, VERSION};
use crate::process::output;
use crate::ui::during;
use crate::{packages, shipped};
use crates::Crate;
use signing::Key;

/// The directory that has a subdirectory for each version.
const RELEASES: &str = "releases";

#[derive(clap::Args)]
pub struct Args {
    /// The address at which the folder will be served.
    #[arg(long)]
    url: Url,
    /// The fingerprint or user id of the signing key, in gpg's keyring.
    #[arg(long)]
    key: String,
    /// The e-mail address or https:// page that takes security reports.
    #[arg(long)]
    contact: Contact,
    /// The folder. Keep the earlier releases in it [default: target/site]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// For tests: release the programs in this folder, for this machine's architecture alone, and compress less.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Build no package. Only write the indexes, their signatures, install.sh and security.txt again.
    #[arg(long, conflicts_with = "programs")]
    reindex: bool,
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    packages::ensure(&[packages::PACKAGING, packages::RELEASE].concat())?;
    let site = absolute(args.out.clone().unwrap_or(build::target_dir()?.join("site")))?;
    let version_dir = site.join(RELEASES).join(VERSION);
    ensure!(
        args.reindex || !version_dir.exists(),
        "{} exists, and hosts may have installed its packages\n  \
         try: raise the version in Cargo.toml, or add --reindex, or remove that directory if it was never served",
        version_dir.display()
    );
    if args.reindex {
        // This fails for a mistyped folder, before anything is written there.
        newest_version(&site)?;
    }

    // A key that cannot sign must stop us now, and not after the builds.
    let key = Key::find(&args.key)?;

    package::set_umask();
    fs::create_dir_all(&site).with_context(|| format!("making {}", site.display()))?;
    let lock = File::open(&site)?;
    lock.try_lock()
        .with_context(|| format!("another run is writing {}", site.display()))?;
    let scratch = site.join(".scratch");
    let _ = fs::remove_dir_all(&scratch);
    fs::create_dir_all(&scratch).with_context(|| format!("making {}", scratch.display()))?;

    during("verifying the folder's releases", || {
        checksums::verify_all(&site.join(RELEASES), &key, &scratch)
    })?;
    let former_key = fs::read_to_string(site.join("netd.asc"));

    if !args.reindex {
        let staged = scratch.join(VERSION);
        for (arch, programs) in collect_programs(args.programs.as_deref())? {
            let crates = crates::list_linked(arch)?;
            let documents = [
                (
                    "ORIGIN",
                    format!("Address: {}\nSecurity reports: {}\n", args.url, args.contact.as_uri()),
                ),
                ("THIRD-PARTY-NOTICES", notices::collect(&crates)?),
            ];
            let packing = Packing {
                arch,
                programs: &programs,
                out: &staged,
                fast: args.programs.is_some(),
                contact: Some(&args.contact),
                documents: &documents,
            };
            write_files_of_arch(&packing, &crates, &key, &scratch)?;
        }
        checksums::write(&staged, &key)?;
        fs::create_dir_all(site.join(RELEASES))?;
        fs::rename(&staged, &version_dir).with_context(|| format!("making {}", version_dir.display()))?;
    }

    let version = newest_version(&site)?;
    during("indexing the repositories", || {
        repositories::write(&site, &key, &scratch)?;
        write_entry_points(&site, &version, args, &key)
    })?;
    fs::remove_dir_all(&scratch)?;

    println!("{} holds netd {version}; serve it at {}", site.display(), args.url);
    println!("signed by the key {}", key.fingerprint());
    if former_key.is_ok_and(|former| former != key.public_key()) {
        eprintln!(
            "warning: netd.asc has changed, as by a new subkey or expiry date. Until hosts fetch it again, \
             they may refuse or skip the repository"
        );
    }
    if !args.url.is_encrypted() {
        eprintln!("warning: without https://, anybody on the way can replace install.sh and the key in it");
    }
    Ok(())
}

/// Builds the programs of both architectures, unless a folder is given. Returns their directories.
fn collect_programs(given: Option<&Path>) -> anyhow::Result<Vec<(Arch, PathBuf)>> {
    if let Some(folder) = given {
        return Ok(vec![(Arch::of_this_machine()?, absolute(folder)?)]);
    }

    let changes = output(build::git().args(["status", "--short"]))?;
    ensure!(
        changes.is_empty(),
        "a release names its commit, and these changes are in none:\n{changes}  try: commit or remove them"
    );
    ensure!(
        Arch::Amd64.is_native(),
        "the packages for x86-64 are built on x86-64 alone"
    );

    let mut built = Vec::new();
    for arch in Arch::ALL {
        built.push((arch, shipped::programs(&package::PROGRAMS, arch, Profile::Optimised)?));
    }
    Ok(built)
}

/// Writes the packages, the image of netctl and the bill of materials.
fn write_files_of_arch(packing: &Packing<'_>, crates: &[Crate], key: &Key, scratch: &Path) -> anyhow::Result<()> {
    let Packing { arch, out, .. } = *packing;
    let machine = arch.machine();

    let packed = during(&format!("packing for {machine}"), || package::pack(packing))?;
    key.sign_rpm(&packed.rpm)?;

    let debian_packages = during(&format!("making the image of netctl for {machine}"), || {
        let file = out.join(format!("netctl-{VERSION}-{machine}-image.tar.gz"));
        image::write(&file, packing, &scratch.join(machine))
    })?;

    let bill = bill_of_materials::describe(arch, packing.programs, crates, &debian_packages)?;
    let file = out.join(format!("netd-{VERSION}-{machine}.cdx.json"));
    fs::write(&file, format!("{bill:#}\n")).with_context(|| format!("writing {}", file.display()))
}

/// Writes the files that users fetch first: the public key, and the templates of `dist/release`.
fn write_entry_points(site: &Path, version: &str, args: &Args, key: &Key) -> anyhow::Result<()> {
    fs::write(site.join("netd.asc"), key.public_key())?;

    // RFC 9116 requires an end date for security.txt, and recommends less than a year.
    let expires = output(Command::new("date").args(["--utc", "--date=364 days", "+%FT00:00:00Z"]))?;
    let templates = build::root().join("dist/release");
    let read = |name: &str| fs::read_to_string(templates.join(name)).with_context(|| format!("reading {name}"));
    // The first two have placeholders of their own.
    let values = [
        ("@netd.sources@", read("netd.sources")?.trim().to_owned()),
        ("@netd.repo@", read("netd.repo")?.trim().to_owned()),
        ("@check-upgrade.sh@", crate::package::CHECK_UPGRADE.trim().to_owned()),
        ("@URL@", args.url.to_string()),
        ("@VERSION@", version.to_owned()),
        ("@CONTACT@", args.contact.as_uri()),
        ("@EXPIRES@", expires.trim().to_owned()),
        ("@FINGERPRINT@", key.fingerprint().to_owned()),
        ("@KEY@", key.public_key().trim().to_owned()),
    ];
    for name in ["install.sh", "netd.sources", "netd.repo", "security.txt"] {
        let mut text = read(name)?;
        for (placeholder, value) in &values {
            text = text.replace(placeholder, value);
        }
        fs::write(site.join(name), text).with_context(|| format!("writing {name} in {}", site.display()))?;
    }
    key.sign_detached(&site.join("install.sh"), &site.join("install.sh.asc"))
}

/// Returns the highest version that the folder holds, which is the one that `install.sh` installs.
fn newest_version(site: &Path) -> anyhow::Result<String> {
    let entries = fs::read_dir(site.join(RELEASES)).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let newest = names
        .filter_map(|name| Some((parse_version(&name)?, name)))
        .max()
        .with_context(|| {
            format!(
                "{} holds no release\n  try: --out with the served folder",
                site.display()
            )
        })?;
    Ok(newest.1)
}

fn parse_version(name: &str) -> Option<Vec<u32>> {
    name.split('.').map(|number| number.parse().ok()).collect()
}
