//! Imitates other systems' kernels: Debian's Linux 6.1 without the modules that they lack.

use std::process::Command;

use anyhow::ensure;
use lab::Distribution;

use super::linux::Linux;
use super::{KERNEL61, run_debug_story_on, unpacked};
use crate::process::output;
use crate::suite::Suite;
use crate::{cache, packages};

/// Those of the lab's wires. netd must make the kernel load all others.
const PRELOADED: &[&str] = &["veth", "bridge"];
/// Shows the guest's modules in /lib/modules, where `doctor` looks for them.
const SHOW_MODULES: &str = "mount -t overlay -o lowerdir=/dev/modules/lib:/usr/lib overlay /usr/lib || exit";

pub(crate) fn run(system: &Distribution, story: &Suite) -> anyhow::Result<()> {
    let setup = format!("export {}={}\n{SHOW_MODULES}", Distribution::VARIABLE, system.name);
    run_debug_story_on(&kernel_of(system)?, story, &setup, system.name)
}

fn kernel_of(system: &Distribution) -> anyhow::Result<Linux> {
    let whole = unpacked(&KERNEL61)?;
    let missing = Vec::from_iter(system.missing().filter(|name| *name != "btf"));
    let root = cache::folder(
        &format!("distributions/{}-without-{}", whole.release, missing.join("-")),
        |root| {
            let modules = root.join("lib/modules");
            std::fs::create_dir_all(&modules)?;
            output(
                Command::new("cp")
                    .args(["--archive", "--link"])
                    .arg(&whole.modules)
                    .arg(&modules),
            )?;
            for name in &missing {
                let deleted = output(Command::new("find").arg(&modules).args([
                    "-name",
                    &format!("{name}.ko"),
                    "-print",
                    "-delete",
                ]))?;
                ensure!(
                    !deleted.is_empty(),
                    "Linux {} has no module {name} to delete",
                    whole.release
                );
            }
            output(
                Command::new(packages::program("depmod")?)
                    .arg("-b")
                    .arg(root)
                    .arg(&whole.release),
            )
            .map(drop)
        },
    )?;
    Ok(Linux {
        modules: root.join("lib/modules").join(&whole.release),
        preloaded: PRELOADED,
        ..whole
    })
}
