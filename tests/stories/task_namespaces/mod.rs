//! A task's network namespace belongs to the task, and its DNS queries follow its routes.

mod bound_sockets;
mod names;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use model::{
    EndpointState,
    api::{EndpointView, HopKind},
};
use tests::{
    all_answered, containers::in_task, create_app_network, in_cluster, known, no_problems, status, trace_fails,
};

const LIMIT: Duration = Duration::from_secs(60);
/// Prints all of a namespace's configuration that netd writes.
const SHOW: &str = "ip -o link | cut -d' ' -f2,4,5; ip -br address; ip route show table all | grep -v '^local .*:'; \
    ip rule; ip -6 rule";

#[test]
fn a_process_with_a_kill_switch_leaks_nothing() {
    in_cluster("vpn-process", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        tests::vpn::kill_switch_holds(lab, "", &n1.tool())
    });
}

#[test]
fn changes_stay_and_decide_what_is_ready() {
    in_cluster("own-namespace", 2, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.netctl("network create back --ipv6")?.ok()?;
        changes_outlast_a_restart(n1).context("changes")?;
        a_task_without_the_capability_is_repaired(n1).context("no NET_ADMIN")?;
        only_a_veth_that_the_host_has_deleted_returns(lab).context("a lost veth")?;
        bound_sockets::follow_the_tasks_routes(lab).context("bound sockets")?;
        a_restart_needs_no_netd(n1).context("NET_ADMIN")?;
        a_backend_works_or_is_not_ready(lab).context("readiness")?;
        nothing_stays_behind(n1).context("detaching")
    });
}

/// Runs a script in a namespace of `ip netns`.
fn run_in(host: &Host, netns: &str, script: &str) -> Result<String> {
    let netns = format!("--net=/run/netns/{netns}");
    Ok(host.run(&["nsenter", &netns, "sh", "-ec", script])?.ok()?.stdout)
}

fn wait_for_state(host: &Host, id: &str, state: EndpointState) -> Result<Duration> {
    eventually(&format!("{id} to be {state:?}"), LIMIT, || {
        let view: EndpointView = host.netctl(&format!("endpoint inspect {id}"))?.json()?;
        ensure!(view.state == state, "{:?}", view.problem);
        Ok(true)
    })
}

fn changes_outlast_a_restart(n1: &Host) -> Result<()> {
    use EndpointState::{Ready, Starting};

    let cases = [
        ("deleted", "ip route del default; ip -6 route del default", Ready),
        (
            "replaced",
            "ip route replace blackhole default; ip rule add to 192.0.2.0/24 prohibit",
            Ready,
        ),
        (
            "narrow",
            "ip link set eth0 mtu 1300; sysctl -w net.ipv6.conf.all.disable_ipv6=1",
            Ready,
        ),
        ("flushed", "ip -4 address flush dev eth0", Starting),
        ("renamed", "ip link set eth0 down; ip link set eth0 name wan", Starting),
        ("unplugged", "ip link del eth0", Starting),
    ];
    let mut configurations = Vec::new();
    for (name, change, _) in cases {
        n1.attach(name, "app", None)?;
        run_in(n1, name, change)?;
        configurations.push(run_in(n1, name, SHOW)?);
    }
    wait_for_state(n1, "unplugged", Starting)?;

    n1.kill_netd()?;
    n1.start_netd()?;
    for ((name, _, state), before) in cases.into_iter().zip(configurations) {
        wait_for_state(n1, name, state)?;
        let after = run_in(n1, name, SHOW)?;
        ensure!(after == before, "{name} had:\n{before}\nand has:\n{after}");
    }
    no_problems(n1, LIMIT)?;
    let writes = status(n1)?.writes;
    ensure!(writes.total == 0, "{writes:?}");

    run_in(n1, "renamed", "ip link set wan name eth0; ip link set eth0 up")?;
    wait_for_state(n1, "renamed", Ready).map(drop)
}

fn a_task_without_the_capability_is_repaired(n1: &Host) -> Result<()> {
    let flags = "--network app --cap-drop NET_ADMIN --constraint node.hostname==n1";
    n1.netctl(&format!("service create plain {flags} -- sleep 1000"))?
        .ok()?;
    let refusal = n1.netctl("endpoint rm plain.1")?;
    ensure!(refusal.code == 1 && refusal.stderr.contains("--force"), "{refusal:?}");

    let ip = "nsenter --net=/run/netd/netns/plain.1 ip";
    n1.sh(&format!("{ip} link del eth0"))?.ok()?;
    eventually("the repair", LIMIT, || {
        Ok(n1.sh(&format!("{ip} route"))?.stdout.contains("default"))
    })
    .map(drop)
}

