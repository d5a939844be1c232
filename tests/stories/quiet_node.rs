//! A node at rest enters no task's namespace, and still notices what changes there.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use model::Proto;
use tests::{
    all_answered, by_ipvs, create_app_network, in_cluster, in_lab, inspect_service, start_web, status, tunnel,
};

/// Far below the intervals of the resyncs, which would hide a lost event.
const NOTICED: Duration = Duration::from_secs(15);
/// So many put the full resync off for 48 s.
const ENDPOINTS: usize = 24;

/// Takes its steps when the files `/run/open` and `/run/close` appear.
const SERVER: &str = "
import os, signal, sys, time
from socket import *
def step(name, code):
    while not os.path.exists('/run/' + name): time.sleep(0.1)
    exec(code, globals())
at = ('', 80)
exec(sys.argv[1])
print('ready', flush=True)
step('open', sys.argv[2])
step('close', sys.argv[3])
signal.pause()";

/// Each in its own namespace: how a socket is made, opened and closed. The first is open before its endpoint exists.
const SOCKETS: [(Proto, [&str; 3]); 6] = [
    (Proto::Tcp, ["s = create_server(at)", "", "s.close()"]),
    (
        Proto::Tcp,
        ["s = socket(); s.bind(at)", "s.listen()", "s.shutdown(SHUT_RD)"],
    ),
    (
        Proto::Tcp,
        ["s = socket(AF_INET6); s.bind(at)", "s.listen()", "os._exit(0)"],
    ),
    // Go's listeners try Multipath TCP first.
    (
        Proto::Tcp,
        [
            "try: s = socket(proto=262)\nexcept OSError: s = socket()",
            "s.bind(at); s.listen()",
            "s.close()",
        ],
    ),
    (
        Proto::Udp,
        ["s = socket(AF_INET, SOCK_DGRAM)", "s.bind(at)", "s.close()"],
    ),
    (
        Proto::Udp,
        ["s = socket(AF_INET6, SOCK_DGRAM)", "s.bind(at)", "os._exit(0)"],
    ),
];

#[test]
fn events_replace_the_polls_of_listeners_and_objects() {
    in_lab("quiet", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.enter_cgroup()?;
        lab.form_cluster()?;
        create_app_network(n1)?;
        n1.netctl("service create web --network app")?.ok()?;
        for n in 0..ENDPOINTS {
            let name = format!("t{n}");
            let netns = n1.make_netns(&name)?;
            if let Some((_, [make, open, close])) = SOCKETS.get(n) {
                n1.serve_in_netns(&name, &name, &["python3", "-c", SERVER, make, open, close])?;
            }
            n1.netctl(&format!(
                "endpoint add {name} --netns {netns} --network app --service web"
            ))?
            .ok()?;
        }
        listeners_are_followed(n1)?;
        objects_are_repaired(n1)?;
        n1.sh("ip netns del t10")?.ok()?;
        eventually("its own node to report the lost namespace", NOTICED * 4, || {
            is_reported(n1, "t10")
        })
        .map(drop)
    });
}

#[test]
fn endpoints_come_and_go_alone_and_leave_nothing_for_a_resync() {
    in_cluster("alone", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        start_web(n1, "app", 1)?;
        n1.netctl("service publish web 80")?.ok()?;
        // It must not make the others costly.
        let netns = n1.make_netns("lost")?;
        n1.netctl(&format!("endpoint add lost --netns {netns} --network app"))?
            .ok()?;
        n1.sh("ip netns del lost")?.ok()?;
        eventually("the lost namespace to be reported", NOTICED * 4, || {
            is_reported(n1, "lost")
        })?;
        n1.netctl("node log-level n1 info,netd_reconcile::held_overlay=debug")?
            .ok()?;
        // The seventeenth needs another block.
        for tasks in [4, 7, 10, 13, 16, 18, 16, 14, 12, 10, 8, 6] {
            n1.netctl(&format!("service scale web={tasks}"))?.ok()?;
            eventually("the other endpoints to go", NOTICED * 4, || {
                Ok(inspect_service(n1, "web")?.backends.len() == tasks)
            })?;
            all_answered(lab.client()?, None, &format!("--to {} -n 60", n1.at(80)))?;
        }
        let log = n1.netd_log()?;
        let alone = |step: &str| {
            log.lines()
                .filter(|line| line.contains("for endpoints alone") && line.contains(step))
                .count()
        };
        // A periodic resync may take a whole step with it.
        ensure!(
            alone("create veth") > 8 && alone("delete link") > 6,
            "{} came and {} went alone",
            alone("create veth"),
            alone("delete link")
        );
        ensure!(is_reported(n1, "lost")?, "status has forgotten the lost namespace");
        // Waiting for a periodic resync instead would let that repair any leftovers.
        eventually("a second without a write", NOTICED, || {
            Ok(tests::writes_nothing_for_a_second(n1)?
                && n1.sh("ls /run/netd/netns")?.stdout.matches("web.").count() == 6)
        })?;
        n1.kill_netd()?;
        start_writes_nothing(n1)
    });
}

