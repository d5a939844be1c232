//! Begins and ends each kind of fault.

use anyhow::{Context, Result, ensure};
use lab::Host;
use tests::{containers::crash, encryption::provide_wireguard};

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
            Kind::Split | Kind::OneWay => format!("{:?} {} {}", fault.kind, host.name(), peer.name()),
            kind => format!("{kind:?} {}", host.name()),
        };
        if fault.kind.layer() == Layer::Processes {
            daemons_run(host)?;
        }
        storm.say(&title);
        begin(storm, fault.kind, host, peer).context(title.clone())?;
        storm.count(&format!("fault: {:?}", fault.kind), 1);
        if fault.kind != Kind::KillContainers {
            storm.wait_for_second(storm.second() + fault.seconds)?;
            end(storm, fault.kind, host).with_context(|| format!("ending {title}"))?;
            storm.say(&format!("{title} is over"));
        }
    }
    Ok(())
}

fn begin(storm: &Storm, kind: Kind, host: &Host, peer: &Host) -> Result<()> {
    let (own, peer) = (host.name(), peer.name());
    let cut_off = |side: &str| {
        let rest = format!("!= {{ {side}, client }}");
        let rules = format!("iifname {{ {side} }} oifname {rest} drop; iifname {rest} oifname {{ {side} }} drop");
        filter(storm, host, &rules)
    };
    match kind {
        Kind::KillNetd => host.kill_netd(),
        Kind::StopNetd => {
            let code = host.stop_netd()?;
            ensure!(code == 0, "netd ended with {code}");
            Ok(())
        }
        Kind::PauseNetd => host.pause_netd(),
        Kind::KillRunner => host.kill_runner(),
        Kind::KillDockerd => host.kill_dockerd(),
        Kind::KillContainers => running_tasks(host)
            .iter()
            .filter(|task| task.release.is_some())
            .try_for_each(|task| host.script("kill -9 $1 || true", &[&task.pid]).map(drop)),
        Kind::Reboot => crash(host).and_then(|()| host.script(CLEAR_KERNEL, &[]).map(drop)),
        Kind::FullDisk => on_each_disk(storm, host, FILL),
        Kind::Isolate => cut_off(own),
        Kind::Split => cut_off(&format!("{own}, {peer}")),
        Kind::OneWay => filter(storm, host, &format!("iifname {own} oifname {peer} drop")),
        Kind::Loss => {
            let lose = "numgen random mod 100 < 30 drop";
            filter(storm, host, &format!("iifname {own} {lose}; oifname {own} {lose}"))
        }
    }
}

fn end(storm: &Storm, kind: Kind, host: &Host) -> Result<()> {
    // dockerd does not start on a full disk. netd must.
    let start_docker = || storm.retry("dockerd to start", || host.start_docker());
    match kind {
        Kind::KillNetd | Kind::StopNetd => host.start_netd().map(drop),
        Kind::PauseNetd => host.resume_netd(),
        Kind::KillRunner => host.start_runner(),
        Kind::KillDockerd => start_docker(),
        Kind::KillContainers => Ok(()),
        Kind::Reboot => {
            provide_wireguard(host)?;
            host.power_on()?;
            start_docker()
        }
        Kind::FullDisk => on_each_disk(storm, host, MAKE_ROOM),
        Kind::Isolate | Kind::Split | Kind::OneWay | Kind::Loss => storm
            .lab
            .switch()
            .script("nft delete table bridge $1", &[host.name()])
            .map(drop),
    }
}

/// Gives the lab's switch a table of rules, named after `host`.
fn filter(storm: &Storm, host: &Host, rules: &str) -> Result<()> {
    let chain = format!("chain faults {{ type filter hook forward priority 0; {rules}; }}");
    let table = format!("table bridge {} {{ {chain}; }}", host.name());
    storm.lab.switch().run(&["nft", &table])?.ok().map(drop)
}

/// Tries again, because a reboot may kill the script.
fn on_each_disk(storm: &Storm, host: &Host, steps: &str) -> Result<()> {
    let script = format!("for disk in $1/state $1/log /run/docker-data; do {steps}; done");
    storm.retry("the disks to change", || {
        host.script(&script, &[&host.folder().to_string_lossy()]).map(drop)
    })
}
