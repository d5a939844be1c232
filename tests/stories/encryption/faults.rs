//! Deleted objects and reboots lose packets, and never make them plain.

use std::fs;

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use tests::{
    all_answered, answers_ping, by_ipvs,
    encryption::{MARKER, SWITCHED, Wire, provide_wireguard, set_encryption},
    in_cluster,
};

use super::scene::{Scene, TUNNEL, flush_firewall, listens_for_plain_vxlan};

/// The kernel would detach the unpinned links by itself, but later. Before Linux 6.6, filters hold the programs.
const UNLOAD: &str = "for link in $(find /sys/fs/bpf -name 'link_*'); do bpftool link detach pinned $link; done
    for veth in $(ip -o link | grep -oE ' nv[0-9a-f]{10}'); do tc qdisc del dev $veth clsact || true; done
    rm -rf /sys/fs/bpf/netd*";

#[test]
#[ignore = "lane packets"]
fn deleted_objects_fail_closed_and_come_back() {
    in_cluster("deleted", 2, |lab| {
        let scene = Scene::new(lab)?;
        let Scene { n1, vni, .. } = scene;
        let unload_and_flush = format!("{UNLOAD}; {}", flush_firewall());
        n1.kill_netd()?;
        n1.script(&unload_and_flush, &[])?;
        let plain = scene.markers_during(|| scene.send(n1, "t1").map(drop))?;
        ensure!(plain > 0, "no marker shows without encryption");
        n1.start_netd()?;
        set_encryption(n1, "on")?;
        // Packets for the host's own stack still pass.
        answers_ping(n1, "t1", &lab.client()?.v4().to_string())?;
        let vxlan = if by_ipvs() {
            format!("nsenter --net=/run/netd/netns/net-{vni} ip link del nxe{vni}")
        } else {
            "ip link del nxe0".to_owned()
        };
        let unmount = "umount $1; rm $1";
        for (script, ends_wireguard) in [
            (
                "nsenter --net=$1 sh -c 'wg set nw0 peer $(wg show nw0 peers) remove'",
                false,
            ),
            ("nsenter --net=$1 ip route del default", false),
            (vxlan.as_str(), false),
            (flush_firewall(), false),
            (unload_and_flush.as_str(), false),
            ("nsenter --net=$1 ip link del nw0", true),
            (unmount, true),
        ] {
            scene.stays_secret(script, || {
                n1.kill_netd()?;
                n1.script(script, &[TUNNEL])?;
                if ends_wireguard {
                    provide_wireguard(n1)?;
                }
                scene.send(n1, "t1")?;
                n1.start_netd().map(drop)
            })?;
        }
        scene.stays_secret("the namespace, under a running netd", || {
            n1.script(unmount, &[TUNNEL])?;
            provide_wireguard(n1)?;
            eventually("a new device", SWITCHED, || {
                Ok(n1.sh_in(Some(TUNNEL), "ping -c 1 -W 1 10.0.0.2")?.success())
            })
            .map(drop)
        })
    });
}

#[test]
#[ignore = "lane packets"]
fn replies_to_outside_clients_fail_closed() {
    in_cluster("unfiltered", 2, |lab| {
        let scene = Scene::new(lab)?;
        let Scene { n1, n2, vni, .. } = scene;
        let client = lab.client()?;
        n1.netctl("service create web --network app")?.ok()?;
        n2.attach("web", "app", Some("web"))?;
        // The recording leaves out port 80, so it has only the replies that bypass n1.
        n2.serve_in_netns("web", "serve", &["lab-tool", "serve", "--port", "81", "--task", MARKER])?;
        set_encryption(n1, "on")?;
        let requests = [n1.at(80), format!("[{}]:80", n1.v6())].map(|to| format!("--to {to} --udp -n 1"));
        let answers = || {
            eventually("the port to answer", SWITCHED, || {
                n1.netctl("service publish web 80:81/udp")?;
                requests
                    .iter()
                    .try_for_each(|words| all_answered(client, None, words).map(drop))?;
                Ok(true)
            })
        };
        let mut leaks = Vec::new();
        for script in losses_of_filters(vni) {
            answers()?;
            n2.kill_netd()?;
            n2.script(&script, &[])?;
            let markers = scene.markers_during(|| {
                requests
                    .iter()
                    .try_for_each(|words| client.sh(&format!("lab-tool tally {words}")).map(drop))
            })?;
            println!("{script}: {markers} markers on the wire");
            leaks.extend((markers > 0).then_some(script));
            n2.start_netd()?;
        }
        ensure!(leaks.is_empty(), "plain replies after {leaks:#?}");
        answers().map(drop)
    });
}

