//! QEMU: this machine's, or Debian's unpacked. Installing it could remove another release of its tools.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::arch::Arch;
use crate::cache;
use crate::packages::{self, Apt};
use crate::process::quoted;

pub(crate) struct Qemu {
    program: String,

    /// The folder of the unpacked packages. `None` if the machine has QEMU.
    root: Option<PathBuf>,
}

impl Qemu {
    /// The emulator of x86-64.
    pub(crate) fn get() -> anyhow::Result<Qemu> {
        Qemu::of(Arch::Amd64)
    }

    /// Unpacks it into the target directory, unless it is there or installed.
    pub(crate) fn of(arch: Arch) -> anyhow::Result<Qemu> {
        let program = format!("qemu-system-{}", arch.machine());
        if packages::program(&program).is_ok() {
            return Ok(Qemu { program, root: None });
        }
        let (folder, package) = match arch {
            Arch::Amd64 => ("qemu", "qemu-system-x86"),
            Arch::Arm64 => ("qemu-arm", "qemu-system-arm"),
        };
        let root = cache::folder(folder, |root| {
            let apt = Apt::default();
            let missing = apt.missing_for(&[package])?;
            apt.unpack(&Vec::from_iter(missing.iter().map(String::as_str)), root)
        })?;
        Ok(Qemu {
            program,
            root: Some(root),
        })
    }

    /// Writes a script that runs the emulator with its own arguments.
    pub(crate) fn write_launcher(&self, file: &Path) -> anyhow::Result<()> {
        let mut command = Command::new("env");
        self.append_to(&mut command);
        let variables = command.get_envs();
        let variables =
            variables.map(|(name, value)| format!("{}={}", name.display(), value.unwrap_or_default().display()));
        let words = variables.chain(command.get_args().map(|word| word.display().to_string()));
        let words: Vec<String> = words.map(|word| quoted(&word)).collect();
        fs::write(file, format!("#!/bin/sh\nexec env {} \"$@\"\n", words.join(" ")))
            .with_context(|| format!("writing {}", file.display()))?;
        Ok(fs::set_permissions(file, fs::Permissions::from_mode(0o755))?)
    }

    /// Appends the emulator to a command that runs its arguments.
    pub(crate) fn append_to(&self, command: &mut Command) {
        let Some(root) = &self.root else {
            command.arg(&self.program);
            return;
        };
        let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
        let older_place = root.join(format!("lib/{}-linux-gnu", std::env::consts::ARCH));
        command.env(
            "LD_LIBRARY_PATH",
            format!("{}:{}", libraries.display(), older_place.display()),
        );
        command.env("QEMU_MODULE_DIR", libraries.join("qemu"));
        command.arg(root.join("usr/bin").join(&self.program));
        for firmware in ["usr/share/qemu", "usr/share/seabios"] {
            command.arg("-L").arg(root.join(firmware));
        }
    }
}
