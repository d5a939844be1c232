//! The files in `dist/stacks`, unchanged, with images made from the real programs.

use std::collections::BTreeSet;
use std::thread;

use anyhow::{Context, ensure};
use lab::{Host, Lab, Tool, eventually};
use serde_json::Value;
use tests::docker_api;

use super::{SOON, curl, deploy, docker, wait_for_tasks};

const STACKS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/stacks");

fn with_stack(tool: Tool, story: impl FnOnce(&Lab, &Host) -> anyhow::Result<()>) {
    let name = tool.name();
    tests::in_lab(&format!("{name}-stack"), 3, |lab| {
        docker_api::form_cluster(lab)?;
        let manager = lab.host("n1")?;
        manager.import_image("tool:1", &[&tool.find()?], &[&format!(r#"ENTRYPOINT ["/bin/{name}"]"#)])?;
        let deploy = format!("netctl stack deploy --detach --resolve-image never -c {STACKS}/{name}.yml tool");
        manager
            .sh(&format!("env {}_IMAGE=tool:1 {deploy}", name.to_uppercase()))?
            .ok()?;
        story(lab, manager)
            .with_context(|| format!("{:?}", docker(manager, &format!("service logs --tail 20 tool_{name}"))))
    });
}

#[test]
#[ignore = "lane docker"]
fn the_real_traefik_follows_an_update_and_a_death() {
    with_stack(Tool::Traefik, |lab, manager| {
        deploy(manager, "shop", include_str!("routed.yml"))?;
        wait_for_tasks(lab, "shop_web", 2)?;
        tasks_answer(lab, 2)?;
        an_update_loses_nothing(lab, manager).context("an update")?;
        under_load(lab, || {
            eventually("the service's bytes in the overview", SOON, || {
                let top: Value = manager.netctl("top shop_web -n 1 -o json")?.json()?;
                Ok(top["rows"][0]["rates"]["bytes_out"].as_f64() > Some(500.0))
            })
            .map(drop)
        })?;
        a_dead_nodes_task_goes_before_it_moves(lab, manager).context("a death")?;
        docker(manager, "stack rm shop")?;
        eventually("the route to go", SOON, || Ok(ask(lab)?.starts_with("404"))).map(drop)
    });
}

/// Returns a line for each of six requests.
fn ask(lab: &Lab) -> anyhow::Result<String> {
    let url = format!("http://{}/?[1-6]", lab.host("n2")?.at(80));
    curl(lab.client()?, &format!("--rate 30/s -H Host:shop.test {url}"))
}

fn answering_tasks(lab: &Lab) -> anyhow::Result<usize> {
    let answers = ask(lab)?;
    ensure!(answers.matches("slot-").count() == 6, "{answers}");
    Ok(BTreeSet::from_iter(answers.lines()).len())
}

fn tasks_answer(lab: &Lab, count: usize) -> anyhow::Result<()> {
    eventually(&format!("answers of {count} tasks"), SOON, || {
        Ok(answering_tasks(lab)? == count)
    })
    .map(drop)
}

/// Fails if a request is lost during `step`.
fn under_load(lab: &Lab, step: impl FnOnce() -> anyhow::Result<()> + Send) -> anyhow::Result<()> {
    thread::scope(|scope| {
        let (step, mut requests) = (scope.spawn(step), 0);
        while !step.is_finished() {
            answering_tasks(lab)?;
            requests += 6;
        }
        println!("all {requests} requests were answered");
        step.join().ok().context("the step panicked")?
    })
}

fn an_update_loses_nothing(lab: &Lab, manager: &Host) -> anyhow::Result<()> {
    under_load(lab, || {
        docker(manager, "service update -d --force shop_web")?;
        eventually("the update's end", SOON, || {
            Ok(docker_api::get(manager, "/services/shop_web")?["UpdateStatus"]["State"] == "completed")
        })
        .map(drop)
    })
}

/// The service's note in `netctl top`, which has the page's data.
fn note(manager: &Host) -> anyhow::Result<String> {
    let table = manager.netctl("top shop_web -n 1")?.ok()?.stdout;
    let total = table.lines().nth(1).context("no line of the service")?;
    Ok(Vec::from_iter(total.split_whitespace().skip(9)).join(" "))
}

fn a_dead_nodes_task_goes_before_it_moves(lab: &Lab, manager: &Host) -> anyhow::Result<()> {
    manager.netctl("cluster update node-grace=10m")?.ok()?;
    lab.host("n3")?.power_cut()?;
    eventually("n3 to be down", SOON, || {
        Ok(docker_api::get(manager, "/nodes/n3")?["Status"]["State"] == "down")
    })?;
    tasks_answer(lab, 1)?;
    let shown = note(manager)?;
    ensure!(shown.contains("waits for n3"), "{shown}");
    manager.netctl("cluster update node-grace=1s")?.ok()?;
    tasks_answer(lab, 2)?;
    eventually("the healed service to need no attention", SOON, || {
        let note = note(manager)?;
        ensure!(note.is_empty(), "{note}");
        Ok(true)
    })
    .map(drop)
}

#[test]
#[ignore = "lane docker"]
fn the_real_prometheus_scrapes_all_nodes_from_its_stack() {
    with_stack(Tool::Prometheus, |lab, manager| {
        let holds = |query: &str| {
            eventually(query, SOON, || {
                let (url, query) = ("http://127.0.0.1:9090/api/v1/query", format!("query={query}"));
                let answer: Value = lab
                    .host("n2")?
                    .run(&["curl", "-sSG", url, "--data-urlencode", &query])?
                    .json()?;
                Ok(answer["data"]["result"][0].is_object())
            })
        };
        holds("count(count by (node) (netd_node_info)) == 3")?;
        for at in [9090, 9377]
            .into_iter()
            .flat_map(|port| [manager.at(port), manager.at_v6(port)])
        {
            ensure!(
                curl(lab.client()?, &format!("-g http://{at}/")).is_err(),
                "{at} is open"
            );
        }
        lab.host("n3")?.power_cut()?;
        holds("ALERTS{alertname='NetdDown', instance='n3'}")?;
        holds("sum(up) == 2 and max(netd_members{state='ready'}) == 2").map(drop)
    });
}
