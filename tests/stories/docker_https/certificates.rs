//! Orders at a CA that lags, demands an external account and asks for renewals, and faulty files of the user's.

use anyhow::{Result, ensure};
use lab::{Host, Lab, eventually};
use tests::https::{EAB_HMAC_KEY, EAB_KEY_ID, Pebble, PebbleOptions, set_names};

use super::{QUARTER, SOON, bad_input::refused, cluster_with, expect_answer, ok, script, view};

pub(super) fn create_secret(host: &Host, name: &str, content: &str) -> Result<()> {
    host.script(r#"printf %s "$2" | netctl secret create $1 -"#, &[name, content])
        .map(drop)
}

/// Creates the secret `eab` with the account that pebble knows, and names it in the setting.
pub(super) fn bind_account(host: &Host) -> Result<()> {
    create_secret(
        host,
        "eab",
        &format!("EAB_KID={EAB_KEY_ID}\nEAB_HMAC_KEY={EAB_HMAC_KEY}\n"),
    )?;
    ok(host, "cluster update acme-eab-secret=eab").map(drop)
}

/// Waits until the order for `name` has failed with a message that contains all `parts`, and `status` shows it.
pub(super) fn expect_failed_order(host: &Host, name: &str, parts: &[&str]) -> Result<()> {
    eventually("the order to fail", SOON, || Ok(view(host, name)?.order_failed))?;
    refused(host, "status", parts)
}

/// Repeats `publish`, which brings the next request for renewal information forward, and waits for the renewal.
pub(super) fn expect_renewal(host: &Host, pebble: &Pebble, name: &str, publish: &str) -> Result<()> {
    let before = view(host, name)?.issued_at;
    let replacements = pebble.replacements();
    ok(host, publish)?;
    eventually("the renewal", SOON, || {
        view(host, name).map(|now| now.served && now.issued_at > before)
    })?;
    ensure!(pebble.replacements() == replacements + 1, "the order replaces nothing");
    Ok(())
}

fn the_account_needs_the_right_binding(n1: &Host) -> Result<()> {
    let publish = "service publish web https://shop.test";
    refused(n1, publish, &["the CA says", "acme-eab-secret=SECRET"])?;

    refused(n1, "cluster update acme-eab-secret=eab", &["does not exist"])?;
    create_secret(n1, "half", "EAB_KID=someone")?;
    refused(
        n1,
        "cluster update acme-eab-secret=half",
        &["does not set EAB_HMAC_KEY"],
    )?;

    create_secret(
        n1,
        "wrong",
        &format!("EAB_KID={EAB_KEY_ID}\nEAB_HMAC_KEY=x{EAB_HMAC_KEY}abc"),
    )?;
    ok(n1, "cluster update acme-eab-secret=wrong")?;
    expect_failed_order(n1, "shop.test", &["the CA says", "check EAB_KID and EAB_HMAC_KEY"])?;
    refused(n1, "secret rm wrong", &["in use by the setting acme-eab-secret"])?;

    bind_account(n1)?;
    ok(n1, "secret rm wrong")?;
    ok(n1, publish).map(drop)
}

fn a_lagging_ca_costs_no_attempt(lab: &Lab, n1: &Host, pebble: &Pebble) -> Result<()> {
    let client = lab.client()?;
    let mut ca = client.spawn(
        "ca",
        &["python3", &script("lagging_ca"), &pebble.own, &client.at(14000)],
    )?;
    ca.line("ready", SOON)?;
    let counts = pebble.counts();
    let before = view(n1, "shop.test")?.issued_at;

    ok(
        n1,
        &format!("cluster update acme-directory=https://{}/dir", client.at(14002)),
    )?;
    eventually("the end of the order", SOON, || {
        view(n1, "shop.test").map(|now| now.order_failed || now.issued_at > before)
    })?;

    let state = view(n1, "shop.test")?;
    ensure!(!state.order_failed, "{state:?}");
    ensure!(ca.output().matches("fault for").count() == 4, "{}", ca.output());
    ensure!(pebble.counts() == counts.map(|count| count + 1));
    Ok(())
}

fn faults_of_own_files_are_named(n1: &Host) -> Result<()> {
    let make = r#"cd $1
        new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        $new -subj /CN=Intermediate -out ca.pem -keyout ca.key
        $new -subj /CN=own -out own.pem -keyout own.key -CA ca.pem -CAkey ca.key -addext subjectAltName=DNS:own.test
        cat own.pem own.key | netctl secret create leaf-only -
        $new -subj /CN=old -out old.pem -keyout old.key
        cat own.pem ca.pem old.key | netctl secret create old-key -
        printf '# f\374r uns\n' | cat - own.pem ca.pem own.key | netctl secret create latin1 -"#;
    n1.script(make, &[&n1.folder().display().to_string()])?;

    let publish = "service publish web https://own.test --certificate";
    refused(n1, &format!("{publish} old-key"), &["key that does not belong"])?;
    let output = n1.netctl(&format!("{publish} leaf-only"))?.ok()?.all();
    ensure!(output.contains("lacks the certificate of CN=Intermediate"), "{output}");
    ok(n1, "status")?;
    let output = n1.netctl(&format!("{publish} latin1"))?.ok()?.all();
    ensure!(!output.contains("warning"), "{output}");

    refused(n1, "cluster update acme-ca=/dev/zero", &["larger than 1 MiB"])
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_gets_certificates_from_a_ca_that_binds_accounts_and_asks_for_renewals() {
    tests::in_lab("https-ca", 1, |lab| {
        let options = PebbleOptions {
            requires_binding: true,
            ..PebbleOptions::default()
        };
        let pebble = cluster_with(lab, Pebble::start_with(lab, QUARTER, options)?)?;
        let n1 = lab.host("n1")?;
        set_names(lab.client()?, &format!("{} shop.test", n1.v4()))?;

        the_account_needs_the_right_binding(n1)?;
        expect_answer(lab, &pebble.root, "https://shop.test", "web")?;
        faults_of_own_files_are_named(n1)?;

        pebble.demand_renewal(lab, n1, "shop.test")?;
        expect_renewal(n1, &pebble, "shop.test", "service publish web https://shop.test")?;
        a_lagging_ca_costs_no_attempt(lab, n1, &pebble)
    });
}
