//! What netd says about traffic without a rule.

use anyhow::{Result, ensure};
use model::api::HopKind;

use super::scene::{LIMIT, PEER, Scene};

fn has_line(text: &str, words: &[&str]) -> Result<()> {
    ensure!(
        text.lines().any(|line| words.iter().all(|word| line.contains(word))),
        "no line has {words:?}:\n{text}"
    );
    Ok(())
}

pub(super) fn learnt_rules_suffice(scene: &Scene<'_>) -> Result<()> {
    let (outside, plain) = (scene.lab.client()?.v4().to_string(), &scene.plain);
    let mut idle = scene.cron[0].spawn("pool", &format!("python3 -S {PEER} wait {}", scene.vip.v4))?;
    idle.line("wait", LIMIT)?;
    scene.modes("audit", "audit")?;
    has_line(&scene.netctl("policy learn")?, &["cron db:81"])?;
    scene.netctl("policy reset")?;
    let load = || {
        scene.web[0].expect(&[
            scene.to_db(8081, "passes"),
            ("fragments", scene.db.at.v4.clone(), 80, "passes"),
            ("tcp", outside.clone(), 80, "passes"),
        ])?;
        plain.expect(&[("tcp", scene.db.at.v6.clone().unwrap_or_default(), 80, "passes")])
    };
    load()?;
    let learnt = scene.netctl("policy learn --network app")?;
    let rules = learnt
        .lines()
        .filter_map(|line| line.strip_prefix("netctl policy allow ")?.split("  #").next());
    ensure!(
        rules.eq([
            &format!("{} db:80", plain.at.v4),
            "cron db:81",
            &format!("web {outside}:80"),
            "web db:80/udp",
            "web db:81"
        ]),
        "{learnt}"
    );
    has_line(
        &scene.netctl("policy learn --labels")?,
        &["netd.allow.from: ", "cron:81, web:80/udp, web:81"],
    )?;
    scene.n1.script(&learnt, &[])?;
    scene.modes("enforce", "enforce")?;
    load()?;
    let left = scene.netctl("policy learn")? + &scene.netctl("flows --drops --total")?;
    ensure!(!left.contains("policy"), "{left}");
    has_line(&scene.netctl("policy ls")?, &["web", "db:81", " 1 "])
}

pub(super) fn a_denial_explains_itself(scene: &Scene<'_>) -> Result<()> {
    let (n1, n2) = (scene.n1, scene.db.host);
    has_line(
        &n1.netctl("policy allow wbe db")?.ok()?.all(),
        &["wbe matches no service"],
    )?;
    has_line(
        &n1.netctl("service update db --label netd.allow.from=web:http")?.all(),
        &["netd.allow.from", "http"],
    )?;
    scene.allow(&["web db:80"])?;
    scene.modes("enforce", "off")?;
    has_line(&scene.netctl("trace web-n1 db:80")?, &["policy", "n2", "web db:80"])?;
    tests::trace_fails(
        n1,
        "cron-n1 db:80 --timeout 500ms",
        (HopKind::Device, "n2", "policy_in"),
        "cron db:80",
    )?;
    scene.modes("enforce", "enforce")?;
    has_line(
        &n1.netctl("trace web-n1 db:8081")?.all(),
        &["netctl policy allow web db:81"],
    )?;
    let drops = scene.netctl("flows --drops --total")?;
    has_line(&drops, &["db", "policy_in", "cron", "80"])?;
    has_line(&drops, &["db", "policy_out", "web", "81"])?;
    let (_, metrics) = tests::managers::http(&n2.socket(), "GET", "/v1/metrics", None, "")?;
    has_line(
        &metrics,
        &[r#"netd_policy_denied_total{from="cron",to="db",port="80",reason="policy_in"}"#],
    )?;
    has_line(&scene.netctl("policy learn")?, &["# netctl policy allow cron db:80"])?;
    scene.netctl("policy reset")?;
    ensure!(!scene.netctl("policy learn")?.contains("db:80"));
    n2.kill_netd()?;
    has_line(&n1.netctl("policy learn")?.all(), &["incomplete"])?;
    n2.start_netd()?;
    tests::no_problems(n2, LIMIT)
}
