//! netd-cni without a runtime: the verbs of CNI, bad input, and calls that are cut short or never come.

pub(crate) mod plugin;
mod runtimes;

use std::fs;

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually};
use serde_json::{Value, json};
use tests::{address_kept, all_answered, create_app_network, in_cluster, known, no_problems, resolve, status};

use crate::published_ports::refused;
use plugin::{Container, LIMIT, has_endpoints};

#[test]
fn a_container_gets_its_address_names_ports_and_service() {
    in_cluster("cni", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        create_app_network(n1)?;
        n1.netctl("service create web --network app -p 8000:80")?.ok()?;
        let db = Container::new(n2, "db")?.mapping(&[("", 8080), ("127.0.0.1", 8081), ("0.0.0.0", 8082)]);
        db.env("CNI_ARGS=NETD_ALIASES=db.example.org")
            .fails("ADD", 100, "--access operate")?;
        let db = db.env("CNI_ARGS=IP=10.77.9.9;NETD_ALIASES=store;NETD_SERVICE=web");
        db.fails("ADD", 100, "netctl node update n2 --access operate")?;
        n1.netctl("node update n2 --access operate")?.ok()?;
        eventually("n2 to be trusted", LIMIT, || db.call("ADD").map(|_| true))?;
        let result: Value = db.call("ADD")?.json()?;
        ensure!(
            result["ips"][0]["address"] == "10.77.9.9/16" && result["dns"]["nameservers"] == json!(["127.0.0.11"]),
            "{result}"
        );
        n2.serve_in_netns("db", "db", &["lab-tool", "serve"])?;
        Container::new(n1, "peer")?.call("ADD")?;
        known(lab, "web", 1)?;
        names_lead_to_it(n1).context("names")?;
        ports_lead_to_it(lab).context("ports")?;
        refusals_change_nothing(lab, &db).context("refusals")?;

        n2.kill_netd()?;
        n2.start_netd()?;
        let writes = status(n2)?.writes;
        ensure!(writes.total == 0, "a restarted netd wrote to the kernel: {writes:?}");
        let db = db.key("prevResult", result);
        db.call("CHECK")?;
        db.key("prevResult", json!({"ips": []}))
            .fails("CHECK", 100, "10.77.9.9")?;

        n1.netctl("network create back --ipv6")?.ok()?;
        let back = db.key("name", json!("back")).env("CNI_IFNAME=back0").env("CNI_ARGS=");
        eventually("n2 to know the network", LIMIT, || back.call("STATUS").map(|_| true))?;
        back.call("ADD")?;
        db.call("DEL")?;
        db.fails("CHECK", 3, "no endpoint")?;
        ports_lead_to_it(lab).context("ports on the remaining network")?;
        for _ in 0..2 {
            back.env("CNI_NETNS=").call("DEL")?;
        }
        refused(lab.client()?, &n2.at(8080))?;
        has_endpoints(n2, 0)?;
        no_problems(n2, LIMIT)
    });
}

fn names_lead_to_it(n1: &Host) -> anyhow::Result<()> {
    for question in ["db A", "store AAAA", "web A", "web AAAA"] {
        let address = resolve(n1, "peer", question)?.pop_first().context(question)?;
        let to = std::net::SocketAddr::new(address.parse()?, 80);
        for protocol in ["", " --udp"] {
            address_kept(n1, Some("peer"), &format!("--to {to} -n 2{protocol}"))?;
        }
    }
    Ok(())
}

fn ports_lead_to_it(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
    for protocol in ["", " --udp"] {
        for to in [n2.at(8080), n2.at_v6(8080), n2.at(8082)] {
            address_kept(client, None, &format!("--to {to} -n 2{protocol}"))?;
        }
        all_answered(n2, None, &format!("--to 127.0.0.1:8081 -n 2{protocol}"))?;
    }
    for (host, netns) in [(n2, "db"), (n1, "peer")] {
        all_answered(host, Some(netns), &format!("--to {} -n 2", n2.at(8080)))?;
    }
    [n1.at(8080), n2.at(8081), n2.at_v6(8082)]
        .iter()
        .try_for_each(|to| refused(client, to))
}

fn refusals_change_nothing(lab: &Lab, db: &Container<'_>) -> anyhow::Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    n2.serve("own", &["lab-tool", "serve", "--port", "9000"])?;
    let new = Container::new(n2, "new")?;
    for (container, code, cause) in [
        (new.env("CNI_NETNS="), 4, "CNI_NETNS"),
        (new.env("CNI_NETNS=/run/netns/none"), 7, "no network namespace"),
        (new.env("CNI_NETNS=/proc/1/ns/net"), 7, "host's own"),
        (new.env("CNI_NETNS=/run/netns/db"), 100, "on network app already"),
        (new.env("CNI_IFNAME=lo"), 100, "interface lo already"),
        (new.env("CNI_IFNAME=a/b"), 100, "name of an interface"),
        (new.key("name", json!("shop")), 7, "no network shop"),
        (new.key("service", json!("shop")), 7, "no service shop"),
        (new.env("CNI_ARGS=IP=10.77.9.9"), 100, "cni-db-"),
        (new.env("CNI_ARGS=IP=10.77.9.1,10.77.9.2"), 7, "host number"),
        (new.mapping(&[("", 8081)]), 100, "endpoint cni-db-"),
        (new.mapping(&[("", 8000)]), 100, "service web"),
        (new.mapping(&[("", 9000)]), 100, "lab-tool"),
        (new.mapping(&[("198.18.7.7", 81)]), 7, "does not have that address"),
    ] {
        container.fails("ADD", code, cause)?;
    }
    db.mapping(&[]).fails("ADD", 100, "exists already")?;
    new.key("name", json!("shop")).fails("STATUS", 50, "shop")?;
    let said = n1.netctl("service publish web 8080:80")?;
    ensure!(!said.success() && said.stderr.contains("cni-db-"), "{said:?}");
    has_endpoints(n2, 1)?;
    new.call("DEL").map(drop)
}

