//! A manager that cannot serve does not lead, and one that is only slow or paused is left alone.
//!
//! netd has no switch that makes it hang. These tests stop its threads with ptrace(2), or delay their system calls with
//! strace.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Process, eventually};
use tests::{
    hangs::{change_is_accepted_in_time, exits_as_hung, freeze_all_but, freeze_all_but_raft, pid_in_host},
    in_cluster, in_lab,
    managers::{SETTLED, all_reached, form, http_within, leader},
    status,
};

/// Longer than a hung manager takes to exit.
const PAST_THE_EXIT: Duration = Duration::from_secs(12);

#[test]
fn a_hung_leader_is_replaced_and_exits() {
    in_lab("hung-leader", 4, |lab| {
        form(lab, 3)?;

        let (hung, follower) = leader_and_follower(lab)?;
        let _freezer = freeze_all_but_raft(hung)?;
        let hung_at = Instant::now();
        let took = change_is_accepted_in_time(follower, hung_at)?;
        println!("frozen runtime: a change was accepted after {took:.1?}");
        exits_as_hung(hung, "the node monitor")?;

        // For this change the new leader asks every living node, so the streams must have left the hung one.
        follower.netctl("network create after-the-hang")?.ok()?;
        println!("all nodes had followed after {:.1?}", hung_at.elapsed());
        hung.start_netd()?;
        all_reached(hung, 3)?;

        // Only the task that accepts clients hangs. The controllers and the other managers' requests still run.
        let (hung, follower) = leader_and_follower(lab)?;
        let mut tracer = delay_calls(hung, "getsockopt")?;
        let hung_at = Instant::now();
        let unanswered = http_within(Duration::from_secs(1), &hung.socket(), "GET", "/v1/status", None, "");
        ensure!(unanswered.is_err(), "the socket still answers");
        wait_for_successor(lab, hung, follower, Duration::from_secs(14))?;
        change_is_accepted_in_time(follower, hung_at)?;

        // strace does not collect a thread that it delays, so the exit shows only after strace has ended.
        eventually("netd to give up", SETTLED, || {
            Ok(hung.netd_log()?.contains("netd hangs and exits"))
        })?;
        tracer.kill();
        exits_as_hung(hung, "the API's socket")
    });
}

#[test]
fn a_leader_with_a_stalled_disk_yields_and_stays_alive() {
    in_lab("stalled-leader", 3, |lab| {
        form(lab, 3)?;
        let (stalled, follower) = leader_and_follower(lab)?;
        stalled.script("ip netns add client", &[])?;

        // Raft's thread is not traced, so its own writes go on, and Raft alone would keep this leader.
        let mut tracer = delay_calls(stalled, "fsync,fdatasync")?;
        let attach = [
            "netctl",
            "endpoint",
            "add",
            "client",
            "--netns",
            "/run/netns/client",
            "--network",
            "default",
        ];
        let _attaching = stalled.spawn("attach", &attach)?;
        wait_for_successor(lab, stalled, follower, Duration::from_secs(15))?;
        follower.netctl("cluster update task-history-limit=6")?.ok()?;
        eventually(
            "the streams to leave the stalled manager",
            Duration::from_secs(5),
            || {
                // The leader learns a node's revision from that node's stream.
                let seen = status(follower)?;
                Ok(seen
                    .nodes
                    .iter()
                    .filter(|node| node.hostname != stalled.name())
                    .all(|node| node.applied >= Some(seen.revision)))
            },
        )?;

        std::thread::sleep(PAST_THE_EXIT / 2);
        tracer.kill();
        eventually("the manager to recover", SETTLED, || {
            Ok(stalled.netd_log()?.contains("makes progress again"))
        })?;
        follower.netctl(&format!("cluster transfer {}", stalled.name()))?.ok()?;
        Ok(())
    });
}

#[test]
fn a_single_manager_survives_a_pause_and_obeys_sigterm_while_it_hangs() {
    in_cluster("paused-manager", 1, |lab| {
        let manager = lab.host("n1")?;
        manager.pause_netd()?;
        std::thread::sleep(PAST_THE_EXIT);
        manager.resume_netd()?;
        manager.netctl("network create after-the-pause")?.ok()?;
        let log = manager.netd_log()?;
        ensure!(!log.contains("cannot serve as a manager"), "{log}");

        let _freezer = freeze_all_but(manager, "watchdog")?;
        manager.script("kill -TERM $1", &[&pid_in_host(manager)?])?;
        exits_as_hung(manager, "after SIGTERM")
    });
}

#[test]
fn a_deposed_leader_acknowledges_no_write_from_its_old_state() {
    in_lab("deposed-leader", 3, |lab| {
        form(lab, 3)?;
        let (deposed, follower) = leader_and_follower(lab)?;
        deposed.pause_netd()?;
        deposed.cut()?;
        wait_for_successor(lab, deposed, follower, SETTLED)?;
        follower
            .netctl(&format!("node demote {} --detach", deposed.name()))?
            .ok()?;

        // By its own state it is a manager already, so it has nothing to propose.
        deposed.resume_netd()?;
        let path = format!("/v1/nodes/{}/role", deposed.name());
        let (code, body) = http_within(
            SETTLED,
            &deposed.socket(),
            "POST",
            &path,
            None,
            r#"{"role": "manager"}"#,
        )?;
        ensure!(code == 503, "{code} {body}");
        Ok(())
    });
}

fn leader_and_follower(lab: &Lab) -> Result<(&Host, &Host)> {
    let leader = leader(lab, lab.host("n1")?)?;
    let follower = lab.nodes().iter().find(|node| node.name() != leader.name());
    Ok((leader, follower.context("no follower")?))
}

fn wait_for_successor(lab: &Lab, former: &Host, observer: &Host, limit: Duration) -> Result<()> {
    let took = eventually("another leader", limit, || {
        Ok(leader(lab, observer)?.name() != former.name())
    })?;
    println!("another manager leads after {took:.1?}");
    Ok(())
}

/// Blocks each thread of netd's runtime that makes one of these system calls, until the returned process is dropped.
fn delay_calls(host: &Host, calls: &str) -> Result<Process> {
    let script = "threads=$(grep -lx netd /proc/$1/task/*/comm | cut -d/ -f5)
        exec strace -o /dev/null -e trace=$2 -e inject=$2:delay_enter=1000s -p \"$threads\"";
    let pid = pid_in_host(host)?;
    let mut tracer = host.spawn("tracer", &["sh", "-c", script, "sh", &pid, calls])?;
    tracer.line("attached", SETTLED)?;
    Ok(tracer)
}
