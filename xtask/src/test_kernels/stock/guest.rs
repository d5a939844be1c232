//! Boots a QEMU guest on this machine's files.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context;

use super::initramfs;
use super::linux::Linux;
use crate::qemu::Qemu;
use crate::test_kernels::init::{self, Guest};
use crate::test_kernels::machine::Machine;

/// Quiet boot; an oops or warning stops the guest and shows its console. Disables the zeroing of new memory, and the
/// string instructions that QEMU emulates byte by byte (`REP_GOOD`, `ERMS`, `FSRM` in cpufeatures.h). They account for
/// a third of the run time. On a loaded machine the check of the timer at boot would panic.
const COMMAND_LINE: &str = "console=ttyS0 loglevel=4 panic_on_warn=1 oops=panic panic=-1 no_timer_check init_on_alloc=0 clearcpuid=112,297,580";

/// Guest memory in MiB, allocated on use. Enough for six hosts with in-memory disks.
const MEMORY: u32 = 3072;

/// Exports this machine's root read-only, which the guest cannot override.
const FILES: &str = "local,id=files,path=/,security_model=none,readonly=on,multidevs=remap";

/// How a guest's CPUs are emulated.
#[derive(Clone, Copy)]
pub(super) struct Cpus {
    qemu_options: &'static [&'static str],
    /// Added to [`COMMAND_LINE`].
    kernel_options: &'static str,
}

/// A CPU for guests that measure nothing. It lacks the wide vector instructions, which are slow to emulate.
const LEAN_CPU: &str = "qemu64,+rdrand";
/// The kernel's options in such guests. QEMU keeps translated code by its address, so with random addresses it would
/// translate a program anew at each start.
const LEAN_KERNEL: &str = "norandmaps mitigations=off cryptomgr.notests";

/// Two CPUs, and this machine's time.
pub(super) const FAST: Cpus = Cpus {
    qemu_options: &["-cpu", LEAN_CPU, "-smp", "2"],
    kernel_options: LEAN_KERNEL,
};
/// One CPU, whose clock advances a nanosecond with each instruction. Idle time passes as on this machine: with
/// `sleep=off`, timeouts would expire while the guest waits for a file.
pub(super) const COUNTING: Cpus = Cpus {
    qemu_options: &["-cpu", "max,la57=off", "-smp", "1", "-icount", "shift=0"],
    kernel_options: "",
};
/// Like [`COUNTING`], for work that starts large programs and measures nothing.
pub(super) const COUNTING_LEAN: Cpus = Cpus {
    qemu_options: &["-cpu", LEAN_CPU, "-smp", "1", "-icount", "shift=0"],
    kernel_options: LEAN_KERNEL,
};

/// Boots a guest that runs `script` with the `visible` host directories. Calls `each` with every output line and
/// returns the script's status. On a boot failure, panic or timeout, the error has the console's tail.
pub(super) fn run(
    lane: &str,
    linux: &Linux,
    cpus: Cpus,
    script: &str,
    visible: &[&Path],
    limit: Duration,
    each: &mut dyn FnMut(&str),
) -> anyhow::Result<i32> {
    let guest = Guest {
        lane,
        preloaded: linux.preloaded,
        terminal: "/dev/ttyS1",
        modules: linux.modules.parent().context("modules without a folder")?,
        visible,
    };
    let initramfs = initramfs::pack(&linux.modules, &init::text(script, &guest)?)?;
    let qemu = Qemu::get()?;
    let machine = Machine::start(&mut command(&qemu, linux, cpus, initramfs))
        .context("running setpriv and qemu-system-x86_64")?;
    init::follow(machine, limit, each)
}

fn command(qemu: &Qemu, linux: &Linux, cpus: Cpus, initramfs: File) -> Command {
    let mut command = Command::new("setpriv");
    // The emulator ends with us even when we are killed.
    command.args(["--pdeathsig", "KILL"]);
    qemu.append_to(&mut command);
    command.args(["-accel", "tcg"]).args(cpus.qemu_options);
    command.arg("-m").arg(MEMORY.to_string());
    command.args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"]);
    for (port, path) in [("console", "/dev/stderr"), ("script", "/dev/stdout")] {
        command.arg("-chardev").arg(format!("file,id={port},path={path}"));
        command.arg("-serial").arg(format!("chardev:{port}"));
    }
    command.args(["-fsdev", FILES]);
    command.args(["-device", "virtio-9p-pci,fsdev=files,mount_tag=files"]);
    command.arg("-kernel").arg(&linux.vmlinuz);
    command.args(["-initrd", "/proc/self/fd/0"]);
    command
        .arg("-append")
        .arg(format!("{COMMAND_LINE} {}", cpus.kernel_options));
    command.stdin(initramfs);
    command
}
