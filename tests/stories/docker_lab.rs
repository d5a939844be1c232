//! The lab's own Docker: engines and a registry that leave nothing on the machine.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use serde_json::json;
use tests::in_lab;

fn cgroups_of_this_lab() -> anyhow::Result<String> {
    let name = format!("netd-lab-engine-{}-*", std::process::id());
    let found = Command::new("find")
        .args(["/sys/fs/cgroup", "-maxdepth", "2", "-name", &name])
        .output()?;
    Ok(String::from_utf8(found.stdout)?)
}

#[test]
#[ignore = "lane docker"]
fn an_engine_runs_in_a_host_and_leaves_nothing() {
    let had_settings = Path::new("/etc/docker").exists();
    in_lab("engine", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.configure_docker(json!({"live-restore": true}))?;
        lab.start_docker()?;
        n1.docker("run -d --name one --init --memory 64m lab:1 lab-tool serve --port 80")?
            .ok()?;
        ensure!(!cgroups_of_this_lab()?.is_empty(), "the host has no cgroup");
        n1.kill_dockerd()?;
        n1.kill_containerd()?;
        n1.start_docker()?;
        n1.docker("exec one pidof lab-tool")?.ok()?;
        n1.docker("compose version")?.ok()?;

        let registry = lab.client()?.start_registry()?;
        n1.docker(&format!("tag lab:1 {registry}/lab:1"))?.ok()?;
        let push = format!("push {registry}/lab:1");
        ensure!(!n1.docker(&push)?.success(), "the registry demands no password");
        n1.docker_login(&registry)?;
        n1.docker(&push)?.ok().map(drop)
    });
    assert_eq!(cgroups_of_this_lab().unwrap(), "");
    assert_eq!(Path::new("/etc/docker").exists(), had_settings);
}
