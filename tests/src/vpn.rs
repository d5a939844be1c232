//! A service that sends everything through its own WireGuard, behind a kill switch.
//!
//! Two DNS servers have the address [`RESOLVER`]: one at the far end of the tunnel, and one on the task's node.
//! Their answers differ, so each answer shows which way its query has taken.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use model::api::{EndpointView, HopKind};

use crate::{
    containers::in_task,
    encryption::start_wireguard_go,
    known, no_problems, status,
    trace::{trace_fails, trace_passes},
};

const LIMIT: Duration = Duration::from_secs(60);
const RESOLVER: &str = "198.19.7.53";
const IN_TUNNEL: &str = "192.0.2.99";
const IN_THE_CLEAR: &str = "192.0.2.66";

/// The task's command. It sets the rules of wg-quick, and then deletes the default route.
const CLIENT: &str = r#"
wireguard-go vpn0
echo "$1" | wg set vpn0 private-key /dev/stdin fwmark 51820 peer "$2" endpoint "$3:51820" allowed-ips 0.0.0.0/0
ip address add 198.19.8.2/32 dev vpn0
ip link set vpn0 mtu 1280 up
ip route add default dev vpn0 table 51820
ip rule add not fwmark 51820 table 51820
ip rule add table main suppress_prefixlength 0
ip route add "$3" via 169.254.1.1 dev eth0 onlink
ip route del default
exec "$4" serve --port 80
"#;

const SERVER: &str = r#"
echo "$1" | wg set provider private-key /dev/stdin listen-port 51820 peer "$2" allowed-ips 0.0.0.0/0
ip address add "$3/32" dev provider
ip link set provider up
ip route add 198.19.8.2 dev provider
ip route add 10.0.0.0/8 dev provider
"#;

/// Runs the service `vpn` on n1 and on the network `app`, and checks that nothing of it leaves in the clear.
///
/// `flags` go to `service create`, and `tool` is the path of `lab-tool` in the task.
pub fn kill_switch_holds(lab: &Lab, flags: &str, tool: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    create_service(lab, flags, tool)?;
    wait_for_tunnel(n1)?;
    all_queries_get(n1, "up", IN_TUNNEL)?;

    known(lab, "vpn", 1)?;
    n1.attach("visitor", "app", None)?;
    trace_passes(n1, "visitor vpn:80")?;
    let to_node = format!("vpn.1 {}", n1.at(81));
    trace_fails(n1, &to_node, (HopKind::Forward, "n1", "task_route"), "into vpn0")?;

    in_task(n1, "vpn.1", "ip link del vpn0")?;
    eventually("the kill switch", LIMIT, || {
        all_queries_get(n1, "down", "").map(|()| true)
    })?;
    n1.kill_netd()?;
    n1.start_netd()?;
    eventually("a pass", LIMIT, || Ok(status(n1)?.writes.runs > 0))?;
    eventually("netd to serve names", LIMIT, || {
        Ok(!ask(n1, "@127.0.0.11 +tcp vpn")?.is_empty())
    })?;
    all_queries_get(n1, "restarted", "")?;
    no_problems(n1, LIMIT)?;

    // The script fails in the namespace that it has left behind.
    let tasks = crate::tasks_of(n1, "vpn")?;
    let pid = tasks
        .iter()
        .find_map(|task| task.pid)
        .context("the task has no process")?;
    n1.script(&format!("kill -KILL {pid}"), &[])?;
    wait_for_tunnel(n1)?;
    all_queries_get(n1, "again", IN_TUNNEL)
}

/// Asks past netd, which would cache an answer from the time before the tunnel.
fn wait_for_tunnel(n1: &Host) -> Result<()> {
    let query = format!("@{RESOLVER} +time=1 www.example.org");
    eventually("an answer through the tunnel", LIMIT, || {
        Ok(ask(n1, &query)? == IN_TUNNEL)
    })
    .map(drop)
}

fn create_service(lab: &Lab, flags: &str, tool: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    let provider = lab.client()?;
    let (client_key, client_public) = generate_keys(n1)?;
    let (server_key, server_public) = generate_keys(n1)?;
    start_wireguard_go(provider, "provider")?;
    provider.script(SERVER, &[&server_key, &client_public, RESOLVER])?;

    n1.sh(&format!("ip address add {RESOLVER}/32 dev lo"))?.ok()?;
    let listen = format!("{RESOLVER}:53");
    for (host, answer) in [(provider, IN_TUNNEL), (n1, IN_THE_CLEAR)] {
        host.serve("vpn-names", &["lab-tool", "names", "--listen", &listen, "--v4", answer])?;
    }

    n1.netctl("network create side")?.ok()?;
    let line = format!(
        "netctl service create vpn -d --network app --network side --constraint node.hostname==n1 \
         --cap-add NET_ADMIN --dns {RESOLVER} {flags} -- bash -ec"
    );
    let server = provider.v4().to_string();
    let mut argv = Vec::from_iter(line.split_whitespace());
    argv.extend([CLIENT, "bash", &client_key, &server_public, &server, tool]);
    n1.run(&argv)?.ok().map(drop)
}

/// Returns a private key and its public key.
fn generate_keys(host: &Host) -> Result<(String, String)> {
    let private = host.sh("wg genkey")?.ok()?.stdout.trim().to_owned();
    let public = host.script("echo $1 | wg pubkey", &[&private])?.stdout;
    Ok((private, public.trim().to_owned()))
}

/// Asks through netd, and directly from each address of the task. `label` keeps the names out of the cache.
fn all_queries_get(n1: &Host, label: &str, expected: &str) -> Result<()> {
    let mut ways = vec![
        "@127.0.0.11".to_owned(),
        "@127.0.0.11 +tcp".to_owned(),
        format!("@{RESOLVER}"),
    ];
    for id in ["vpn.1", "vpn.1.side"] {
        let endpoint: EndpointView = n1.netctl(&format!("endpoint inspect {id}"))?.json()?;
        ways.extend(endpoint.v4.map(|address| format!("@{RESOLVER} -b {address}")));
    }

    for (number, way) in ways.iter().enumerate() {
        let answer = ask(n1, &format!("{way} {label}{number}.example.org"))?;
        ensure!(answer == expected, "{label}: {way} got {answer:?}");
    }
    Ok(())
}

/// Runs dig in the task's namespace. Returns the address, or nothing after any failure.
fn ask(n1: &Host, words: &str) -> Result<String> {
    let output = n1.sh(&format!(
        "nsenter --net=/run/netd/netns/vpn.1 dig +short +time=3 +tries=2 {words}"
    ))?;
    Ok(output.stdout.lines().filter(|line| !line.starts_with(';')).collect())
}
