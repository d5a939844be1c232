//! Chooses the files that a host installs, and their place.

use std::path::PathBuf;

use crate::{
    host::Host,
    package::{ARCHITECTURES, Format, Package},
    release::Release,
};

/// The installation of which this program is a part.
#[derive(Debug)]
pub(crate) struct OwnFiles {
    pub(crate) release: Option<Release>,
    pub(crate) arch: &'static str,
    pub(crate) missing_program: Option<PathBuf>,
}

impl OwnFiles {
    fn unfitness(&self, arch: &str, release: Release) -> Option<String> {
        if self.arch != arch {
            Some(format!("it is {arch}, and this host's programs are {}", self.arch))
        } else if self.release != Some(release) {
            Some(format!("this netctl is not of the manager's release {release}"))
        } else {
            Some(format!("{} is missing here", self.missing_program.as_ref()?.display()))
        }
    }
}

/// Returns the package, or `None` for the own files, and the prefix. An installed netd keeps its format and place.
pub(super) fn choose(
    host: &Host,
    release: Release,
    packages: &[Package],
    own: &OwnFiles,
) -> Result<(Option<Package>, String), String> {
    let arch = host.arch.as_str();
    if !ARCHITECTURES.contains(&arch) {
        return Err(format!(
            "netd does not run on {arch}; hint: use a 64-bit system on x86 or ARM"
        ));
    }
    if !host.has_systemd {
        return Err(format!(
            "it has no systemd; hint: install and start netd {release} there yourself"
        ));
    }
    let (formats, prefix) = match &host.netd {
        None => (host.formats.clone(), host.free_prefix.as_str()),
        Some(old) => {
            let by_hand = || {
                format!(
                    "an older netd was put into {} by hand; hint: upgrade it to {release}",
                    old.bin
                )
            };
            (vec![old.format.ok_or_else(by_hand)?], old.bin.trim_end_matches("/bin"))
        }
    };
    let best = formats
        .iter()
        .min()
        .ok_or("it lacks tar or gzip; hint: install both there")?;
    let refusal = |why: String| Err(format!("{why}; hint: use --package {}", best.file_name(release, arch)));
    let fitting = packages
        .iter()
        .filter(|p| p.arch == arch && formats.contains(&p.format));
    match fitting.min_by_key(|p| (p.release != release, p.format)) {
        Some(p) if p.release != release => refusal(format!("the package is {}, and the manager {release}", p.release)),
        Some(p) if p.format == Format::Tarball => Ok((Some(p.clone()), prefix.into())),
        Some(p) => Ok((Some(p.clone()), "/usr".into())),
        None if formats.contains(&Format::Tarball) => {
            own.unfitness(arch, release).map_or(Ok((None, prefix.into())), refusal)
        }
        None if host.netd.is_some() => refusal("its package netd is older or half installed".into()),
        None => Err("it lacks tar or gzip; hint: install both there".into()),
    }
}
