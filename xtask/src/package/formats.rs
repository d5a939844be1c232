//! Packs one tree of files in each format.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{CHECK_UPGRADE, Contact, VERSION, tree};
use crate::arch::Arch;
use crate::build;
use crate::process::output;

/// What to pack, and how.
pub(crate) struct Packing<'a> {
    pub(crate) arch: Arch,
    pub(crate) programs: &'a Path,
    /// The absolute path of the folder for the packages.
    pub(crate) out: &'a Path,
    /// Whether to compress less.
    pub(crate) fast: bool,
    /// The maintainer of a release.
    pub(crate) contact: Option<&'a Contact>,
    /// Further files for `share/doc/netd`, as their name and text.
    pub(crate) documents: &'a [(&'a str, String)],
}

/// The paths of the packages.
pub(crate) struct Packed {
    pub(crate) deb: PathBuf,
    pub(crate) rpm: PathBuf,
    pub(crate) tarball: PathBuf,
}

impl Packing<'_> {
    pub(super) fn pack_all(&self, scratch: &Path, cargo_deb: &Path) -> anyhow::Result<Packed> {
        let name = format!("netd-{VERSION}-{}-linux", self.arch.machine());
        let prefix = scratch.join(&name);
        tree::fill(&prefix, self.programs, self.arch)?;
        for (name, text) in self.documents {
            fs::write(prefix.join("share/doc/netd").join(name), text)?;
        }
        let tarball = self.tarball(scratch, &name)?;

        let root = scratch.join("root");
        tree::move_to_usr(&prefix, &root)?;
        Ok(Packed {
            deb: self.deb(scratch, &root, cargo_deb)?,
            rpm: self.rpm(scratch, &root)?,
            tarball,
        })
    }

    fn tarball(&self, scratch: &Path, name: &str) -> anyhow::Result<PathBuf> {
        let file = self.out.join(format!("{name}.tar.gz"));
        output(
            Command::new("tar")
                .args(["--owner=0", "--group=0", "--sort=name", "--use-compress-program"])
                .arg(if self.fast { "gzip -1" } else { "gzip -9" })
                .arg("-cf")
                .arg(&file)
                .arg(name)
                .current_dir(scratch),
        )?;
        Ok(file)
    }

    fn deb(&self, scratch: &Path, root: &Path, cargo_deb: &Path) -> anyhow::Result<PathBuf> {
        let mut assets = Vec::new();
        for file in tree::files(root)? {
            let to = file.strip_prefix(root)?.display().to_string();
            assets.push([
                format!("root/{to}"),
                to.replace("zsh/site-functions", "zsh/vendor-completions"),
                format!("{:o}", tree::mode(&file)?),
            ]);
        }
        let sources = build::root().join("dist/deb");
        tree::copy(&sources, &scratch.join("scripts"))?;
        let preinst = fs::read_to_string(sources.join("preinst"))?
            .replace("@check-upgrade.sh@", CHECK_UPGRADE.trim())
            .replace("@VERSION@", VERSION);
        fs::write(scratch.join("scripts/preinst"), preinst)?;
        // Debian requires a mail address in this field.
        let maintainer = match self.contact {
            Some(Contact::Mail(address)) => address,
            _ => "netd@localhost",
        };
        let manifest = fs::read_to_string(sources.join("manifest.toml"))?
            .replace("@VERSION@", VERSION)
            .replace("@MAINTAINER@", maintainer)
            .replace("@ASSETS@", &serde_json::to_string(&assets)?);
        fs::write(scratch.join("Cargo.toml"), manifest)?;
        let file = output(
            Command::new(cargo_deb)
                .args(["--no-build", "--no-strip", "--compress-system", "--compress-type"])
                .args(if self.fast { &["gzip", "--fast"][..] } else { &["xz"] })
                .args(["--target", &self.arch.rust_target()])
                .arg("--output")
                .arg(self.out.join(""))
                .current_dir(scratch),
        )?;
        Ok(file.trim().into())
    }

    fn rpm(&self, scratch: &Path, root: &Path) -> anyhow::Result<PathBuf> {
        let name = format!("netd-{VERSION}-1.{}.rpm", self.arch.machine());
        let macros = [
            format!("netd_version {VERSION}"),
            format!("netd_tree {}", root.display()),
            format!("netd_dist {}", build::root().join("dist").display()),
            format!("_topdir {}/rpm", scratch.display()),
            format!("_dbpath {}/rpmdb", scratch.display()),
            format!("_rpmdir {}", self.out.display()),
            format!("_rpmfilename {name}"),
            format!("_binary_payload {}", if self.fast { "w1.zstdio" } else { "w6.xzdio" }),
        ];
        output(
            Command::new("rpmbuild")
                .args(macros.iter().flat_map(|definition| ["--define", definition.as_str()]))
                .args(["--target", self.arch.machine(), "-bb"])
                .arg(build::root().join("dist/rpm/netd.spec")),
        )?;
        Ok(self.out.join(name))
    }
}
