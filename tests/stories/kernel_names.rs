//! Names answered in the kernel, and for processes of the host.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually, traffic::Tally};
use model::api::NamesStatus;
use tests::containers::{container_ids, form_docker_cluster};
use tests::{
    QueryLoad, create_app_network, create_web, dig, in_cluster, rcode_in, replace_name_program, resolve, status,
    task_addresses, upgrade_name_program, vip_of,
};

const LIMIT: Duration = Duration::from_secs(30);

#[test]
fn names_outlive_netd_and_go_with_the_cluster() {
    in_cluster("kernel-names", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        the_first_task_costs_little_memory(n1).context("loading the program")?;
        create_web(lab, "app", 2)?;
        // It binds port 53 in all steps below, and would answer every name.
        n1.serve_in_netns("t1", "own-server", &["lab-tool", "names", "--listen", "[::]:53"])?;
        the_kernel_follows_changes(n1).context("changes")?;
        no_query_is_lost(n1).context("kill -9 and a new program")?;
        answers_count_from_the_start(n1).context("the metric")?;
        a_proxy_joins_networks(lab, 17).context("many networks")?;
        switched_off(n1).context("kernel = off")?;
        for_the_host(n1).context("the host's listener")?;
        n1.netctl("cluster leave --force")?.ok()?;
        ensure!(
            !n1.sh("ss -lnu")?.stdout.contains("127.0.0.153"),
            "the host's listener stays"
        );
        nothing_is_left(n1).context("cluster leave")
    });
}

#[test]
#[ignore = "lane packets"]
fn a_full_table_leaves_all_names_to_netd() {
    in_cluster("kernel-names-full", 1, |lab| {
        let n1 = lab.host("n1")?;
        let mut networks = String::new();
        for n in 0..8 {
            n1.netctl(&format!("network create net{n}"))?.ok()?;
            n1.attach(&format!("t{n}"), &format!("net{n}"), None)?;
            networks += &format!(" --network net{n}");
        }
        // An alias has four names on each network.
        for service in 0..102 {
            let aliases: String = (0..80).map(|n| format!(" --alias a{:04}", service * 80 + n)).collect();
            n1.netctl(&format!("service create s{service} -d{networks}{aliases}"))?
                .ok()?;
        }
        let is_full = || Ok(status(n1)?.problems.iter().any(|p| p.contains("the map is full")));
        eventually("a problem", 4 * LIMIT, is_full)?;
        nothing_is_left(n1)?;
        ensure!(resolve(n1, "t1", "a8159 A")?.len() == 1, "the last alias");
        n1.netctl("endpoint rm t7")?.ok()?;
        eventually("the retry", 6 * LIMIT, || Ok(names(n1)?.kernel_namespaces == 7)).map(drop)
    });
}

#[test]
#[ignore = "lane packets"]
fn a_container_task_resolves_names_without_netd() {
    tests::in_lab("kernel-names-container", 1, |lab| {
        let n1 = lab.host("n1")?;
        form_docker_cluster(lab, false)?;
        n1.netctl("service create box --network app --image lab:1 -- lab-tool serve")?
            .ok()?;
        tests::known(lab, "box", 1)?;
        let id = container_ids(lab.nodes())?.pop_first().context("no container")?;
        n1.kill_netd()?;
        let seen: Tally = n1
            .docker(&format!("exec {id} lab-tool tally --to box:80 -n 1"))?
            .json()?;
        ensure!(seen.ok() == 1, "{seen:?}");
        Ok(())
    });
}

#[test]
#[ignore = "lane packets"]
fn a_service_may_have_all_its_networks() {
    in_cluster("kernel-names-many", 2, |lab| {
        a_proxy_joins_networks(lab, model::limits::MAX_SERVICE_NETWORKS)
    });
}

