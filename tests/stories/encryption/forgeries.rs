//! No task passes as its node, and no member as another's backend.

use anyhow::{Result, ensure};
use lab::eventually;
use tests::{by_ipvs, encryption::SWITCHED, in_cluster, vip_of};

use super::scene::{COUNT, PORT, Scene};

const ECHO: &str = "
import socket, sys
s = socket.socket(type=socket.SOCK_DGRAM)
s.bind(('', int(sys.argv[1])))
print('ready', flush=True)
while True: s.sendto(*s.recvfrom(9000))";
/// Arguments: source port, address, port, and the bytes as numbers.
const ASK: &str = "
import socket, sys
s = socket.socket(type=socket.SOCK_DGRAM)
s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
s.settimeout(2)
s.bind(('', int(sys.argv[1])))
s.connect((sys.argv[2], int(sys.argv[3])))
s.send(bytes(map(int, sys.argv[4:])))
s.recv(9000)";

/// Whether t2 gets an answer.
fn ask(scene: &Scene<'_>, from_port: u16, to: std::net::Ipv4Addr, bytes: &[u8]) -> Result<bool> {
    let mut words = vec![from_port.to_string(), to.to_string(), PORT.to_string()];
    words.extend(bytes.iter().map(u8::to_string));
    let mut argv = vec!["nsenter", "--net=/run/netns/t2", "/usr/bin/python3", "-c", ASK];
    argv.extend(words.iter().map(String::as_str));
    Ok(scene.n2.run(&argv)?.success())
}

#[test]
#[ignore = "lane packets"]
fn tasks_and_members_pass_as_nobody_else() {
    in_cluster("forgeries", 3, |lab| {
        let scene = Scene::new(lab)?;
        let Scene { n1, n2, .. } = scene;
        let (n3, outer) = (lab.host("n3")?, n2.v4().to_string());
        n1.netctl("service create echo --network app")?.ok()?;
        n1.attach("echo", "app", Some("echo"))?;
        n1.serve_in_netns("echo", "echo", &["/usr/bin/python3", "-c", ECHO, &PORT.to_string()])?;
        let vip = vip_of(n1, "echo")?.v4;
        eventually("the service to answer", SWITCHED, || {
            n1.netctl(&format!("service publish echo {PORT}/udp"))?;
            Ok(ask(&scene, 0, n1.v4(), b"x")? && ask(&scene, 0, n2.v4(), b"x")?)
        })?;

        let mut delivered = vec![("a task's VXLAN", scene.hand_made(n1, Some("t1"), &outer)?)];
        let (packet, payload) = scene.vxlan_packet(1, scene.t1)?;
        ask(&scene, 4789, n1.v4(), &packet)?;
        delivered.push(("a reply to the tunnel's port", scene.delivered(&payload)?));

        let by_n3 = |source| scene.hand_made_as((3, source), n3, None, &outer);
        // With IPVS, replies cross the tunnel under the backend's own address.
        ensure!(
            by_ipvs() || scene.hand_made_as((1, vip), n1, None, &outer)? == COUNT,
            "a flow that has lost its entry"
        );
        delivered.push(("under a VIP", by_n3(vip)?));
        for (what, address) in [("in a flow to a VIP", vip), ("in a flow to a published port", n2.v4())] {
            // With IPVS, a flow does not change which sources a node accepts.
            ensure!(by_ipvs() || ask(&scene, PORT, address, b"x")?, "no answer {what}");
            delivered.push((what, by_n3(address)?));
        }
        ensure!(delivered.iter().all(|(_, count)| *count == 0), "{delivered:?}");
        Ok(())
    });
}
