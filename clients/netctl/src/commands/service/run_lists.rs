//! The `--*-add` and `--*-rm` flags for how a task runs.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use clap::Args;
use model::{
    ApiError, Name, ServiceSpec,
    spec::{HostDevice, Mount, RunSpec, Ulimit},
};

use super::{
    flags::{Pair, add_hosts, add_mounts, run_values},
    list_flags::{change, missing},
};

#[derive(Debug, Args)]
#[command(next_help_heading = "Adding to and removing from lists (each may be repeated)")]
pub(super) struct RunListFlags {
    /// Add a supplementary group.
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Remove a supplementary group.
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
    /// Add or replace a mount.
    #[arg(long, value_name = "MOUNT", value_parser = run_values::mount)]
    mount_add: Vec<Mount>,
    /// Remove a mount.
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
    /// Add or replace a device.
    #[arg(long, value_name = "DEVICE")]
    device_add: Vec<HostDevice>,
    /// Remove a device, by either of its paths or its CDI name.
    #[arg(long, value_name = "DEVICE")]
    device_rm: Vec<String>,
    /// Add or replace a ulimit.
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = run_values::ulimit)]
    ulimit_add: Vec<(String, Ulimit)>,
    /// Remove a ulimit.
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
    /// Add or replace a sysctl.
    #[arg(long, value_name = "KEY=VALUE")]
    sysctl_add: Vec<Pair>,
    /// Remove a sysctl.
    #[arg(long, value_name = "KEY")]
    sysctl_rm: Vec<String>,
    /// Add an entry of /etc/hosts.
    #[arg(long, value_name = "NAME:ADDRESS", value_parser = run_values::host)]
    host_add: Vec<run_values::HostEntry>,
    /// Remove an entry of /etc/hosts.
    #[arg(long, value_name = "NAME[:ADDRESS]")]
    host_rm: Vec<String>,
    /// Add a DNS server.
    #[arg(long, value_name = "ADDRESS")]
    dns_add: Vec<IpAddr>,
    /// Remove a DNS server.
    #[arg(long, value_name = "ADDRESS")]
    dns_rm: Vec<IpAddr>,
    /// Add a DNS search domain.
    #[arg(long, value_name = "DOMAIN")]
    dns_search_add: Vec<String>,
    /// Remove a DNS search domain.
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Add a DNS option.
    #[arg(long, value_name = "OPTION")]
    dns_option_add: Vec<String>,
    /// Remove a DNS option.
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
}

impl RunListFlags {
    pub(super) fn apply(&self, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let run = spec.run_mut();
        for (what, list, out, add) in [
            ("group", &mut run.groups, &self.group_rm, &self.group_add),
            (
                "search domain",
                &mut run.dns_search,
                &self.dns_search_rm,
                &self.dns_search_add,
            ),
            (
                "DNS option",
                &mut run.dns_options,
                &self.dns_option_rm,
                &self.dns_option_add,
            ),
        ] {
            change(name, what, list, out, add)?;
        }
        change(name, "DNS server", &mut run.dns, &self.dns_rm, &self.dns_add)?;
        self.ulimit_rm
            .iter()
            .try_for_each(|key| remove(name, "ulimit", &mut run.ulimits, key))?;
        self.sysctl_rm
            .iter()
            .try_for_each(|key| remove(name, "sysctl", &mut run.sysctls, key))?;
        self.mount_rm
            .iter()
            .try_for_each(|target| remove_mount(name, run, target))?;
        run.ulimits.extend(self.ulimit_add.iter().cloned());
        run.sysctls
            .extend(self.sysctl_add.iter().cloned().map(|Pair(k, v)| (k, v)));
        add_mounts(run, &self.mount_add);
        self.host_rm
            .iter()
            .try_for_each(|entry| remove_host(name, spec, entry))?;
        add_hosts(spec, &self.host_add);
        let access = &mut spec.fields.host_access;
        self.device_rm
            .iter()
            .try_for_each(|text| remove_device(name, &mut access.devices, text))?;
        self.device_add
            .iter()
            .for_each(|device| access.add_device(device.clone()));
        spec.run.take_if(|run| **run == RunSpec::default());
        Ok(())
    }
}

/// Takes `KEY` or `KEY=VALUE`, as Docker does.
fn remove<T>(name: &Name, what: &str, map: &mut BTreeMap<String, T>, text: &str) -> Result<(), ApiError> {
    let key = text.split_once('=').map_or(text, |(key, _)| key);
    let removed = map.remove(key).map(drop);
    removed.ok_or_else(|| missing(name, what, &key, map.keys().cloned().collect()))
}

fn remove_mount(name: &Name, run: &mut RunSpec, target: &str) -> Result<(), ApiError> {
    let targets: Vec<String> = run.mounts.iter().map(|mount| mount.target.clone()).collect();
    let at = targets.iter().position(|has| Path::new(has) == Path::new(target));
    run.mounts
        .remove(at.ok_or_else(|| missing(name, "mount at", &target, targets))?);
    Ok(())
}

fn remove_device(name: &Name, devices: &mut Vec<HostDevice>, text: &str) -> Result<(), ApiError> {
    let whole = text.parse::<HostDevice>().ok();
    let is_meant = |has: &HostDevice| Some(has) == whole.as_ref() || [has.source(), has.target()].contains(&text);
    if !devices.iter().any(is_meant) {
        return Err(missing(
            name,
            "device",
            &text,
            devices.iter().map(HostDevice::to_string).collect(),
        ));
    }
    devices.retain(|has| !is_meant(has));
    Ok(())
}

fn remove_host(name: &Name, spec: &mut ServiceSpec, entry: &str) -> Result<(), ApiError> {
    let gateways = &mut spec.fields.gateway_hosts;
    let (host, address) = match run_values::host(entry) {
        Ok((host, Some(address))) => (host, address),
        Ok((host, None)) if gateways.remove(&host) => return Ok(()),
        Ok(_) => return Err(missing(name, "hosts entry", &entry, gateways.iter().cloned().collect())),
        Err(_) => {
            let was_gateway = gateways.remove(entry);
            let removed = remove(name, "hosts entry", &mut spec.run_mut().hosts, entry);
            return if was_gateway { Ok(()) } else { removed };
        }
    };
    let run = spec.run_mut();
    let what = format!("hosts entry {host} with");
    change(name, &what, run.hosts.entry(host).or_default(), &[address], &[])?;
    run.hosts.retain(|_, addresses| !addresses.is_empty());
    Ok(())
}
