//! Services, secrets and configs through the `docker` command.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, Lab, eventually};
use serde_json::{Value, json};
use tests::docker_api::{client, command, docker, form_cluster, get, request};
use tests::in_lab;
use tests::managers::fresh;

const CREATE: &str = "service create --no-resolve-image --init --stop-grace-period 1s";
const SOON: Duration = Duration::from_secs(90);

#[test]
#[ignore = "lane docker"]
fn services_follow_the_docker_command() {
    in_lab("dservices", 1, |lab| {
        form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        credentials_stay_hidden(lab)?;
        create_with_files(n1)?;
        harmless_updates_keep_the_task(n1)?;
        bad_requests_are_refused(n1)?;
        force_and_roll_back(n1)?;
        a_failed_update_pauses(n1)?;
        a_job_runs_again(n1)?;
        for line in ["service rm Web job", "secret rm key", "config rm page"] {
            ok(n1, line)?;
        }
        ensure!(get(n1, "/services")? == json!([]) && get(n1, "/configs")? == json!([]));
        eventually("orphaned credentials go", SOON, || Ok(stored_secrets(n1)? == 0)).map(drop)
    });
}

fn ok(host: &Host, line: &str) -> Result<String> {
    Ok(docker(host, line)?.ok()?.stdout.trim().to_owned())
}

fn in_netd(host: &Host, path: &str) -> Result<Value> {
    Ok(serde_json::from_str(&fresh(host, &format!("/v1/{path}"))?)?)
}

fn stored_secrets(host: &Host) -> Result<usize> {
    Ok(serde_json::from_value::<Vec<Value>>(in_netd(host, "secrets")?)?.len())
}

fn container(host: &Host) -> Result<String> {
    ok(host, "ps -q -f label=netd.service=web")
}

fn wait_for_update(host: &Host, state: &str) -> Result<()> {
    eventually(state, SOON, || {
        Ok(get(host, "/services/web")?["UpdateStatus"]["State"] == state)
    })
    .map(drop)
}

fn credentials_stay_hidden(lab: &Lab) -> Result<()> {
    let (n1, registry) = (lab.host("n1")?, lab.client()?.start_registry()?);
    let image = format!("{registry}/private:1");
    n1.import_image(&image, &[], &[])?;
    n1.docker_login(&registry)?;
    n1.script("docker push $1; docker rmi $1", &[&image])?;
    let quick = "--update-monitor 10ms --restart-delay 200ms";
    let flags = format!("--with-registry-auth {image} sleep 999");
    ok(n1, &format!("{CREATE} -d {quick} --name private {image} sleep 999"))?;
    eventually("a refused pull", SOON, || {
        Ok(ok(n1, "service ps --no-trunc private")?.contains("cannot pull"))
    })?;
    ok(n1, "service update -q --with-registry-auth private")?;
    ok(n1, "service update -d --with-registry-auth private")?;
    ensure!(docker(n1, &format!("{CREATE} -d --name private {flags}"))?.code == 1);
    ensure!(stored_secrets(n1)? == 1 && get(n1, "/secrets")? == json!([]));
    ensure!(!ok(n1, "service inspect private")?.contains("registry-auth"));

    // An old client sends no credentials with an update, and leaves the pinning to the server.
    ok(n1, &format!("{CREATE} -d --replicas 0 --name old {flags}"))?;
    let mut old = get(n1, "/services/old")?;
    old["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"] = json!(["true"]);
    let target = format!("/v1.24/services/old/update?version={}", old["Version"]["Index"]);
    ensure!(request(n1, "POST", &target, Some(&old["Spec"]))?.0 == 200);
    ensure!(ok(n1, "service inspect old")?.contains("private:1@sha256:"));
    let (status, late) = request(n1, "POST", &target, Some(&old["Spec"]))?;
    ensure!(
        status == 500 && late.to_string().contains("update out of sequence"),
        "{late}"
    );
    ok(n1, "service rm old")?;
    ensure!(stored_secrets(n1)? == 1);

    let before = in_netd(n1, "services/private")?;
    n1.docker(&format!("logout {registry}"))?.ok()?;
    ok(n1, "service update -d --with-registry-auth private")?;
    let after = in_netd(n1, "services/private")?;
    ensure!(after["spec"]["run"]["registry_secret"].is_null() && after["generation"] == before["generation"]);
    ensure!(stored_secrets(n1)? == 1, "a rollback needs the credentials");
    n1.netctl("service rm private")?.ok().map(drop)
}

