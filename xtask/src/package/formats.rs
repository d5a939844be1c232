//! Packs one tree of files in each format.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::tree;
use crate::arch::Arch;
use crate::build;
use crate::process::output;

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(super) struct Packer<'a> {
    pub(super) arch: Arch,
    pub(super) programs: &'a Path,
    pub(super) scratch: &'a Path,
    pub(super) out: &'a Path,
    pub(super) fast: bool,
}

impl Packer<'_> {
    pub(super) fn pack_all(&self, cargo_deb: &Path) -> anyhow::Result<[PathBuf; 3]> {
        let name = format!("netd-{VERSION}-{}-linux", self.arch.machine());
        let (prefix, root) = (self.scratch.join(&name), self.scratch.join("root"));
        tree::fill(&prefix, self.programs, self.arch)?;
        let tarball = self.tarball(&name)?;
        tree::move_to_usr(&prefix, &root)?;
        Ok([self.deb(&root, cargo_deb)?, self.rpm(&root)?, tarball])
    }

    fn tarball(&self, name: &str) -> anyhow::Result<PathBuf> {
        let file = self.out.join(format!("{name}.tar.gz"));
        output(
            Command::new("tar")
                .args(["--owner=0", "--group=0", "--sort=name", "--use-compress-program"])
                .arg(if self.fast { "gzip -1" } else { "gzip -9" })
                .arg("-cf")
                .arg(&file)
                .arg(name)
                .current_dir(self.scratch),
        )?;
        Ok(file)
    }

    fn deb(&self, root: &Path, cargo_deb: &Path) -> anyhow::Result<PathBuf> {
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
        tree::copy(&sources, &self.scratch.join("scripts"))?;
        let manifest = fs::read_to_string(sources.join("manifest.toml"))?
            .replace("@VERSION@", VERSION)
            .replace("@ASSETS@", &serde_json::to_string(&assets)?);
        fs::write(self.scratch.join("Cargo.toml"), manifest)?;
        let file = output(
            Command::new(cargo_deb)
                .args(["--no-build", "--no-strip", "--compress-system", "--compress-type"])
                .args(if self.fast { &["gzip", "--fast"][..] } else { &["xz"] })
                .args(["--target", &self.arch.rust_target()])
                .arg("--output")
                .arg(self.out.join(""))
                .current_dir(self.scratch),
        )?;
        Ok(file.trim().into())
    }

    fn rpm(&self, root: &Path) -> anyhow::Result<PathBuf> {
        let name = format!("netd-{VERSION}-1.{}.rpm", self.arch.machine());
        let macros = [
            format!("netd_version {VERSION}"),
            format!("netd_tree {}", root.display()),
            format!("_topdir {}/rpm", self.scratch.display()),
            format!("_dbpath {}/rpmdb", self.scratch.display()),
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
