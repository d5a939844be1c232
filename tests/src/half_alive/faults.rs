//! Begins and ends each fault.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, bail};
use lab::{Host, Lab, eventually};

use crate::containers::crash;

/// Ends a fault.
pub type Undo<'a> = Box<dyn FnOnce() -> Result<()> + 'a>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HalfFault {
    Freeze,
    /// All processes end, and the kernel stays.
    EndProcesses,
    /// No sync of the node's daemon returns.
    HungDisk,
    /// dockerd ends with its containers.
    DeadDockerd,
    BrokenPair,
    /// The node's packets to its peer are lost.
    OneWayPair,
    /// For TCP and UDP, to and from the node.
    BlockedPort(u16),
    /// The host lacks its address for 3 s of every 6.
    FlappingAddress,
    /// The node's port at the switch drops large packets.
    SmallMtu,
    /// netd restarts with its clock off by so many minutes.
    ClockStep(i32),
    /// The node, a manager, boots with sealed keys. Its peer must be a manager too.
    LockedManager,
    /// The host `client2` starts from a copy of the node's state.
    Clone,
}

const LIMIT: Duration = Duration::from_secs(60);
/// Swarm keeps its state in dockerd.
const HANG_SYNCS: &str = "exec strace -f -o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter=1000s \
    -p $(pidof -s netd || pidof -s dockerd)";
const RESTORE_ADDRESS: &str = "ip address replace $1/24 dev eth0; ip route replace default via 198.18.0.1";

impl HalfFault {
    pub const ALL: [HalfFault; 14] = [
        HalfFault::FlappingAddress,
        HalfFault::BlockedPort(7946),
        HalfFault::ClockStep(-120),
        HalfFault::Freeze,
        HalfFault::BrokenPair,
        HalfFault::HungDisk,
        HalfFault::EndProcesses,
        HalfFault::BlockedPort(4789),
        HalfFault::Clone,
        HalfFault::LockedManager,
        HalfFault::OneWayPair,
        HalfFault::DeadDockerd,
        HalfFault::SmallMtu,
        HalfFault::BlockedPort(2377),
    ];

    /// Whether the node loses dockerd, which the end of the fault leaves to the caller.
    pub fn ends_docker(self) -> bool {
        matches!(
            self,
            HalfFault::EndProcesses | HalfFault::DeadDockerd | HalfFault::LockedManager
        )
    }

    pub fn begin<'a>(self, lab: &'a Lab, node: &'a Host, peer: &'a Host) -> Result<Undo<'a>> {
        let (own, other) = (node.name(), peer.name());
        Ok(match self {
            HalfFault::Freeze => {
                node.freeze()?;
                Box::new(|| node.thaw())
            }
            HalfFault::EndProcesses => {
                node.kill_processes()?;
                Box::new(|| crash(node).and_then(|()| node.power_on()))
            }
            HalfFault::HungDisk => {
                let mut tracer = node.spawn("hung-disk", &["sh", "-c", HANG_SYNCS])?;
                tracer.line("attached", LIMIT)?;
                Box::new(move || {
                    tracer.kill();
                    Ok(())
                })
            }
            HalfFault::DeadDockerd => {
                let pids = node
                    .script("docker ps -q | xargs -r docker inspect -f '{{.State.Pid}}'", &[])?
                    .stdout;
                node.kill_dockerd()?;
                node.script("for pid in $1; do [ $pid = 0 ] || kill -9 $pid || true; done", &[&pids])?;
                Box::new(|| Ok(()))
            }
            HalfFault::BrokenPair => {
                let set = move |state| {
                    lab.switch().script(
                        "for port in $1 $2; do bridge link set dev $port isolated $3; done",
                        &[own, other, state],
                    )
                };
                set("on")?;
                Box::new(move || set("off").map(drop))
            }
            HalfFault::OneWayPair => filter_at_switch(lab, node, &format!("iifname {own} oifname {other} drop"))?,
            HalfFault::BlockedPort(port) => {
                let block = format!("meta l4proto {{ tcp, udp }} th dport {port} drop");
                filter_at_switch(lab, node, &format!("iifname {own} {block}; oifname {own} {block}"))?
            }
            HalfFault::FlappingAddress => {
                let address = node.v4().to_string();
                let script =
                    format!("while :; do ip address del $1/24 dev eth0; sleep 3; {RESTORE_ADDRESS}; sleep 3; done");
                let mut flapping = node.spawn("flapping", &["sh", "-c", &script, "sh", &address])?;
                Box::new(move || {
                    flapping.kill();
                    node.script(RESTORE_ADDRESS, &[&address]).map(drop)
                })
            }
            HalfFault::SmallMtu => filter_at_switch(
                lab,
                node,
                &format!("iifname {own} meta length gt 1400 drop; oifname {own} meta length gt 1400 drop"),
            )?,
            HalfFault::ClockStep(minutes) => step_clock(node, minutes)?,
            HalfFault::LockedManager => boot_locked(node, peer)?,
            HalfFault::Clone => start_copy(node, lab.host("client2")?)?,
        })
    }
}

