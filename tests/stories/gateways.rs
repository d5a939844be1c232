//! Tasks route through a gateway to a site behind it, and the site reaches tasks and VIPs.
//!
//! The gateway `vpn` and the task `near` run on n1. The task `far` runs on n2, and has the gateway's network as its
//! second one. Each task is the only backend of a service with its name.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, OUTSIDE_V4, OUTSIDE_V6, eventually};
use model::api::HopKind::{Device, Forward, Name};
use tests::encryption::{provide_wireguard, set_encryption};
use tests::{
    address_kept, all_answered, answers_ping, create_app_network, fetch_whole, in_lab, tally, trace_fails, trace_passes,
};

use crate::colliding_flows::FLOWS;

const WAIT: Duration = Duration::from_secs(60);
const SERVE: [&str; 4] = ["lab-tool", "serve", "--port", "80"];
const SITE: [&str; 2] = ["192.168.9.2:80", "[fd99::2]:80"];
const SITE_SUBNETS: [&str; 2] = ["192.168.9.0/24", "fd99::/64"];
const CONNECT_SITE: &str = "
    ip link add lan netns vpn type veth peer name lan netns site
    for end in 'vpn 1' 'site 2'; do
        set -- $end
        ip netns exec $1 sh -c 'echo 0 >/proc/sys/net/ipv6/conf/lan/accept_dad'
        ip -n $1 addr add 192.168.9.$2/24 dev lan
        ip -n $1 addr add fd99::$2/64 dev lan nodad
        ip -n $1 link set lan up
    done
    ip -n site route add default via 192.168.9.1
    ip -n site route add default via fd99::1";

#[test]
fn tasks_route_through_a_gateway() {
    in_lab("gateway", 2, |lab| {
        let scene = Scene::new(lab)?;
        scene.plain_traffic_makes_no_neighbours()?;
        scene.an_unmarked_task_forwards_nothing(lab)?;
        scene.mark_gateway()?;
        scene.site_and_tasks_reach_each_other()?;
        scene.the_gateway_forges_no_address_of_the_cluster()?;
        scene.queries_follow_the_default_route()?;
        scene.forwarding_outlasts_netd()?;
        scene.policy_sees_the_real_addresses()?;
        scene.an_allow_list_holds_for_the_site(lab)?;
        scene.a_default_route_leads_through_masquerading(lab)?;
        scene.traces_blame_the_gateways_outward_policy()?;
        scene.the_vip_follows_the_ready_task()
    });
}

/// Runs the gateway on each data path, and its client on the other.
pub(crate) fn cross_datapaths() {
    for modes in [["ipvs", "ebpf"], ["ebpf", "ipvs"]] {
        in_lab(&format!("gateway-{}", modes[0]), 2, |lab| {
            for (node, mode) in lab.nodes().iter().zip(modes) {
                node.use_data_path(mode)?;
            }
            let scene = Scene::new(lab)?;
            scene.mark_gateway()?;
            scene.far.exchanges_with_site(scene.vpn.host)
        });
    }
}

/// An attached namespace with a server on port 80. Its addresses are those on `app`, IPv4 first.
struct Task<'a> {
    host: &'a Host,
    name: &'static str,
    addresses: [IpAddr; 2],
    vips: [IpAddr; 2],
}

impl<'a> Task<'a> {
    fn attach(host: &'a Host, name: &'static str, netns: &str, id: &str, service: &str) -> Result<Self> {
        let line = format!("endpoint add {id} --netns {netns} --network app --service {service} -o json");
        let endpoint: serde_json::Value = host.netctl(&line)?.json()?;
        host.serve_in_netns(name, &format!("serve-{name}"), &SERVE)?;
        if matches!(name, "near" | "far") {
            host.serve_in_netns(name, &format!("flows-{name}"), &[&FLOWS[..], &["serve"]].concat())?;
        }

        let vips = tests::inspect_service(host, service)?.service.vips;
        let vip = vips.values().next().context("no VIP")?;
        Ok(Task {
            host,
            name,
            addresses: serde_json::from_value(serde_json::json!([endpoint["v4"], endpoint["v6"]]))?,
            vips: [vip.v4.into(), vip.v6.context("no IPv6 VIP")?.into()],
        })
    }

