//! A real Docker swarm on the hosts of a lab.

use anyhow::Context;
use lab::Lab;

/// Starts Docker on every node, and forms a swarm whose manager is the first.
pub fn form_swarm(lab: &Lab) -> anyhow::Result<()> {
    lab.start_docker()?;
    let (manager, workers) = lab.nodes().split_first().context("a swarm needs a node")?;
    manager
        .docker(&format!("swarm init --advertise-addr {}", manager.v4()))?
        .ok()?;
    let token = manager.docker("swarm join-token -q worker")?.ok()?.stdout;
    for worker in workers {
        worker
            .docker(&format!("swarm join --token {token} {}", manager.at(2377)))?
            .ok()?;
    }
    Ok(())
}

/// Pushes `lab:1` to a registry on the client, pulls it on every node, and returns its name there. Swarm asks a
/// registry before each task unless it knows the image's digest.
pub fn publish_image(lab: &Lab) -> anyhow::Result<String> {
    let (first, registry) = (lab.host("n1")?, lab.client()?.start_registry()?);
    let image = format!("{registry}/lab:1");
    for node in lab.nodes() {
        node.docker_login(&registry)?;
    }
    first.script("docker tag lab:1 $1; docker push $1", &[&image])?;
    for node in lab.nodes() {
        node.docker(&format!("pull {image}"))?.ok()?;
    }
    Ok(image)
}