fn only_a_veth_that_the_host_has_deleted_returns(lab: &Lab) -> Result<()> {
    const DELETE_NEAR_END: &str = r#"
        for netns in /proc/self/ns/net /run/netd/netns/net-*; do
            device=$(nsenter --net=$netns ip -o link | grep "alias netd:ep:$1$" | grep -oE 'nv[0-9a-f]{10}') || continue
            exec nsenter --net=$netns ip link del $device
        done
        false"#;
    let n1 = lab.host("n1")?;
    n1.netctl("service create usual --network app --constraint node.hostname==n1 -- sleep 1000")?
        .ok()?;
    let attached = n1.attach("cut", "app", None)?;
    for (id, netns) in [("usual.1", "/run/netd/netns/usual.1"), ("cut", attached.netns.as_str())] {
        n1.script(DELETE_NEAR_END, &[id])?;
        eventually(&format!("the repair of {id}"), LIMIT, || {
            Ok(n1
                .sh(&format!("nsenter --net={netns} ip route"))?
                .stdout
                .contains("default"))
        })?;
    }

    wait_for_state(n1, "usual.1", EndpointState::Ready)?;
    in_task(n1, "usual.1", "ip link del eth0")?;
    wait_for_reason(lab, "usual.1", "its interface was deleted")?;
    ensure!(!in_task(n1, "usual.1", "ip link")?.contains("eth0"));
    n1.netctl("service rm usual")?.ok().map(drop)
}

/// Waits until a node without the endpoint says why it is not ready.
fn wait_for_reason(lab: &Lab, id: &str, reason: &str) -> Result<()> {
    for command in ["status", "service ls"] {
        eventually(&format!("{command} to explain {id}"), LIMIT, || {
            let text = lab.host("n2")?.netctl(command)?.stdout;
            ensure!(
                text.lines().any(|line| line.contains(id) && line.contains(reason)),
                "{text}"
            );
            Ok(true)
        })?;
    }
    Ok(())
}

fn a_restart_needs_no_netd(n1: &Host) -> Result<()> {
    n1.script("echo text | netctl secret create key -", &[])?;
    let flags = "--network app --cap-add NET_ADMIN --secret key --constraint node.hostname==n1";
    n1.netctl(&format!("service create router {flags} -- sleep 1234"))?
        .ok()?;
    let tasks = tests::tasks_of(n1, "router")?;
    let pid = tasks
        .iter()
        .find_map(|task| task.pid)
        .context("no process")?
        .to_string();

    n1.kill_netd()?;
    n1.script("kill -KILL $1", &[&pid])?;
    eventually("a new process", LIMIT, || {
        let found = n1.run(&["pgrep", "-xf", ".*sleep 1234"])?.stdout;
        Ok(found.lines().any(|other| other != pid))
    })?;
    n1.start_netd()?;
    no_problems(n1, LIMIT)
}

fn a_backend_works_or_is_not_ready(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let port = lab.host("n2")?.at(8080);
    let is_answered = || all_answered(lab.client()?, None, &format!("--to {port} -n 3")).map(|_| true);
    n1.netctl("service create site --network app --replicas 0 -p 8080:80")?
        .ok()?;

    let netns = n1.make_netns("routed")?;
    let own_uplink = "ip link add lan up type veth peer name far; ip link set far up; ip route add default dev lan";
    run_in(n1, "routed", own_uplink)?;
    n1.serve_in_netns("routed", "site", &["lab-tool", "serve", "--port", "80"])?;
    n1.netctl(&format!(
        "endpoint add routed --netns {netns} --network app --service site"
    ))?
    .ok()?;
    eventually("an answer despite its own default route", LIMIT, is_answered)?;
    no_problems(n1, LIMIT)?;

    let from_outside = format!("outside {}", n1.at(8080));
    run_in(n1, "routed", "ip rule add priority 5000 blackhole")?;
    trace_fails(n1, &from_outside, (HopKind::Reply, "n1", "task_route"), "nowhere")?;

    run_in(n1, "routed", "ip route add 192.0.2.1 via 169.254.1.1 dev eth0 onlink")?;
    run_in(n1, "routed", "ip rule del priority 5000; ip route del default")?;
    wait_for_state(n1, "routed", EndpointState::Starting)?;
    known(lab, "site", 0)?;
    wait_for_reason(lab, "routed", "no route to the clients")?;
    trace_fails(
        n1,
        &from_outside,
        (HopKind::Backend, "n1", "no_backend"),
        "no route to the clients",
    )?;
    run_in(n1, "routed", "ip route add default dev lan")?;
    eventually("an answer once the route is back", LIMIT, is_answered)?;

    // The periodic check would take up to 10 s. The server keeps the namespace alive.
    n1.sh("ip netns del routed")?.ok()?;
    let took = wait_for_state(n1, "routed", EndpointState::Starting)?;
    ensure!(
        took < Duration::from_secs(5),
        "a deleted namespace was ready for {took:?}"
    );
    wait_for_reason(lab, "routed", "its namespace is gone")?;
    n1.netctl("endpoint rm routed")?.ok().map(drop)
}

fn nothing_stays_behind(n1: &Host) -> Result<()> {
    let show = format!("{SHOW}; tc filter show dev lo egress; nft list ruleset || true");
    let netns = n1.make_netns("guest")?;
    let before = run_in(n1, "guest", &show)?;

    n1.netctl(&format!(
        "endpoint add guest --netns {netns} --network app --network back"
    ))?
    .ok()?;
    n1.netctl("endpoint rm guest")?.ok()?;
    eventually("the namespace to be as before", LIMIT, || {
        let after = run_in(n1, "guest", &show)?;
        ensure!(after == before, "{after}");
        Ok(true)
    })
    .map(drop)
}