    fn run(&self, line: &str) -> Result<String> {
        Ok(self.host.sh_in(Some(self.name), line)?.ok()?.stdout)
    }

    fn route(&self, destinations: [&str; 2], next_hops: [IpAddr; 2]) -> Result<()> {
        for (to, via) in destinations.iter().zip(next_hops) {
            self.run(&format!("ip route replace {to} via {via}"))?;
        }
        Ok(())
    }

    fn reaches(&self, to: &str) -> Result<bool> {
        reaches(self.host, self.name, to)
    }

    /// Both sides must see each other's own address.
    fn exchanges_with_site(&self, site_host: &Host) -> Result<()> {
        for to in SITE {
            eventually("the site to answer", WAIT, || self.reaches(to))?;
            address_kept(self.host, Some(self.name), &format!("--to {to} -n 2 --udp"))?;
            fetch_whole(self.host, Some(self.name), to, 300_000)?;
        }
        for to in self.addresses.into_iter().chain(self.vips).map(port_80) {
            for flag in ["", "--udp"] {
                address_kept(site_host, Some("site"), &format!("--to {to} -n 2 {flag}"))
                    .with_context(|| format!("from the site to {}", self.name))?;
            }
        }

        // One source port serves for the task and for its VIP at once.
        for pair in self.addresses.into_iter().zip(self.vips) {
            let [task, vip] = [pair.0, pair.1].map(|address| format!("small:{}", SocketAddr::new(address, 7)));
            let arguments = [&FLOWS[..], &["pairs", "61000", &task, &vip]].concat();
            site_host.script(r#"ip netns exec site "$@""#, &arguments)?;
        }
        Ok(())
    }

    /// Counts the echo requests that have arrived.
    fn pings_received(&self) -> Result<u64> {
        let counters = self.run("nstat -asz IcmpInEchos Icmp6InEchos")?;
        let values = counters.lines().filter_map(|line| line.split_whitespace().nth(1));
        Ok(values.map(str::parse::<u64>).sum::<Result<u64, _>>()?)
    }
}

fn port_80(address: IpAddr) -> String {
    SocketAddr::new(address, 80).to_string()
}

fn reaches(host: &Host, netns: &str, to: &str) -> Result<bool> {
    Ok(tally(host, Some(netns), &format!("--to {to} -n 1 --timeout-ms 400"))?.ok() == 1)
}

fn outside() -> [String; 2] {
    [port_80(OUTSIDE_V4.into()), port_80(OUTSIDE_V6.into())]
}

struct Scene<'a> {
    vpn: Task<'a>,
    near: Task<'a>,
    far: Task<'a>,
}

impl<'a> Scene<'a> {
    fn new(lab: &'a Lab) -> Result<Self> {
        lab.form_cluster()?;
        lab.trust_workers()?;
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        create_app_network(n1)?;
        n1.netctl("network create first --subnet 10.78.0.0/16 --ipv6")?.ok()?;
        for name in ["vpn", "near", "far"] {
            n1.netctl(&format!("service create {name} --network app"))?.ok()?;
        }

        let scene = Scene {
            vpn: Task::attach(n1, "vpn", &n1.make_netns("vpn")?, "vpn", "vpn")?,
            near: Task::attach(n1, "near", &n1.make_netns("near")?, "near", "near")?,
            far: Task::attach(n2, "far", &n2.attach("far", "first", None)?.netns, "far.app", "far")?,
        };
        n1.make_netns("site")?;
        n1.script(CONNECT_SITE, &[])?;
        n1.serve_in_netns("site", "serve-site", &SERVE)?;
        for task in scene.clients() {
            task.route(SITE_SUBNETS, scene.vpn.addresses)?;
            eventually("the VIP to answer", WAIT, || scene.vpn.reaches(&port_80(task.vips[1])))?;
        }
        Ok(scene)
    }

    fn clients(&self) -> [&Task<'a>; 2] {
        [&self.near, &self.far]
    }

    fn netctl(&self, line: &str) -> Result<()> {
        self.vpn.host.netctl(line)?.ok().map(drop)
    }

