//! Names, certificates and CAs that do not work, beside a site that does.

use anyhow::{Result, ensure};
use lab::{Host, Lab, eventually};
use tests::docker_api::docker;
use tests::https::{Pebble, self_signed, set_names};

use super::{QUARTER, SOON, cluster, expect_answer, ok, script, view};

const STACK: &str = r#"
version: "3.8"
services:
  blog:
    image: lab:1
    init: true
    command: [httpd, -f, -p, "81", -h, /etc]
    deploy: {labels: {netd.https: Blog.test=81}}
  wiki:
    image: lab:1
    init: true
    command: [httpd, -f, -p, "81", -h, /etc]
    networks: [second]
    deploy: {labels: {netd.https: wiki.test=81}}
networks: {second: {}}
"#;

pub(super) fn refused(host: &Host, line: &str, causes: &[&str]) -> Result<()> {
    let output = host.netctl(line)?;
    println!("$ netctl {line}\n{}", output.all());
    ensure!(
        !output.success() && causes.iter().all(|cause| output.all().contains(cause)),
        "{line}: {}",
        output.all()
    );
    Ok(())
}

fn requests_arrive_as_they_were_sent(lab: &Lab, root: &str) -> Result<()> {
    let client = lab.client()?;
    let by_ipv6 = format!("--resolve shop.test:443:[{}] https://shop.test", lab.host("n1")?.v6());
    for (words, wanted) in [
        (
            "-H X-Forwarded-For:192.0.2.1 https://shop.test",
            format!("web {} shop.test", client.v4()),
        ),
        (&by_ipv6, format!("web {} ", client.v6())),
        ("-i https://SHOP.test", "HTTP/2 200".into()),
        (
            "-i http://shop.test/cart?a=1",
            "Location: https://shop.test/cart?a=1".into(),
        ),
        (
            "-gi http://shop.test/.well-known/acme-challenge/{env.PATH}",
            "308".into(),
        ),
        ("-i -H Host:other.test https://shop.test", "404".into()),
    ] {
        expect_answer(lab, root, words, &wanted)?;
    }
    Ok(())
}

fn own_certificates(lab: &Lab, n1: &Host) -> Result<()> {
    let own = self_signed(n1, "own", "DNS:*.own.test")?;
    n1.script(
        "cat $1.key $1.pem | netctl secret create own -; netctl secret create half $1.pem",
        &[&own],
    )?;
    refused(
        n1,
        "service publish web https://a.own.test --certificate half",
        &["no private key"],
    )?;
    refused(
        n1,
        "service publish web https://own.test --certificate own",
        &["not for own.test"],
    )?;
    ok(n1, "service publish web https://*.own.test --certificate own")?;
    expect_answer(lab, &format!("{own}.pem"), "https://a.own.test", " a.own.test")?;
    refused(n1, "secret rm own", &["in use by: web"])?;
    ok(n1, "service unpublish https://*.own.test")?;
    // A name without a route gets the placeholder certificate, which curl does not trust.
    expect_answer(lab, &format!("{own}.pem"), "https://a.own.test", "curl: (60)")
}

fn a_stack_comes_and_goes(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    let (file, before) = (n1.folder().join("stack.yml"), pebble.counts());
    let deploy = format!("stack deploy --resolve-image never -c {} side", file.display());
    std::fs::write(&file, STACK.replace("Blog", "shop"))?;
    refused(n1, &deploy, &["leads to the service web"])?;
    std::fs::write(&file, STACK)?;
    docker(n1, &deploy)?.ok()?;
    let answers = |wanted| expect_answer(lab, &pebble.root, "-i https://blog.test/passwd", wanted).map(|()| true);
    eventually("the blog", SOON, || answers("root:x"))?;
    eventually("the wiki", SOON, || Ok(view(n1, "wiki.test")?.served))?;
    docker(n1, "stack rm side")?.ok()?;
    ok(n1, &deploy)?;
    answers("root:x")?;
    ensure!(
        pebble.counts() == before.map(|count| count + 2),
        "a certificate outlives its route"
    );
    ok(n1, "service update side_blog --allow-from 192.0.2.0/24")?;
    eventually("the allow list", SOON, || answers("403"))?;
    std::fs::write(&file, STACK.replace("  blog:", "  renamed:"))?;
    refused(
        n1,
        &format!("{deploy} --prune"),
        &["without the allow list of side_blog"],
    )?;
    answers("403")?;
    ok(n1, "service update side_blog --allow-from all")?;
    ok(n1, &format!("{deploy} --prune"))?;
    answers("root:x")?;
    ok(n1, "stack rm side").map(drop)
}

