//! Validates `ServiceSpec::fields`, the settings of a service that are stored by name.
//!
//! They include platforms, generic resources, gateway hosts, unset variables, and options of mounts and networks.
//! The state machine runs these checks, so their order and results must be the same in every release.

use std::{collections::BTreeSet, ops::RangeInclusive};

use model::{
    ServiceSpec,
    data_rules::MAX_SLOTS,
    spec::{MountKind, Order, VolumePolicy},
};

use super::CommandRefusal;

const MAX_ENTRY_BYTES: usize = 255;
const MAX_DRAIN_DELAY_MS: u64 = 600_000;
const CUT_OFF_RANGE_MS: RangeInclusive<u64> = 1_000..=3_600_000;
/// The size of an interface's name with its final NUL, from linux/if.h.
const IFNAMSIZ: usize = 16;

pub(super) fn check(spec: &ServiceSpec, max_entries: usize) -> Result<(), CommandRefusal> {
    check_lists(spec, max_entries)?;
    check_bind_options(spec)?;
    check_endpoint_options(spec)?;
    check_single_writer(spec)?;
    check_stay_all(spec)?;
    check_tmpfs_owners(spec)?;
    check_driver_options(spec)?;
    check_container_only_fields(spec)
}

fn is_variable_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(['=', '\0'])
}

fn is_host_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

/// Follows `dev_valid_name()` of net/core/dev.c.
fn is_interface_name(name: &str) -> bool {
    name.len() < IFNAMSIZ && name.chars().all(|c| c.is_ascii_graphic() && !"/:%".contains(c))
}

fn check_lists(spec: &ServiceSpec, max_entries: usize) -> Result<(), CommandRefusal> {
    check_entries(
        "platform",
        spec.platforms.iter(),
        max_entries,
        |text| text.contains('/'),
        "linux/arm64",
    )?;
    check_entries(
        "generic resource",
        spec.generic_resources.keys(),
        max_entries,
        |kind| is_variable_name(kind) && spec.generic_resources.get(kind) != Some(&0),
        "--generic-resource gpu=1",
    )?;
    check_entries(
        "hosts entry",
        spec.gateway_hosts.iter(),
        max_entries,
        is_host_name,
        "--host host.docker.internal:host-gateway",
    )?;
    check_entries(
        "variable to unset",
        spec.unset_env.iter(),
        max_entries,
        is_variable_name,
        "--env-unset NAME",
    )?;
    model::link_local::check(&model::link_local::opened(spec).collect())
        .map_err(|why| CommandRefusal::invalid(why.to_string(), model::link_local::HINT))
}

/// Refuses the settings of containers in a service without an image.
fn check_container_only_fields(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    for (what, used) in [
        ("an option of a bind", !spec.bind_options.is_empty()),
        ("an owner of a tmpfs", !spec.tmpfs_owners.is_empty()),
        ("a shared namespace", spec.joins.services().next().is_some()),
        ("a driver option", !spec.network_options.is_empty()),
        ("the network bridge", spec.default_bridge.is_some()),
        ("a generic resource", !spec.generic_resources.is_empty()),
        ("a variable to unset", !spec.unset_env.is_empty()),
    ] {
        if used && spec.run().image.is_none() {
            return Err(CommandRefusal::invalid(
                format!("{what} needs an image"),
                "leave it out, or give the service an image",
            ));
        }
    }
    Ok(())
}

/// Checks the options that act on a task's endpoint.
fn check_endpoint_options(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    if spec.drain_delay_ms > MAX_DRAIN_DELAY_MS {
        let message = format!("drain-delay takes up to 10m, not {} ms", spec.drain_delay_ms);
        return Err(CommandRefusal::invalid(message, "--drain-delay 20s"));
    }

    for (option, used) in [
        ("drain-delay", spec.drain_delay_ms > 0),
        ("read-metrics", spec.read_metrics),
        ("gateway", spec.gateway),
        ("egress", spec.egress.is_some()),
    ] {
        if used && (spec.run().host_network || spec.joins.network.is_some()) {
            let message = format!("{option} does not work in the network namespace of the host or of another service");
            return Err(CommandRefusal::invalid(message, "leave one of them out"));
        }
    }
    Ok(())
}

/// Checks the settings that tie a slot to its data: `--volumes stay` and `--stop-when-cut-off`.
fn check_single_writer(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    if spec.replicas > MAX_SLOTS && (spec.stop_when_cut_off_ms.is_some() || spec.volumes == Some(VolumePolicy::Stay)) {
        let message = format!(
            "a service that stays with its volumes, or stops when cut off, may have {MAX_SLOTS} replicas at most"
        );
        return Err(CommandRefusal::invalid(message, "use fewer"));
    }

    let Some(ms) = spec.stop_when_cut_off_ms else {
        return Ok(());
    };
    let orders = [Some(spec.update.order), Some(spec.rollback.order), spec.move_order];
    let (why, hint) = if !CUT_OFF_RANGE_MS.contains(&ms) {
        (format!("takes 1s to 1h, not {ms} ms"), "--stop-when-cut-off 30s")
    } else if spec.runner.is_some() {
        (
            format!("needs netd-run, not the runner {}", spec.runner_name()),
            "leave one of them out",
        )
    } else if orders.contains(&Some(Order::StartFirst)) {
        (
            "allows one task of a slot at a time, and start-first runs two".to_owned(),
            "use stop-first for updates, rollbacks and moves",
        )
    } else {
        return Ok(());
    };
    Err(CommandRefusal::invalid(format!("stop-when-cut-off {why}"), hint))
}

