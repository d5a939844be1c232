//! A full network grows by a subnet while its tasks run.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::{
    address_kept, create_web, exhaust_network, in_cluster, known, no_problems, resolve, tally, task_addresses,
    trace_passes, vip_of,
};

const LIMIT: Duration = Duration::from_secs(40);

#[test]
fn a_full_network_grows_under_its_tasks() {
    in_cluster("subnets", 2, |lab| {
        lab.trust_workers()?;
        let n1 = lab.host("n1")?;
        n1.netctl("network create app --subnet 10.77.0.0/29 --ipv6")?.ok()?;
        n1.netctl("network create back --internal --subnet 10.78.0.0/29 --subnet 10.78.1.0/29")?
            .ok()?;
        n1.netctl("node update n2 --availability pause")?.ok()?;
        create_web(lab, "app", 1)?;
        n1.netctl("node update n2 --availability active")?.ok()?;
        n1.netctl("service update web --publish-add 80 --publish-add 80/udp")?
            .ok()?;
        // Its default route is on neither of the growing networks.
        let old = n1.make_netns("old")?;
        n1.netctl(&format!(
            "endpoint add old --netns {old} --network default --network app --network back"
        ))?
        .ok()?;
        let process = n1.processes("lab-tool serve --port 80")?;

        waiting_task_starts(lab).context("a network with services")?;
        new_vip(lab).context("a VIP in the new subnet")?;
        internal_network(lab).context("an internal network")?;
        refusals(lab)?;
        ensure!(
            n1.processes("lab-tool serve --port 80")? == process,
            "web.1 was restarted"
        );

        for node in lab.nodes() {
            node.kill_netd()?;
            node.start_netd()?;
        }
        known(lab, "web", 2)?;
        both_answer(n1, Some("old"), &format!("{}:80", vip_of(n1, "web")?.v4))?;
        lab.nodes().iter().try_for_each(|node| no_problems(node, LIMIT))
    });
}

fn both_answer(host: &Host, netns: Option<&str>, to: &str) -> Result<()> {
    for udp in ["", "--udp"] {
        eventually(&format!("both tasks to answer at {to} {udp}"), LIMIT, || {
            Ok(address_kept(host, netns, &format!("--to {to} -n 10 {udp}"))?
                .answered
                .len()
                == 2)
        })?;
    }
    Ok(())
}

fn waiting_task_starts(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    exhaust_network(n1, "app")?;
    n1.netctl("service update web --replicas 2 --detach")?.ok()?;
    n1.netctl("network update app --subnet-add 10.55.0.32/27")?.ok()?;
    known(lab, "web", 2)?;
    let addresses = task_addresses(n1)?;
    let added = addresses.iter().find(|address| address.starts_with("10.55.0."));
    let added = added.with_context(|| format!("no task in the new subnet: {addresses:?}"))?;
    let new = n2.attach("new", "app", None)?;
    let shown = n2.sh("ip -n new -4 addr")?.ok()?.stdout;
    ensure!(shown.contains(&format!("{}/27", new.v4)), "{shown}");

    let vip = vip_of(n1, "web")?;
    for (host, netns) in [(n1, "old"), (n2, "new")] {
        both_answer(host, Some(netns), &format!("{}:80", vip.v4))?;
        both_answer(host, Some(netns), &format!("[{}]:80", vip.v6.context("no IPv6")?))?;
        both_answer(lab.client()?, None, &host.at(80))?;
        both_answer(lab.client()?, None, &host.at_v6(80))?;
        ensure!(resolve(host, netns, "tasks.web A")? == addresses);
        let names = resolve(host, netns, &format!("-x {added}"))?;
        ensure!(names.iter().any(|name| name.contains("web")), "{names:?}");
        for address in &addresses {
            address_kept(host, Some(netns), &format!("--to {address}:80 -n 2 --timeout-ms 5000"))?;
        }
    }
    tests::answers_ping(n2, "new", &lab.client()?.v4().to_string()).context("the way out")?;
    let hops = tests::hops_text(&trace_passes(n2, "new web:80")?);
    ensure!(hops.contains("of 2 in use"), "{hops}");
    Ok(())
}

fn new_vip(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl(&format!(
        "service create late --network app -p 81 -- {} serve --port 81",
        n1.tool()
    ))?
    .ok()?;
    known(lab, "late", 1)?;
    let vip = vip_of(n1, "late")?.v4.to_string();
    ensure!(vip.starts_with("10.55.0."), "{vip}");
    ensure!(resolve(n1, "old", "late A")?.contains(&vip));
    eventually("its VIP and its port to answer", LIMIT, || {
        address_kept(n1, Some("old"), &format!("--to {vip}:81 -n 2"))?;
        address_kept(lab.client()?, None, &format!("--to {} -n 2", n1.at(81))).map(|_| true)
    })
    .map(drop)
}

fn internal_network(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    exhaust_network(n1, "back")?;
    n2.netctl("network update back --subnet-add 10.56.0.8/29")?.ok()?;
    let inner = n2.attach("inner", "back", None)?;
    ensure!(inner.v4.starts_with("10.56.0.") && inner.v4 != "10.56.0.8", "{inner:?}");
    tests::answers_ping(n1, "old", &inner.v4)?;
    let outside = n2.sh_in(Some("inner"), &format!("ping -c 1 -W 1 {}", lab.client()?.v4()))?;
    ensure!(!outside.success(), "{outside:?}");
    for address in task_addresses(n1)? {
        let seen = tally(n2, Some("inner"), &format!("--to {address}:80 -n 1 --timeout-ms 500"))?;
        ensure!(seen.ok() == 0, "another network answers: {seen}");
    }
    Ok(())
}

fn refusals(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    lab.host("n2")?.sh("ip route add 10.57.0.0/16 dev eth0")?.ok()?;
    for (words, text) in [
        ("create other --subnet 10.55.0.0/24", "app (10.55.0.32/27)"),
        ("create other --subnet 10.58.0.0/24,10.57.1.0/24", "10.57.0.0/16"),
        (
            "update app --subnet-add 10.58.0.0/24,10.78.1.0/24",
            "back (10.78.1.0/29)",
        ),
        ("update app --subnet-add 10.57.1.0/24", "10.57.0.0/16"),
        ("update app --subnet-add 198.18.0.0/24", "of node n1"),
        ("update app --subnet-add fd77::/64", "has room for all"),
        ("update absent --subnet-add 10.58.0.0/24", "no network absent"),
    ] {
        let said = n1.netctl(&format!("network {words}"))?;
        ensure!(!said.success() && said.stderr.contains(text), "{words}: {said:?}");
    }
    let again = n1.netctl("network update app --subnet-add 10.55.0.32/27")?.ok()?;
    ensure!(again.all().contains("already"), "{again:?}");
    let listed = n1.netctl("network ls")?.ok()?.stdout;
    ensure!(listed.contains("10.77.0.0/29,10.55.0.32/27 "), "{listed}");
    Ok(())
}
