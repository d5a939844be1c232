//! A task `t1` on n1 that sends marked datagrams, and a task `t2` on n2 that prints what it gets.

use std::{cell::Cell, net::Ipv4Addr};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Process, eventually};
use model::api::{ClusterView, NetworkView};
use tests::{
    by_ipvs, create_app_network,
    encryption::{MARKER, SWITCHED, Wire, provide_wireguard, send_bytes},
};

/// The namespace of WireGuard.
pub(super) const TUNNEL: &str = "/run/netd/tunnel";
/// Datagrams in each trial.
pub(super) const COUNT: usize = 10;
pub(super) const PORT: u16 = 9000;
const RECEIVER: &str = "
import socket, sys
s = socket.socket(type=socket.SOCK_DGRAM)
s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
s.bind(('', int(sys.argv[1])))
while True: print(s.recv(9000).decode(), flush=True)";

pub(super) struct Scene<'a> {
    pub lab: &'a Lab,
    pub n1: &'a Host,
    pub n2: &'a Host,
    pub t1: Ipv4Addr,
    pub t2: Ipv4Addr,
    pub vni: u32,
    receiver: Process,
    trials: Cell<u32>,
}

fn start_receiver(n2: &Host) -> Result<Process> {
    n2.spawn(
        "receiver",
        &[
            "nsenter",
            "--net=/run/netns/t2",
            "/usr/bin/python3",
            "-c",
            RECEIVER,
            &PORT.to_string(),
        ],
    )
}

