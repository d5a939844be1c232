//! The HTTPS proxy reaches routed ports without joining their networks, and nobody else gains that way.
//!
//! No node may run the proxy here, so the story needs no Docker. A namespace on n1 is attached as an endpoint of its
//! service, and dials what Caddy would. `docker_https` has the test with Caddy itself.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::traffic::Tally;
use lab::{Host, Lab, Process, eventually};
use model::https::PROXY;
use tests::encryption::{provide_wireguard, set_encryption};
use tests::{address_kept, all_answered, by_ipvs, fetch_whole, in_lab, inspect_service, tally};

const WAIT: Duration = Duration::from_secs(120);
/// The namespace that stands for a task of the proxy.
pub(crate) const STAND_IN: &str = "proxy";

#[test]
fn only_the_proxy_reaches_only_the_routed_ports() {
    in_lab("reach", 2, |lab| {
        let scene = Scene::new(lab)?;
        scene.both_tasks_see_the_proxys_address()?;
        scene.the_proxy_reaches_nothing_else()?;
        scene.nobody_else_gains_a_way()?;
        scene.the_way_outlasts_netd()?;
        scene.options_for_outside_clients_do_not_apply()?;
        scene.an_internal_service_without_a_vip_is_reached()?;
        scene.the_tunnel_may_be_encrypted()
    });
}

#[test]
fn the_first_route_and_the_doctor_warn_of_a_single_proxy() {
    tests::in_cluster("single-proxy", 2, |lab| {
        let n1 = lab.host("n1")?;
        prepare_routes(n1)?;
        n1.netctl("cluster update https-constraints=node.role==manager")?.ok()?;
        let warns = |line: &str| -> Result<bool> {
            let said = n1.netctl(line)?.all();
            Ok(said.contains("only n1 runs the HTTPS proxy") && said.contains("netctl node promote"))
        };
        for (service, is_first) in [("web", true), ("blog", false)] {
            n1.netctl(&format!("service create {service}"))?.ok()?;
            let line = format!("service publish {service} https://{service}.sites.test=80 --certificate sites -d");
            ensure!(warns(&line)? == is_first, "{service}");
        }
        eventually("the doctor to warn", WAIT, || warns("doctor")).map(drop)
    });
}

#[test]
fn changes_under_policy_cut_no_connection() {
    in_lab("reach-changes", 2, |lab| {
        let scene = Scene::new(lab)?;
        scene.enforce_policy()?;
        scene.the_tools_know_the_way()?;
        scene.a_former_port_closes_and_keeps_its_connections()?;
        scene.the_former_vip_follows_the_service_to_another_network()
    });
}

#[test]
fn many_networks_have_routes() {
    // The guest with IPVS has one slow CPU, and each network costs it a namespace with rules of its own.
    let count = if by_ipvs() { 20 } else { 200 };
    in_lab("reach-many", 1, |lab| {
        let scene = Scene::new(lab)?;
        // The default pool has room for 64 networks of the default size.
        scene.netctl("cluster update default-addr-pool-mask-length=20")?;
        let generation = inspect_service(scene.n1, PROXY)?.service.generation;
        let stream = scene.hold(&scene.vip_port("web", 80)?)?;

        let tool = scene.n1.tool();
        for site in 1..=count {
            scene.netctl(&format!("network create net{site}"))?;
            scene.netctl(&format!(
                "service create site{site} -d --network net{site} -- {tool} serve --port 80 --one-thread"
            ))?;
            scene.publish(&format!("site{site}"), 80)?;
        }
        for site in 1..=count {
            let name = format!("site{site}");
            let seen = scene.wait_for_tasks(&scene.vip_port(&name, 80)?, 1)?;
            ensure!(
                seen.answered.keys().all(|task| task.contains(&format!("/{name}."))),
                "{name}: {seen}"
            );
        }

        let proxy = inspect_service(scene.n1, PROXY)?.service;
        ensure!(
            proxy.generation == generation && proxy.spec.networks.len() == 1,
            "{proxy:?}"
        );
        scene.finish(stream)
    });
}