/// A proxy on n1 answers at its port, and reaches a service on its last network, even while netd is down.
fn a_proxy_joins_networks(lab: &Lab, count: usize) -> Result<()> {
    let n1 = lab.host("n1")?;
    let last_node = lab.nodes().last().context("no node")?;
    let tool = n1.tool();
    let mut networks = String::new();
    for n in 1..=count {
        n1.netctl(&format!("network create stack{n}"))?.ok()?;
        networks += &format!(" --network stack{n}");
    }
    for (name, flags, node) in [
        ("site", format!("--network stack{count}"), last_node),
        ("proxy", format!("{networks} --publish 8099:80"), n1),
    ] {
        let place = format!("--constraint node.hostname=={}", node.name());
        n1.netctl(&format!(
            "service create {name} -d {flags} {place} -- {tool} serve --port 80"
        ))?
        .ok()?;
        // A node asks the leader for a block of addresses on each network, one after another.
        let timeout = LIMIT + Duration::from_secs(2 * count as u64);
        eventually("its task", timeout, || Ok(tests::inspect_service(n1, name)?.ready == 1))?;
        tests::known(lab, name, 1)?;
    }
    tests::all_answered(lab.client()?, None, &format!("--to {} -n 3", last_node.at(8099)))?;
    let calls = |host: &Host, task: &str, service: &str| -> Result<()> {
        let enter = format!("nsenter --net=/run/netd/netns/{task}");
        let address = host
            .sh(&format!("{enter} dig +short @127.0.0.11 {service}"))?
            .ok()?
            .stdout;
        let seen: Tally = host
            .sh(&format!("{enter} lab-tool tally --to {}:80 -n 3", address.trim()))?
            .json()?;
        ensure!(seen.ok() == 3, "{task} to {service}: {seen}");
        Ok(())
    };
    calls(last_node, "site.1", "proxy")?;

    n1.kill_netd()?;
    calls(n1, "proxy.1", "site")?;
    n1.start_netd().map(drop)
}

fn names(host: &Host) -> Result<NamesStatus> {
    status(host)?.names.context("the status lacks names")
}

fn restart_with(host: &Host, dns: &str) -> Result<()> {
    host.kill_netd()?;
    host.configure(&format!("[dns]\n{dns}"))?;
    host.start_netd()?;
    eventually("netd to listen", LIMIT, || Ok(names(host)?.namespaces > 0)).map(drop)
}

/// Its namespace makes netd load the program.
fn the_first_task_costs_little_memory(n1: &Host) -> Result<()> {
    let heap_kib = || -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", n1.netd_pid()?))?;
        let size = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        Ok(size.context("no RssAnon")?.trim_end_matches("kB").trim().parse()?)
    };
    let before = heap_kib()?;
    n1.attach("t1", "app", None)?;

    // The loader parses the kernel's BTF, and netd returns that memory only every 5 s.
    eventually("netd to return the loader's memory", LIMIT, || {
        let after = heap_kib()?;
        ensure!(after < before + (8 << 10), "netd grew from {before} to {after} KiB");
        Ok(true)
    })
    .map(drop)
}

fn the_kernel_follows_changes(n1: &Host) -> Result<()> {
    let before = names(n1)?;
    ensure!(before.kernel_namespaces == 3, "{before:?}");
    n1.netctl("service scale web=1")?.ok()?;
    eventually("one task", LIMIT, || {
        Ok(resolve(n1, "t1", "tasks.web A")? == task_addresses(n1)?)
    })?;
    let after = names(n1)?;
    ensure!(after.kernel_answers > before.kernel_answers, "{after:?}");
    let screen = n1.netctl("status")?.stdout;
    ensure!(screen.contains("names          in the kernel for"), "{screen}");

    n1.netctl("network create back")?.ok()?;
    n1.netctl("service create db --network back --alias store")?.ok()?;
    n1.netctl("endpoint add second --netns /run/netns/t1 --network back")?
        .ok()?;
    ensure!(resolve(n1, "t1", "store A")?.len() == 1, "a second network");
    ensure!(
        names(n1)?.kernel_answers > after.kernel_answers,
        "netd gave that answer"
    );
    n1.attach("t2", "back", None)?;
    n1.netctl("endpoint rm second")?.ok()?;
    ensure!(resolve(n1, "t1", "store A")?.is_empty(), "a network that t1 has left");
    Ok(())
}

