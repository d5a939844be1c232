//! Recognises the package files that `cargo xtask package` builds, and that users pass with `--package`.

use std::{fs::File, io, path::PathBuf, str::FromStr};

use model::{ApiError, Code};

use crate::provision::release::Release;

/// A package format. The variants are in the order of preference.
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

    pub(crate) fn from_extension(extension: &str) -> Option<Format> {
        Format::ALL.into_iter().find(|format| format.extension() == extension)
    }

    pub(crate) fn file_name(self, release: Release, arch: &str) -> String {
        match self {
            Format::Deb => format!("netd_{release}-1_{}.deb", debian_arch(arch)),
            Format::Rpm => format!("netd-{release}-1.{arch}.rpm"),
            Format::Tarball => format!("netd-{release}-{arch}-linux.tar.gz"),
        }
    }
}

/// The supported architectures, as `uname -m` names them.
pub(crate) const ARCHITECTURES: [&str; 2] = ["x86_64", "aarch64"];

fn debian_arch(arch: &str) -> &'static str {
    if arch == "x86_64" { "amd64" } else { "arm64" }
}

/// A package file, described by its name alone. Its content is checked when it is installed.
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
        let opened = File::open(&self.path).and_then(|file| Ok((file, self.path.metadata()?.len())));
        opened.map_err(|e: io::Error| {
            ApiError::new(
                Code::Invalid,
                format!("cannot read the package {}: {e}", self.path.display()),
                "name a file on this host; `cargo xtask package` writes them to target/dist",
            )
        })
    }

    fn from_path(path: &str) -> Option<Package> {
        let name = path.rsplit('/').next()?;
        Some(Package {
            path: path.into(),
            format: Format::ALL
                .into_iter()
                .find(|format| name.ends_with(format.extension()))?,
            release: Release::parse(name.strip_prefix("netd")?.strip_prefix(['-', '_'])?)?,
            arch: ARCHITECTURES
                .into_iter()
                .find(|arch| name.contains(arch) || name.contains(debian_arch(arch)))?,
        })
    }
}

impl FromStr for Package {
    type Err = &'static str;

    fn from_str(path: &str) -> Result<Self, Self::Err> {
        Package::from_path(path).ok_or(
            "the name must give the release and the architecture, as in netd_X.Y.Z-1_arm64.deb, \
             netd-X.Y.Z-1.aarch64.rpm or netd-X.Y.Z-aarch64-linux.tar.gz",
        )
    }
}