    fn mark_gateway(&self) -> Result<()> {
        let label_alone = self
            .vpn
            .host
            .netctl("service update vpn --label-add netd.gateway=true")?;
        ensure!(
            !label_alone.success() && label_alone.stderr.contains("--gateway"),
            "{label_alone:?}"
        );
        self.netctl("service update vpn --gateway")
    }

    fn plain_traffic_makes_no_neighbours(&self) -> Result<()> {
        for address in self.far.addresses {
            all_answered(self.near.host, Some("near"), &format!("--to {} -n 1", port_80(address)))?;
        }
        for task in self.clients() {
            let neighbours = task.run("ip neigh")?;
            ensure!(
                neighbours.lines().all(|line| line.contains("PERMANENT")),
                "{neighbours}"
            );
        }

        // A task's own routes within the subnet win.
        for address in self.far.addresses {
            self.near.run(&format!("ip route add {address} dev eth0"))?;
            answers_ping(self.near.host, "near", &address.to_string())?;
            ensure!(self.near.run("ip neigh")?.contains(&address.to_string()));
        }
        Ok(())
    }

    fn an_unmarked_task_forwards_nothing(&self, lab: &Lab) -> Result<()> {
        let n1 = self.vpn.host;
        lab.switch().serve("serve", &SERVE)?;
        for to in outside() {
            eventually("the outside to answer", WAIT, || self.near.reaches(&to))?;
        }
        self.near.route(["default"; 2], self.vpn.addresses)?;
        for to in outside() {
            ensure!(!self.near.reaches(&to)?, "the packet for {to} has left by the node");
        }
        let words = format!("far {} --timeout 300ms", SITE[0]);
        trace_fails(n1, &words, (Forward, "n2", "not_a_gateway"), "--gateway")?;

        ensure!(
            self.count_pings_from(&["192.168.7.7"])? == 0,
            "a foreign source has passed"
        );
        let peer = self.near.addresses[0];
        self.vpn.run(&format!("ip route add {peer} dev eth0 src 192.168.9.1"))?;
        let words = format!("vpn {peer}:80 --timeout 300ms");
        trace_fails(n1, &words, (Forward, "n1", "foreign_source"), "--gateway")?;
        self.vpn.run(&format!("ip route del {peer}")).map(drop)
    }

    /// Lets the gateway ping both clients from each source, all of one family. Returns how many of these packets arrive.
    fn count_pings_from(&self, sources: &[&str]) -> Result<u64> {
        const PING: &str = "
            for source in $1; do
                ip -n vpn addr add $source dev lo nodad
                for to in $2; do ip netns exec vpn ping -c 1 -W 0.1 -I $source $to || true; done
                ip -n vpn addr del $source/$3 dev lo
            done";
        let before = self.near.pings_received()? + self.far.pings_received()?;
        let (family, prefix_len) = if sources[0].contains(':') {
            (1, "128")
        } else {
            (0, "32")
        };
        let clients = self.clients().map(|task| task.addresses[family].to_string());
        self.vpn
            .host
            .script(PING, &[&sources.join(" "), &clients.join(" "), prefix_len])?;
        Ok(self.near.pings_received()? + self.far.pings_received()? - before)
    }

    fn site_and_tasks_reach_each_other(&self) -> Result<()> {
        let n1 = self.vpn.host;
        for task in self.clients() {
            task.exchanges_with_site(n1)?;
            task.run("ping -c 1 -W 10 -s 3000 192.168.9.2")?;
        }
        answers_ping(n1, "site", &self.far.vips[0].to_string())?;
        trace_passes(n1, &format!("far {}", SITE[1])).map(drop)
    }

