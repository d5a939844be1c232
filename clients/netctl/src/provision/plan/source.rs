//! Chooses what to install on a host, a package from `--package` or this host's own files, and under which prefix.

use std::path::PathBuf;

use netd_util::shell::Word;

use super::Blocked;
use crate::provision::{
    host::Host,
    package::{ARCHITECTURES, Format, Package},
    release::Release,
};

pub(super) fn lacks_tar() -> Blocked {
    Blocked::new("it lacks tar or gzip", "install both there")
}

/// The installation of which this program is a part.
#[derive(Debug)]
pub(crate) struct OwnFiles {
    pub(crate) release: Option<Release>,
    pub(crate) arch: &'static str,
    pub(crate) missing_program: Option<PathBuf>,
    pub(crate) has_docker_programs: bool,
}

impl OwnFiles {
    /// Explains why these files cannot provide `release` on `arch`. Returns `None` if they can.
    fn reason_unusable(&self, arch: &str, release: Release) -> Option<String> {
        if self.arch != arch {
            Some(format!("it is {arch}, and this host's programs are {}", self.arch))
        } else if self.release != Some(release) {
            Some(format!("this netctl is not of the manager's release {release}"))
        } else {
            Some(format!("{} is missing here", self.missing_program.as_ref()?.display()))
        }
    }
}

/// Returns the formats that may be installed on the host, and the prefix for a tarball.
fn formats_and_prefix(host: &Host, release: Release) -> Result<(Vec<Format>, &str), Blocked> {
    let Some(old) = &host.netd else {
        let mut formats = host.formats.clone();
        // The plan installs tar and gzip first if they are missing.
        if host.package_manager.is_some() {
            formats.push(Format::Tarball);
        }
        return Ok((formats, &host.free_prefix));
    };
    let Some(format) = old.format else {
        return Err(Blocked::new(
            format!("an older netd was put into {} by hand", old.bin),
            format!("upgrade it to {release}"),
        ));
    };
    Ok((vec![format], old.bin.trim_end_matches("/bin")))
}

/// Returns the package to install, or `None` for this host's own files, and the prefix.
///
/// An older installation is replaced in the same format and place.
pub(super) fn choose(
    host: &Host,
    release: Release,
    packages: &[Package],
    own: &OwnFiles,
) -> Result<(Option<Package>, String), Blocked> {
    let arch = host.arch.as_str();
    if !ARCHITECTURES.contains(&arch) {
        return Err(Blocked::new(
            format!("netd does not run on {arch}"),
            "use a 64-bit system on x86 or ARM",
        ));
    }
    if !host.has_systemd {
        return Err(Blocked::new(
            "it has no systemd",
            format!("install and start netd {release} there yourself"),
        ));
    }

    let (formats, prefix) = formats_and_prefix(host, release)?;
    let preferred_format = formats.iter().min().ok_or_else(lacks_tar)?;
    let hint = format!("use --package {}", Word(preferred_format.file_name(release, arch)));

    // Prefer a package of the right release, and among those the best format.
    let best_package = packages
        .iter()
        .filter(|package| package.arch == arch && formats.contains(&package.format))
        .min_by_key(|package| (package.release != release, package.format));
    if let Some(package) = best_package {
        if package.release != release {
            return Err(Blocked::new(
                format!("the package is {}, and the manager {release}", package.release),
                hint,
            ));
        }
        // Only a tarball can be unpacked anywhere. A .deb or .rpm has fixed paths.
        let prefix = if package.format == Format::Tarball {
            prefix
        } else {
            "/usr"
        };
        return Ok((Some(package.clone()), prefix.into()));
    }

    // This host's own files are sent as a tarball.
    if formats.contains(&Format::Tarball) {
        match own.reason_unusable(arch, release) {
            Some(reason) => Err(Blocked::new(reason, hint)),
            None => Ok((None, prefix.into())),
        }
    } else if host.netd.is_some() {
        Err(Blocked::new("its package netd is older or half installed", hint))
    } else {
        Err(lacks_tar())
    }
}
