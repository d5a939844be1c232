//! ICMP errors, fragments, options, traffic classes and offloads on their way through the mesh, and uncommon devices.
//!
//! Clients enter at n1. The only backend runs on n2.

mod devices;
mod scene;

use anyhow::{Context, ensure};
use lab::{Lab, OUTSIDE_V4, OUTSIDE_V6};
use tests::{by_ipvs, counter, fetch_whole, grows, in_lab_with, vip_of, without_addresses};

use scene::{PROBE, Scene, both};

#[test]
fn real_packets_cross_an_ipv4_underlay() {
    in_lab_with("real4", without_addresses(2), |lab| story(lab, false));
}

#[test]
#[ignore = "lane packets"]
fn real_packets_cross_an_ipv6_underlay() {
    in_lab_with("real6", without_addresses(2), |lab| story(lab, true));
}

#[test]
fn fragments_arrive_in_any_order() {
    in_lab_with("reordered", without_addresses(2), |lab| {
        let scene = Scene::new(lab, false)?;
        let Scene { n1, n2, client, .. } = scene;
        let nodes = format!("{} {}", both(n1), both(n2));
        let vip = vip_of(n1, "web")?;
        let vips = format!("{} {}", vip.v4, vip.v6.context("web has no IPv6 VIP")?);
        scene.probe(client, None, "reordered", &nodes)?;
        scene.probe(n1, Some("task"), "reordered", &format!("{vips} {}", n1.v4()))?;

        n1.serve("own", &[&PROBE[..], &["serve", "8"]].concat())?;
        scene.probe(client, None, "reordered=8", &both(n1))?;

        // The network between the nodes may reorder them too.
        scene.probe(n1, None, "reordered_request", &both(n1))?;
        scene.probe(n2, None, "reordered_reply", &both(n1))?;

        n1.netctl("service update web --allow-from 192.0.2.0/24")?.ok()?;
        scene.probe(client, None, "reordered_denied", &nodes)?;
        n1.netctl("service update web --policy-in enforce")?.ok()?;
        scene.probe(n1, Some("task"), "reordered_denied", &vips)?;
        scene.finish()
    });
}

fn story(lab: &Lab, ipv6: bool) -> anyhow::Result<()> {
    let scene = Scene::new(lab, ipv6)?;
    from_outside(&scene, if ipv6 { 1430 } else { 1450 })?;
    from_a_task(&scene)?;
    from_the_node(&scene, ipv6)?;
    from_behind_a_router(&scene)?;
    drops_are_named(&scene)?;
    offloads(lab, &scene)?;
    scene.finish()
}

fn from_outside(scene: &Scene<'_>, mtu: u32) -> anyhow::Result<()> {
    let checks = format!("fragments,path_mtu={mtu},options={mtu},segments_mtu={mtu},segments,classes,closed_client");
    scene.probe(scene.client, None, &checks, &both(scene.n1))?;
    scene.probe(scene.client, None, "priority_tag", &scene.n1.v4().to_string())
}

fn from_a_task(scene: &Scene<'_>) -> anyhow::Result<()> {
    let (n1, task) = (scene.n1, Some("task"));
    let vip = vip_of(n1, "web")?;
    let backend6 = scene.backend.v6.as_ref().context("the backend has no IPv6 address")?;
    let inside = format!(
        "{} {} {} {backend6}",
        vip.v4,
        vip.v6.context("web has no IPv6 VIP")?,
        scene.backend.v4
    );
    scene.probe(
        n1,
        task,
        "fragments,segments,classes,closed_client,closed_port,traceroute",
        &inside,
    )?;
    scene.probe(n1, task, "closed_client", &both(n1))?;
    scene.probe(n1, task, "fragments", &n1.v4().to_string())?;
    // A limit of IPVS; see docs/reference/known-faults.md.
    let check = if by_ipvs() { "fragments_refused" } else { "fragments" };
    scene.probe(n1, task, check, &n1.v6().to_string())?;
    scene.probe(n1, task, "traceroute", &format!("{OUTSIDE_V4} {OUTSIDE_V6}"))
}

