//! The access log and the figures of each route, in netctl, the metrics and the page.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Tool, eventually};
use model::api::{AccessRecord, HttpsView, RouteTraffic};
use tests::https::{import_caddy, self_signed};

use super::{SOON, ok};

const APPLICATION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stories/docker_https/protocols.js");
const ALERTS: &str = include_str!("../../../dist/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../dist/monitoring/grafana-dashboard.json");

/// Makes each node a manager with a proxy, and stores a certificate for all names as the secret `pem`.
fn form_cluster(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    tests::docker_api::form_cluster(lab)?;
    tests::create_app_network(n1)?;
    for node in lab.nodes() {
        import_caddy(node)?;
        ok(n1, &format!("node promote {}", node.name()))?;
    }
    let files = self_signed(n1, "site", "DNS:example.com,DNS:*.example.com")?;
    let store = "cat $1.pem $1.key | tee $1.both | netctl secret create pem -";
    n1.script(store, &[&files]).map(drop)
}

/// Creates a service of `protocols.js` with the routes of the label `netd.https`, if any.
fn create_service(n1: &Host, name: &str, routes: &str) -> Result<()> {
    let labels = match routes {
        "" => String::new(),
        _ => format!(" --label netd.https={routes} --label netd.https.certificate=pem"),
    };
    let command = format!(
        "{} {APPLICATION} {}/site.both",
        Tool::Node.find()?,
        n1.folder().display()
    );
    ok(n1, &format!("service create {name} --network app{labels} -- {command}")).map(drop)
}

fn routes(host: &Host) -> Result<Vec<HttpsView>> {
    host.netctl("https ls -o json")?.json()
}

fn route(host: &Host, key: &str) -> Result<HttpsView> {
    let found = routes(host)?.into_iter().find(|view| view.key().to_string() == key);
    found.with_context(|| format!("no route {key}"))
}

fn wait_until_served(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    eventually("all routes on all nodes", SOON, || {
        let proxies = tests::inspect_service(n1, "netd-proxy")?.ready as usize;
        Ok(proxies == lab.nodes().len() && routes(n1)?.iter().all(|view| view.served))
    })
    .map(drop)
}

/// Sends the requests of curl's `arguments` to the proxy of `node`, and returns their statuses.
fn curl(lab: &Lab, node: &Host, arguments: &str) -> Result<String> {
    let options = format!("-sSk --connect-to ::{}: -w '%{{stderr}}%{{http_code}} '", node.v4());
    let output = lab.client()?.script(&format!("curl {options} {arguments}"), &[])?;
    Ok(output.stderr.trim().to_owned())
}

