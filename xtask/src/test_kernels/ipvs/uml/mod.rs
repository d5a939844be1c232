//! Boots User-Mode Linux, a kernel that runs as a process on this machine's files.
//!
//! Debian's package includes IPVS and boots in two seconds, so fresh builds run in it unchanged. The guest runs as
//! `nobody` with a read-only root, and writes only to its own memory.
//!
//! Its processes are in one PID namespace, and its memory is a file in a private mount. So the host kernel cleans up
//! everything, even after `kill -9`. That matters: the guest kernel intercepts its programs' system calls with
//! ptrace(2), and they must never reach the host.

mod package;
mod seat;

use std::fs::File;
use std::io::{Seek, Write};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::test_kernels::init::{self, Guest};
use crate::test_kernels::machine::Machine;
use package::Package;
use seat::Seat;

/// Guest memory in MiB, allocated on use. Enough for six hosts with in-memory disks, or two daemons with ten thousand
/// services.
const MEMORY: u32 = 4096;

/// A private mount that holds the guest's memory and init script.
const OWN: &str = "/dev/shm";

/// The uid and gid of `nobody`.
const NOBODY: &str = "65534";

/// Runs in the new namespaces. Its arguments start the kernel, and its standard input is the init script.
const WRAP: &str = r#"mount -t tmpfs -o mode=1777 netd-lane /dev/shm || exit
cat >/dev/shm/init && chmod 755 /dev/shm/init || exit
exec "$@" </dev/null"#;

/// A kernel oops or warning stops the guest and shows its console. The script has its own terminal.
const COMMAND_LINE: &[&str] = &[
    "root=/dev/root",
    "rootfstype=hostfs",
    "rootflags=/",
    "ro",
    "init=/dev/shm/init",
    // devtmpfs would hide /dev/shm before the init script is read. The script mounts it instead.
    "devtmpfs.mount=0",
    "con0=null,fd:2",
    "con1=null,fd:1",
    "con=null",
    "uml_dir=/dev/shm/",
    "umid=guest",
    "loglevel=4",
    "oops=panic",
    "panic_on_warn=1",
    "panic=-1",
];

/// Makes `eth0` of a lab's host the guest's card `vec0`. The guest reaches no other network.
#[derive(Debug)]
pub struct Wire {
    /// A process of that host.
    pub pid: u32,
    pub mac: String,
}

/// Boots a guest that runs `script` with the `visible` host directories. Calls `each` with every output line and
/// returns the script's status. On a boot failure, panic or timeout, the error has the console's tail.
pub(crate) fn run(script: &str, visible: &[&Path], limit: Duration, each: &mut dyn FnMut(&str)) -> anyhow::Result<i32> {
    boot(None, script, visible, limit, each)
}

pub(super) fn boot(
    wire: Option<&Wire>,
    script: &str,
    visible: &[&Path],
    limit: Duration,
    each: &mut dyn FnMut(&str),
) -> anyhow::Result<i32> {
    let package = Package::get()?;
    let guest = Guest {
        lane: "ipvs",
        // Debian's stock kernels have IPv6 built in.
        preloaded: &[&["ipv6"], init::MODULES].concat(),
        terminal: "/dev/tty1",
        modules: &package.modules,
        visible,
    };
    let mut first = File::from(memfd_create("netd-lane", MFdFlags::MFD_CLOEXEC).context("making a file in memory")?);
    first
        .write_all(init::text(script, &guest)?.as_bytes())
        .and_then(|()| first.rewind())
        .context("writing the guest's first program")?;
    let root = nix::unistd::geteuid().is_root();
    let seat = Seat::take();
    let machine = Machine::start(command(&package.kernel, root, seat.as_ref(), wire).stdin(first))
        .context("running setpriv, unshare, taskset and linux.uml")?;
    init::follow(machine, limit, each)
}

/// Started by root, the guest runs as `nobody` with read access to everything. Otherwise it runs as the caller, in a
/// user namespace.
fn command(kernel: &Path, root: bool, seat: Option<&Seat>, wire: Option<&Wire>) -> Command {
    let mut command = Command::new("setpriv");
    // Killing xtask kills this process, which kills the guest's init.
    command.args(["--pdeathsig", "KILL"]);
    if let Some(wire) = wire {
        command.args(["nsenter", "--net", "--target", &wire.pid.to_string()]);
    }
    command.args(["unshare", "--kill-child=KILL", "--fork"]);
    if !root {
        command.args(["--user", "--map-root-user"]);
    }
    command.args(["--mount", "--pid", "--", "sh", "-c", WRAP, "sh"]);
    // A panicking kernel signals its process group, then ends by a signal that a namespace's PID 1 would ignore.
    command.args(["setsid", "--fork", "--wait", "setpriv"]);
    command.args(["--no-new-privs"]);
    if root {
        command.args(["--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"]);
        let raw = if wire.is_some() { ",+net_raw" } else { "" };
        for set in ["--bounding-set", "--inh-caps", "--ambient-caps"] {
            command.args([set, &format!("-all,+dac_read_search{raw}")]);
        }
    }
    if let Some(seat) = seat {
        command.args(["taskset", "--cpu-list", &seat.cpu().to_string()]);
    }
    command
        .arg(kernel)
        .arg(format!("mem={MEMORY}M"))
        .args(COMMAND_LINE)
        .args(wire.map(|wire| format!("vec0:transport=raw,ifname=eth0,depth=128,gro=1,mac={}", wire.mac)));
    command.env("TMPDIR", OWN);
    command
}

#[cfg(test)]
mod tests;