/// Runs the proxy on each data path, and a task on the other.
pub(crate) fn cross_datapaths() {
    for modes in [["ipvs", "ebpf"], ["ebpf", "ipvs"]] {
        in_lab(&format!("reach-{}", modes[0]), 2, |lab| {
            for (node, mode) in lab.nodes().iter().zip(modes) {
                node.use_data_path(mode)?;
            }
            let scene = Scene::new(lab)?;
            scene.both_tasks_see_the_proxys_address()?;
            scene.the_host_reaches_no_remote_task()
        });
    }
}

/// Stores a certificate for `*.sites.test` as the secret `sites`, so that netd contacts no CA. No node may run the proxy.
pub(crate) fn prepare_routes(manager: &Host) -> Result<()> {
    let files = tests::https::self_signed(manager, "sites", "DNS:*.sites.test")?;
    manager.script(
        &format!("cat {files}.pem {files}.key | netctl secret create sites -"),
        &[],
    )?;
    manager
        .netctl("cluster update https-constraints=node.labels.proxy==yes")?
        .ok()?;
    Ok(())
}

/// Attaches [`STAND_IN`] as an endpoint of the proxy's service, and returns its address. A route must exist.
pub(crate) fn attach_stand_in(manager: &Host) -> Result<String> {
    eventually("the proxy's service", WAIT, || {
        inspect_service(manager, PROXY).map(|_| true)
    })?;

    // As netd creates it, the proxy's service accepts no endpoint but those of its tasks.
    let path = format!("/v1/services/{PROXY}");
    let (status, answer) = tests::managers::http(&manager.socket(), "PATCH", &path, None, r#"{"attachable":true}"#)?;
    ensure!(status == 200, "{answer}");
    Ok(manager.attach(STAND_IN, PROXY, Some(PROXY))?.v4)
}

fn reaches(host: &Host, netns: Option<&str>, words: &str) -> Result<bool> {
    Ok(tally(host, netns, &format!("--to {words} -n 2 --timeout-ms 400"))?.ok() > 0)
}

/// `web` has two tasks on the network `shop`. They listen on the ports 80 and 81, and a route leads to 80.
struct Scene<'a> {
    lab: &'a Lab,
    n1: &'a Host,
    /// The stand-in's address.
    proxy: String,
}

impl<'a> Scene<'a> {
    fn new(lab: &'a Lab) -> Result<Self> {
        lab.form_cluster()?;
        let n1 = lab.host("n1")?;
        let mut scene = Scene {
            lab,
            n1,
            proxy: String::new(),
        };

        prepare_routes(n1)?;
        scene.netctl("network create shop --ipv6")?;
        scene.create_service("web", "--network shop")?;

        let generation = inspect_service(n1, "web")?.service.generation;
        scene.publish("web", 80)?;
        ensure!(
            inspect_service(n1, "web")?.service.generation == generation,
            "the route has replaced tasks"
        );
        scene.proxy = attach_stand_in(n1)?;
        n1.serve_in_netns(STAND_IN, "serve-proxy", &["lab-tool", "serve", "--port", "80"])?;
        scene.wait_for_tasks(&scene.vip_port("web", 80)?, 2)?;
        Ok(scene)
    }

    fn netctl(&self, line: &str) -> Result<String> {
        Ok(self.n1.netctl(line)?.ok()?.stdout)
    }

    fn create_service(&self, name: &str, flags: &str) -> Result<()> {
        let tool = self.n1.tool();
        let line = format!(
            "netctl service create {name} --replicas 2 --update-order start-first {flags} -- \
             sh -c '{tool} serve --port 81 & exec {tool} serve --port 80'"
        );
        self.n1.script(&line, &[]).map(drop)
    }