fn access_log(host: &Host, arguments: &str) -> Result<Vec<AccessRecord>> {
    let lines = ok(host, format!("https logs -o json {arguments}").trim_end())?;
    lines.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

fn metrics(node: &Host) -> Result<String> {
    let scrape = "curl -fsS --unix-socket /run/netd/netd.sock http://netd/v1/metrics";
    Ok(node.sh(scrape)?.ok()?.stdout)
}

/// Waits until the route has exactly these numbers of 2xx, 4xx and 5xx, and no other request.
fn expect_figures(host: &Host, key: &str, wanted: [u64; 3]) -> Result<RouteTraffic> {
    let mut traffic = RouteTraffic::default();
    let waited = eventually("the figures", SOON, || {
        traffic = route(host, key)?.traffic.unwrap_or_default();
        let counts = ["2xx", "4xx", "5xx"].map(|class| traffic.statuses.get(class).copied());
        Ok(counts == wanted.map(Some) && traffic.requests == wanted.iter().sum::<u64>())
    });
    waited.with_context(|| format!("{key} should have {wanted:?}, and has {traffic:?}"))?;
    Ok(traffic)
}

#[test]
#[ignore = "lane docker"]
fn requests_through_the_real_caddy_to_the_real_node_are_logged_and_counted() {
    tests::in_lab("https-traffic", 2, |lab| {
        let n1 = lab.host("n1")?;
        form_cluster(lab)?;
        create_service(n1, "web", "shop.example.com=8080,shop.example.com/api=8080")?;
        wait_until_served(lab)?;

        each_route_has_its_own_figures(lab).context("figures")?;
        the_log_has_the_requests_of_both_nodes(lab).context("the log")?;
        strangers_add_no_series(lab).context("metrics")?;
        a_wrong_protocol_is_a_problem_until_it_is_mended(lab).context("502")?;
        no_log_holds_a_secret(lab).context("secrets")?;
        no_request_is_lost_or_doubled(lab).context("rotations and restarts")?;
        no_spelling_forges_a_header(lab).context("headers")?;
        a_path_inherits_an_allow_list(lab).context("open paths")?;
        without_the_log_requests_are_only_counted(lab).context("the log is off")
    });
}

fn each_route_has_its_own_figures(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    for node in lab.nodes() {
        curl(lab, node, "'https://shop.example.com/apiary/[1-5]'")?;
        curl(
            lab,
            node,
            "'https://shop.example.com/api/{sleep/300,status/404,status/500}'",
        )?;
    }
    let of_name = expect_figures(n1, "shop.example.com", [10, 0, 0])?;
    let of_path = expect_figures(lab.host("n2")?, "shop.example.com/api", [2, 2, 2])?;
    ensure!(of_name.p50_us < Some(250_000), "{of_name:?}");
    ensure!(of_path.p95_us > Some(250_000), "{of_path:?}");

    println!("{}", ok(n1, "https ls")?);
    let row = ok(n1, "https ls -o name --filter requests=6")?;
    ensure!(row == "shop.example.com/api\n", "{row}");
    Ok(())
}

fn the_log_has_the_requests_of_both_nodes(lab: &Lab) -> Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    ensure!(access_log(n1, "shop.example.com")?.len() == 16);
    ensure!(access_log(n2, "shop.example.com/api --tail 2")?.len() == 4);

    let errors = access_log(n1, "--errors")?;
    ensure!(
        errors.iter().map(|record| &record.hostname).eq(["n1", "n2"]),
        "{errors:?}"
    );
    ensure!(errors[0].client == lab.client()?.v4().to_string(), "{errors:?}");

    let misspelt = n1.netctl("https logs shpo.example.com")?.all();
    ensure!(misspelt.contains("no service has the name"), "{misspelt}");

    let follow = [
        "netctl",
        "https",
        "logs",
        "shop.example.com",
        "-f",
        "-n",
        "1",
        "-o",
        "wide",
    ];
    let mut follower = n1.spawn("follower", &follow)?;
    follower.line("status/500", SOON)?;
    // U+009B starts a control sequence, and HTTP allows its bytes in a header.
    curl(lab, n2, r#"-A "$(printf 'a\302\2332Jb')" https://shop.example.com/new"#)?;
    follower.line("GET shop.example.com/new", SOON)?;
    let printed = follower.output();
    println!("{printed}");
    ensure!(printed.contains(r#"agent="a\u{9b}2Jb""#), "{printed}");
    Ok(())
}

fn strangers_add_no_series(lab: &Lab) -> Result<()> {
    let n2 = lab.host("n2")?;
    let count_series = |metrics: &str| metrics.lines().filter(|line| line.starts_with("netd_https_")).count();
    let before = metrics(n2)?;
    let series = r#"netd_https_requests_total{route="shop.example.com/api",service="web",status="5xx"} 1"#;
    ensure!(before.contains(series), "{before}");

    for number in 1..=10 {
        curl(
            lab,
            n2,
            &format!("-H Host:stranger{number}.test https://shop.example.com/"),
        )?;
    }
    eventually("the count of unknown names", SOON, || {
        Ok(metrics(n2)?.contains("netd_https_unrouted_requests_total 10\n"))
    })?;
    ensure!(count_series(&metrics(n2)?) == count_series(&before));

    let words = [ALERTS, DASHBOARD].map(|file| file.split(|c: char| !c.is_alphanumeric() && c != '_'));
    for name in words
        .into_iter()
        .flatten()
        .filter(|word| word.starts_with("netd_https_"))
    {
        ensure!(before.contains(&format!("\n{name}{{")), "no metric {name}");
    }
    Ok(())
}

fn a_wrong_protocol_is_a_problem_until_it_is_mended(lab: &Lab) -> Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    create_service(n1, "odd", "")?;

    for (protocol, port) in [("h2c", 8081), ("tls", 8082)] {
        let name = format!("{protocol}.example.com");
        ok(
            n1,
            &format!("service publish odd https://{name}={port} --certificate pem"),
        )?;
        let secrets = "-u me:private-password -b private-cookie=1 -H 'X-Key: private-key'";
        let statuses = curl(
            lab,
            n2,
            &format!("{secrets} 'https://{name}/[1-3]?token=private-token'"),
        )?;
        ensure!(statuses == "502 502 502", "{statuses}");

        let mend = format!("service publish odd https://{name} --upstream {protocol}");
        let hint = format!("try: netctl {mend}");
        eventually(&hint, SOON, || Ok(n1.netctl("status")?.all().contains(&hint)))?;
        println!("{}", n1.netctl("https ls")?.all());
        ensure!(access_log(n1, &name)?.iter().all(|record| record.error.is_some()));

        // No request is needed to end the problem.
        ok(n1, &mend)?;
        ensure!(route(n1, &name)?.problem.is_none());
        ensure!(!n1.netctl("status")?.all().contains("only 502"));
        ensure!(curl(lab, n2, &format!("{secrets} https://{name}/"))? == "200");
    }

    // The proxy has been reloaded four times by now.
    let series = r#"netd_https_requests_total{route="shop.example.com",service="web",status="2xx"} 6"#;
    ensure!(metrics(n2)?.contains(series));
    Ok(())
}

fn no_log_holds_a_secret(lab: &Lab) -> Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    let absolute_target = "--http1.1 --request-target https://me:private-password@shop.example.com/absolute";
    curl(lab, n2, &format!("{absolute_target} https://shop.example.com/"))?;
    eventually("the last request", SOON, || {
        Ok(ok(n1, "https logs")?.contains("shop.example.com/absolute"))
    })?;

    let of_caddy = ok(n1, "service logs netd-proxy")?;
    ensure!(!of_caddy.contains("/apiary"), "requests crowd out Caddy's messages");
    let in_container = "docker exec $(docker ps -q -f name=netd-proxy) cat /run/proxy/.log/access.log";
    let raw = n2.script(in_container, &[])?.stdout;
    ensure!(raw.contains("/absolute"), "{raw}");

    for log in [ok(n1, "https logs -o json")?, of_caddy, raw, n2.netd_log()?] {
        // The second word is the start of the header `Authorization`.
        ensure!(!log.contains("private-") && !log.contains("bWU6"), "{log}");
    }
    Ok(())
}

fn no_request_is_lost_or_doubled(lab: &Lab) -> Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    let count = |path: &str| Ok::<_, anyhow::Error>(access_log(n1, &format!("shop.example.com/{path}"))?.len());

    // These lines fill more than two of Caddy's files.
    let agent = "x".repeat(10_000);
    curl(lab, n2, &format!("-A {agent} 'https://shop.example.com/many/[1-1000]'"))?;
    eventually("all requests", SOON, || Ok(count("many")? == 1000))?;

    n2.kill_netd()?;
    let statuses = curl(lab, n2, "'https://shop.example.com/meanwhile/[1-3]'")?;
    ensure!(statuses == "200 200 200", "{statuses}");
    n2.start_netd()?;
    eventually("the requests without netd", SOON, || Ok(count("meanwhile")? == 3))?;
    ensure!(count("many")? == 1000);

    ok(n1, "service restart netd-proxy")?;
    wait_until_served(lab)?;
    curl(lab, n2, "https://shop.example.com/replaced")?;
    eventually("the new task's request", SOON, || Ok(count("replaced")? == 1))?;
    ensure!(count("many")? == 1000);
    Ok(())
}

