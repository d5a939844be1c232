//! Sets the sysctls of a container's network interfaces.
//!
//! netd creates those interfaces, so Docker does not know them and would drop their sysctls.

use anyhow::{Context as _, anyhow};
use kernel::netns::{self, Netns};
use model::Name;

use super::config::{ContainerStart, is_device_sysctl};

/// Applies the service's per-interface sysctls, and then those in the options of each of its networks.
pub(super) fn apply(start: &ContainerStart) -> anyhow::Result<()> {
    let task = &start.order.task;
    let of_service = task.run.sysctls.iter().filter(|(key, _)| is_device_sysctl(key));
    let mut settings: Vec<_> = of_service
        .map(|(key, value)| (key.replace('.', "/"), value.as_str()))
        .collect();
    for (network, options) in &task.details.network_options {
        let sysctls = options.sysctls(&find_interface(start, network)?);
        settings.extend(sysctls.map_err(|entry| anyhow!("{entry} is not a sysctl of an interface"))?);
    }

    for (key, value) in settings {
        netns::run_in(&Netns::open(&start.netns)?, || kernel::sysctl::set(&key, value))??;
    }
    Ok(())
}

/// Returns the name of the task's interface on `network`.
///
/// It is found by the alias that netd gives the device, since a task must also restart while netd is down.
fn find_interface(start: &ContainerStart, network: &Name) -> anyhow::Result<String> {
    let task = &start.order.task;
    let endpoint = if task.networks.first() == Some(network) {
        task.id.clone()
    } else {
        task.id.on(network)
    };

    let alias = Some(format!("netd:ep:{endpoint}"));
    let links = Netns::open(&start.netns)?.rtnl()?.links()?;
    let link = links.into_iter().find(|link| link.alias == alias);
    let link = link.with_context(|| format!("the task has no interface on the network {network}"))?;
    Ok(link.name)
}
