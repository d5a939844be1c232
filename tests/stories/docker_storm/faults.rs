//! Begins and ends each kind of fault.

use anyhow::{Context, Result, ensure};
use lab::Host;
use tests::{
    containers::crash,
    encryption::provide_wireguard,
    half_alive::{HalfFault, Undo, filter_at_switch},
    hangs::freeze_all_but_raft,
};

use super::processes::running_tasks;
use super::schedule::{Fault, Kind, Layer, Track};
use super::storm::Storm;

/// The rest of what a reboot removes, after [`crash`].
const CLEAR_KERNEL: &str = "rm -rf /sys/fs/bpf/netd* /run/wireguard
    for device in $(ip -o link | grep -oE ' n[vx][0-9a-z]+'); do ip link del $device || true; done
    nft flush ruleset";
const FILL: &str = "mount -o remount,size=$(($(df -k --output=used $disk | tail -1) + 64))k $disk
    cat /dev/zero 2>&1 >>$disk/filler | grep -q .";
const MAKE_ROOM: &str = "mount -o remount,size=2g $disk; rm -f $disk/filler";

/// Gives netd's state and the tasks' output disks that can fill. Docker's data has one already.
pub(super) fn mount_disks(host: &Host) -> Result<()> {
    let script = "for disk in $1/state $1/log; do mkdir -p $disk; mount -t tmpfs -o mode=700 none $disk; done";
    host.script(script, &[&host.folder().to_string_lossy()]).map(drop)
}

/// Fails if netd or netd-run has ended by itself.
pub(super) fn daemons_run(host: &Host) -> Result<()> {
    host.netd_pid().and(host.runner_pid()).map(drop)
}

pub(super) fn inflict(storm: &Storm, track: &Track<Fault>) -> Result<()> {
    for (at, fault) in track {
        storm.wait_for_second(*at)?;
        let (host, peer) = (&storm.lab.nodes()[fault.node], &storm.lab.nodes()[fault.peer]);
        let title = match fault.kind {
            Kind::Split | Kind::Half(HalfFault::OneWayPair | HalfFault::BrokenPair) => {
                format!("{:?} {} {}", fault.kind, host.name(), peer.name())
            }
            kind => format!("{kind:?} {}", host.name()),
        };
        if fault.kind.layer() == Layer::Processes {
            daemons_run(host)?;
        }
        storm.say(&title);
        let undo = begin(storm, fault.kind, host, peer).context(title.clone())?;
        storm.count(&format!("fault: {:?}", fault.kind), 1);
        if fault.kind != Kind::KillContainers {
            storm.wait_for_second(storm.second() + fault.seconds)?;
            undo().with_context(|| format!("ending {title}"))?;
            storm.say(&format!("{title} is over"));
        }
    }
    Ok(())
}

fn begin<'a>(storm: &'a Storm, kind: Kind, host: &'a Host, peer: &'a Host) -> Result<Undo<'a>> {
    let own = host.name();
    let cut_off = |side: &str| {
        let rest = format!("!= {{ {side}, client }}");
        let rules = format!("iifname {{ {side} }} oifname {rest} drop; iifname {rest} oifname {{ {side} }} drop");
        filter_at_switch(storm.lab, host, &rules)
    };
    // dockerd does not start on a full disk. netd must.
    let start_docker = move || storm.retry("dockerd to start", || host.start_docker());
    Ok(match kind {
        Kind::KillNetd => {
            host.kill_netd()?;
            Box::new(|| host.start_netd().map(drop))
        }
        Kind::StopNetd => {
            let code = host.stop_netd()?;
            ensure!(code == 0, "netd ended with {code}");
            Box::new(|| host.start_netd().map(drop))
        }
        Kind::PauseNetd => {
            host.pause_netd()?;
            Box::new(|| host.resume_netd())
        }
        Kind::HangManager => {
            let mut freezer = freeze_all_but_raft(host)?;
            Box::new(move || {
                // After a long fault netd has exited by itself. After a short one it might be just about to.
                freezer.kill();
                host.kill_netd()?;
                host.start_netd().map(drop)
            })
        }
        Kind::KillRunner => {
            host.kill_runner()?;
            Box::new(|| host.start_runner())
        }
        Kind::KillDockerd => {
            host.kill_dockerd()?;
            Box::new(start_docker)
        }
        Kind::KillContainers => {
            for task in running_tasks(host).iter().filter(|task| task.release.is_some()) {
                host.script("kill -9 $1 || true", &[&task.pid])?;
            }
            Box::new(|| Ok(()))
        }
        Kind::Reboot => {
            crash(host)?;
            host.script(CLEAR_KERNEL, &[])?;
            Box::new(move || {
                provide_wireguard(host)?;
                host.power_on()?;
                start_docker()
            })
        }
        Kind::FullDisk => {
            on_each_disk(storm, host, FILL)?;
            Box::new(|| on_each_disk(storm, host, MAKE_ROOM))
        }
        Kind::Isolate => cut_off(own)?,
        Kind::Split => cut_off(&format!("{own}, {}", peer.name()))?,
        Kind::Loss => {
            let lose = "numgen random mod 100 < 30 drop";
            filter_at_switch(storm.lab, host, &format!("iifname {own} {lose}; oifname {own} {lose}"))?
        }
        Kind::Half(fault) => fault.begin(storm.lab, host, peer)?,
    })
}

/// Tries again, because a reboot may kill the script.
fn on_each_disk(storm: &Storm, host: &Host, steps: &str) -> Result<()> {
    let script = format!("for disk in $1/state $1/log /run/docker-data; do {steps}; done");
    storm.retry("the disks to change", || {
        host.script(&script, &[&host.folder().to_string_lossy()]).map(drop)
    })
}
