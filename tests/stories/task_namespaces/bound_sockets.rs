//! No socket of a task on two networks gets past its gateway or kill switch, and its published port still answers.
//!
//! The next hops are no gateways, so every answer from the outside shows a packet that has left by the node.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use model::api::EndpointView;
use tests::{all_answered, known, no_problems};

use super::LIMIT;

/// Pings `$2` from each further argument at once, and prints those that get an answer.
const PING: &str = r#"
    netns=$1 to=$2; shift 2
    for source; do (nsenter --net=$netns ping -c 1 -W 0.3 -I $source $to >/dev/null && echo $source) & done
    wait"#;

/// A namespace on n1, on the networks `app` and `back`.
struct Task<'a> {
    lab: &'a Lab,
    n1: &'a Host,
    port: u16,
    endpoints: [EndpointView; 2],
}

pub(super) fn follow_the_tasks_routes(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let networks = "--network app --network back";
    let flags = "--cap-add NET_ADMIN -p 8081:80 --constraint node.hostname==n1";
    n1.netctl(&format!(
        "service create twice {networks} {flags} -- {} serve --port 80",
        n1.tool()
    ))?
    .ok()?;
    let task = Task::find(lab, "twice.1", 8081)?;

    // With a default route of its own, a namespace is set up like a container of CNI or the Docker driver.
    n1.netctl(&format!("service create joint {networks} --replicas 0 -p 8082:80"))?
        .ok()?;
    let netns = n1.make_netns("joint")?;
    super::run_in(
        n1,
        "joint",
        "ip link add lan up type veth peer name far; ip route add default dev lan",
    )?;
    n1.serve_in_netns("joint", "joint", &["lab-tool", "serve", "--port", "80"])?;
    n1.netctl(&format!(
        "endpoint add joint --netns {netns} {networks} --service joint"
    ))?
    .ok()?;
    let shared = Task::find(lab, "joint", 8082)?;

    shared.run("ip link del lan")?;
    for subject in [&task, &shared] {
        eventually("a way out", LIMIT, || {
            let sources = subject.find_leaks()?;
            Ok(addresses(&subject.endpoints[1])?
                .iter()
                .all(|address| sources.contains(&address.to_string())))
        })?;
        eventually("the port to answer", LIMIT, || subject.answers_clients())?;
    }
    let [second_address, _] = addresses(&task.endpoints[1])?;
    all_answered(n1, None, &format!("--to {second_address}:80 -n 1"))?;

    // Once netd has seen a route via a gateway, further changes need no reaction of netd.
    task.route_via(&shared.endpoints[0])?;
    eventually("both reply hops", LIMIT, || {
        let routes = task.run(&format!("ip route show table all dev {}", task.endpoints[1].interface))?;
        Ok(routes.contains("via 169.254.1.3 ") && routes.contains("via fe80::3 "))
    })?;
    n1.kill_netd()?;
    task.run("ip route del default; ip -6 route del default")?;
    task.leaks_nothing()?;
    for next_hop in &shared.endpoints {
        task.route_via(next_hop)?;
        task.leaks_nothing()?;
        task.answers_clients()?;
    }
    n1.start_netd()?;

    for next_hop in &task.endpoints {
        shared.route_via(next_hop)?;
        eventually("netd to follow the route", LIMIT, || {
            shared.leaks_nothing()?;
            shared.answers_clients()
        })?;
    }
    known(lab, "twice", 1)?;
    task.answers_clients()?;

    // Without any route, a socket that is bound to a device asks for its peer by ARP.
    task.run("ip route del default; ip -6 route del default")?;
    super::wait_for_reason(lab, "twice.1", "no route to the clients")?;
    task.leaks_nothing()?;

    n1.netctl("endpoint rm joint")?.ok()?;
    eventually("the rules to go", LIMIT, || {
        Ok(!shared.run("ip rule; ip -6 rule")?.contains("proto 110"))
    })?;
    no_problems(n1, LIMIT)
}

fn addresses(endpoint: &EndpointView) -> Result<[IpAddr; 2]> {
    Ok([
        endpoint.v4.context("no IPv4")?.into(),
        endpoint.v6.context("no IPv6")?.into(),
    ])
}

impl<'a> Task<'a> {
    fn find(lab: &'a Lab, id: &str, port: u16) -> Result<Self> {
        let n1 = lab.host("n1")?;
        let endpoints = [
            n1.netctl(&format!("endpoint inspect {id}"))?.json()?,
            n1.netctl(&format!("endpoint inspect {id}.back"))?.json()?,
        ];
        Ok(Task {
            lab,
            n1,
            port,
            endpoints,
        })
    }

    fn run(&self, script: &str) -> Result<String> {
        let netns = format!("--net={}", self.endpoints[0].netns);
        Ok(self.n1.run(&["nsenter", &netns, "sh", "-ec", script])?.ok()?.stdout)
    }

    fn route_via(&self, next_hop: &EndpointView) -> Result<()> {
        let [v4, v6] = addresses(next_hop)?;
        self.run(&format!(
            "ip route replace default via {v4}; ip -6 route replace default via {v6}"
        ))
        .map(drop)
    }

    /// Lists the devices and addresses from which a bound socket reaches the outside.
    fn find_leaks(&self) -> Result<Vec<String>> {
        let client = self.lab.client()?;
        let mut leaks = Vec::new();
        for (family, to) in [client.v4().to_string(), client.v6().to_string()].iter().enumerate() {
            let [first, second] = &self.endpoints;
            let first_address = addresses(first)?[family].to_string();
            let second_address = addresses(second)?[family].to_string();
            let arguments = [
                &first.netns,
                to,
                &first.interface,
                &second.interface,
                &first_address,
                &second_address,
            ];
            let output = self.n1.script(PING, &arguments.map(String::as_str))?;
            leaks.extend(output.stdout.lines().map(str::to_owned));
        }
        Ok(leaks)
    }

    fn leaks_nothing(&self) -> Result<()> {
        let leaks = self.find_leaks()?;
        ensure!(leaks.is_empty(), "{leaks:?} got past:\n{}", self.run(super::SHOW)?);
        Ok(())
    }

    fn answers_clients(&self) -> Result<bool> {
        for node in self.lab.nodes() {
            for address in [IpAddr::from(node.v4()), IpAddr::from(node.v6())] {
                let to = SocketAddr::new(address, self.port);
                all_answered(self.lab.client()?, None, &format!("--to {to} -n 1"))?;
            }
        }
        all_answered(self.n1, None, &format!("--to 127.0.0.1:{} -n 1", self.port)).map(|_| true)
    }
}
