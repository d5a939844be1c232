//! The files of `cargo xtask package`.

use std::{fs::File, io, path::PathBuf, str::FromStr};

use model::{ApiError, Code};

use crate::release::Release;

/// In the order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Format {
    Deb,
    Rpm,
    Tarball,
}

impl Format {
    pub(crate) const ALL: [Format; 3] = [Format::Deb, Format::Rpm, Format::Tarball];

    pub(crate) fn extension(self) -> &'static str {
        match self {
            Format::Deb => "deb",
            Format::Rpm => "rpm",
            Format::Tarball => "tar.gz",
        }
    }

    pub(crate) fn file_name(self, release: Release, arch: &str) -> String {
        match self {
            Format::Deb => format!("netd_{release}-1_{}.deb", debian_name(arch)),
            Format::Rpm => format!("netd-{release}-1.{arch}.rpm"),
            Format::Tarball => format!("netd-{release}-{arch}-linux.tar.gz"),
        }
    }
}

/// As `uname -m` names them.
pub(crate) const ARCHITECTURES: [&str; 2] = ["x86_64", "aarch64"];

fn debian_name(arch: &str) -> &'static str {
    if arch == "x86_64" { "amd64" } else { "arm64" }
}

/// A package as its name describes it. The installation checks the content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Package {
    pub(crate) path: PathBuf,
    pub(crate) format: Format,
    pub(crate) release: Release,
    pub(crate) arch: &'static str,
}

impl Package {
    /// Returns the file and its size in bytes.
    pub(crate) fn open(&self) -> Result<(File, u64), ApiError> {
        let open = || Ok((File::open(&self.path)?, self.path.metadata()?.len()));
        open().map_err(|e: io::Error| {
            ApiError::new(
                Code::Invalid,
                format!("cannot read the package {}: {e}", self.path.display()),
                "name a file on this host; `cargo xtask package` writes them to target/dist",
            )
        })
    }

    fn named(path: &str) -> Option<Package> {
        let name = path.rsplit('/').next()?;
        let is_named = |arch: &&str| name.contains(arch) || name.contains(debian_name(arch));
        Some(Package {
            path: path.into(),
            format: Format::ALL.into_iter().find(|f| name.ends_with(f.extension()))?,
            release: Release::parse(name.strip_prefix("netd")?.strip_prefix(['-', '_'])?)?,
            arch: ARCHITECTURES.into_iter().find(is_named)?,
        })
    }
}

impl FromStr for Package {
    type Err = &'static str;

    fn from_str(path: &str) -> Result<Self, Self::Err> {
        Package::named(path).ok_or(
            "the name must give the release and the architecture, as in netd_0.4.0-1_arm64.deb, \
             netd-0.4.0-1.aarch64.rpm or netd-0.4.0-aarch64-linux.tar.gz",
        )
    }
}
