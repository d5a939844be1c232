//! Who may send through the tunnel, what the wire shows, and what the operator sees.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use lab::{Host, eventually};
use serde_json::Value;
use tests::{
    encryption::{SWITCHED, encryption_of, set_encryption},
    fetch_whole, hops_text, in_cluster,
    managers::fresh,
    status, trace,
};

use super::scene::{COUNT, Scene, TUNNEL, listens_for_plain_vxlan};

/// The VXLAN socket of n2 listens there too.
const SECOND_ADDRESS: &str = "198.18.0.222";

#[test]
fn only_members_send_and_each_as_itself() {
    in_cluster("encrypted", 3, |lab| {
        let scene = Scene::new(lab)?;
        let Scene { n1, n2, .. } = scene;
        let n3 = lab.host("n3")?;
        let outer = n2.v4().to_string();
        ensure!(scene.markers_during(|| scene.connected())? > 0);
        ensure!(scene.hand_made(n1, None, &outer)? == COUNT);
        let t3 = n3.attach("t3", "app", None)?.v4.parse()?;
        sends_only_as_itself(&scene, t3, None, &outer)?;
        n2.sh(&format!("ip address add {SECOND_ADDRESS}/24 dev eth0"))?.ok()?;
        ensure!(scene.hand_made(n1, None, SECOND_ADDRESS)? == COUNT);
        ensure!(
            scene.hand_made(lab.client()?, None, SECOND_ADDRESS)? == 0,
            "a stranger sent as n1"
        );
        for to in [&outer, SECOND_ADDRESS] {
            ensure!(scene.hand_made(n1, Some("t1"), to)? == 0, "a task sent as its node");
        }
        n3.netctl("endpoint rm t3")?.ok()?;

        set_encryption(n1, "on")?;
        n2.serve_in_netns("t2", "serve", &["lab-tool", "serve"])?;
        scene.stays_secret("a download", || {
            fetch_whole(n1, Some("t1"), &format!("{}:80", scene.t2), 1 << 20)
        })?;
        ensure!(scene.hand_made(n1, None, &outer)? == 0);
        for to in [&outer, "10.0.0.2"] {
            ensure!(scene.hand_made(scene.client_as("10.0.0.1", to)?, None, to)? == 0);
        }
        ensure!(!listens_for_plain_vxlan(n3)?, "a node without tasks");
        ensure!(scene.hand_made(n1, Some(TUNNEL), "10.0.0.2")? == COUNT);
        let late = n3.attach("late", "app", None)?.v4.parse()?;
        sends_only_as_itself(&scene, late, Some(TUNNEL), "10.0.0.2")?;

        let old = keys(n2)?;
        scene.stays_secret("a new key", || n1.netctl("node rekey n2")?.ok().map(drop))?;
        ensure!(keys(n2)? != old);
        it_shows(&scene)?;
        outlives_netd(&scene)?;
        a_removed_node_reaches_nothing(&scene, n3)?;

        set_encryption(n1, "off")?;
        ensure!(scene.markers_during(|| scene.connected())? > 0);
        ensure!(n2.sh("ip -n t2 link show eth0")?.stdout.contains("mtu 1450"));
        n2.sh(&format!("test ! -e {TUNNEL}"))?.ok()?;
        Ok(())
    });
}

/// `own` is the address of a task on n3.
fn sends_only_as_itself(scene: &Scene<'_>, own: Ipv4Addr, netns: Option<&str>, to: &str) -> Result<()> {
    let n3 = scene.lab.host("n3")?;
    eventually("n3 to send as itself", SWITCHED, || {
        Ok(scene.hand_made_as((3, own), n3, netns, to)? == COUNT)
    })?;
    for sender in [(1, scene.t1), (3, scene.t1), (1, own)] {
        ensure!(scene.hand_made_as(sender, n3, netns, to)? == 0, "n3 sent as {sender:?}");
    }
    Ok(())
}

/// The private and the public key, in hexadecimal.
fn keys(host: &Host) -> Result<Vec<String>> {
    let file: Value = serde_json::from_slice(&std::fs::read(host.folder().join("state/identity/wireguard.json"))?)?;
    let key = |name| file["current"][name].as_str().map(str::to_owned).context("no key");
    Ok(vec![key("private")?, key("public")?])
}

fn it_shows(scene: &Scene<'_>) -> Result<()> {
    let Scene { n1, n2, .. } = scene;
    let bundle = n2
        .script(
            "netctl support-bundle /run/bundle.tar.gz; tar xzOf /run/bundle.tar.gz",
            &[],
        )?
        .stdout;
    let keys = keys(n2)?;
    for (text, expected) in [
        (
            &n1.netctl("status")?.stdout,
            "on, 7947/udp, MTU 1370; 2 of 2 peers answer, oldest handshake",
        ),
        (&n1.netctl("node inspect n2")?.stdout, "handshake_age_s"),
        (
            &fresh(n1, "/v1/metrics")?,
            "netd_encryption_peer_up{peer=\"n2\",peer_id=\"@2\"} 1",
        ),
        (
            &hops_text(&trace(n1, &format!("t1 {}:80", scene.t2))?),
            "encrypted by WireGuard (7947/udp, last handshake",
        ),
        (&bundle, "tunnel packets of 1480 bytes reach 2 of 2 peers"),
        (&n2.netd_log()?, "reconciled"),
    ] {
        ensure!(text.contains(expected), "{expected:?} is not in: {text}");
        ensure!(!keys.iter().any(|key| text.contains(key)), "a key is in: {text}");
    }
    Ok(())
}

fn outlives_netd(scene: &Scene<'_>) -> Result<()> {
    scene.stays_secret("without netd", || scene.n2.kill_netd())?;
    scene.n2.start_netd()?;
    eventually("n2 to reach its peers", SWITCHED, || {
        Ok(encryption_of(scene.n2)?.peers.iter().all(|peer| peer.reached))
    })?;
    let writes = status(scene.n2)?.writes;
    ensure!(writes.total == 0, "a restart wrote to the kernel: {writes:?}");
    Ok(())
}

fn a_removed_node_reaches_nothing(scene: &Scene<'_>, n3: &Host) -> Result<()> {
    let ping = || Ok::<_, anyhow::Error>(n3.sh_in(Some(TUNNEL), "ping -c 1 -W 1 10.0.0.2")?.success());
    // Without netd it keeps its key and its sessions.
    n3.kill_netd()?;
    eventually("n3 to reach t2", SWITCHED, || {
        Ok(ping()? && scene.delivered(&scene.send(n3, "late")?)? > 0)
    })?;
    scene.n1.netctl("node rm --force n3")?.ok()?;
    let revision = status(scene.n1)?.revision;
    eventually("n2 to apply the removal", SWITCHED, || {
        Ok(status(scene.n2)?.applied >= revision)
    })?;
    ensure!(!ping()? && scene.delivered(&scene.send(n3, "late")?)? == 0);
    Ok(())
}