/// Gives the lab's switch a table of rules, named after `host`.
pub fn filter_at_switch<'a>(lab: &'a Lab, host: &'a Host, rules: &str) -> Result<Undo<'a>> {
    let chain = format!("chain faults {{ type filter hook forward priority 0; {rules}; }}");
    lab.switch()
        .run(&["nft", &format!("table bridge {} {{ {chain}; }}", host.name())])?
        .ok()?;
    Ok(Box::new(|| {
        lab.switch()
            .script("nft delete table bridge $1", &[host.name()])
            .map(drop)
    }))
}

/// Restarts netd under libfaketime.
pub fn step_clock(host: &Host, minutes: i32) -> Result<Undo<'_>> {
    let library = format!(
        "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
        std::env::consts::ARCH
    );
    fs::metadata(&library).context("try: apt-get install libfaketime")?;
    let netd = dynamically_linked_netd(host)?;
    let wrapper = host.folder().join("bin/netd");
    let fake = format!("LD_PRELOAD={library} FAKETIME={minutes:+}m DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1");
    // The library leaves files there that are named after the pid, and labs have equal pids.
    host.script("mount -t tmpfs none /dev/shm || mkdir /dev/shm", &[])?;
    fs::create_dir_all(host.folder().join("bin"))?;
    fs::write(&wrapper, format!("#!/bin/sh\n{fake} exec {} \"$@\"\n", netd.display()))?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    let restart = move || host.stop_netd().and_then(|_| host.start_netd()).map(drop);
    restart()?;
    Ok(Box::new(move || {
        fs::remove_file(wrapper)?;
        restart()
    }))
}

/// Returns the lab's netd, or the debug build if the lab's is static like the packaged one. A static program ignores
/// `LD_PRELOAD`.
fn dynamically_linked_netd(host: &Host) -> Result<PathBuf> {
    let of_lab = PathBuf::from(host.tool()).with_file_name("netd");
    // Tests run from `target/debug/deps`.
    let of_debug_build = std::env::current_exe()?.with_file_name("../netd");
    for netd in [of_lab, of_debug_build] {
        let libraries = Command::new("ldd").arg(&netd).output().context("running ldd")?.stdout;
        if String::from_utf8_lossy(&libraries).contains("libc.so") {
            return Ok(netd);
        }
    }
    bail!("libfaketime needs a netd that is not static; try: cargo build --workspace --exclude netd-all")
}

fn boot_locked<'a>(node: &'a Host, manager: &'a Host) -> Result<Undo<'a>> {
    let set = move |on: bool| -> Result<()> {
        manager.netctl(&format!("cluster update autolock={on}"))?.ok()?;
        let lock = node.folder().join("state/identity/lock").display().to_string();
        eventually("the seal to follow the setting", LIMIT, || {
            Ok(node.run(&["test", "-e", &lock])?.success() == on)
        })
        .map(drop)
    };
    set(true)?;
    let key = manager.netctl("cluster unlock-key -q")?.ok()?.stdout;
    crash(node)?;
    node.power_on()?;
    Ok(Box::new(move || {
        node.script("echo $1 | netctl cluster unlock", &[&key])?;
        set(false)
    }))
}

fn start_copy<'a>(node: &Host, copy: &'a Host) -> Result<Undo<'a>> {
    let [from, to] = [node, copy].map(|host| host.folder().join("state").display().to_string());
    // A file may vanish during the copy.
    eventually("a copy of the state", LIMIT, || {
        node.script("rm -rf $2; cp -a $1 $2", &[&from, &to]).map(|_| true)
    })?;
    copy.power_on()?;
    Ok(Box::new(|| {
        copy.netctl("cluster leave")?.ok()?;
        copy.kill_processes()
    }))
}
