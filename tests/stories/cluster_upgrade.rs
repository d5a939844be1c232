//! A cluster keeps the format of the previous release until its operator finishes the upgrade.

use anyhow::ensure;
use lab::{Host, eventually};
use model::spec::Behaviour;
use serde_json::{Value, json};
use tests::managers::{SETTLED, http};
use tests::{in_lab, inspect_service, status};

const REMINDER: &str = "cluster upgrade --finish";
/// The lab's kernel has no WireGuard.
const FINISH: &str = "cluster upgrade --finish --set encryption=off";

#[test]
fn finishing_lists_who_will_notice_and_then_turns_the_protections_on() {
    in_lab("protections", 3, |lab| {
        lab.form_cluster_with("--set format=0.6 --set volumes=move --set worker-access=operate")?;
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        n1.netctl("service create db --mount type=volume,source=rows,target=/mnt -- sleep 600")?
            .ok()?;
        n1.netctl("network create app")?.ok()?;
        n1.netctl("service create own --network app")?.ok()?;
        let netns = n3.make_netns("box")?;
        n3.netctl(&format!("endpoint add box --netns {netns} --network app --service own"))?
            .ok()?;
        let settings = || anyhow::Ok(n1.netctl("cluster inspect -o json")?.json::<Value>()?["table"].take());

        let reminder = n2.netctl("status")?.stdout;
        for risk in ["without its data", "root on a worker", "does not encrypt", REMINDER] {
            ensure!(reminder.contains(risk), "{risk}: {reminder}");
        }
        let list = n2.netctl("cluster upgrade")?.ok()?.stdout;
        for (subject, way) in [
            ("db will", "netd.volumes=move"),
            ("n2: a worker will be confined", "--access operate"),
            ("n3 keeps the access operate", "attached by hand"),
            ("n1, n2, n3", "--set encryption=off"),
        ] {
            let is_listed = list.lines().any(|line| line.contains(subject) && line.contains(way));
            ensure!(is_listed, "{subject}: {list}");
        }

        let before = settings()?;
        let refused = n1.netctl(REMINDER)?;
        ensure!(refused.code == 1 && refused.stderr.contains(FINISH), "{refused:?}");
        ensure!(settings()? == before, "a refused finish has changed a setting");

        let finished = n1.netctl(FINISH)?.ok()?.stdout;
        ensure!(finished.contains("n3 keeps the access operate"), "{finished}");
        ensure!(setting(&settings()?, "volumes") == Some("stay"));
        ensure!(!n2.netctl("network create x")?.success(), "n2 is not confined");
        n3.netctl("network create x")?.ok()?;

        n1.netctl("cluster update volumes=move")?.ok()?;
        let chosen = settings()?;
        ensure!(n1.netctl(REMINDER)?.ok()?.stdout.contains("already"));
        ensure!(settings()? == chosen, "a repeated finish has undone a choice");
        Ok(())
    });
}

#[test]
fn only_the_operator_raises_the_format() {
    in_lab("finish", 2, |lab| {
        lab.form_cluster_with("--set format=0.6 --set worker-access=read")?;
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        eventually("a reminder that is no failure", SETTLED, || {
            Ok(n2.netctl("status")?.ok()?.stdout.contains(REMINDER))
        })?;

        n2.stop_netd()?;
        // At once, before gossip can know.
        ensure!(n1.netctl(FINISH)?.stderr.contains("n2 does not answer"));
        eventually("n2 to be missed", SETTLED, || {
            Ok(n1.netctl("cluster upgrade")?.stdout.contains("n2 does not answer"))
        })?;
        n2.start_netd()?;
        n1.sees_ready(2, SETTLED)?;
        n1.netctl(FINISH)?.ok()?;
        ensure!(n1.netctl(FINISH)?.ok()?.stdout.contains("already"));
        ensure!(!n1.netctl("status")?.stdout.contains(REMINDER));

        ensure!(put_without_behaviour(n1, "web")? == Some(Behaviour::Swarm));
        ensure!(
            !n2.netctl("network create x")?.success(),
            "the worker has gained rights"
        );
        n1.netctl("cluster update worker-access=operate")?.ok()?;
        n2.netctl("network create x")?.ok().map(drop)
    });
}

fn setting<'a>(table: &'a Value, key: &str) -> Option<&'a str> {
    table.as_array()?.iter().find(|row| row["key"] == key)?["value"].as_str()
}

/// Creates a service whose flags and image imply Swarm's behaviour. Returns the stored field.
fn put_without_behaviour(host: &Host, name: &str) -> anyhow::Result<Option<Behaviour>> {
    put_with_both_flags(
        host,
        name,
        json!({"replicas": 0, "runner": "mine", "run": {"image": "web"}}),
    )?;
    let shown: Value = host.netctl(&format!("service inspect {name} -o json"))?.json()?;
    ensure!(shown["policies"]["behaviour"] == "swarm", "{shown}");
    Ok(inspect_service(host, name)?.service.spec.behaviour)
}

fn put_with_both_flags(host: &Host, name: &str, mut spec: Value) -> anyhow::Result<()> {
    spec["ports_optional"] = true.into();
    spec["monitor_overlaps"] = true.into();
    let (status, answer) = http(
        &host.socket(),
        "PUT",
        &format!("/v1/services/{name}"),
        None,
        &spec.to_string(),
    )?;
    ensure!(status == 200, "{answer}");
    Ok(())
}

#[test]
fn a_new_cluster_needs_no_step_and_takes_two_flags_for_what_they_say() {
    in_lab("no-step", 1, |lab| {
        lab.form_cluster()?;
        let n1 = lab.host("n1")?;
        ensure!(status(n1)?.problems.is_empty() && !n1.netctl("status")?.stdout.contains(REMINDER));
        n1.netctl("service create db")?.ok()?;
        put_with_both_flags(n1, "web", json!({"command": ["sleep", "600"]}))?;
        let lookup = || anyhow::Ok(n1.netctl("exec web.1 -- getent hosts db")?.code);
        eventually("the process to resolve its neighbour", SETTLED, || Ok(lookup()? == 0))?;
        // On Swarm, a task without a network resolves no service. getent then exits with 2.
        n1.netctl("service update web --behaviour swarm")?.ok()?;
        ensure!(lookup()? == 2);
        Ok(())
    });
}
