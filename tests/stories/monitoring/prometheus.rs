//! Debian's Prometheus scrapes three nodes, and evaluates every query in `dist/monitoring`.

use anyhow::{Context, ensure};
use lab::Tool;
use lab::{Host, Lab, Process, eventually};
use serde_json::{Value, json};
use tests::all_answered;

use super::{LISTEN, SOON, refuse_a_connection, with_web};

const ALERTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/monitoring/alerts.yml");
const ALERT_TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stories/monitoring/alerts_test.yml");
const DASHBOARD: &str = include_str!("../../../dist/monitoring/grafana-dashboard.json");

#[test]
#[ignore = "lane operations"]
fn the_real_prometheus_reads_three_nodes() {
    with_web("prometheus", |lab| {
        let (n1, client) = (lab.host("n1")?, lab.client()?);
        refuse_a_connection(lab)?;
        n1.sh_in(Some("t1"), "dig @127.0.0.11 web")?.ok()?;
        let promtool = Tool::Promtool.find()?;
        client.run(&[&promtool, "check", "rules", ALERTS])?.ok()?;
        client.run(&[&promtool, "test", "rules", ALERT_TESTS])?.ok()?;
        the_dashboard_forgets_a_dead_agent(client, &promtool)?;
        for node in lab.nodes() {
            all_answered(client, None, &format!("--to {} -n 7", node.at(80)))?;
            let lint = format!("curl -fsS http://{LISTEN}/metrics | {promtool} check metrics");
            node.run(&["sh", "-c", &lint])?.ok()?;
        }
        let _running = start(lab)?;
        for query in [
            "sum(up) == 3",
            "sum(netd_raft_is_leader) == 1",
            "sum(netd_members{state='ready'}) == 9",
            "count(netd_service_connections_total{service='web'} == 7) == 3",
            "sum(netd_dns_requests_total{rcode='NOERROR'}) >= 1",
        ] {
            has_result(client, query)?;
        }
        every_panel_has_data(client)?;
        every_rule_evaluates(client)?;
        has_result(client, "absent(ALERTS)")?;
        lab.host("n3")?.kill_netd()?;
        has_result(client, "ALERTS{alertname='NetdDown', instance='n3'}")
    });
}

/// A dead agent marks no series as stale, so Prometheus returns its last values for five minutes.
fn the_dashboard_forgets_a_dead_agent(host: &Host, promtool: &str) -> anyhow::Result<()> {
    let mut series = Vec::new();
    for (node, ready, down, leads) in [
        ("n1", "3", "0", "1"),
        ("n2", "3 2 2", "0 1 1", "0 1 1"),
        ("n3", "3 2 2", "0 1 1", "0 0 0"),
    ] {
        series.extend([
            json!({"series": format!("netd_members{{instance='{node}', state='ready'}}"), "values": ready}),
            json!({"series": format!("netd_members{{instance='{node}', state='down'}}"), "values": down}),
            json!({"series": format!("netd_raft_is_leader{{instance='{node}'}}"), "values": leads}),
        ]);
    }
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    // The panels of ready nodes, other nodes and leaders.
    let checks = [(0, "1m", 3), (1, "1m", 0), (0, "2m", 2), (1, "2m", 1), (2, "2m", 1)].map(|(panel, time, value)| {
        let query = &dashboard["panels"][panel]["targets"][0]["expr"];
        json!({"expr": query, "eval_time": time, "exp_samples": [{"labels": "{}", "value": value}]})
    });
    let test = json!({"tests": [{"interval": "1m", "input_series": series, "promql_expr_test": checks}]});
    let file = host.folder().join("dashboard_test.yml");
    std::fs::write(&file, test.to_string())?;
    host.run(&[promtool, "test", "rules", &file.to_string_lossy()])?
        .ok()
        .map(drop)
}