fn no_spelling_forges_a_header(lab: &Lab) -> Result<()> {
    const PUNCTUATION: &str = "-_.!#$%&'*+^`|~";
    const ORDINARY: [&str; 4] = ["api_key", "trace.id", "x_realm", "x-forwarded-email"];

    let n1 = lab.host("n1")?;
    super::routes::create_echo(n1, "echo", "")?;
    ok(
        n1,
        "service publish echo https://echo.example.com=8080 --certificate pem",
    )?;

    let mut headers = ORDINARY.map(|name| format!("{name}: kept\n")).concat();
    for first in PUNCTUATION.chars() {
        for second in PUNCTUATION.chars() {
            headers += &format!("X{first}Forwarded{second}For: forged\nx{first}REAL{second}ip: forged\n");
        }
    }
    let send = r#"printf %s "$1" | curl -sSk --connect-to ::$2: -H @- https://echo.example.com"#;
    let seen = lab.client()?.script(send, &[&headers, &n1.v4().to_string()])?.stdout;

    ensure!(!seen.contains("forged"), "{seen}");
    for name in ORDINARY {
        ensure!(seen.contains(&format!("<{name}: kept>")), "{seen}");
    }
    Ok(())
}

fn a_path_inherits_an_allow_list(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    ok(
        n1,
        "service publish web https://tls.example.com/open=8080 --certificate pem -d",
    )?;

    ok(n1, "service update odd --allow-from 192.0.2.0/24")?;
    let guarded = ok(n1, "https ls -o name --filter access=allow-list")?;
    ensure!(
        guarded == "h2c.example.com\ntls.example.com\ntls.example.com/open\n",
        "{guarded}"
    );
    ok(n1, "service update web --allow-from 0.0.0.0/0,::/0")?;
    Ok(())
}