fn from_the_node(scene: &Scene<'_>, ipv6: bool) -> anyhow::Result<()> {
    for node in [scene.n1, scene.n2] {
        scene.probe(node, None, "closed_client", &both(node))?;
    }
    // The loopback takes a datagram of any size in one piece.
    let check = if ipv6 { "fragments_refused" } else { "fragments" };
    if !by_ipvs() {
        scene.probe(scene.n1, None, check, &both(scene.n1))?;
    }
    scene.probe(scene.n1, None, "outer_class", &scene.n1.v4().to_string())
}

/// The client's host becomes a router with a narrow link. Its errors about replies must reach the backend.
fn from_behind_a_router(scene: &Scene<'_>) -> anyhow::Result<()> {
    const ROUTER: &str = "
        ip link add far mtu 1300 up type veth peer name eth0 mtu 1300 netns far
        echo 1 >/proc/sys/net/ipv4/ip_forward
        echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
        ip addr add 198.18.9.1/24 dev far
        ip addr add fd18:9::1/64 dev far nodad
        ip addr add fe80::1/64 dev far nodad
        ip -n far link set eth0 up
        ip -n far addr add 198.18.9.2/24 dev eth0
        ip -n far addr add fd18:9::2/64 dev eth0 nodad
        ip -n far route add default via 198.18.9.1
        ip -n far route add default via fd18:9::1";
    let (n1, router) = (scene.n1, scene.client);
    router.make_netns("far")?;
    router.script(ROUTER, &[])?;
    n1.sh(&format!("ip route add 198.18.9.0/24 via {}", router.v4()))?
        .ok()?;
    n1.sh(&format!("ip route add fd18:9::/64 via {}", router.v6()))?.ok()?;
    // With IPVS, n1's sandbox and n1 route the reply before it.
    let hops = if by_ipvs() { 3 } else { 1 };
    scene.probe(
        router,
        Some("far"),
        &format!("plain,reply_expires={hops},reply_mtu=1300"),
        &both(n1),
    )
}

fn drops_are_named(scene: &Scene<'_>) -> anyhow::Result<()> {
    if by_ipvs() {
        return Ok(());
    }
    // Multicast to DHCP's port is not carried.
    let multicast = "drop_multicast_or_local_destination";
    let before = counter(scene.n1, multicast)?;
    scene
        .n1
        .sh_in(Some("task"), "lab-tool send --to 233.252.0.1:67 --hex 00 -n 3")?
        .ok()?;
    grows(scene.n1, multicast, before, 3)?;
    let status = scene.n1.netctl("status")?.all().replace('_', " ");
    for reason in ["too big for tunnel", "multicast or local destination"] {
        ensure!(status.contains(reason), "{reason} is missing: {status}");
    }
    Ok(())
}

/// Bulk travels in packets of many segments. Then the switch cuts them up like a real wire, and the nodes merge them.
fn offloads(lab: &Lab, scene: &Scene<'_>) -> anyhow::Result<()> {
    // The client's wire cuts up packets that still count as tunnelled. A real card would garble them.
    let plain_wire = format!("ethtool -K {} tx-udp_tnl-segmentation off", scene.client.name());
    lab.switch().sh(&plain_wire)?.ok()?;
    bulk_stays_merged(scene).context("GSO")?;
    for node in lab.nodes() {
        lab.switch().sh(&format!("ethtool -K {} tx off", node.name()))?.ok()?;
        node.sh("ethtool -K eth0 gro on rx-udp-gro-forwarding on")?.ok()?;
    }
    bulk_stays_merged(scene).context("GRO")?;
    scene.probe(scene.client, None, "segments,fragments,closed_client", &both(scene.n1))
}

fn bulk_stays_merged(scene: &Scene<'_>) -> anyhow::Result<()> {
    const BYTES: u64 = 3_000_000;
    let received = || {
        let link: serde_json::Value = scene.client.sh("ip -s -j link show eth0")?.json()?;
        link[0]["stats64"]["rx"]["packets"]
            .as_u64()
            .context("no count of packets")
    };
    for to in [scene.n1.at(80), scene.n1.at_v6(80)] {
        let before = received()?;
        fetch_whole(scene.client, None, &to, BYTES)?;
        let size = BYTES / (received()? - before);
        println!("{to}: {size} bytes a packet");
        ensure!(size > 1500, "{to}: {size} bytes a packet");
    }
    Ok(())
}
