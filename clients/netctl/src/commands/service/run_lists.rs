//! The `--*-add` and `--*-rm` flags of `service update` for how a task runs: its mounts, devices, limits
//! and DNS.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use clap::Args;
use model::{
    ApiError, Name, ServiceSpec,
    spec::{HostDevice, Mount, RunSpec, Ulimit},
};

use super::{
    flags::{Pair, add_hosts, add_mounts, run_values},
    list_flags::{edit_list, missing_item_error},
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
    #[arg(long, value_name = "MOUNT", value_parser = run_values::parse_mount)]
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
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = run_values::parse_ulimit)]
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
    #[arg(long, value_name = "NAME:ADDRESS", value_parser = run_values::parse_host)]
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
    /// Applies the flags to `spec`, removals first in each list. Fails if an item to remove is absent.
    pub(super) fn apply(&self, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let run = spec.run_mut();
        edit_list(name, "group", &mut run.groups, &self.group_rm, &self.group_add)?;
        edit_list(
            name,
            "search domain",
            &mut run.dns_search,
            &self.dns_search_rm,
            &self.dns_search_add,
        )?;
        edit_list(
            name,
            "DNS option",
            &mut run.dns_options,
            &self.dns_option_rm,
            &self.dns_option_add,
        )?;
        edit_list(name, "DNS server", &mut run.dns, &self.dns_rm, &self.dns_add)?;

        for key in &self.ulimit_rm {
            remove_key(name, "ulimit", &mut run.ulimits, key)?;
        }
        for key in &self.sysctl_rm {
            remove_key(name, "sysctl", &mut run.sysctls, key)?;
        }
        for target in &self.mount_rm {
            remove_mount(name, run, target)?;
        }
        run.ulimits.extend(self.ulimit_add.iter().cloned());
        run.sysctls
            .extend(self.sysctl_add.iter().cloned().map(|Pair(k, v)| (k, v)));
        add_mounts(run, &self.mount_add);

        for entry in &self.host_rm {
            remove_host(name, spec, entry)?;
        }
        add_hosts(spec, &self.host_add);

        let access = &mut spec.host_access;
        for device in &self.device_rm {
            remove_device(name, &mut access.devices, device)?;
        }
        for device in &self.device_add {
            access.add_device(device.clone());
        }

        // `run_mut` has created the section if it was absent. Do not store an empty one.
        spec.run.take_if(|run| **run == RunSpec::default());
        Ok(())
    }
}

/// Removes an entry that is given as `KEY` or `KEY=VALUE`. The value is ignored, as in Docker.
fn remove_key<T>(name: &Name, item_kind: &str, map: &mut BTreeMap<String, T>, text: &str) -> Result<(), ApiError> {
    let key = text.split_once('=').map_or(text, |(key, _)| key);
    let removed = map.remove(key).map(drop);
    removed.ok_or_else(|| missing_item_error(name, item_kind, &key, map.keys().cloned().collect()))
}

fn remove_mount(name: &Name, run: &mut RunSpec, target: &str) -> Result<(), ApiError> {
    let targets: Vec<String> = run.mounts.iter().map(|mount| mount.target.clone()).collect();
    let at = targets
        .iter()
        .position(|existing| Path::new(existing) == Path::new(target));
    run.mounts
        .remove(at.ok_or_else(|| missing_item_error(name, "mount at", &target, targets))?);
    Ok(())
}

fn remove_device(name: &Name, devices: &mut Vec<HostDevice>, text: &str) -> Result<(), ApiError> {
    let parsed = text.parse::<HostDevice>().ok();
    let is_match = |existing: &HostDevice| {
        Some(existing) == parsed.as_ref() || [existing.source(), existing.target()].contains(&text)
    };
    if !devices.iter().any(is_match) {
        return Err(missing_item_error(
            name,
            "device",
            &text,
            devices.iter().map(HostDevice::to_string).collect(),
        ));
    }
    devices.retain(|existing| !is_match(existing));
    Ok(())
}

/// Removes `NAME:ADDRESS` or `NAME:host-gateway` from `/etc/hosts`. A bare `NAME` removes all its entries.
fn remove_host(name: &Name, spec: &mut ServiceSpec, entry: &str) -> Result<(), ApiError> {
    match run_values::parse_host(entry) {
        Ok((host, Some(address))) => remove_host_address(name, spec, host, address),
        Ok((host, None)) => {
            let gateways = &mut spec.gateway_hosts;
            if gateways.remove(&host) {
                return Ok(());
            }
            Err(missing_item_error(
                name,
                "hosts entry",
                &entry,
                gateways.iter().cloned().collect(),
            ))
        }
        // A bare name. Entries for `host-gateway` are stored apart, and a match in either place suffices.
        Err(_) => {
            let was_gateway = spec.gateway_hosts.remove(entry);
            let removed = remove_key(name, "hosts entry", &mut spec.run_mut().hosts, entry);
            if was_gateway { Ok(()) } else { removed }
        }
    }
}

/// Removes one address of `host`, and the whole entry with its last address.
fn remove_host_address(name: &Name, spec: &mut ServiceSpec, host: String, address: IpAddr) -> Result<(), ApiError> {
    let run = spec.run_mut();
    let item_kind = format!("hosts entry {host} with");
    edit_list(name, &item_kind, run.hosts.entry(host).or_default(), &[address], &[])?;
    run.hosts.retain(|_, addresses| !addresses.is_empty());
    Ok(())
}
