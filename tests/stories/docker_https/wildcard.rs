//! Certificates by a DNS challenge: the real lego updates the real Knot by RFC 2136, and pebble asks Knot.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Tool, eventually};
use model::https::DEFAULT_DNS_IMAGE;
use tests::https::{EAB_HMAC_KEY, Pebble, PebbleOptions, TSIG_SECRET, set_names, start_knot};

use super::{
    QUARTER, SOON,
    bad_input::refused,
    certificates::{bind_account, create_secret, expect_failed_order, expect_renewal},
    cluster_with, expect_answer, ok, view,
};

const WILDCARD: &str = "*.apps.test";
const PUBLISH: &str = "service publish web https://*.apps.test";

/// Returns lego's variables as somebody on Windows has pasted them. lego waits `pause` seconds for its record.
fn credentials(lab: &Lab, tsig_secret: &str, pause: u32) -> Result<String> {
    let lines = [
        "\u{feff}# Our name server".to_owned(),
        format!("export DNSUPDATE_NAMESERVER = {}", lab.client()?.v4()),
        "DNSUPDATE_TSIG_KEY=lab \\".to_owned(),
        "DNSUPDATE_TSIG_ALGORITHM='hmac-sha256.'".to_owned(),
        format!("DNSUPDATE_TSIG_SECRET=\"{tsig_secret}\" # from keymgr"),
        "LEGO_DISABLE_CNAME_SUPPORT=true".to_owned(),
        format!("DNSUPDATE_POLLING_INTERVAL={pause}"),
    ];
    Ok(lines.join("\r\n"))
}

fn use_provider(host: &Host, provider: &str, secret: &str, content: &str) -> Result<()> {
    create_secret(host, secret, content)?;
    let settings = format!("acme-dns-provider={provider} acme-dns-secret={secret}");
    ok(host, &format!("cluster update {settings}")).map(drop)
}

fn find_job(host: &Host) -> Result<Option<String>> {
    let services = ok(host, "service ls -o name")?;
    let job = services.lines().find(|name| name.starts_with("netd-lego-"));
    Ok(job.map(str::to_owned))
}

fn expect_no_leftovers(lab: &Lab) -> Result<()> {
    let list = "netctl service ls; netctl secret ls; docker ps -a";
    for node in lab.nodes() {
        eventually("the job to leave nothing", SOON, || {
            let found = node.script(list, &[])?.stdout;
            ensure!(!found.contains("netd-lego"), "{found}");
            Ok(true)
        })?;
    }
    Ok(())
}

fn wrong_settings_are_explained(lab: &Lab, n1: &Host) -> Result<()> {
    refused(n1, PUBLISH, &["needs a DNS challenge", "acme-dns-provider=PROVIDER"])?;
    create_secret(n1, "bare", "just-a-token")?;
    refused(n1, "cluster update acme-dns-secret=bare", &["no NAME=VALUE in line 1"])?;

    // This provider has its token in a URL, which lego prints when the request fails.
    let endpoint = format!("HTTPREQ_ENDPOINT=http://{}/hunter2", lab.client()?.at(9));
    use_provider(n1, "httpreq", "in-url", &endpoint)?;
    refused(
        n1,
        PUBLISH,
        &[
            "lego says",
            "$HTTPREQ_ENDPOINT/present",
            "refused",
            "CNAME to balancer.test",
        ],
    )?;

    let changed_at = unix_secs();
    use_provider(n1, "rfc2136", "wrong", &credentials(lab, "d3Jvbmcta2V5", 1)?)?;
    expect_failed_order(n1, WILDCARD, &["bad authentication", "check that the credentials"])?;
    let state = view(n1, WILDCARD)?;
    ensure!(state.next_order_at >= Some(changed_at + 60), "no backoff: {state:?}");
    expect_no_leftovers(lab)?;

    ok(n1, "cluster update acme-dns-image=absent.test/lego:1")?;
    expect_failed_order(n1, WILDCARD, &["absent.test/lego", "acme-dns-image"])?;
    expect_no_leftovers(lab)
}

fn unix_secs() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

