//! Open connections while modes, rules and netd itself change.

use anyhow::{Context, Result, ensure};
use lab::{Process, traffic::HeldConnections};

use super::scene::{Client, LIMIT, PEER, Scene};

fn idle_connection(scene: &Scene<'_>, client: &Client<'_>, name: &str) -> Result<Process> {
    let mut idle = client.spawn(name, &format!("python3 -S {PEER} wait {}", scene.vip.v4))?;
    idle.line("wait", LIMIT)?;
    Ok(idle)
}

fn let_the_server_speak(scene: &Scene<'_>) -> Result<()> {
    super::scene::expect(scene.db.host, None, &[("news", scene.db.at.v4.clone(), 80, "passes")])
}

/// Fails if a connection of `web` breaks during `change`.
fn under_load(scene: &Scene<'_>, name: &str, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let done = scene.lab.folder().join(format!("{name}.done"));
    let line = format!(
        "lab-tool hold --to {}:90 --connections 10 --life 0.5 --duration 4 --timeout-ms 10000 --announce --until {}",
        scene.vip.v4,
        done.display()
    );
    let mut load = scene.web[0].spawn(name, &line)?;
    load.line("ready", LIMIT)?;
    change()?;
    std::fs::write(done, "")?;
    let held: HeldConnections = load.report(LIMIT)?;
    println!("{held:?}");
    ensure!(held.requests > 0 && held.cut == 0 && held.failed.is_empty(), "{held:?}");
    Ok(())
}

pub(super) fn enforce_breaks_nothing_allowed(scene: &Scene<'_>) -> Result<()> {
    let mut idle = idle_connection(scene, &scene.web[0], "idle")?;
    let forbidden = idle_connection(scene, &scene.cron[0], "forbidden")?;
    scene.allow(&["web db:81,90"])?;
    under_load(scene, "switch", || {
        scene.modes("enforce", "off")?;
        let_the_server_speak(scene)?;
        idle.line("news", LIMIT)?;
        scene.modes("enforce", "enforce")
    })?;
    ensure!(
        !forbidden.output().contains("news"),
        "a connection without a rule goes on"
    );
    Ok(())
}

pub(super) fn a_removed_rule_cuts_its_connections(scene: &Scene<'_>) -> Result<()> {
    scene.allow(&["web db:81", "cron db:81"])?;
    scene.modes("enforce", "off")?;
    let cut = idle_connection(scene, &scene.cron[0], "cut")?;
    let mut kept = idle_connection(scene, &scene.web[0], "kept")?;
    scene.netctl("policy rm cron db:81")?;
    let_the_server_speak(scene)?;
    kept.line("news", LIMIT)?;
    scene.cron[0].expect(&[scene.to_db(81, "dropped")])?;
    ensure!(!cut.output().contains("news"), "the connection goes on");
    Ok(())
}

pub(super) fn the_verdicts_outlive_netd(scene: &Scene<'_>) -> Result<()> {
    let n2 = scene.db.host;
    scene.allow(&["web db:80,90", "network:app db:81/udp"])?;
    scene.modes("enforce", "enforce")?;
    scene.netctl("service update cron --policy-out off")?;
    let verdicts = || {
        scene.web[1].expect(&[scene.to_db(80, "passes"), scene.to_db(81, "refused")])?;
        scene.cron[0].expect(&[
            scene.to_db(80, "dropped"),
            ("udp", scene.db.at.v4.clone(), 81, "passes"),
        ])
    };
    under_load(scene, "restart", || {
        n2.kill_netd()?;
        verdicts()?;
        n2.start_netd()?;
        tests::no_problems(n2, LIMIT)?;
        verdicts()
    })?;
    scene.netctl("service update cron --policy-out default").map(drop)
}

#[test]
fn the_tasks_of_a_removed_service_stay_guarded_over_a_restart() {
    tests::in_cluster("policy-removed", 1, |lab| {
        let n1 = lab.host("n1")?;
        tests::create_app_network(n1)?;
        let line = format!(
            "netctl service create db --network app --policy-in enforce --stop-grace-period 5m -- sh -c 'trap \"\" TERM; exec /usr/bin/python3 -S {PEER} serve'"
        );
        n1.script(&line, &[])?;
        let backends = tests::inspect_service(n1, "db")?.backends;
        let address = backends
            .first()
            .and_then(|backend| backend.v4)
            .context("db has no address")?;
        let probe = |result| [("tcp", address.to_string(), 80, result)];
        n1.netctl("service create web --network app --replicas 0 --label netd.allow.to=db:80")?
            .ok()?;
        let (web, stranger) = (Client::attach(n1, "web")?, Client::attach(n1, "plain")?);
        lab::eventually("db to listen", LIMIT, || web.expect(&probe("passes")).map(|()| true))?;
        let (status, answer) = tests::managers::http(&n1.socket(), "DELETE", "/v1/services/db", None, "")?;
        ensure!(status == 200, "{answer}");
        stranger.expect(&probe("dropped"))?;
        n1.stop_netd()?;
        n1.start_netd()?;
        stranger.expect(&probe("dropped"))?;
        web.expect(&probe("passes"))?;

        // Without the file nothing says who may connect, so nobody may. That holds for each further start too.
        n1.stop_netd()?;
        n1.script("echo '{' >/run/netd/stopping-services.json", &[])?;
        for _ in 0..2 {
            n1.start_netd()?;
            lab::eventually("status to name the file", LIMIT, || {
                let status = n1.netctl("status")?;
                Ok(!status.success() && status.all().contains("stopping-services.json cannot be read"))
            })?;
            stranger.expect(&probe("dropped"))?;
            n1.stop_netd()?;
        }
        Ok(())
    });
}