#[test]
fn a_new_member_leaves_nothing_for_a_resync() {
    in_lab("member", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.start_netd()?;
        n2.start_netd()?;
        n1.init_cluster()?;
        create_app_network(n1)?;
        let netns = n1.make_netns("t")?;
        n1.netctl(&format!("endpoint add t --netns {netns} --network app"))?
            .ok()?;
        // The next resync is as far off as it can be.
        n1.stop_netd()?;
        start_writes_nothing(n1)?;
        n2.join(n1, &n1.join_token()?)?.ok()?;
        eventually("n1 to write the member's entries", NOTICED, || {
            Ok(status(n1)?.writes.total > 0)
        })?;
        n1.sees_ready(2, NOTICED)?;
        n1.stop_netd()?;
        start_writes_nothing(n1)
    });
}

#[test]
fn a_task_that_widens_its_ephemeral_range_gets_the_published_ports_reserved() {
    in_cluster("widened", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.netctl("service create web --network app --replicas 0 --publish 8080:80")?
            .ok()?;
        let task = n1.attach("t", "app", None)?;
        let in_task = |script: &str| {
            n1.run(&["nsenter", &format!("--net={}", task.netns), "sh", "-c", script])?
                .ok()
        };
        in_task("echo 1024 65535 >/proc/sys/net/ipv4/ip_local_port_range")?;
        eventually("port 8080 to be reserved", NOTICED * 4, || {
            Ok(in_task("cat /proc/sys/net/ipv4/ip_local_reserved_ports")?
                .stdout
                .contains("8080"))
        })
        .map(drop)
    });
}

fn start_writes_nothing(host: &Host) -> Result<()> {
    host.start_netd()?;
    let writes = status(host)?.writes;
    ensure!(writes.runs > 0 && writes.total == 0, "{writes:?}");
    Ok(())
}

fn is_reported(host: &Host, endpoint: &str) -> Result<bool> {
    let subject = format!("endpoint {endpoint}");
    Ok(status(host)?
        .problems
        .iter()
        .any(|problem| problem.starts_with(&subject)))
}

fn listeners_are_followed(host: &Host) -> Result<()> {
    for (step, open) in [("open", true), ("close", false)] {
        rests(host)?;
        host.sh(&format!("touch /run/{step}"))?.ok()?;
        for (n, (proto, code)) in SOCKETS.iter().enumerate() {
            let took = eventually(&format!("the {step} of {code:?} to show"), NOTICED, || {
                let backends = inspect_service(host, "web")?.backends;
                let backend = backends.iter().find(|b| b.endpoint.to_string() == format!("t{n}"));
                Ok(backend.is_some_and(|b| b.listening.contains(&(*proto, 80)) == open))
            })?;
            println!("--- {step} in t{n}: {} ms later", took.as_millis());
        }
    }
    Ok(())
}

fn rests(host: &Host) -> Result<()> {
    let rests = || {
        let trace = host
            .run(&["sh", "-c", "timeout 1.5 strace -f -e trace=setns -p $(pidof -s netd)"])?
            .all();
        ensure!(trace.contains("attached"), "{trace}");
        Ok(!trace.contains("setns"))
    };
    eventually("netd to enter no namespace for a second", NOTICED * 4, rests).map(drop)
}

fn objects_are_repaired(host: &Host) -> Result<()> {
    let mut in_tasks = vec![(
        "ip -n t8 neighbour flush nud permanent",
        "ip -n t8 neighbour | grep PERMANENT",
    )];
    let dns_rules = "ip netns exec t9 nft list table inet netd-dns";
    if host.sh(dns_rules)?.success() {
        in_tasks.push(("ip netns exec t9 nft flush ruleset", dns_rules));
    }
    repairs(host, &in_tasks)?;
    let pins = "/sys/fs/bpf/netd/link_from_ep_*";
    if by_ipvs() {
        let (device, ip) = tunnel(host)?;
        repairs(
            host,
            &[(&format!("{ip} link del {device}"), &format!("{ip} link show {device}"))],
        )?;
    } else if host.script(&format!("ls {pins}"), &[]).is_ok() {
        repairs(host, &[(&format!("rm {pins}"), &format!("ls {pins}"))])?;
    }
    Ok(())
}

/// Takes pairs of scripts: one deletes an object, and one finds it.
fn repairs(host: &Host, objects: &[(&str, &str)]) -> Result<()> {
    for (delete, find) in objects {
        host.script(&format!("{find}; {delete}"), &[])?;
    }
    for (delete, find) in objects {
        let took = eventually(&format!("`{delete}` to be repaired"), NOTICED, || {
            Ok(host.script(find, &[]).is_ok())
        })?;
        println!("--- {delete}: repaired {} ms later", took.as_millis());
    }
    Ok(())
}