fn without_the_log_requests_are_only_counted(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    let client = lab.client()?.v4().to_string();

    ok(n1, "cluster update https-access-log=off")?;
    eventually("Caddy to leave out the client", SOON, || {
        curl(lab, n2, "-A unlogged https://shop.example.com/unlogged")?;
        let in_container = "docker exec $(docker ps -ql -f name=netd-proxy) tail -n 1 /run/proxy/.log/access.log";
        let line = n2.script(in_container, &[])?.stdout;
        Ok(!line.contains(&client) && !line.contains("unlogged") && !line.contains("client_ip"))
    })?;
    curl(lab, n2, "'https://tls.example.com/open/[1-3]'")?;
    expect_figures(n1, "tls.example.com/open", [3, 0, 0])?;

    for node in lab.nodes() {
        let directory = format!("{}/state/https-log", node.folder().display());
        let stored = node.script("cat $1/*", &[&directory])?.stdout;
        ensure!(stored.is_empty(), "{stored}");
    }
    let refused = n1.netctl("https logs")?;
    ensure!(
        !refused.success() && refused.stderr.contains("https-access-log=on"),
        "{refused:?}"
    );

    ok(n1, "cluster update https-access-log=on")?;
    eventually("the log to begin anew", SOON, || {
        curl(lab, n2, "https://shop.example.com/again")?;
        let log = access_log(n1, "")?;
        Ok(!log.is_empty() && log.iter().all(|record| record.path == "/again"))
    })
    .map(drop)
}

/// Sets up the cluster that the story `page` shows: 30 routes with some requests, of which one answers only 502.
pub(crate) fn thirty_routes(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    form_cluster(lab)?;
    for (service, port, keys) in [
        (
            "shop",
            8080,
            "example.com shop.example.com shop.example.com/cart outlet.example.com",
        ),
        (
            "api",
            8080,
            "api.example.com/v1 api.example.com/v2 shop.example.com/api",
        ),
        (
            "docs",
            8080,
            "docs.example.com blog.example.com help.example.com status.example.com",
        ),
        (
            "admin",
            8080,
            "example.com/admin customer-support-dashboard.example.com/reports/quarterly",
        ),
    ] {
        let routes = Vec::from_iter(keys.split(' ').map(|key| format!("{key}={port}")));
        create_service(n1, service, &routes.join(","))?;
    }
    let tenants = Vec::from_iter((1..=14).map(|number| format!("tenant-{number:02}.example.com=8080")));
    create_service(n1, "tenants", &format!("*.example.com=8080,{}", tenants.join(",")))?;
    create_service(n1, "orders", "")?;
    ok(
        n1,
        "service publish orders https://orders.example.com=8081 --certificate pem",
    )?;
    let redirect = "--redirect https://example.com --certificate pem";
    ok(n1, &format!("service publish shop https://www.example.com {redirect}"))?;
    wait_until_served(lab)?;

    for urls in [
        "shop.example.com/[1-1200]",
        "{example.com,www.example.com,docs.example.com,blog.example.com,shop.example.com/cart}/[1-40]",
        "api.example.com/v[1-2]/{sleep/30,sleep/120,status/404,status/200}/[1-5]",
        "shop.example.com/api/{status/500,sleep/8,sleep/15}/[1-4]",
        // Fewer than ten failures, so that no warning outlasts the route's repair.
        "orders.example.com/[1-9]",
    ] {
        curl(lab, n1, &format!("'https://{urls}'"))?;
    }
    Ok(())
}