fn losses_of_filters(vni: u32) -> Vec<String> {
    if !by_ipvs() {
        return vec![UNLOAD.to_owned()];
    }
    let enter = format!("nsenter --net=/run/netd/netns/net-{vni}");
    let at_veths = |words| {
        format!("for veth in $({enter} ip -o link | grep -oE ' nv[0-9a-f]{{10}}'); do {enter} tc {words}; done")
    };
    vec![
        at_veths("qdisc del dev $veth clsact"),
        at_veths("filter del dev $veth ingress"),
        at_veths("filter del dev $veth egress"),
        format!("{enter} tc qdisc del dev nxe{vni} clsact"),
    ]
}

/// The tasks' namespaces stay, as if their owner had made them again.
fn power_off(host: &Host) -> Result<()> {
    host.power_cut()?;
    let script = "rm -rf /sys/fs/bpf/netd*
        for device in $(ip -o link | grep -oE ' n[vx][0-9a-z]+'); do ip link del $device || ! ip link show $device; done
        for namespace in $1 /run/netd/netns/*; do umount $namespace || true; done
        rm -rf /run/netd /run/wireguard";
    host.script(script, &[TUNNEL])?;
    host.script(flush_firewall(), &[])?;
    host.heal()?;
    provide_wireguard(host)
}

#[test]
#[ignore = "lane packets"]
fn reboots_without_managers_stay_encrypted() {
    in_cluster("rebooted", 2, |lab| {
        let mut scene = Scene::new(lab)?;
        let Scene { n1, n2, .. } = scene;
        let view =
            |host: &Host| ["intent.json", "intent-changes.json"].map(|name| host.folder().join("state").join(name));
        let saved = |host: &Host| view(host).map(|file| fs::read_to_string(file).unwrap_or_default());
        n1.netctl("cluster update autolock=true")?.ok()?;
        eventually("n1 to save its view", SWITCHED, || {
            Ok(saved(n1).concat().contains(r#""autolock":true"#))
        })?;
        let plain_view = saved(n1);
        set_encryption(n1, "on")?;
        for node in lab.nodes() {
            eventually("the view to be saved", SWITCHED, || {
                Ok(saved(node).concat().contains(r#""encryption_phase":"on""#))
            })?;
            node.stop_netd()?;
        }
        // Releases 0.1 and 0.2 need a number there, or they do not start.
        let file: serde_json::Value = serde_json::from_slice(&fs::read(n2.folder().join("state/node.json"))?)?;
        ensure!(file["port"].is_string(), "{file}");

        scene.stays_secret("a locked manager", || {
            power_off(n1)?;
            n1.start_netd()?;
            ensure!(n1.netctl("status")?.stderr.contains("locked"));
            Ok(())
        })?;

        // Peers ignore the first message of a handshake from a node whose clock went back. The lab has one clock.
        let rule = "INPUT -p udp --dport 7947 -m length --length 176 -j DROP";
        n1.sh(&format!("iptables-legacy -I {rule}"))?.ok()?;
        power_off(n2)?;
        scene.restart_receiver()?;
        scene.stays_secret("a worker whose greetings are ignored", || n2.start_netd().map(drop))?;

        power_off(n1)?;
        for (file, text) in view(n1).iter().zip(plain_view) {
            fs::write(file, text)?;
        }
        let wire = Wire::record(lab)?;
        n1.start_netd()?;
        eventually("t1 to have its interface", SWITCHED, || {
            scene.send(n1, "t1").map(|_| true)
        })?;
        ensure!(
            wire.markers()? == 0 && !listens_for_plain_vxlan(n1)?,
            "a saved view from before the switch"
        );
        Ok(())
    });
}
