//! Unpacks Debian 13's User-Mode Linux 6.12, without installing it.
//!
//! Debian 12 has 6.1, which spends most of its time on mapping its memory anew once netd's BPF maps are loaded. Its
//! work queues then lag by minutes, so that a new IPv6 address never becomes usable.

use std::fs;
use std::path::PathBuf;

use crate::packages::Apt;
use crate::{cache, engines};

const SUITE: &str = "trixie";
const KERNEL: &str = "usr/bin/linux.uml";

pub(super) struct Package {
    pub(super) kernel: PathBuf,
    pub(super) modules: PathBuf,
}

impl Package {
    /// Downloads the package at the first call.
    pub(super) fn get() -> anyhow::Result<Package> {
        let root = cache::folder("uml", |root| {
            let lists = root.join("apt");
            let packages = ["user-mode-linux", "libc6"].map(|name| format!("{name}/{SUITE}"));
            Apt::of(SUITE, &lists)?.unpack(&packages.each_ref().map(String::as_str), root)?;
            Ok(fs::remove_dir_all(lists)?)
        })?;

        // The patch names the libraries' final path, which they have only now.
        let patched = cache::folder("uml-kernel", |folder| {
            let kernel = folder.join("linux.uml");
            fs::copy(root.join(KERNEL), &kernel)?;
            engines::use_unpacked_libraries(&kernel, &root)
        })?;

        Ok(Package {
            kernel: patched.join("linux.uml"),
            modules: root.join("usr/lib/uml/modules"),
        })
    }
}
