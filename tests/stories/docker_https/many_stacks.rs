//! Stacks come and go beside an open stream.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Process, eventually};
use nix::sys::signal::Signal;
use serde_json::Value;
use tests::https::{import_caddy, self_signed, set_names};

use super::{SOON, expect_answer, ok, script};

/// More than a proxy could join.
const STACKS: usize = 17;
const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: lab:1
    init: true
    command: [httpd, -f, -p, "81", -h, /etc]
    deploy:
      endpoint_mode: MODE
      labels: {netd.https: NAME.sites.test=81, netd.https.certificate: sites}
"#;

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_keeps_its_tasks_and_streams_while_stacks_are_added() {
    tests::in_lab("https-stacks", 2, |lab| {
        let n1 = lab.host("n1")?;
        let root = serve_shop(lab)?;
        let containers = proxy_containers(n1)?;
        let websocket = start_client(lab, &root, "websocket")?;

        let load = start_client(lab, &root, "load")?;
        ok(n1, "cluster upgrade --finish --set encryption=off")?;
        expect_answer(lab, &root, "https://shop.test/[1-50]", "web")?;
        expect_no_loss("the end of the upgrade", load)?;

        for number in 1..=STACKS {
            deploy(n1, number)?;
        }
        for number in 1..=STACKS {
            let name = format!("s{number}.sites.test");
            for address in [n1.v4().to_string(), format!("[{}]", lab.host("n2")?.v6())] {
                let request = format!("--resolve {name}:443:{address} https://{name}/passwd");
                eventually(&name, SOON, || {
                    expect_answer(lab, &root, &request, "root:x").map(|()| true)
                })?;
            }
        }
        ok(n1, "stack rm s1")?;

        ensure!(proxy_containers(n1)? == containers, "a task of the proxy was replaced");
        expect_no_loss("a WebSocket beside new stacks", websocket)?;

        let load = start_client(lab, &root, "load")?;
        ok(n1, "service restart netd-proxy")?;
        eventually("the proxy to leave its older network", SOON, || {
            let proxy = tests::inspect_service(n1, "netd-proxy")?.service;
            Ok(proxy.networks().count() == 1 && proxy_containers(n1)?.lines().count() == 1)
        })?;
        expect_answer(lab, &root, "https://shop.test", "web")?;
        expect_no_loss("the proxy's restart", load)
    });
}

/// The proxy runs on n1. Returns the file with the sites' certificate.
fn serve_shop(lab: &Lab) -> Result<String> {
    let n1 = lab.host("n1")?;
    lab.start_docker()?;
    for node in lab.nodes() {
        node.sh("netd-run setup-docker")?.ok()?;
    }
    lab.form_cluster_with("--set format=0.6")?;
    import_caddy(n1)?;
    ok(
        n1,
        &format!("cluster update https-image={}", model::https::DEFAULT_IMAGE),
    )?;

    let files = self_signed(n1, "sites", "DNS:shop.test,DNS:*.sites.test")?;
    n1.script(
        &format!("cat {files}.pem {files}.key | netctl secret create sites -"),
        &[],
    )?;
    set_names(lab.client()?, &format!("{} shop.test", n1.v4()))?;

    tests::create_app_network(n1)?;
    ok(
        n1,
        &format!(
            "service create web --network app --replicas 2 -- python3 {}",
            script("app")
        ),
    )?;
    ok(n1, "service publish web https://shop.test --certificate sites")?;
    let networks = tests::inspect_service(n1, "netd-proxy")?.service.spec.networks;
    ensure!(networks.len() == 1, "{networks:?}");
    Ok(format!("{files}.pem"))
}

/// Deploys a stack with a network of its own. Every fourth has no VIP for its own tasks.
fn deploy(manager: &Host, number: usize) -> Result<()> {
    let mode = if number.is_multiple_of(4) { "dnsrr" } else { "vip" };
    let file = manager.folder().join("stack.yml");
    std::fs::write(
        &file,
        STACK.replace("NAME", &format!("s{number}")).replace("MODE", mode),
    )?;
    ok(
        manager,
        &format!("stack deploy --resolve-image never -c {} s{number}", file.display()),
    )
    .map(drop)
}

fn proxy_containers(host: &Host) -> Result<String> {
    Ok(host.docker("ps -q -f name=netd-proxy")?.ok()?.stdout)
}

fn start_client(lab: &Lab, root: &str, kind: &str) -> Result<Process> {
    let mut client = lab.client()?.spawn(kind, &["python3", &script("client"), root, kind])?;
    client.line("ready", SOON)?;
    Ok(client)
}

fn expect_no_loss(what: &str, mut client: Process) -> Result<()> {
    client.signal(Signal::SIGTERM)?;
    let output = client.wait(SOON)?.ok()?.all();
    let report: Value = serde_json::from_str(output.trim().lines().last().context("no report")?)?;
    println!("{what}: {report}");
    ensure!(report["done"] != 0 && report["failed"] == 0, "{what}: {report}");
    Ok(())
}