    fn publish(&self, service: &str, port: u16) -> Result<()> {
        let line = format!("service publish {service} https://{service}.sites.test={port} --certificate sites -d");
        self.netctl(&line).map(drop)
    }

    fn vip_port(&self, service: &str, port: u16) -> Result<String> {
        Ok(format!("{}:{port}", tests::vip_of(self.n1, service)?.v4))
    }

    /// Waits until the proxy's connections to `to` all succeed, and reach this many tasks.
    fn wait_for_tasks(&self, to: &str, tasks: usize) -> Result<Tally> {
        let words = format!("--to {to} -n {} --timeout-ms 2000", if tasks == 1 { 1 } else { 20 });
        let mut seen = Tally::default();
        eventually(&format!("{tasks} tasks at {to}"), WAIT, || {
            seen = all_answered(self.n1, Some(STAND_IN), &words)?;
            Ok(seen.answered.len() == tasks)
        })?;
        Ok(seen)
    }

    fn stop_file(&self) -> String {
        format!("{}/stop", self.n1.folder().display())
    }

    /// Starts a client in the proxy's place, which must run until [`Self::stop_file`] exists.
    fn start_client(&self, name: &str, command: &str) -> Result<Process> {
        let line = format!("rm -f {}; exec ip netns exec {STAND_IN} {command}", self.stop_file());
        let mut client = self.n1.spawn(name, &["sh", "-c", &line])?;
        client.line("ready", WAIT)?;
        Ok(client)
    }

    /// Opens connections that stay busy until [`Self::finish`].
    fn hold(&self, to: &str) -> Result<Process> {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/stories/proxy_reach/hold.py");
        self.start_client("hold", &format!("python3 {script} {to} {}", self.stop_file()))
    }

    /// Fails if a connection of [`Self::hold`] was cut.
    fn finish(&self, mut held: Process) -> Result<()> {
        self.n1.sh(&format!("touch {}", self.stop_file()))?.ok()?;
        held.wait(WAIT)?.ok().map(drop)
    }

    /// The addresses of the tasks of `web`, each with the name of its node.
    fn task_addresses(&self) -> Result<Vec<(String, Ipv4Addr)>> {
        let mut addresses = Vec::new();
        for node in self.lab.nodes() {
            let endpoints: Vec<serde_json::Value> = node.netctl("endpoint ls -o json")?.json()?;
            for endpoint in endpoints.iter().filter(|endpoint| endpoint["service"] == "web") {
                let address = endpoint["v4"].as_str().context("no address")?;
                addresses.push((node.name().to_owned(), address.parse()?));
            }
        }
        ensure!(addresses.len() == 2, "{addresses:?}");
        Ok(addresses)
    }

    fn both_tasks_see_the_proxys_address(&self) -> Result<()> {
        let to = self.vip_port("web", 80)?;
        let seen = address_kept(self.n1, Some(STAND_IN), &format!("--to {to} -n 20"))?;
        for node in ["n1/", "n2/"] {
            ensure!(seen.answered.keys().any(|task| task.starts_with(node)), "{seen}");
        }
        for _ in 0..4 {
            fetch_whole(self.n1, Some(STAND_IN), &to, 300_000)?;
        }
        Ok(())
    }

    fn the_proxy_reaches_nothing_else(&self) -> Result<()> {
        let vip = tests::vip_of(self.n1, "web")?;
        let mut closed = vec![
            format!("{}:81", vip.v4),
            format!("{}:80 --udp", vip.v4),
            format!("[{}]:80", vip.v6.context("no IPv6 VIP")?),
        ];
        closed.extend(
            self.task_addresses()?
                .iter()
                .map(|(_, address)| format!("{address}:80")),
        );

        // A task on the network reaches all of them, so each refusal below is netd's.
        self.n1.attach("member", "shop", None)?;
        for to in closed {
            eventually(&to, WAIT, || reaches(self.n1, Some("member"), &to))?;
            ensure!(!reaches(self.n1, Some(STAND_IN), &to)?, "the proxy reaches {to}");
        }
        Ok(())
    }