#[test]
fn nothing_leaks_and_nothing_is_lost() {
    in_cluster("cni-leaks", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        let kept = Container::new(n1, "kept")?;
        let versions: Value = kept.call("VERSION")?.json()?;
        ensure!(versions["supportedVersions"][4] == "1.1.0", "{versions}");
        let first = kept.call("ADD")?.stdout;
        collects_garbage(n1, &kept).context("GC")?;
        survives_kills(n1).context("kills")?;
        needs_no_del(n1).context("without DEL")?;
        ensure!(kept.call("ADD")?.stdout == first, "the result has changed");
        n1.sh("ip -n kept -4 address flush dev eth0")?.ok()?;
        kept.fails("CHECK", 100, "lacks the address")?;
        for command in ["DEL", "ADD", "CHECK"] {
            kept.call(command)?;
        }
        no_problems(n1, LIMIT)
    });
}

fn collects_garbage(n1: &Host, kept: &Container<'_>) -> anyhow::Result<()> {
    const VALID: &str = "cni.dev/valid-attachments";
    let stale = Container::new(n1, "stale")?;
    let foreign = Container::new(n1, "foreign")?
        .key("name", json!("other"))
        .key("network", json!("app"));
    stale.call("ADD")?;
    foreign.call("ADD")?;
    kept.call("GC")?;
    has_endpoints(n1, 3)?;
    kept.key(VALID, json!([{"containerID": "kept", "ifname": "eth0"}]))
        .call("GC")?;
    stale.fails("CHECK", 3, "no endpoint")?;
    has_endpoints(n1, 2)?;
    foreign.key(VALID, json!([])).call("GC")?;
    has_endpoints(n1, 1)
}

fn survives_kills(n1: &Host) -> anyhow::Result<()> {
    let cut = Container::new(n1, "cut")?.mapping(&[("", 8080)]);
    let mut add = cut.start("ADD")?;
    stop_netd_when_stored(n1, true)?;
    n1.kill_netd()?;
    cut.fails("STATUS", 51, "cannot reach netd")?;
    n1.start_netd()?;
    add.wait(LIMIT)?.ok()?;
    cut.call("CHECK")?;
    has_endpoints(n1, 2)?;

    for (verb, count) in [("DEL", 1), ("ADD", 2)] {
        let mut call = cut.start(verb)?;
        stop_netd_when_stored(n1, verb == "ADD")?;
        call.kill();
        n1.resume_netd()?;
        cut.call(verb)?;
        has_endpoints(n1, count)?;
    }

    // The namespace stays, as after `podman network disconnect`.
    n1.kill_netd()?;
    cut.call("DEL")?;
    // A folder among the notes makes the sweep fail.
    let obstacle = n1.socket().with_file_name(model::api::DETACH_FOLDER).join("obstacle");
    fs::create_dir(&obstacle)?;
    n1.start_netd()?;
    eventually("status to name the failed sweep", LIMIT, || {
        Ok(status(n1)?.problems.iter().any(|problem| problem.contains("obstacle")))
    })?;
    fs::remove_dir(obstacle)?;
    has_endpoints(n1, 1)
}

/// Stops netd in the middle of a call: it has changed its table, and the kernel comes next.
fn stop_netd_when_stored(n1: &Host, present: bool) -> anyhow::Result<()> {
    let began = std::time::Instant::now();
    while fs::read_to_string(n1.folder().join("state/endpoints.json"))?.contains("cni-cut-") != present {
        ensure!(began.elapsed() < LIMIT, "netd did not store the change");
        std::thread::yield_now();
    }
    n1.pause_netd()
}

fn needs_no_del(n1: &Host) -> anyhow::Result<()> {
    // The same container again, and then another, want the address and the port of one that has just gone.
    for name in ["gone", "gone", "heir"] {
        let container = Container::new(n1, name)?
            .mapping(&[("", 8080)])
            .env("CNI_ARGS=IP=10.77.9.9");
        container.call("ADD")?;
        container.call("CHECK")?;
        n1.sh(&format!("ip netns del {name}"))?.ok()?;
    }
    let mut process = n1.spawn(
        "task",
        &["unshare", "--net", "sh", "-c", "echo /proc/$$/ns/net; exec sleep 600"],
    )?;
    let netns = process.line("/ns/net", LIMIT)?;
    Container::new(n1, "task")?
        .env(&format!("CNI_NETNS={}", netns.trim()))
        .call("ADD")?;
    process.kill();
    has_endpoints(n1, 1)
}