/// The task listens on none of its published ports.
fn create_with_files(n1: &Host) -> Result<()> {
    n1.script(
        "echo sesame | $1 secret create key -; echo hello | $1 config create page -",
        &[&command(client()?)?],
    )?;
    let flags = "--update-monitor 10ms --rollback-monitor 10ms -p 8080:80 -p 81 --secret key --config page";
    ok(n1, &format!("{CREATE} -q --name Web {flags} lab:1 sleep 999"))?;
    ensure!(ok(n1, &format!("exec {} cat /run/secrets/key /page", container(n1)?))? == "sesame\nhello");
    let listed = ok(n1, "service ls --format {{.Name}},{{.Replicas}},{{.Ports}}")?;
    ensure!(listed == "Web,1/1,*:8080->80/tcp, *:30000->81/tcp", "{listed}");
    ensure!(get(n1, "/configs")?[0]["Spec"]["Data"] == "aGVsbG8K");
    for (data, status) in [("c2VzYW1lCg==", 200), ("b3RoZXI=", 400)] {
        let target = format!(
            "/secrets/key/update?version={}",
            get(n1, "/secrets/key")?["Version"]["Index"]
        );
        let answer = request(
            n1,
            "POST",
            &target,
            Some(&json!({"Name": "key", "Labels": {"a": "b"}, "Data": data})),
        )?;
        ensure!(answer.0 == status, "{answer:?}");
    }
    ensure!(get(n1, "/secrets/key")?["Spec"] == json!({"Name": "key", "Labels": {"a": "b"}}));
    Ok(())
}

fn harmless_updates_keep_the_task(n1: &Host) -> Result<()> {
    let first = container(n1)?;
    n1.netctl("service update web -d --names-before-ready --label by=netctl")?
        .ok()?;
    eventually("netctl's label", SOON, || {
        Ok(ok(n1, "service ls -q -f label=by=netctl")?.len() == 12)
    })?;
    let before = get(n1, "/services/web")?;
    ok(n1, "service update -q Web")?;
    ensure!(get(n1, "/services/web")?["Version"] != before["Version"]);
    ok(n1, "service update -q --label-add a=b Web")?;
    ensure!(get(n1, "/services/web")?["UpdateStatus"].is_null() && container(n1)? == first);
    ensure!(in_netd(n1, "services/web")?["spec"]["names_before_ready"] == true);
    Ok(())
}

fn bad_requests_are_refused(n1: &Host) -> Result<()> {
    for (flags, text) in [
        ("--name web", "service web already exists"),
        ("--name a.b", "valid as a DNS name component"),
        ("-p 8080:1", "port '8080' is already in use by service 'Web'"),
        ("--network ingress", "cannot be explicitly attached"),
    ] {
        let refusal = docker(n1, &format!("{CREATE} -d {flags} lab:1 true"))?;
        ensure!(refusal.code == 1 && refusal.stderr.contains(text), "{refusal:?}");
    }
    for (flags, text) in [
        ("--constraint colour==red", "nothing that a node has"),
        ("--reserve-cpu 9999", "can reserve 9999 CPUs"),
        ("--mount type=bind,source=/nosuch,target=/x", "cannot mount /nosuch"),
    ] {
        let warned = docker(n1, &format!("{CREATE} -d --name doubtful {flags} lab:1 true"))?;
        ensure!(warned.code == 0 && warned.stderr.contains(text), "{warned:?}");
        ok(n1, "service rm doubtful")?;
    }
    ensure!(
        docker(n1, "secret rm key")?
            .stderr
            .contains("in use by the following service: web")
    );
    let waiting = ok(
        n1,
        &format!("{CREATE} -d --constraint node.labels.later==1 --reserve-cpu 9999 lab:1 true"),
    )?;
    ensure!(
        docker(n1, &format!("service rollback {waiting}"))?
            .stderr
            .contains("does not have a previous spec")
    );
    ok(n1, &format!("service rm {waiting:.12}")).map(drop)
}

fn force_and_roll_back(n1: &Host) -> Result<()> {
    let (first, before) = (container(n1)?, get(n1, "/services/web")?);
    ok(n1, "service update -q --force Web")?;
    wait_for_update(n1, "completed")?;
    ensure!(container(n1)? != first);
    ok(n1, "service rollback -q Web")?;
    wait_for_update(n1, "rollback_completed")?;
    let after = get(n1, "/services/web")?;
    ensure!(after["Spec"] == before["Spec"] && after["PreviousSpec"]["TaskTemplate"]["ForceUpdate"] == 1);
    ok(n1, "service update -d Web")?;
    ensure!(get(n1, "/services/web")?["UpdateStatus"].is_null());
    Ok(())
}

fn a_failed_update_pauses(n1: &Host) -> Result<()> {
    let failed = docker(n1, "service update -q --update-monitor 60s --args false Web")?;
    ensure!(
        failed.code == 1 && failed.stderr.contains("service update paused"),
        "{failed:?}"
    );
    Ok(())
}

fn a_job_runs_again(n1: &Host) -> Result<()> {
    n1.sh("mkdir /run/job")?.ok()?;
    let flags = "--mode replicated-job --replicas 2 --mount type=bind,source=/run/job,target=/job";
    ok(n1, &format!("{CREATE} -q --name job {flags} lab:1 mktemp -p /job"))?;
    ok(n1, "service update -q job")?;
    ensure!(n1.sh("ls /run/job")?.ok()?.stdout.lines().count() == 4);
    Ok(())
}