    fn nobody_else_gains_a_way(&self) -> Result<()> {
        let vip = tests::vip_of(self.n1, "web")?;
        let routed = [
            format!("{}:80", vip.v4),
            format!("[{}]:80", vip.v6.context("no IPv6 VIP")?),
        ];
        let proxy = format!("{}:80", self.proxy);

        self.netctl("network create other --ipv6")?;
        for (name, network) in [("neighbour", PROXY), ("stranger", "other")] {
            self.n1.attach(name, network, None)?;
            for to in &routed {
                ensure!(!reaches(self.n1, Some(name), to)?, "{name} reaches {to}");
            }
        }
        ensure!(
            reaches(self.n1, Some("neighbour"), &proxy)?,
            "the stand-in does not listen"
        );
        ensure!(
            !reaches(self.n1, Some("member"), &proxy)?,
            "the routed network reaches the proxy"
        );

        // The lab's client is on the nodes' link, where it can route the VIPs via the proxy's node.
        let client = self.lab.client()?;
        client
            .sh(&format!("ip route add {} via {}", vip.v4, self.n1.v4()))?
            .ok()?;
        let vip6 = vip.v6.context("no IPv6 VIP")?;
        client.sh(&format!("ip route add {vip6} via {}", self.n1.v6()))?.ok()?;
        for to in &routed {
            ensure!(!reaches(client, None, to)?, "a client outside reaches {to}");
        }
        self.the_host_reaches_no_remote_task()
    }

    /// A host reaches its own tasks with or without a route. With IPVS, it also sends to those of other nodes.
    fn the_host_reaches_no_remote_task(&self) -> Result<()> {
        let addresses = self.task_addresses()?;
        let (_, remote) = addresses
            .iter()
            .find(|(node, _)| node == "n2")
            .context("no task on n2")?;
        ensure!(
            !reaches(self.n1, None, &format!("{remote}:80"))?,
            "the host reaches {remote}"
        );

        let words = format!("--to {} -n 10 --timeout-ms 300", self.vip_port("web", 80)?);
        let seen = tally(self.n1, None, &words)?;
        ensure!(seen.answered.keys().all(|task| task.starts_with("n1/")), "{seen}");
        Ok(())
    }

    fn the_way_outlasts_netd(&self) -> Result<()> {
        let to = self.vip_port("web", 80)?;
        let held = self.hold(&to)?;
        self.lab.nodes().iter().try_for_each(Host::kill_netd)?;
        let seen = all_answered(self.n1, Some(STAND_IN), &format!("--to {to} -n 20"))?;
        ensure!(seen.answered.len() == 2, "{seen}");

        for node in self.lab.nodes() {
            node.start_netd()?;
        }
        self.n1.sees_ready(2, WAIT)?;
        self.wait_for_tasks(&to, 2)?;
        self.finish(held)
    }

    fn options_for_outside_clients_do_not_apply(&self) -> Result<()> {
        self.netctl("service publish web 8000:81")?;
        self.netctl("service update web --allow-from 192.0.2.0/24 --source-ip masquerade")?;
        self.both_tasks_see_the_proxys_address()
    }

    fn an_internal_service_without_a_vip_is_reached(&self) -> Result<()> {
        self.netctl("network create inner --internal")?;
        self.create_service("admin", "--network inner --endpoint-mode dnsrr")?;
        self.publish("admin", 80)?;
        let to = self.vip_port("admin", 80)?;
        self.wait_for_tasks(&to, 2)?;

        // Its name still leads to the tasks, and they gain no way to another routed service.
        self.n1.attach("inner", "inner", None)?;
        let addresses = tests::resolve(self.n1, "inner", "admin")?;
        let vip = tests::vip_of(self.n1, "admin")?.v4.to_string();
        ensure!(addresses.len() == 2 && !addresses.contains(&vip), "{addresses:?}");
        ensure!(
            !reaches(self.n1, Some("member"), &to)?,
            "one routed network reaches another"
        );
        Ok(())
    }