impl<'a> Scene<'a> {
    pub(super) fn new(lab: &'a Lab) -> Result<Scene<'a>> {
        lab.nodes().iter().try_for_each(provide_wireguard)?;
        Scene::with_wireguard(lab)
    }

    /// Like [`Scene::new`], for nodes that have WireGuard already.
    pub(super) fn with_wireguard(lab: &'a Lab) -> Result<Scene<'a>> {
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        create_app_network(n1)?;
        let network: NetworkView = n1.netctl("network inspect app")?.json()?;
        let scene = Scene {
            lab,
            n1,
            n2,
            t1: n1.attach("t1", "app", None)?.v4.parse()?,
            t2: n2.attach("t2", "app", None)?.v4.parse()?,
            vni: network.network.vni.get(),
            receiver: start_receiver(n2)?,
            trials: Cell::new(0),
        };
        scene.connected()?;
        Ok(scene)
    }

    pub(super) fn restart_receiver(&mut self) -> Result<()> {
        self.receiver = start_receiver(self.n2)?;
        Ok(())
    }

    fn payload(&self) -> String {
        self.trials.set(self.trials.get() + 1);
        format!("{MARKER} {};", self.trials.get())
    }

    /// Sends from a task to t2, and returns the payload.
    pub(super) fn send(&self, host: &Host, task: &str) -> Result<String> {
        let payload = self.payload();
        send_bytes(
            host,
            Some(task),
            &format!("{}:{PORT}", self.t2),
            payload.as_bytes(),
            COUNT,
        )?;
        Ok(payload)
    }

    /// Waits until t1 reaches t2.
    pub(super) fn connected(&self) -> Result<()> {
        let payload = self.payload();
        eventually("t1 to reach t2", SWITCHED, || {
            send_bytes(
                self.n1,
                Some("t1"),
                &format!("{}:{PORT}", self.t2),
                payload.as_bytes(),
                1,
            )?;
            Ok(self.receiver.output().contains(&payload))
        })?;
        Ok(())
    }

    /// How often a payload has arrived, by the time that a later one has.
    pub(super) fn delivered(&self, payload: &str) -> Result<usize> {
        self.connected()?;
        Ok(self.receiver.output().matches(payload).count())
    }

    pub(super) fn markers_during(&self, steps: impl FnOnce() -> Result<()>) -> Result<usize> {
        let wire = Wire::record(self.lab)?;
        steps()?;
        wire.markers()
    }

    /// Runs `steps` and waits until t1 reaches t2. Fails if a marker shows on the wire meanwhile.
    pub(super) fn stays_secret(&self, what: &str, steps: impl FnOnce() -> Result<()>) -> Result<()> {
        let markers = self.markers_during(|| steps().and_then(|()| self.connected()));
        let markers = markers.map_err(|e| e.context(what.to_owned()))?;
        println!("{what}: {markers} markers on the wire");
        ensure!(markers == 0, "{what}: {markers} markers on the wire");
        Ok(())
    }

    /// Sends the VXLAN packets that n1 would make of t1's datagrams, and counts those that t2 gets.
    pub(super) fn hand_made(&self, from: &Host, netns: Option<&str>, to: &str) -> Result<usize> {
        self.hand_made_as((1, self.t1), from, netns, to)
    }

    /// The same with the MAC of the node with this id, and this source address.
    pub(super) fn hand_made_as(
        &self,
        (node, source): (u8, Ipv4Addr),
        from: &Host,
        netns: Option<&str>,
        to: &str,
    ) -> Result<usize> {
        let (packet, payload) = self.vxlan_packet(node, source)?;
        send_bytes(from, netns, &format!("{to}:4789"), &packet, COUNT)?;
        let delivered = self.delivered(&payload)?;
        println!(
            "VXLAN from {} as @{node} {source} to {to}: {delivered} of {COUNT} delivered",
            from.name()
        );
        Ok(delivered)
    }

    /// A VXLAN packet with a datagram for t2, and its payload.
    pub(super) fn vxlan_packet(&self, node: u8, source: Ipv4Addr) -> Result<(Vec<u8>, String)> {
        let payload = self.payload();
        let length = u16::try_from(8 + payload.len())?;
        let mut ip = [0x4500, 20 + length, 0, 0, 0x4011, 0].map(u16::to_be_bytes).concat();
        ip.extend([source.octets(), self.t2.octets()].concat());
        let sum: u32 = ip
            .chunks(2)
            .map(|word| u32::from(word[0]) * 256 + u32::from(word[1]))
            .sum();
        ip[10..12].copy_from_slice(&(!u16::try_from(sum % 0xffff)?).to_be_bytes());
        let vxlan = [0x0800_0000, self.vni << 8].map(u32::to_be_bytes).concat();
        let ethernet = vec![6, 0x6e, 0, 0, 0, 2, 6, 0x6e, 0, 0, 0, node, 8, 0];
        let udp = [PORT, PORT, length, 0].map(u16::to_be_bytes).concat();
        let packet = [vxlan, ethernet, ip, udp, payload.clone().into_bytes()].concat();
        Ok((packet, payload))
    }

    /// Lets the lab's client reach `to` on n2's card, with the address `source`.
    pub(super) fn client_as(&self, source: &str, to: &str) -> Result<&Host> {
        let client = self.lab.client()?;
        let script = "ip address replace $1/32 dev eth0; ip route replace $2 via $3 src $1";
        client.script(script, &[source, to, &self.n2.v4().to_string()])?;
        Ok(client)
    }
}

/// WireGuard may have that port too, so this suits only a cluster whose `encryption-port` is another.
pub(super) fn listens_for_plain_vxlan(host: &Host) -> Result<bool> {
    Ok(host.sh("ss -Hlun")?.ok()?.stdout.contains(":4789"))
}

/// Fails unless netctl refuses `line`, with all of `texts`.
pub(super) fn refused(host: &Host, line: &str, texts: &[&str]) -> Result<()> {
    let said = host.netctl(line)?;
    let says_all = texts.iter().all(|text| said.all().contains(text));
    ensure!(!said.success() && says_all, "{line}: expected {texts:?}: {said:?}");
    Ok(())
}

/// Returns the value of a setting of the cluster.
pub(super) fn setting(host: &Host, key: &str) -> Result<String> {
    let view: ClusterView = serde_json::from_str(&tests::managers::fresh(host, "/v1/cluster")?)?;
    let row = view.table.into_iter().find(|row| row.key == key);
    Ok(row.with_context(|| format!("no setting {key}"))?.value)
}

pub(super) fn flush_firewall() -> &'static str {
    if by_ipvs() {
        "nft flush ruleset || true; for table in raw mangle nat filter; do iptables-legacy -t $table -F; done"
    } else {
        "nft flush ruleset"
    }
}