fn no_query_is_lost(n1: &Host) -> Result<()> {
    let vip = vip_of(n1, "web")?.v6.context("web has no IPv6 VIP")?.to_string();
    let load = QueryLoad::start(n1, "t1", &["web", "tasks.web", "1.web.app"], "--rate 300")?;
    n1.kill_netd()?;
    ensure!(resolve(n1, "t1", "WEB AAAA")? == [vip].into());
    ensure!(rcode_in(&dig(n1, "t1", "web TXT")?.stdout) == "NOERROR");
    let unknown = || anyhow::Ok(dig(n1, "t1", "+time=1 +tries=1 unknown A")?.all());
    ensure!(unknown()?.contains("timed out"), "the client was not left to try again");
    lab::eventually(
        "a lasting absence to fail at once",
        std::time::Duration::from_secs(40),
        || Ok(rcode_in(&unknown()?) == "SERVFAIL"),
    )?;
    let error = n1.netctl("status")?.stderr;
    ensure!(error.contains("from a table last refreshed"), "{error}");
    n1.start_netd()?;
    replace_name_program(n1, "t1")?;
    upgrade_name_program(n1, "t1")?;
    let report = load.finish()?;
    ensure!(report.lost == 0 && report.answered > 0, "{report:?}");
    Ok(())
}

fn answers_count_from_the_start(n1: &Host) -> Result<()> {
    let counted = || -> Result<u64> {
        let text = n1
            .sh("curl -fsS --unix-socket /run/netd/netd.sock http://netd/v1/metrics")?
            .ok()?
            .stdout;
        let mut lines = text.lines();
        let value = lines.find_map(|line| line.strip_prefix("netd_dns_requests_total{rcode=\"NOERROR\"} "));
        Ok(value.context("no such metric")?.parse()?)
    };
    resolve(n1, "t1", "web A")?;
    restart_with(n1, "")?;
    let before = names(n1)?.kernel_answers;
    ensure!(
        before > 0 && counted()? == 0,
        "the kernel has {before}, the metric {}",
        counted()?
    );
    resolve(n1, "t1", "web A")?;
    ensure!(names(n1)?.kernel_answers == before + 1, "netd gave that answer");
    eventually("one answer in the metric", LIMIT, || Ok(counted()? == 1)).map(drop)
}

fn switched_off(n1: &Host) -> Result<()> {
    restart_with(n1, "kernel = \"off\"")?;
    ensure!(resolve(n1, "t1", "web A")?.contains(&vip_of(n1, "web")?.v4.to_string()));
    let names = names(n1)?;
    ensure!(
        names.daemon_queries > 0 && names.reason.as_deref() == Some("dns.kernel is off"),
        "{names:?}"
    );
    nothing_is_left(n1)
}

fn for_the_host(n1: &Host) -> Result<()> {
    restart_with(n1, "host_listen = \"127.0.0.153:53\"")?;
    ensure!(names(n1)?.kernel_namespaces > 0, "the program did not return");
    for (query, service) in [("web.app", "web"), ("+tcp store.back", "db")] {
        let seen = n1.sh(&format!("dig @127.0.0.153 +short {query}"))?.stdout;
        ensure!(seen.trim() == vip_of(n1, service)?.v4.to_string(), "{query}: {seen}");
    }
    let foreign = n1.sh("dig @127.0.0.153 www.example.org")?.stdout;
    ensure!(rcode_in(&foreign) == "REFUSED", "{foreign}");
    Ok(())
}

fn nothing_is_left(n1: &Host) -> Result<()> {
    let files = n1.sh("ls /sys/fs/bpf /run/netd")?.ok()?.stdout;
    let filters = n1.sh_in(Some("t1"), "tc filter show dev lo egress")?.ok()?.stdout;
    ensure!(!files.contains("names") && filters.is_empty(), "{files}{filters}");
    Ok(())
}