/// Checks `--volumes stay-all`, which also keeps a slot with its unnamed volumes and binds.
fn check_stay_all(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    if !spec.stay_all {
        return Ok(());
    }
    if spec.volumes != Some(VolumePolicy::Stay) {
        let message = "stay_all needs the value stay in the field volumes";
        return Err(CommandRefusal::invalid(message, "leave one of them out"));
    }

    let has_unnamed = spec.run().mounts.iter().any(model::task_data::is_unnamed_volume);
    if spec.runner.is_some() && (has_unnamed || spec.run().image.is_some()) {
        let runner = spec.runner_name();
        let message = format!("only netd-run can keep unnamed volumes and those of an image, not the runner {runner}");
        return Err(CommandRefusal::invalid(
            message,
            "give each volume a name, and use --volumes stay",
        ));
    }
    Ok(())
}

fn check_tmpfs_owners(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let is_tmpfs = |target: &str| {
        spec.run()
            .mounts
            .iter()
            .any(|mount| mount.kind == MountKind::Tmpfs && mount.target == target)
    };
    match spec.tmpfs_owners.keys().find(|target| !is_tmpfs(target)) {
        Some(target) => Err(CommandRefusal::invalid(
            format!("the service names an owner for {target:.80}, but has no tmpfs there"),
            "leave it out",
        )),
        None => Ok(()),
    }
}

fn check_bind_options(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    for (target, options) in &spec.bind_options {
        let mut binds = spec.run().mounts.iter().filter(|mount| mount.kind == MountKind::Bind);
        let fault = match binds.find(|mount| mount.target == *target) {
            None => "has no bind mount there",
            Some(bind) if options.submounts.is_some() && !bind.read_only => "that bind is not read-only",
            Some(_) => continue,
        };
        let message = format!("the service has bind options for {target:.80}, but {fault}");
        return Err(CommandRefusal::invalid(message, "leave them out"));
    }
    Ok(())
}

fn check_driver_options(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    if let Some(network) = spec.network_options.keys().find(|name| !spec.networks.contains(name)) {
        let message = format!("the service has driver options for the network {network}, but is not on it");
        return Err(CommandRefusal::invalid(message, format!("--network {network}")));
    }
    if spec.default_bridge.is_some() && spec.run().host_network {
        let message = "a service in the host's network cannot be on the network bridge";
        return Err(CommandRefusal::invalid(message, "leave one of them out"));
    }

    // These names are reserved in every namespace.
    let mut taken = BTreeSet::from(["lo", "all", "default", ".", ".."]);
    for options in spec.network_options.values().chain(&spec.default_bridge) {
        if let Some(name) = options.interface()
            && (!is_interface_name(name) || !taken.insert(name))
        {
            return Err(CommandRefusal::invalid(
                format!("the interface name {name:.80} is invalid or taken"),
                "give each network an ifname of its own, with up to 15 letters or digits",
            ));
        }
        if let Err(entry) = options.sysctls("") {
            return Err(CommandRefusal::invalid(
                format!("{entry:.80} is not a sysctl of an interface"),
                "write it as net.ipv4.conf.IFNAME.log_martians=1",
            ));
        }
    }
    Ok(())
}

/// Checks the number and the form of a field's entries. `what` and `example` go into the refusal.
fn check_entries<'a>(
    what: &str,
    mut entries: impl ExactSizeIterator<Item = &'a String>,
    max_entries: usize,
    is_valid: impl Fn(&str) -> bool,
    example: &str,
) -> Result<(), CommandRefusal> {
    if entries.len() > max_entries {
        let message = format!("the service has more than {max_entries} of this kind: {what}");
        return Err(CommandRefusal::invalid(message, "use fewer"));
    }

    match entries.find(|text| text.len() > MAX_ENTRY_BYTES || !is_valid(text)) {
        Some(text) => Err(CommandRefusal::invalid(
            format!("{text:.80} is not a valid {what}"),
            format!("write it as {example}"),
        )),
        None => Ok(()),
    }
}

/// Whether a change of these fields needs a new placement.
pub(super) fn affects_placement(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    old.platforms != new.platforms
        || old.swarm_placement != new.swarm_placement
        || old.generic_resources != new.generic_resources
        || old.host_access != new.host_access
        || old.volumes != new.volumes
        || old.stay_all != new.stay_all
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn driver_options_stay_within_their_interface() {
        for (network, key, value, is_valid) in [
            ("a", "ifname", " front ", true),
            ("a", "ifname", "taken", false),
            ("a", "ifname", "all", false),
            ("a", "ifname", "a/b", false),
            ("a", "ifname", "sixteen-letters-", false),
            ("b", "ifname", "front", false),
            (
                "a",
                "sysctls",
                "net.ipv4.conf.IFNAME.a = 1, net.ipv6.neigh.ifname.b=2,",
                true,
            ),
            ("a", "sysctls", "net.ipv4.conf.all.a=1", false),
            ("a", "sysctls", "net.ipv4.conf.IFNAME.a", false),
            ("a", "sysctls", "net.ipv4.conf.IFNAME.a/b=1", false),
        ] {
            let spec = json!({
                "networks": ["a"], "run": {"image": "web"},
                "network_options": {network: {format!("com.docker.network.endpoint.{key}"): value}},
                "default_bridge": {"com.docker.network.endpoint.ifname": "taken"},
            });
            assert_eq!(
                super::check(&serde_json::from_value(spec).unwrap(), 1).is_ok(),
                is_valid,
                "{value}"
            );
        }
    }
}
