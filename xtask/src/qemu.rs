//! QEMU: this machine's, or Debian's unpacked. Installing it could remove another release of its tools.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::build;
use crate::packages::{self, Apt};
use crate::process::quoted;
use crate::ui::during;

const PACKAGE: &str = "qemu-system-x86";
const PROGRAM: &str = "qemu-system-x86_64";

pub(crate) struct Qemu {
    /// The folder of the unpacked packages. `None` if the machine has QEMU.
    root: Option<PathBuf>,
}

impl Qemu {
    /// Unpacks it into the target directory, unless it is there or installed.
    pub(crate) fn get() -> anyhow::Result<Qemu> {
        if packages::program(PROGRAM).is_ok() {
            return Ok(Qemu { root: None });
        }
        let dir = &build::target_dir()?.join("lanes/qemu");
        fs::create_dir_all(dir).with_context(|| format!("making {}", dir.display()))?;
        // Another lane may be unpacking it.
        let lock = File::open(dir)?;
        lock.lock()?;
        let root = dir.join("root");
        if !root.is_dir() {
            let unfinished = dir.join("new");
            let _ = fs::remove_dir_all(&unfinished);
            during(&format!("unpacking {PACKAGE}"), || {
                let apt = Apt::default();
                let missing = apt.missing_for(PACKAGE)?;
                apt.unpack(&missing.iter().map(String::as_str).collect::<Vec<_>>(), &unfinished)
            })?;
            fs::rename(&unfinished, &root).with_context(|| format!("making {}", root.display()))?;
        }
        Ok(Qemu { root: Some(root) })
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
            command.arg(PROGRAM);
            return;
        };
        let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
        let older_place = root.join(format!("lib/{}-linux-gnu", std::env::consts::ARCH));
        command.env(
            "LD_LIBRARY_PATH",
            format!("{}:{}", libraries.display(), older_place.display()),
        );
        command.env("QEMU_MODULE_DIR", libraries.join("qemu"));
        command.arg(root.join("usr/bin").join(PROGRAM));
        for firmware in ["usr/share/qemu", "usr/share/seabios"] {
            command.arg("-L").arg(root.join(firmware));
        }
    }
}