/// Starts an agent on each node, and a server that they write to.
fn start(lab: &Lab) -> anyhow::Result<Vec<Process>> {
    let run = |host: &Host, config: Value, flags: &str| {
        let file = host.folder().join("prometheus.yml");
        std::fs::write(&file, config.to_string())?;
        let line = format!("{} --config.file={} {flags}", Tool::Prometheus.find()?, file.display());
        host.spawn("prometheus", &line.split(' ').collect::<Vec<_>>())
    };
    let server = lab.client()?;
    let config = json!({"global": {"evaluation_interval": "1s"}, "rule_files": [ALERTS]});
    let flags = "--web.enable-remote-write-receiver --storage.tsdb.path=/run/prometheus";
    let mut running = vec![run(server, config, flags)?];
    for node in lab.nodes() {
        let target = json!({"targets": [LISTEN], "labels": {"instance": node.name()}});
        let url = format!("http://{}/api/v1/write", server.at(9090));
        let config = json!({
            "scrape_configs": [{"job_name": "netd", "scrape_interval": "2s", "static_configs": [target]}],
            "remote_write": [{"url": url, "queue_config": {"batch_send_deadline": "500ms"}}],
        });
        running.push(run(
            node,
            config,
            "--enable-feature=agent --storage.agent.path=/run/prometheus",
        )?);
    }
    Ok(running)
}

fn api(server: &Host, path: &str, parameter: &str) -> anyhow::Result<Value> {
    let url = format!("http://127.0.0.1:9090/api/v1/{path}");
    let mut answer: Value = server
        .run(&["curl", "-sSG", &url, "--data-urlencode", parameter])?
        .json()?;
    ensure!(answer["status"] == "success", "{answer}");
    Ok(answer["data"].take())
}

fn has_result(server: &Host, query: &str) -> anyhow::Result<()> {
    eventually(query, SOON, || {
        Ok(api(server, "query", &format!("query={query}"))?["result"][0].is_object())
    })
    .map(drop)
}

/// Each `netd_name{labels}` in a query must match a series. A rule with a misspelt one would never fire.
fn selectors_match(server: &Host, query: &str) -> anyhow::Result<()> {
    for (at, _) in query.match_indices("netd_") {
        let rest = &query[at..];
        let mut end = rest
            .find(|c: char| !c.is_alphanumeric() && c != '_')
            .unwrap_or(rest.len());
        if rest[end..].starts_with('{') {
            end = rest.find('}').context("an open brace")? + 1;
        }
        // A healthy cluster has no finding, and this one has no public name.
        if &rest[..end] != "netd_node_finding" && !rest.starts_with("netd_https_") && !rest.starts_with("netd_policy_")
        {
            has_result(server, &rest[..end])?;
        }
    }
    Ok(())
}

fn list(value: &Value) -> anyhow::Result<&Vec<Value>> {
    value.as_array().filter(|all| !all.is_empty()).context("an empty list")
}

fn every_panel_has_data(server: &Host) -> anyhow::Result<()> {
    let dashboard: Value =
        serde_json::from_str(&DASHBOARD.replace("$service", ".*").replace("$__rate_interval", "1m"))?;
    for panel in list(&dashboard["panels"])? {
        for target in list(&panel["targets"])? {
            let query = target["expr"].as_str().context("no query")?;
            if query.contains("netd_https_") {
                // This cluster has no public name. The story `docker_https::traffic` checks that these series exist.
                api(server, "query", &format!("query={query}"))?;
            } else {
                has_result(server, query)?;
            }
        }
    }
    selectors_match(server, &dashboard["templating"].to_string())
}

fn every_rule_evaluates(server: &Host) -> anyhow::Result<()> {
    for group in list(&api(server, "rules", "type=alert")?["groups"])? {
        for rule in list(&group["rules"])? {
            ensure!(rule["health"] == "ok", "{rule}");
            selectors_match(server, rule["query"].as_str().context("no query")?)?;
        }
    }
    Ok(())
}
