//! Sets the sysctls of netd's interfaces in a container, which Docker does not know.

use anyhow::{Context as _, anyhow};
use kernel::netns::{self, Netns};
use model::Name;

use super::config::{ContainerStart, is_device_sysctl};

pub(super) fn set(start: &ContainerStart) -> anyhow::Result<()> {
    let task = &start.order.task;
    let of_service = task.run.sysctls.iter().filter(|(key, _)| is_device_sysctl(key));
    let mut all: Vec<_> = of_service
        .map(|(key, value)| (key.replace('.', "/"), value.as_str()))
        .collect();
    for (network, options) in &task.details.network_options {
        let sysctls = options.sysctls(&interface_on(start, network)?);
        all.extend(sysctls.map_err(|entry| anyhow!("{entry} is not a sysctl of an interface"))?);
    }
    for (key, value) in all {
        netns::run_in(&Netns::open(&start.netns)?, || kernel::sysctl::set(&key, value))??;
    }
    Ok(())
}

/// Goes by netd's mark on the device, since a task restarts while netd is down too.
fn interface_on(start: &ContainerStart, network: &Name) -> anyhow::Result<String> {
    let task = &start.order.task;
    let endpoint = if task.networks.first() == Some(network) {
        task.id.clone()
    } else {
        task.id.on(network)
    };
    let alias = Some(format!("netd:ep:{endpoint}"));
    let links = Netns::open(&start.netns)?.rtnl()?.links()?;
    let link = links.into_iter().find(|link| link.alias == alias);
    Ok(link
        .with_context(|| format!("the task has no interface on the network {network}"))?
        .name)
}
