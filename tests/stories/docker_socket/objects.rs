//! A change reaches only the objects that the client means.

use anyhow::{Context, Result, ensure};
use lab::Host;
use model::api::FileKind;
use netd_swarm::{file, network, service};
use serde_json::json;
use tests::docker_api::{form_cluster, get, request};
use tests::in_lab;

use super::{refuses, said, says};

#[test]
#[ignore = "lane docker"]
fn changes_spare_other_objects() {
    in_lab("docker-spared", 1, |lab| {
        let n1 = lab.host("n1")?;
        // dockerd's own swarm excludes live-restore.
        n1.configure_docker(json!({"live-restore": false}))?;
        form_cluster(lab)?;
        reused_names(n1).context("reused names")?;
        moving_ports(n1).context("moving ports")?;
        swarm_of_dockerd(n1).context("dockerd's swarm")
    });
}

/// Calls the library with old objects, as a lagging mirror does.
fn reused_names(n1: &Host) -> Result<()> {
    let create = || {
        said(n1, "service create -d --no-resolve-image --name x --replicas 0 lab:1")?;
        said(n1, "network create -d overlay x")?;
        said(n1, "secret create x /etc/group")
    };
    let remove = || {
        ["service rm x", "network rm x", "secret rm x"]
            .iter()
            .try_for_each(|line| said(n1, line).map(drop))
    };
    let netd = netd_client::Client::new(n1.path_from_outside(netd_client::DEFAULT_SOCKET));
    tokio::runtime::Runtime::new()?.block_on(async {
        let secret = create()?;
        let (service, network) = (netd.get("/v1/services/x").await?, netd.get("/v1/networks/x").await?);
        remove()?;
        create()?;
        ensure!(service::remove(&netd, &service).await.is_err_and(|e| e.status == 404));
        ensure!(network::remove(&netd, &network).await.is_err_and(|e| e.status == 404));
        let removed = file::remove(&netd, FileKind::Secret, "x", &secret).await;
        ensure!(removed.is_err_and(|e| e.status == 404));
        remove()
    })
}

fn moving_ports(n1: &Host) -> Result<()> {
    let deploy = |ports: [u16; 3]| {
        let [a, b, c] =
            ports.map(|port| json!({"image": "lab:1", "deploy": {"replicas": 0}, "ports": [format!("{port}:80")]}));
        let stack = json!({"services": {"a": a, "b": b, "c": c}});
        std::fs::write(n1.path_from_outside("/run/stack.yml"), stack.to_string())?;
        n1.netctl("stack deploy --resolve-image never -c /run/stack.yml s")
    };
    deploy([80, 81, 82])?.ok()?;
    deploy([81, 82, 83])?.ok()?;
    let before = get(n1, "/services")?;
    let swap = deploy([82, 81, 84])?;
    ensure!(swap.all().contains("s_a, s_b wait for each other"), "{swap:?}");
    ensure!(get(n1, "/services")? == before);
    Ok(())
}

fn swarm_of_dockerd(n1: &Host) -> Result<()> {
    n1.docker(&format!(
        "swarm init --listen-addr 0.0.0.0:12377 --advertise-addr {}",
        n1.v4()
    ))?
    .ok()?;
    n1.docker("network create -d overlay old")?.ok()?;
    for prefix in ["v1.41.1", "v1.41.", "v01.41", "v1%2E41"] {
        ensure!(
            request(n1, "GET", &format!("/{prefix}/swarm"), None)?.0 == 400,
            "{prefix}"
        );
    }
    says(n1, "network ls -q -f name=old", "")?;
    refuses(n1, "network rm old", "not found")?;
    for words in ["spare", "busy", "--label keep labelled"] {
        said(n1, &format!("network create --label own {words}"))?;
    }
    said(n1, "run -d --network busy lab:1 sleep 600")?;
    says(n1, "network prune -f --filter until=1h", "")?;
    says(
        n1,
        "network prune -f --filter label=own --filter label!=keep",
        "Deleted Networks:\nspare",
    )?;
    said(n1, "network prune -f")?;
    n1.docker("network inspect old busy")?.ok().map(drop)
}
