//! `netd-run forward-names`: the process that resolves tasks' outside names while netd is down.
//!
//! As a process of its own, it survives a restart of netd-run, and returns all its memory when netd is back.

use std::{
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::Context as _;
use kernel::isolation::{Capabilities, Privileges, own_capabilities};
use model::spec::linux::capability_number;
use netd_dns_server::stand_in::{self, Launcher, Outage};

/// The part of netd's capabilities that DNS needs: for its sockets, the maps of policy, and other users' namespaces.
const CAPABILITIES: [&str; 6] = [
    "NET_ADMIN",
    "NET_BIND_SERVICE",
    "BPF",
    "SYS_ADMIN",
    "SYS_PTRACE",
    "DAC_OVERRIDE",
];

#[derive(Debug, clap::Args)]
pub(crate) struct ForwardNames {
    /// netd has not ended, but hangs.
    #[arg(long)]
    frozen: bool,
}

impl ForwardNames {
    /// The process must have no further thread yet, since that would keep its privileges.
    pub(crate) async fn run(&self, netd_socket: &Path) -> anyhow::Result<()> {
        // `ps` and `ss` would otherwise show `exe`.
        nix::sys::prctl::set_name(c"netd-names").context("cannot name the process")?;
        drop_privileges().context("cannot give up the privileges that DNS does not need")?;

        let outage = if self.frozen { Outage::Frozen } else { Outage::Stopped };
        stand_in::serve(netd_socket, outage)
            .await
            .context("cannot resolve names in netd's place")
    }
}

fn drop_privileges() -> std::io::Result<()> {
    let numbers = CAPABILITIES.into_iter().filter_map(capability_number);
    let needed: u64 = numbers.map(|number| 1u64 << number).sum();
    let privileges = Privileges {
        capabilities: Some(Capabilities {
            bounding: needed & own_capabilities(),
            ambient: 0,
        }),
        no_new_privileges: true,
        ..Privileges::default()
    };
    privileges.apply()
}

/// Starts the process whenever it is needed.
pub(crate) fn launch_when_needed(netd_socket: &Path) {
    netd_support::sync::spawn(Launcher::new(netd_socket, build_command).run());
}

fn build_command(netd_socket: &Path, outage: Outage) -> Command {
    // This path still works after an upgrade has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("netd-run")
        .arg("--socket")
        .arg(netd_socket)
        .arg("forward-names");
    if outage == Outage::Frozen {
        command.arg("--frozen");
    }
    command.stdin(Stdio::null()).process_group(0);
    command
}