fn expect_no_secret_in_sight(lab: &Lab, job: &str) -> Result<()> {
    let look = r#"netctl service inspect $1 -o json; netctl service logs $1; netctl cluster inspect; netctl status || true
        ps axww; docker ps -q | xargs -r docker inspect; find $2/log -name 'netd-lego-*' -exec cat {} +"#;
    let mut has_seen_masked_value = false;
    for node in lab.nodes() {
        let folder = node.folder().display().to_string();
        let seen = node.script(look, &[job, &folder])?.all() + &node.netd_log()?;
        has_seen_masked_value |= seen.contains("$HTTPREQ_ENDPOINT/cleanup");
        for secret in [TSIG_SECRET, EAB_HMAC_KEY, "hunter2", "PRIVATE KEY"] {
            ensure!(!seen.contains(secret), "{} shows {secret}", node.name());
        }
    }
    ensure!(has_seen_masked_value, "the log of an earlier job is missing");
    Ok(())
}

fn one_order_survives_an_election(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    let [orders, _] = pebble.counts();
    create_secret(n1, "slow", &credentials(lab, TSIG_SECRET, 40)?)?;
    ok(n1, "cluster update acme-dns-secret=slow acme-dns-image=")?;
    refused(n1, "secret rm slow", &["in use by the setting acme-dns-secret"])?;

    eventually("lego's order", SOON, || Ok(pebble.counts()[0] > orders))?;
    expect_no_secret_in_sight(lab, &find_job(n1)?.context("there is no job")?)?;
    let leader = tests::managers::leader(lab, n1)?;
    leader.kill_netd()?;
    ensure!(pebble.counts()[1] == 0, "lego has finished before the election");

    let other = lab.host(if leader.name() == "n2" { "n3" } else { "n2" })?;
    tests::managers::leader(lab, other)?;
    leader.start_netd()?;
    eventually("the wildcard", SOON, || Ok(view(other, WILDCARD)?.served))?;
    ensure!(pebble.counts() == [orders + 1, 1], "{:?}", pebble.counts());
    expect_no_leftovers(lab)
}

#[test]
#[ignore = "lane docker"]
fn the_real_lego_gets_and_renews_a_wildcard_through_an_election() {
    tests::in_lab("https-dns", 3, |lab| {
        let n1 = lab.host("n1")?;
        let client = lab.client()?;
        // No name has an address here, so the CA can reach the cluster by none.
        start_knot(lab, "*.apps CNAME balancer")?;
        let options = PebbleOptions {
            requires_binding: true,
            asks_knot: true,
        };
        let pebble = cluster_with(lab, Pebble::start_with(lab, QUARTER, options)?)?;
        for node in lab.nodes() {
            node.import_image(DEFAULT_DNS_IMAGE, &[&Tool::Lego.find()?], &[])?;
            set_names(node, &format!("{} ns.test", client.v4()))?;
        }
        set_names(client, &format!("{} a.apps.test b.apps.test private.test", n1.v4()))?;
        bind_account(n1)?;
        ok(n1, &format!("cluster update acme-dns-resolvers={}", client.v4()))?;

        wrong_settings_are_explained(lab, n1)?;
        one_order_survives_an_election(lab, n1, &pebble)?;
        expect_answer(lab, &pebble.root, "https://a.apps.test", "a.apps.test")?;

        let counts = pebble.counts();
        ok(n1, "service publish web https://b.apps.test")?;
        expect_answer(lab, &pebble.root, "https://b.apps.test", "b.apps.test")?;
        ensure!(pebble.counts() == counts, "the wildcard covers this name");

        // The managers can no longer ask the zone's name server.
        for node in lab.nodes() {
            set_names(node, &format!("{} ns.test", node.v4()))?;
        }
        ok(n1, "cluster update acme-dns-wait=1s")?;
        use_provider(n1, "rfc2136", "fast", &credentials(lab, TSIG_SECRET, 1)?)?;
        ok(n1, "service publish web https://private.test --challenge dns")?;
        expect_answer(lab, &pebble.root, "https://private.test", "private.test")?;

        pebble.demand_renewal(lab, n1, "a.apps.test")?;
        expect_renewal(n1, &pebble, WILDCARD, PUBLISH)?;
        expect_no_leftovers(lab)?;
        let records = client.sh(&format!("dig +short @{} TXT _acme-challenge.apps.test", client.v4()))?;
        ensure!(
            records.ok()?.stdout.trim() == "balancer.test.",
            "lego has left its record"
        );
        Ok(())
    });
}
