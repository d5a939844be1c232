//! A gateway that the old release has set up keeps working during the upgrade, and its clients keep their connections.

use anyhow::Context;
use tests::managers::SETTLED;
use tests::{all_answered, answers_ping, in_lab};

use super::{UNENCRYPTED, finish, form, upgrade};

/// Addresses that only the gateway leads to.
const BEHIND_V4: &str = "192.168.9.1";
const BEHIND_V6: &str = "fd99::1";

/// Exchanges bytes with each address until the file `argv[1]` exists.
const CLIENT: &str = "
import os, socket, sys, time
connections = [socket.create_connection((address, 7), 20) for address in sys.argv[2:]]
print('connected', flush=True)
while not os.path.exists(sys.argv[1]):
    for connection in connections:
        connection.send(b'x')
        assert connection.recv(1) == b'x'
    time.sleep(0.05)
print('kept', flush=True)";
const SERVER: &str = "
import socket
listener = socket.create_server(('', 7), family=socket.AF_INET6, dualstack_ipv6=True)
print('ready', flush=True)
connections = [listener.accept()[0] for _ in range(2)]
while all(connection.send(connection.recv(1)) for connection in connections):
    pass";

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_gateway_serves_throughout_the_upgrade() {
    in_lab("old-gateway", 2, |lab| {
        form(lab, &["n1", "n2"], 2)?;
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        n1.netctl("network create first --ipv6")?.ok()?;
        n1.netctl("service create vpn --network app --gateway")?.ok()?;
        let vpn = n1.attach("vpn", "app", Some("vpn"))?;
        let vpn6 = vpn.v6.context("no IPv6 address")?;

        let netns = n2.attach("task", "first", None)?.netns;
        n2.netctl(&format!("endpoint add task.app --netns {netns} --network app"))?
            .ok()?;
        answers_ping(n2, "task", &vpn.v4)?;
        for (address, via) in [(BEHIND_V4, &vpn.v4), (BEHIND_V6, &vpn6)] {
            n1.sh_in(Some("vpn"), &format!("ip addr add {address} dev lo"))?.ok()?;
            n2.sh_in(Some("task"), &format!("ip route add {address} via {via}"))?
                .ok()?;
            answers_ping(n2, "task", address)?;
        }

        n1.serve_in_netns("vpn", "serve", &["lab-tool", "serve", "--port", "80"])?;
        n1.serve_in_netns("vpn", "echo", &["/usr/bin/python3", "-S", "-c", SERVER])?;
        let done = lab.folder().join("done").display().to_string();
        let python = ["ip", "netns", "exec", "task", "/usr/bin/python3", "-S", "-c"];
        let mut client = n2.spawn(
            "client",
            &[&python[..], &[CLIENT, &done, BEHIND_V4, BEHIND_V6]].concat(),
        )?;
        client.line("connected", SETTLED)?;

        for node in [n2, n1] {
            upgrade(node)?;
            all_answered(n2, Some("task"), &format!("--to {BEHIND_V4}:80 -n 2"))?;
            all_answered(n2, Some("task"), &format!("--to [{BEHIND_V6}]:80 -n 2"))?;
        }
        finish(n1, UNENCRYPTED)?;

        std::fs::write(done, "")?;
        client.line("kept", SETTLED).map(drop)
    });
}
