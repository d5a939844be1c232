//! The guest of the lane `arm64`: Debian 13's kernel with pages of 16 KiB, as on a Raspberry Pi 5, and busybox.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use super::archive::Archive;
use super::linux;
use crate::arch::Arch;
use crate::packages::Apt;
use crate::process::output;
use crate::{build, cache};

const META: &str = "linux-image-arm64-16k";
/// Keeps the modules of the network stack, unpacked, since an emulated CPU is slow at that.
const KEEP_NETWORK_MODULES: &str = r"
    find . -name '*.ko.xz' |
        grep -E '^./(net/(netfilter|sched|ipv4|ipv6|core|bridge|802|llc|xfrm|psample)|lib|crypto|arch|drivers/virtio)/|/(veth|vxlan|wireguard|virtio_net|net_failover).ko' |
        xargs xz -d
    find . -name '*.ko.xz' -delete";

/// Writes `vmlinuz` and `initrd` to `inputs`. The guest has the files of `more` in its folder /inputs.
pub(crate) fn write_guest(inputs: &Path, more: &[(&str, PathBuf)]) -> anyhow::Result<()> {
    let root = cache::folder("arm64", unpack)?;
    let linux = linux::find(&root)?;
    fs::copy(&linux.vmlinuz, inputs.join("vmlinuz"))?;
    let read = |file: &Path| fs::read(file).with_context(|| format!("reading {}", file.display()));
    let mut archive = Archive::new(BufWriter::new(File::create(inputs.join("initrd"))?));
    archive.character_device("dev/console", (5, 1))?;
    archive.program("init", &read(&build::root().join("tests/stories/arm64/init"))?)?;
    archive.program("bin/busybox", &read(&root.join("usr/bin/busybox"))?)?;
    let usr = root.join("usr");
    for file in output(
        Command::new("find")
            .args(["lib/modules", "-type", "f"])
            .current_dir(&usr),
    )?
    .lines()
    {
        archive.file(file, &read(&usr.join(file))?)?;
    }
    for (name, file) in more {
        archive.program(&format!("inputs/{name}"), &read(file)?)?;
    }
    archive.finish()?;
    Ok(())
}

fn unpack(root: &Path) -> anyhow::Result<()> {
    let apt = Apt::bare(&["trixie"], Arch::Arm64, &root.join("apt"))?;
    let depends = linux::depends(&apt, META)?;
    let kernel = linux::dependency(&depends).with_context(|| format!("{META} names no kernel"))?;
    apt.unpack(&[&kernel, "busybox-static"], root)?;
    let linux = linux::find(root)?;
    output(
        Command::new("sh")
            .args(["-ec", KEEP_NETWORK_MODULES])
            .current_dir(linux.modules.join("kernel")),
    )?;
    linux::depend(root, &linux)
}
