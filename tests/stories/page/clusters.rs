//! Services and traffic to look at.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, Lab, eventually};

/// Creates a service of the lab's servers on the network `app`.
pub(crate) fn serve(host: &Host, name_and_flags: &str) -> Result<()> {
    let line = format!(
        "service create {name_and_flags} --network app -- {} serve --port 80",
        host.tool()
    );
    host.netctl(&line)?.ok().map(drop)
}

/// Opens `rate` connections a second through `ingress`, until the lab ends.
pub(crate) fn load(lab: &Lab, ingress: &Host, port: u16, rate: u32) -> Result<()> {
    let line = format!(
        "lab-tool tally --bye --to {} --rate {rate} --duration 900",
        ingress.at(port)
    );
    let (client, argv) = (lab.client()?, Vec::from_iter(line.split(' ')));
    client.keep(client.spawn(&format!("load-{}-{port}", ingress.name()), &argv)?)
}

/// Three nodes. `web` gets 60 connections a second, `api` 15, and `mail` refuses 4 because its task has failed.
pub(crate) fn shop(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    tests::create_app_network(n1)?;
    for service in [
        "web --replicas 3 --publish 80",
        "api --replicas 5 --publish 8080:80",
        "cache --replicas 2",
        "db",
    ] {
        serve(n1, service)?;
    }
    n1.netctl("service create mail -d --network app --publish 25 --restart-condition none -- false")?
        .ok()?;
    for (node, port, rate) in [
        ("n1", 80, 30),
        ("n2", 80, 20),
        ("n3", 80, 10),
        ("n2", 8080, 15),
        ("n1", 25, 4),
    ] {
        load(lab, lab.host(node)?, port, rate)?;
    }
    Ok(())
}

/// 200 services. `edge` has a task on every node, and gets traffic through ten of them.
pub(crate) fn company(lab: &Lab) -> Result<()> {
    const TEAMS: &str = "accounts ads billing cart catalog chat checkout fraud inventory ledger mail maps media \
        orders payments pricing recommendations reviews search shipping";
    const PARTS: &str = "admin api cache db events gateway indexer queue web worker";
    lab.form_cluster()?;
    let n1 = lab.host("n1")?;
    // The dead node keeps its tasks while the script looks at them.
    n1.netctl("cluster update node-grace=1h")?.ok()?;
    n1.netctl("network create app --subnet 10.77.0.0/16")?.ok()?;
    serve(n1, "edge -d --global --publish 80")?;
    let names = TEAMS
        .split(' ')
        .flat_map(|team| PARTS.split(' ').map(move |part| format!("{team}-{part}")));
    let (published, inner): (Vec<_>, Vec<_>) = (0..199).zip(names).partition(|(_, name)| name.ends_with("-api"));
    // Every node must confirm a port in time, so these come before the bursts.
    for (n, name) in published {
        serve(n1, &format!("{name} -d --replicas 4 --publish {}:80", 8000 + n))?;
    }
    // In bursts, so that each daemon applies many changes in one pass.
    let create = r#"tool=$1; shift
        printf '%s\n' "$@" | xargs -P30 -L1 sh -c 'netctl service create "$@" -d --network app -- $0 serve' $tool"#;
    let line = |(_, name): (u16, String)| format!("{name} --replicas {}", 1 + u8::from(name.ends_with("-web")));
    let arguments = Vec::from_iter([n1.tool()].into_iter().chain(inner.into_iter().map(line)));
    n1.script(create, &Vec::from_iter(arguments.iter().map(String::as_str)))?
        .ok()?;
    eventually("all tasks to be ready", Duration::from_secs(600), || {
        // A status of this size is too costly for the usual pace.
        std::thread::sleep(Duration::from_secs(2));
        let short = tests::status(n1)?
            .services
            .iter()
            .filter(|s| s.ready < s.wanted)
            .count();
        ensure!(short == 0, "{short} services lack tasks");
        Ok(true)
    })?;
    for (n, node) in (0..10).zip(lab.nodes()) {
        load(lab, node, 80, 5)?;
        load(lab, node, 8001 + 10 * n, u32::from(12 - n))?;
    }
    Ok(())
}
