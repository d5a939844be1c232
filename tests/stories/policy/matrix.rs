//! Each client against each way to a server, compared with a table and with `policy check`.

use anyhow::{Context, Result, ensure};

use super::scene::{Client, Scene, expect};

const RULES: &[&str] = &[
    "web db:80",
    "web db:81-99/udp",
    "web db:80/sctp",
    "web db/icmp",
    "label:tier=batch db:81",
];

/// All that these rules let reach `db`: client, protocol and port.
const ALLOWED: [(&str, &str, u16); 4] = [
    ("web", "tcp", 80),
    ("web", "udp", 81),
    ("web", "sctp", 80),
    ("cron", "tcp", 81),
];

pub(super) fn equals_its_table(scene: &Scene<'_>) -> Result<()> {
    let outside = scene.lab.client()?;
    scene.allow(RULES)?;
    scene.allow(&[&format!("web {}:80", outside.v4()), "web ::/0:81"])?;
    for (inward, outward, denied) in [("enforce", "off", "dropped"), ("off", "enforce", "refused")] {
        scene.modes(inward, outward)?;
        for client in scene.web.iter().chain(&scene.cron).chain([&scene.plain]) {
            to_db(scene, client, denied).with_context(|| format!("in {inward}, out {outward}"))?;
        }
    }
    scene.modes("enforce", "enforce")?;
    to_db(scene, &scene.web[0], "refused")?;
    for (client, proto, port) in ["web", "cron"]
        .into_iter()
        .flat_map(|client| ["tcp", "udp", "sctp"].map(|proto| [(client, proto, 80), (client, proto, 81)]))
        .flatten()
    {
        let said = scene.n1.netctl(&format!("policy check {client} db:{port}/{proto}"))?;
        ensure!(
            said.success() == ALLOWED.contains(&(client, proto, port)),
            "{client} {port}/{proto}: {}",
            said.all()
        );
    }
    beyond_the_network(scene)
}

pub(super) fn holds_inside_wireguard(scene: &Scene<'_>) -> Result<()> {
    scene.allow(RULES)?;
    scene.modes("enforce", "off")?;
    tests::encryption::set_encryption(scene.n1, "on")?;
    to_db(scene, &scene.web[0], "dropped")?;
    to_db(scene, &scene.cron[0], "dropped")
}

/// Probes only the task's own addresses. With IPVS, a VIP forwards only the published ports of SCTP.
pub(super) fn holds_for_sctp(scene: &Scene<'_>) -> Result<()> {
    scene.allow(RULES)?;
    let addresses = [scene.db.at.v4.clone(), scene.db.at.v6.clone().context("no IPv6")?];

    for (inward, outward, encryption) in [
        ("enforce", "off", "off"),
        ("off", "enforce", "off"),
        ("enforce", "off", "on"),
    ] {
        scene.modes(inward, outward)?;
        if encryption == "on" {
            tests::encryption::set_encryption(scene.n1, encryption)?;
        }
        for client in scene.web.iter().chain(&scene.cron).chain([&scene.plain]) {
            let mut probes = Vec::new();
            for port in [80, 81] {
                let is_allowed = ALLOWED.contains(&(client.service, "sctp", port));
                // SCTP takes no notice of a port that is unreachable, so a refusal looks like a drop.
                let result = if is_allowed { "passes" } else { "dropped" };
                probes.extend(addresses.clone().map(|address| ("sctp", address, port, result)));
            }
            client
                .expect(&probes)
                .with_context(|| format!("in {inward}, out {outward}, encryption {encryption}"))?;
        }
    }
    Ok(())
}

fn to_db(scene: &Scene<'_>, client: &Client<'_>, denied: &'static str) -> Result<()> {
    let result = |proto, port| {
        if ALLOWED.contains(&(client.service, proto, port)) {
            "passes"
        } else {
            denied
        }
    };
    let vips = [scene.vip.v4.to_string(), scene.vip.v6.context("no IPv6")?.to_string()];
    let own = [scene.db.at.v4.clone(), scene.db.at.v6.clone().context("no IPv6")?];
    let mut probes = Vec::from(vips.clone().map(|vip| ("tcp", vip, 8081, result("tcp", 81))));
    for address in vips.iter().chain(&own) {
        for (kind, proto) in [("tcp", "tcp"), ("udp", "udp"), ("fragments", "udp")] {
            probes.extend([80, 81].map(|port| (kind, address.clone(), port, result(proto, port))));
        }
    }
    client.expect(&probes)?;
    let may_ping = client.service == "web";
    for address in own {
        let ping = client.host.sh_in(
            Some(&client.at.netns),
            &format!("ping -c1 -W{} {address}", if may_ping { 10.0 } else { 0.2 }),
        )?;
        ensure!(ping.success() == may_ping, "{}: {}", client.service, ping.all());
    }
    Ok(())
}

fn beyond_the_network(scene: &Scene<'_>) -> Result<()> {
    let outside = scene.lab.client()?;
    let (v4, v6) = (outside.v4().to_string(), outside.v6().to_string());
    let published = scene
        .lab
        .nodes()
        .iter()
        .flat_map(|node| [node.v4().to_string(), node.v6().to_string()]);
    expect(
        outside,
        None,
        &Vec::from_iter(published.map(|node| ("tcp", node, 8081, "passes"))),
    )?;
    expect(scene.db.host, None, &[("tcp", scene.db.at.v4.clone(), 80, "passes")])?;
    scene
        .db
        .expect(&[scene.to_db(80, "passes"), ("tcp", v4.clone(), 80, "refused")])?;
    let web = &scene.web[0];
    web.expect(&[
        ("tcp", v4.clone(), 80, "passes"),
        ("tcp", v4.clone(), 81, "refused"),
        ("udp", v4, 80, "refused"),
        ("tcp", v6.clone(), 81, "passes"),
        ("tcp", v6, 80, "refused"),
        ("tcp", scene.db.host.v4().to_string(), 8081, "refused"),
    ])?;
    for (client, name, resolves) in [
        (web, "example.org", true),
        (&scene.db, "example.org", false),
        (&scene.db, "web", true),
    ] {
        ensure!(
            tests::resolve(client.host, &client.at.netns, name)?.is_empty() != resolves,
            "{name} in {}",
            client.service
        );
    }
    Ok(())
}