    fn the_tunnel_may_be_encrypted(&self) -> Result<()> {
        self.lab.nodes().iter().try_for_each(provide_wireguard)?;
        set_encryption(self.n1, "on")?;
        self.wait_for_tasks(&self.vip_port("web", 80)?, 2)?;
        self.both_tasks_see_the_proxys_address()
    }

    fn enforce_policy(&self) -> Result<()> {
        self.netctl("network update shop --policy-in enforce --policy-out enforce")?;
        self.netctl("network update netd-proxy --policy-in enforce --policy-out enforce")?;
        self.n1.attach("member", "shop", None)?;
        let to = self.vip_port("web", 80)?;
        eventually("policy to deny a member", WAIT, || {
            Ok(!reaches(self.n1, Some("member"), &to)?)
        })?;
        self.both_tasks_see_the_proxys_address()
    }

    fn the_tools_know_the_way(&self) -> Result<()> {
        ensure!(self.netctl("policy check netd-proxy web:80")?.contains("allowed by"));
        let refusal = self.n1.netctl("policy check netd-proxy web:81")?;
        ensure!(
            !refusal.success() && refusal.all().contains("HTTPS route"),
            "{refusal:?}"
        );

        // Each trace has another source port, so several reach both tasks.
        for _ in 0..4 {
            let trace = tests::trace_passes(self.n1, &format!("{STAND_IN} web:80"))?;
            let hops = tests::hops_text(&trace);
            ensure!(
                hops.contains("opens this port to the HTTPS proxy") && !hops.contains("Unknown"),
                "{hops}"
            );
        }

        self.netctl("network update netd-proxy --policy-out off")?;
        let at = (model::api::HopKind::Vip, "n1", "isolated");
        tests::trace_fails(self.n1, &format!("{STAND_IN} web:81"), at, "network shop")?;
        self.netctl("network update netd-proxy --policy-out enforce").map(drop)
    }

    fn a_former_port_closes_and_keeps_its_connections(&self) -> Result<()> {
        let former = self.vip_port("web", 80)?;
        let held = self.hold(&former)?;
        self.publish("web", 81)?;
        self.wait_for_tasks(&self.vip_port("web", 81)?, 2)?;
        all_answered(self.n1, Some(STAND_IN), &format!("--to {former} -n 10")).context("a proxy before its reload")?;

        eventually("the former port to close", WAIT, || {
            Ok(!reaches(self.n1, Some(STAND_IN), &former)?)
        })?;
        // All nodes must have closed it while the connections still send.
        self.wait_for_tasks(&self.vip_port("web", 81)?, 2)?;
        std::thread::sleep(Duration::from_secs(2));
        self.finish(held)
    }

    fn the_former_vip_follows_the_service_to_another_network(&self) -> Result<()> {
        self.publish("web", 80)?;
        let former = self.vip_port("web", 80)?;
        self.wait_for_tasks(&former, 2)?;

        self.netctl("network create next --policy-in enforce")?;
        let words = format!(
            "lab-tool tally --to {former} --rate 10 --duration 10 --timeout-ms 5000 --announce --until {}",
            self.stop_file()
        );
        let mut load = self.start_client("load", &words)?;
        self.netctl("service update web --network next")?;
        self.n1.sh(&format!("touch {}", self.stop_file()))?.ok()?;
        let seen: Tally = load.report(WAIT)?;
        ensure!(seen.errors() == 0 && seen.answered.len() > 2, "{seen}");

        eventually("the former VIP to go", WAIT, || {
            Ok(inspect_service(self.n1, "web")?.service.vips.len() == 1)
        })?;
        self.wait_for_tasks(&self.vip_port("web", 80)?, 2).map(drop)
    }
}
