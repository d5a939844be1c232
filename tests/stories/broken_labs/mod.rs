//! Labs with one real fault each. `netctl doctor` must name it, and blame nothing else.
//!
//! n1 is the manager. The service `web` has one task on n2, and publishes port 80.

mod doctor;
mod faults;
mod trace;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Options, eventually};
use model::api::{DoctorVerdict, Status};
use tests::{by_ipvs, in_lab, in_lab_with, load::command};

type Step = (&'static str, fn(&Lab) -> Result<()>);

const NINE_FAULTS: [Step; 9] = [
    ("wrong MTU", wrong_mtu),
    ("closed 4789/udp", closed_tunnel_port),
    ("FORWARD policy DROP", forward_policy_drop),
    ("clock off by an hour", clock_off),
    ("full disk", full_disk),
    ("dead resolver", dead_resolver),
    ("port taken", port_taken),
    ("no netd-run", no_runner),
    ("two nodes with one address", same_address),
];

#[test]
fn a_healthy_lab_passes_and_a_safe_fault_is_fixed() {
    story("doctor", true, &[("healthy", healthy), ("--fix", fix)]);
}

#[test]
#[ignore = "lane operations"]
fn nine_faults_on_ipv4() {
    story("broken4", true, &NINE_FAULTS);
}

#[test]
#[ignore = "lane operations"]
fn nine_faults_on_ipv6() {
    story("broken6", false, &NINE_FAULTS);
}

#[test]
#[ignore = "lane operations"]
fn a_missing_module_is_named() {
    story("no-module", true, &[("missing module", missing_module)]);
}

#[test]
#[ignore = "lane operations"]
fn closed_control_ports_and_silent_nodes() {
    story(
        "silent",
        true,
        &[("control ports", closed_control_ports), ("silent nodes", silent_nodes)],
    );
}

#[test]
#[ignore = "lane operations"]
fn a_node_in_no_cluster() {
    in_lab("lone", 1, |lab| {
        let n1 = lab.host("n1")?;
        start_resolver(lab)?;
        n1.start_netd()?;
        n1.start_runner()?;
        doctor::finds_nothing(n1)?;
        lab.client()?
            .sh(&format!("ip address add {}/128 dev eth0 nodad", n1.v6()))?
            .ok()?;
        doctor::names(n1, &["address n1"], &format!("also answers for {}", n1.v6()))?;
        lab.client()?.cut()?;
        let fault = faults::port_taken(n1, 7946)?;
        doctor::names(n1, &["listeners n1"], "7946/tcp is held by lab-tool")?;
        n1.kill_netd()?;
        doctor::names_with(
            n1,
            &config_flag(n1),
            4,
            &["netd n1", "listeners n1"],
            "7946/udp is held by lab-tool",
        )?;
        fault.mend()
    });
}

fn story(name: &str, ipv4: bool, steps: &[Step]) {
    in_lab_with(
        name,
        Options {
            ipv4,
            ..Options::default()
        },
        |lab| {
            let [n1, ..] = nodes(lab)?;
            faults::mount_log_disk(n1)?;
            start_resolver(lab)?;
            lab.form_cluster()?;
            tests::create_app_network(n1)?;
            let create = "service create web --network app -p 80:80 --constraint node.hostname==n2";
            n1.netctl(&format!("{create} -- {}", command(n1, "web")))?.ok()?;
            for (name, step) in steps {
                step(lab).context(*name)?;
                doctor::finds_nothing(n1).with_context(|| format!("after {name}"))?;
            }
            Ok(())
        },
    );
}

fn start_resolver(lab: &Lab) -> Result<()> {
    lab.switch()
        .serve("names", &["lab-tool", "names", "--listen", &lab.switch().at(53)])
}

fn nodes(lab: &Lab) -> Result<&[Host; 3]> {
    Ok(lab.nodes().try_into()?)
}

fn config_flag(host: &Host) -> String {
    format!("--config {}/netd.toml", host.folder().display())
}

fn healthy(lab: &Lab) -> Result<()> {
    let [_, n2, n3] = nodes(lab)?;
    let findings = doctor::finds_nothing(n3)?;
    for node in ["n1", "n2", "n3"] {
        doctor::has(&findings, node, DoctorVerdict::Ok, "1500 bytes reach 2 of 2 peers")?;
        for check in "netd kernel address firewall ports listeners clock neighbours disk names runner status".split(' ')
        {
            ensure!(
                findings.iter().any(|f| f.node == node && f.check == check),
                "no {check} of {node}"
            );
        }
    }
    ensure!(
        tests::counter(n2, "drop_malformed")? == 0,
        "probes count as dropped packets"
    );
    let screen = n3.netctl("doctor --node n2")?.ok()?.stdout;
    eprintln!("{screen}");
    ensure!(
        screen.contains("mtu         ok       n2 +1") && screen.contains("\n0 failures"),
        "{screen}"
    );
    ensure!(n3.netctl("doctor --node n9")?.stderr.contains("no node n9"));

    let curl = "curl -sS --unix-socket /run/netd/netd.sock";
    let remote: Status = lab
        .host("n1")?
        .sh(&format!("{curl} -H netd-node:n2 http://netd/v1/status"))?
        .json()?;
    ensure!(remote.me == tests::status(n2)?.me, "{:?} answered for n2", remote.me);
    for (request, words) in [
        (
            "-H netd-node:n1 http://netd/v1/cluster/token",
            "cannot be sent to another node",
        ),
        ("-H netd-node:n2 http://netd/v1/status", "has the access read"),
        ("-X POST http://netd/v1/doctor/step", "no such path"),
    ] {
        let answer = n3.sh(&format!("{curl} {request}"))?.stdout;
        ensure!(answer.contains(words), "{request}: {answer}");
    }
    Ok(())
}

fn fix(lab: &Lab) -> Result<()> {
    let [n1, n2, n3] = nodes(lab)?;
    faults::open_state_folder(n2)?;
    let closed = faults::drop_rule(n2, "INPUT -p udp --dport 4789")?;
    let (_, through_worker) = doctor::run(n3, "--fix")?;
    doctor::has(&through_worker, "n2", DoctorVerdict::Skipped, "worker-access is read")?;
    doctor::has(&through_worker, "n2", DoctorVerdict::Failed, "every user can replace")?;
    let (code, findings) = doctor::run(n1, "--fix")?;
    doctor::has(&findings, "n2", DoctorVerdict::Fixed, "every user can replace")?;
    // An administrator's rule stays.
    doctor::has(
        &findings,
        "n2",
        DoctorVerdict::Failed,
        "the firewall of n2 drops 4789/udp",
    )?;
    ensure!(code == 5, "exit code {code}");
    closed.mend()
}

fn wrong_mtu(lab: &Lab) -> Result<()> {
    let [n1, n2, _] = nodes(lab)?;
    let fault = faults::narrow_switch_port(lab, n2)?;
    doctor::names(
        n1,
        &["mtu n2"],
        "1500 bytes are lost both ways between n2 and n1, n3; 1400 bytes pass",
    )?;
    trace::wrong_mtu(n1)?;
    fault.mend()?;
    let fault = faults::narrow_device(n2)?;
    doctor::names(
        n1,
        &["mtu n2"],
        "from n1, n3 to n2; 1400 bytes pass; ip link set eth0 mtu 1500",
    )?;
    trace::wrong_mtu(n1)?;
    fault.mend()
}

fn closed_tunnel_port(lab: &Lab) -> Result<()> {
    let [n1, n2, _] = nodes(lab)?;
    let fault = faults::tunnel_closed_in_switch(lab, n2)?;
    doctor::names(
        n1,
        &["ports n2"],
        "4789/udp (tunnel) is lost in the network from n1, n3 to n2",
    )?;
    trace::closed_tunnel(n1, "lost")?;
    fault.mend()?;
    for (chain, way) in [("INPUT", "from n1, n3 to n2"), ("OUTPUT", "from n2 to n1, n3")] {
        let fault = faults::drop_rule(n2, &format!("{chain} -p udp --dport 4789"))?;
        doctor::names(
            n1,
            &["ports n2"],
            &format!("the firewall of n2 drops 4789/udp (tunnel) {way}"),
        )?;
        trace::closed_tunnel(n1, "tunnel_closed")?;
        fault.mend()?;
    }
    Ok(())
}

fn forward_policy_drop(lab: &Lab) -> Result<()> {
    let [n1, n2, _] = nodes(lab)?;
    let fault = faults::forward_policy_drop(n2)?;
    doctor::has(
        &doctor::finds_nothing(n1)?,
        "n2",
        DoctorVerdict::Ok,
        "dropped by default in chain FORWARD",
    )?;
    trace::passes(n1)?;
    fault.mend()?;
    // The kernel of the IPVS lane has no nf_tables.
    if by_ipvs() {
        return Ok(());
    }
    let fault = faults::drop_rule(
        n2,
        &format!("FORWARD -o docker_gwbridge -s {}", lab.client()?.address()),
    )?;
    n1.netctl("service create open --publish 8099 --detach")?.ok()?;
    eventually("a warning of the rule that misses the port", doctor::SOON, || {
        let (_, findings) = doctor::run(n2, "--node n2")?;
        doctor::has(
            &findings,
            "n2",
            DoctorVerdict::Warning,
            "may be meant for 8099/tcp on n2",
        )
        .map(|()| true)
    })?;
    n1.netctl("service rm open")?.ok()?;
    fault.mend()?;
    let fault = faults::locked_forward_policy_drop(n2)?;
    doctor::names(n1, &["firewall n2"], "chain forward of nf_tables table inet locked")?;
    trace::not_forwarded(lab)?;
    fault.mend()
}

fn clock_off(lab: &Lab) -> Result<()> {
    let [n1, n2, _] = nodes(lab)?;
    let fault = faults::clock_off(n2, 60)?;
    for asker in [n1, n2] {
        doctor::names(asker, &["clock n2"], "the clock of n2 is 60 min ahead of that of n1")?;
    }
    trace::passes(n1)?;
    fault.mend()
}

fn full_disk(lab: &Lab) -> Result<()> {
    let [n1, _, n3] = nodes(lab)?;
    let fault = faults::full_disk(n1)?;
    doctor::names(n3, &["disk n1"], "state/raft is full: 0 MiB")?;
    trace::passes(n1)?;
    fault.mend()
}

fn missing_module(lab: &Lab) -> Result<()> {
    let [n1, n2, _] = nodes(lab)?;
    let fault = faults::missing_module(n2)?;
    doctor::names(n1, &["netd n2"], "its netd does not; sudo netctl doctor")?;
    doctor::names_with(n2, &config_flag(n2), 4, &["netd n2", "kernel n2"], "lacks IPVS")?;
    trace::no_daemon(n1)?;
    fault.mend()
}

fn same_address(lab: &Lab) -> Result<()> {
    let [_, n2, n3] = nodes(lab)?;
    // Otherwise chance decides whether the manager still reaches n2, and with it whether n2 reports too.
    let mac = n2.script("ip -br link show eth0 | awk '{printf $3}'", &[])?.stdout;
    lab.host("n1")?
        .sh(&format!("ip neighbour replace {} lladdr {mac} dev eth0", n2.address()))?
        .ok()?;
    let fault = faults::same_address(lab, n3, n2)?;
    let words = format!("n3 and n2 both have the address {}", n2.address());
    doctor::names(lab.host("n1")?, &["address n2", "address n3"], &words)?;
    trace::same_address(lab.host("n1")?, n3, n2)?;
    fault.mend()
}

fn dead_resolver(lab: &Lab) -> Result<()> {
    let [n1, n2, _] = nodes(lab)?;
    let fault = faults::dead_resolver(lab, n2)?;
    doctor::names(
        n1,
        &["names n2"],
        &format!("the resolver {} does not answer", lab.switch().address()),
    )?;
    trace::dead_resolver(lab)?;
    fault.mend()
}

fn port_taken(lab: &Lab) -> Result<()> {
    let [n1, n2, _] = nodes(lab)?;
    let fault = faults::port_taken(n2, 80)?;
    doctor::names(n1, &["listeners n2"], "service web publishes 80/tcp, so lab-tool (pid")?;
    trace::port_taken(n1)?;
    fault.mend()
}

fn no_runner(lab: &Lab) -> Result<()> {
    let [n1, n2, _] = nodes(lab)?;
    let fault = faults::no_runner(n2)?;
    doctor::names(n1, &["runner n2"], "netd-run does not run on n2")?;
    trace::no_runner(n1)?;
    fault.mend()
}

fn closed_control_ports(lab: &Lab) -> Result<()> {
    let [n1, n2, n3] = nodes(lab)?;
    for (host, matches, words) in [
        (n2, "-p udp --dport 7946", "drops 7946/udp (gossip) from n3 to n2"),
        (n2, "-p tcp --dport 7946", "7946/tcp is closed from n3 to n2"),
        (n1, "-p tcp --syn --dport 2377", "2377/tcp is closed from n3 to n1"),
    ] {
        let fault = faults::drop_rule(host, &format!("INPUT -s {} {matches}", n3.address()))?;
        doctor::names(n1, &[&format!("ports {}", host.name())], words)?;
        fault.mend()?;
    }
    Ok(())
}

fn silent_nodes(lab: &Lab) -> Result<()> {
    let [n1, _, n3] = nodes(lab)?;
    // No certificate of the cluster is valid yet at that time.
    let fault = faults::clock_off(n3, -180)?;
    doctor::names(n1, &["clock n3"], "timedatectl")?;
    fault.mend()?;
    n3.cut()?;
    doctor::names(n1, &["netd n3"], "the host n3 does not answer")?;
    n3.heal()
}