    fn the_gateway_forges_no_address_of_the_cluster(&self) -> Result<()> {
        ensure!(self.count_pings_from(&["192.168.9.7"])? == 2);
        let [n1, n2] = self.clients().map(|task| task.host.v4().to_string());
        ensure!(self.count_pings_from(&["10.77.200.1", "10.78.200.1", &n1, &n2])? == 0);

        ensure!(self.count_pings_from(&["fd99::7"])? == 2);
        let vip = self.vpn.vips[1].to_string();
        let node = self.vpn.host.v6().to_string();
        ensure!(self.count_pings_from(&[&vip, &node, "64:ff9b:1:6e64:0:919a:a4d:1"])? == 0);

        // On the way to `near`, n2 neither sends nor receives. It announces only its first IPv4 address.
        let third = self.far.host;
        third.sh("ip addr add 192.168.9.7/32 dev lo")?.ok()?;
        eventually("n2's new address to be barred", WAIT, || {
            Ok(self.count_pings_from(&["192.168.9.7"])? == 0)
        })?;
        ensure!(self.count_pings_from(&[&third.v6().to_string()])? == 0);
        Ok(())
    }

    /// Only the gateway reaches the site's resolver.
    fn queries_follow_the_default_route(&self) -> Result<()> {
        const ASK: &str = "
            nsenter --net=/run/netd/netns/asker.1 ip route replace default via $1
            nsenter --net=/run/netd/netns/asker.1 dig @127.0.0.11 +short www.example.org | grep -x 192.0.2.99";
        let n1 = self.vpn.host;
        let resolver = ["lab-tool", "names", "--listen", "192.168.9.2:53", "--v4", "192.0.2.99"];
        n1.serve_in_netns("site", "site-names", &resolver)?;
        self.netctl(
            "service create asker --network app --dns 192.168.9.2 --constraint node.hostname==n1 -- sleep 1000",
        )?;
        n1.script(ASK, &[&self.vpn.vips[0].to_string()]).map(drop)
    }

    fn forwarding_outlasts_netd(&self) -> Result<()> {
        for host in [self.far.host, self.vpn.host] {
            tests::wait_for_suspicions_to_clear(host)?;
            host.kill_netd()?;
            self.far.run("ip neigh flush all")?;
            for to in SITE {
                address_kept(self.far.host, Some("far"), &format!("--to {to} -n 2"))?;
            }
            host.start_netd()?;
            host.sees_ready(2, WAIT)?;
            ensure!(tests::status(host)?.writes.total == 0, "{} wrote again", host.name());
        }
        Ok(())
    }

    fn policy_sees_the_real_addresses(&self) -> Result<()> {
        let n1 = self.vpn.host;
        let far = port_80(self.far.addresses[1]);
        for service in ["vpn", "far"] {
            self.netctl(&format!("service update {service} --policy-in enforce"))?;
        }
        eventually("policy to deny both directions", WAIT, || {
            Ok(!reaches(n1, "site", &far)? && !self.far.reaches(SITE[0])?)
        })?;
        let words = format!("far {} --timeout 300ms", SITE[0]);
        trace_fails(n1, &words, (Device, "n1", "policy_in"), "vpn")?;

        self.netctl("policy allow far vpn:80")?;
        self.netctl("policy allow fd99::/64 far:80")?;
        self.far.run("ip neigh flush all")?;
        eventually("policy to allow both directions", WAIT, || {
            Ok(reaches(n1, "site", &far)? && self.far.reaches(SITE[0])?)
        })?;
        self.netctl("service update vpn --policy-in off")
    }

    /// `far` enforces policy, and has no rule for the site's IPv4 addresses.
    fn an_allow_list_holds_for_the_site(&self, lab: &Lab) -> Result<()> {
        let n1 = self.vpn.host;
        let client = lab.client()?;
        let [task, vip] = [self.far.addresses[0], self.far.vips[0]].map(port_80);
        self.netctl("service publish far 8080:80")?;
        self.netctl("service update far --allow-from 192.168.9.0/24")?;
        eventually("the target to open", WAIT, || reaches(n1, "site", &task))?;

        self.netctl(&format!("service update far --allow-from {}/32", client.v4()))?;
        eventually("the target to close", WAIT, || Ok(!reaches(n1, "site", &task)?))?;
        ensure!(!reaches(n1, "site", &vip)?, "the site passes through the VIP");

        // The listed client still gets through, and so does a node from an address that it does not announce.
        address_kept(client, None, &format!("--to {} -n 1", n1.at(8080)))?;
        all_answered(n1, None, &format!("--to [{}]:8080 -n 1", n1.v6())).map(drop)
    }