fn failed_orders(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    let [before, _] = pebble.counts();
    for name in ["closed.test", "unknown.test"] {
        refused(
            n1,
            &format!("service publish web https://{name}"),
            &["the CA says", "the next attempt is at"],
        )?;
    }
    for verb in ["status", "doctor"] {
        refused(n1, verb, &["https://closed.test: the order failed"])?;
    }
    let (_, metrics) = tests::managers::http(&n1.socket(), "GET", "/v1/metrics", None, "")?;
    ensure!(
        metrics.contains(r#"netd_https_order_failed{name="closed.test",service="web"} 1"#),
        "{metrics}"
    );
    for end in ["issue", "expiry"] {
        ensure!(
            metrics.contains(&format!("netd_https_{end}_timestamp_seconds{{name=\"shop.test")),
            "{metrics}"
        );
    }
    n1.kill_netd()?;
    n1.start_netd()?;
    ok(n1, "service publish web https://shop.test")?;
    ok(n1, "service unpublish https://closed.test")?;
    ok(n1, "service unpublish https://unknown.test")?;
    ensure!(pebble.counts()[0] <= before + 4, "{:?} after {before}", pebble.counts());

    let mut ca = lab
        .client()?
        .spawn("ca", &["python3", &script("limiting_ca"), &pebble.own])?;
    ca.line("ready", SOON)?;
    ok(
        n1,
        &format!("cluster update acme-directory=https://{}/", lab.client()?.at(14001)),
    )?;
    eventually("the refusal", SOON, || Ok(view(n1, "shop.test")?.order_failed))?;
    ensure!(
        n1.netctl("service publish web https://shop.test")?
            .all()
            .contains("too many")
    );
    let state = view(n1, "shop.test")?;
    ensure!(state.next_order_at > state.issued_at.map(|at| at + 7200), "{state:?}");
    ensure!(ca.output().matches("POST").count() == 1, "{}", ca.output());
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_serves_a_site_whatever_goes_wrong_with_others() {
    tests::in_lab("https-input", 1, |lab| {
        let (n1, client, pebble) = (lab.host("n1")?, lab.client()?, cluster(lab, QUARTER)?);
        set_names(
            client,
            &format!(
                "{} shop.test blog.test wiki.test a.own.test\n{} closed.test",
                n1.v4(),
                client.v4()
            ),
        )?;
        ok(n1, "service publish web 80:8080")?;
        refused(
            n1,
            "service publish https://shop.test",
            &["port 80, which the service web"],
        )?;
        ok(n1, "service unpublish web 80")?;
        refused(
            n1,
            "service update web --label netd.https={env.PATH}=80",
            &["not a DNS name"],
        )?;
        ok(n1, "service publish https://shop.test")?;
        refused(
            n1,
            "cluster update https-constraints=node.labels.edge==true",
            &["no node meets"],
        )?;
        requests_arrive_as_they_were_sent(lab, &pebble.root)?;
        own_certificates(lab, n1)?;
        a_stack_comes_and_goes(lab, n1, &pebble)?;
        let before = view(n1, "shop.test")?.issued_at;
        ok(n1, "https rotate")?;
        eventually("a new certificate", SOON, || {
            view(n1, "shop.test").map(|now| now.served && now.issued_at > before)
        })?;
        failed_orders(lab, n1, &pebble)?;
        expect_answer(lab, &pebble.root, "https://shop.test", "web")?;

        ok(n1, "service unpublish https://shop.test")?;
        eventually("the proxy to go", SOON, || {
            Ok(!n1
                .script("netctl service ls; netctl network ls; netctl secret ls", &[])?
                .stdout
                .contains("netd-proxy"))
        })
        .map(drop)
    });
}
