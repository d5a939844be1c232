//! The OpenAPI description, docs/guides/api.md and `examples/`, held against real nodes.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually};
use model::api::{ChangeAnswer, ServiceInfo, WatchLine};
use netd_client::{Client, WatchEvent};
use serde_json::json;
use tests::load::{Load, command, releases};
use tests::managers::fresh;
use tests::{SERVICE, in_cluster, in_lab, known, running};

const GUIDE: &str = include_str!("../../../docs/guides/api.md");
const SOON: Duration = Duration::from_secs(30);

fn in_repository(path: &str) -> String {
    format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn every_route_answers_as_described() {
    in_lab("openapi", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.start_netd()?;
        n2.start_netd()?;
        for node in lab.nodes() {
            node.start_runner()?;
        }
        n1.make_netns("box")?;
        // Only the system's Python has Debian's jsonschema.
        let checked = Command::new("/usr/bin/python3")
            .arg(in_repository("tests/stories/api_reference/check_answers.py"))
            .arg(n1.socket())
            .arg(n1.at(2377))
            .arg(n2.socket())
            .output()?;
        ensure!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
        Ok(())
    });
}

#[test]
fn the_manual_s_examples_print_what_it_shows() {
    in_cluster("manual", 2, |lab| {
        let blocks = GUIDE
            .split("```console\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next());
        let (commands, shown): (Vec<&str>, Vec<&str>) = blocks.flat_map(str::lines).partition(|l| l.starts_with("$ "));
        let script: Vec<&str> = commands.iter().filter_map(|line| line.strip_prefix("$ ")).collect();
        let worker = lab.host("n2")?;
        worker.ask_for_operate()?;
        let temporary = format!("TMPDIR={}", worker.folder().display());
        let mut shell = worker.spawn("manual", &["env", &temporary, "sh", "-ec", &script.join("\n")])?;
        let printed = shell.wait(4 * SOON)?.ok()?.stdout;
        ensure!(!shown.is_empty() && printed.lines().eq(shown), "printed:\n{printed}");

        let watched = lab.host("n1")?.netctl("stack watch blog")?.ok()?.stdout;
        ensure!(
            watched.contains("stack blog is rolled back"),
            "the guide has not deployed its stack, and rolled it back: {watched}"
        );
        Ok(())
    });
}

#[test]
fn the_example_programs_lose_no_request() {
    in_cluster("examples", 2, |lab| {
        lab.trust_workers()?;
        python_runner(lab).context("orchestrator.py")?;
        shell_backend(lab).context("backend.sh")?;
        let client = Client::new(lab.host("n1")?.socket());
        tokio::runtime::Runtime::new()?
            .block_on(rust_client(client))
            .context("netd-client")
    });
}

fn python_runner(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
    let start = |host: &Host| {
        host.spawn(
            "python",
            &["python3", &in_repository("clients/examples/orchestrator.py"), "python"],
        )
    };
    let (_first, mut second) = (start(n1)?, start(n2)?);
    let one = command(n1, "one");
    n1.netctl(&format!(
        "service create {SERVICE} --runner python --replicas 2 -p 80 -- {one}"
    ))?
    .ok()?;
    known(lab, SERVICE, 2)?;
    let load = Load::start(client, "python", &n1.at(80), 10)?;

    let before = n2.processes("lab-tool serve")?;
    n2.kill_process(*n2.processes("orchestrator.py")?.first().context("no runner")?)?;
    second.wait(SOON)?;
    n2.kill_netd()?;
    let _second = start(n2)?;
    n2.start_netd()?;
    running(n1, 2)?;
    ensure!(
        before.len() == 1 && n2.processes("lab-tool serve")? == before,
        "the task was not adopted"
    );

    n1.netctl(&format!("service update {SERVICE} -- {}", command(n1, "two")))?
        .ok()?;
    ensure!(releases(client, &n1.at(80))? == ["two"]);
    load.unharmed("restarts and an update")?;
    n1.netctl(&format!("service rm {SERVICE}"))?.ok()?;
    nothing_left(n2)
}

fn shell_backend(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
    n1.netctl("service create shop -p 81:80")?.ok()?;
    let (script, server) = (in_repository("clients/examples/backend.sh"), command(n2, "shell"));
    let argv: Vec<&str> = [&script, "shop"].into_iter().chain(server.split(' ')).collect();
    let mut backend = n2.spawn("backend", &argv)?;
    known(lab, "shop", 1)?;
    eventually("an answer", SOON, || Ok(releases(client, &n1.at(81))? == ["shell"]))?;
    let shell = *n2.processes("backend.sh")?.first().context("no script")?;
    ensure!(
        Command::new("sh")
            .args(["-c", &format!("kill {shell}")])
            .status()?
            .success()
    );
    backend.line(r#""acknowledged":true"#, SOON)?;
    nothing_left(n2)
}

/// Lists two pages, changes a service by its tag, and sees that change first in the watch.
async fn rust_client(netd: Client) -> anyhow::Result<()> {
    for n in 0..501 {
        netd.put::<ChangeAnswer>(&format!("/v1/services/s{n}"), &json!({"labels": {"many": ""}}))
            .await?;
    }
    let list = netd.list::<ServiceInfo>("/v1/services?label=many").await?;
    ensure!(list.items.len() == 501);
    let (_, tag) = netd.get_tagged::<ServiceInfo>("/v1/services/s7").await?;
    let unless_changed = netd.with_header("If-Match", &tag.context("no tag")?);
    let patch = json!({"replicas": 2});
    let change = || unless_changed.patch::<ChangeAnswer>("/v1/services/s7", &patch);
    change().await?;
    ensure!(change().await.is_err_and(|e| e.code == model::Code::Conflict));
    let watch = netd.watch("/v1/watch/services", WatchLine::<ServiceInfo>::resume);
    let mut watch = watch.resume_from(list.position.context("no position")?);
    loop {
        if let WatchEvent::Item(WatchLine { key: Some(key), .. }) = tokio::time::timeout(SOON, watch.next()).await? {
            ensure!(key == "s7", "{key}");
            return Ok(());
        }
    }
}

fn nothing_left(host: &Host) -> anyhow::Result<()> {
    eventually("no process and no endpoint", SOON, || {
        Ok(host.processes("lab-tool serve")?.is_empty() && fresh(host, "/v1/endpoints")? == "[]")
    })?;
    Ok(())
}