    /// The gateway must already masquerade.
    fn traces_blame_the_gateways_outward_policy(&self) -> Result<()> {
        let n1 = self.vpn.host;
        let to = format!("{OUTSIDE_V4}:80");
        self.netctl("service update vpn --policy-out enforce")?;
        eventually("policy to deny the way out", WAIT, || Ok(!self.near.reaches(&to)?))?;

        trace_fails(n1, &format!("near {to}"), (Forward, "n1", "policy_out"), "vpn")?;
        trace_fails(n1, "vpn nas:80", (Name, "n1", "policy_out"), "no outside resolver")?;

        self.netctl("service update vpn --policy-out off")?;
        eventually("the way out to open", WAIT, || self.near.reaches(&to)).map(drop)
    }

    fn a_default_route_leads_through_masquerading(&self, lab: &Lab) -> Result<()> {
        let words = format!("near {OUTSIDE_V4}:80 --timeout 300ms");
        trace_fails(
            self.vpn.host,
            &words,
            (Forward, "n1", "gateway_source"),
            "client's address",
        )?;

        self.far.route(["default"; 2], self.vpn.addresses)?;
        for (program, to) in ["iptables-legacy", "ip6tables-legacy"].iter().zip(outside()) {
            self.vpn
                .run(&format!("{program} -w -t nat -A POSTROUTING -o eth0 -j MASQUERADE"))?;
            for task in self.clients() {
                let answers = all_answered(task.host, Some(task.name), &format!("--to {to} -n 2"))?;
                let n1 = self.vpn.host;
                let is_n1 = |source: &IpAddr| *source == n1.v4() || *source == n1.v6();
                ensure!(answers.seen_as.keys().all(is_n1), "{}: {answers:?}", task.name);
            }
        }

        // With masquerading, the site also reaches the gateway's own VIP.
        all_answered(
            self.vpn.host,
            Some("site"),
            &format!("--to {} -n 1", port_80(self.vpn.vips[0])),
        )?;

        // The node reaches a task that exempts it from that route.
        let n1 = self.near.host;
        self.near
            .run(&format!("ip route add {} via 169.254.1.1 dev eth0 onlink", n1.v4()))?;
        all_answered(n1, None, &format!("--to {} -n 1", port_80(self.near.addresses[0])))?;

        // The replies of a published port do not follow that route.
        self.netctl("service publish near 80")?;
        for node in lab.nodes() {
            address_kept(lab.client()?, None, &format!("--to {} -n 2", node.at(80)))?;
        }
        Ok(())
    }

    fn the_vip_follows_the_ready_task(&self) -> Result<()> {
        let n2 = self.far.host;
        let standby = Task::attach(n2, "vpn2", &n2.make_netns("vpn2")?, "vpn2", "vpn")?;
        standby.run("ip addr add 192.168.9.2 dev lo")?;
        // The kernel activates an IPv6 address from a work queue, which can lag by minutes in a busy guest.
        standby.run("ip addr add fd99::2 dev lo nodad")?;
        standby.run("ip route add local fd99::2 dev lo")?;
        for task in self.clients() {
            task.route(SITE_SUBNETS, self.vpn.vips)?;
        }
        self.site_answers_from("n1")?;

        for task in self.clients() {
            provide_wireguard(task.host)?;
        }
        set_encryption(self.vpn.host, "on")?;
        self.site_answers_from("n1")?;
        self.netctl("endpoint rm vpn")?;
        self.site_answers_from("n2")?;

        self.netctl("service update vpn --gateway=false")?;
        eventually("the gateway to close", WAIT, || Ok(!self.near.reaches(SITE[0])?)).map(drop)
    }

    fn site_answers_from(&self, node: &str) -> Result<()> {
        for task in self.clients() {
            for to in SITE {
                eventually(&format!("{} to reach {to} on {node}", task.name), WAIT, || {
                    let answers = all_answered(task.host, Some(task.name), &format!("--to {to} -n 3"))?;
                    Ok(answers.answered.keys().all(|server| server.starts_with(node)))
                })?;
            }
        }
        Ok(())
    }
}
