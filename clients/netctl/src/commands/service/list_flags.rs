//! The `--*-add` and `--*-rm` flags of `netctl service update`.
//!
//! They change single items of a list. Some plain flags, such as `--network`, replace the whole list instead;
//! `--env`, `--label` and `--publish` merge into it.

use std::{collections::BTreeSet, fmt::Display};

use clap::Args;
use ipnet::IpNet;
use model::{ApiError, Code, Name, PortRange, ServiceSpec, spec::PortList};

use super::flags::{Pair, Ports, aliases::Alias, merge_ports, parse_constraint, spread_key};

pub(super) enum PortChange {
    Add,
    Remove,
}

impl PortChange {
    /// Returns the flags that publish or unpublish `ports`.
    pub(super) fn flags(self, ports: PortList) -> ListFlags {
        let mut flags = ListFlags::default();
        match self {
            PortChange::Add => flags.publish_add.push(Ports(ports)),
            PortChange::Remove => flags.publish_rm.push(Ports(ports)),
        }
        flags
    }
}

/// Each list has a flag to add an item and one to remove it.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Adding to and removing from lists (each may be repeated)")]
pub(super) struct ListFlags {
    /// Set an environment variable.
    #[arg(long, value_name = "NAME=VALUE")]
    env_add: Vec<Pair>,
    /// Remove an environment variable.
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Publish an additional port or port range.
    #[arg(long, value_name = "PORT[:TARGET][/PROTO]")]
    publish_add: Vec<Ports>,
    /// Remove a published port, a range, or a part of one.
    #[arg(long, value_name = "PORT[/PROTO]")]
    publish_rm: Vec<Ports>,
    /// Set a label. As with --label, one that begins with netd. can publish a site, set policy or narrow access.
    #[arg(long, value_name = "NAME=VALUE")]
    label_add: Vec<Pair>,
    /// Remove a label.
    #[arg(long, value_name = "NAME")]
    label_rm: Vec<String>,
    /// Join an additional network.
    #[arg(long, value_name = "NAME")]
    network_add: Vec<Name>,
    /// Leave a network.
    #[arg(long, value_name = "NAME")]
    network_rm: Vec<Name>,
    /// Remove a DNS name that --alias has added.
    #[arg(long, value_name = "[NETWORK:]NAME")]
    alias_rm: Vec<Alias>,
    /// Add a placement constraint.
    #[arg(long, value_name = "KEY==VALUE", value_parser = parse_constraint)]
    constraint_add: Vec<String>,
    /// Remove a placement constraint.
    #[arg(long, value_name = "KEY==VALUE", value_parser = parse_constraint)]
    constraint_rm: Vec<String>,
    /// Also spread tasks over the values of this node label.
    #[arg(long, value_name = "LABEL")]
    spread_add: Vec<String>,
    /// Stop spreading tasks over this node label.
    #[arg(long, value_name = "LABEL")]
    spread_rm: Vec<String>,
    /// Add a service to --near: run only on nodes that have its tasks.
    #[arg(long, value_name = "SERVICE")]
    near_add: Vec<Name>,
    /// Remove a service from --near.
    #[arg(long, value_name = "SERVICE")]
    near_rm: Vec<Name>,
    /// Add a service to --apart: avoid nodes that have its tasks.
    #[arg(long, value_name = "SERVICE")]
    apart_add: Vec<Name>,
    /// Remove a service from --apart.
    #[arg(long, value_name = "SERVICE")]
    apart_rm: Vec<Name>,
    /// Add a service to --after: wait until it is placed.
    #[arg(long, value_name = "SERVICE")]
    after_add: Vec<Name>,
    /// Remove a service from --after.
    #[arg(long, value_name = "SERVICE")]
    after_rm: Vec<Name>,
    /// Add a subnet to --allow-from: its clients may reach the published ports.
    #[arg(long, value_name = "CIDR")]
    allow_from_add: Vec<IpNet>,
    /// Remove a subnet from --allow-from.
    #[arg(long, value_name = "CIDR")]
    allow_from_rm: Vec<IpNet>,
}

/// Builds the error for removing an item that the service `name` does not have.
pub(super) fn missing_item_error(name: &Name, item_kind: &str, value: &dyn Display, existing: Vec<String>) -> ApiError {
    let existing = if existing.is_empty() {
        "none".to_owned()
    } else {
        existing.join(", ")
    };
    ApiError::new(
        Code::Invalid,
        format!("{name} has no {item_kind} {value}; it has: {existing}"),
        format!("netctl service inspect {name}"),
    )
}

/// Takes values out of a list, then adds those that it lacks.
pub(super) fn edit_list<T: PartialEq + Clone + Display>(
    name: &Name,
    item_kind: &str,
    list: &mut Vec<T>,
    remove: &[T],
    add: &[T],
) -> Result<(), ApiError> {
    for value in remove {
        let index = list.iter().position(|existing| existing == value);
        let index =
            index.ok_or_else(|| missing_item_error(name, item_kind, value, list.iter().map(T::to_string).collect()))?;
        list.remove(index);
    }
    for value in add {
        if !list.contains(value) {
            list.push(value.clone());
        }
    }
    Ok(())
}

fn remove_alias(name: &Name, spec: &mut ServiceSpec, alias: &Alias) -> Result<(), ApiError> {
    if alias.remove_from(spec) {
        return Ok(());
    }
    let existing = spec
        .aliases
        .iter()
        .flat_map(|(network, aliases)| aliases.names().iter().map(move |alias| format!("{network}:{alias}")));
    Err(missing_item_error(name, "alias", &alias.name, existing.collect()))
}

/// Removes ports and ranges. Fails unless the service publishes every one of their numbers.
fn unpublish(name: &Name, spec: &mut ServiceSpec, given: &PortList) -> Result<(), ApiError> {
    let mut list = PortList::of(spec);
    let lacks = |item_kind, value: &dyn Display| missing_item_error(name, item_kind, value, PortList::of(spec).texts());
    for port in &given.ports {
        // `80` alone means the published port, whatever its target.
        let removed = if port.target == port.published {
            list.remove(&PortRange::of(port))
        } else {
            list.ports.extract_if(.., |existing| existing == port).count()
        };
        if removed == 0 {
            return Err(lacks("published port", port));
        }
    }
    for range in &given.ranges {
        if list.remove(range) < range.numbers().len() {
            return Err(lacks("published range", range));
        }
    }
    list.store(spec);
    Ok(())
}

impl ListFlags {
    /// Applies the flags to `spec`, removals first in each list. Fails if an item to remove is absent.
    pub(super) fn apply(&self, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        for (item_kind, map, remove, add) in [
            ("variable", &mut spec.env, &self.env_rm, &self.env_add),
            ("label", &mut spec.labels, &self.label_rm, &self.label_add),
        ] {
            for key in remove {
                if map.remove(key).is_none() {
                    return Err(missing_item_error(name, item_kind, key, map.keys().cloned().collect()));
                }
            }
            map.extend(add.iter().map(|Pair(key, value)| (key.clone(), value.clone())));
        }

        for alias in &self.alias_rm {
            remove_alias(name, spec, alias)?;
        }

        for Ports(given) in &self.publish_rm {
            unpublish(name, spec, given)?;
        }
        merge_ports(spec, &self.publish_add);
        edit_list(name, "network", &mut spec.networks, &self.network_rm, &self.network_add)?;

        self.apply_placement(name, spec)?;

        let mut sources: Vec<IpNet> = spec.allow_from.iter().copied().collect();
        edit_list(
            name,
            "allowed source",
            &mut sources,
            &self.allow_from_rm,
            &self.allow_from_add,
        )?;
        spec.allow_from = sources.into_iter().collect();
        Ok(())
    }

    fn apply_placement(&self, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let placement = &mut spec.placement;
        edit_list(
            name,
            "constraint",
            &mut placement.constraints,
            &self.constraint_rm,
            &self.constraint_add,
        )?;
        let keys = |labels: &[String]| labels.iter().map(|label| spread_key(label)).collect::<Vec<_>>();
        edit_list(
            name,
            "spread over",
            &mut placement.spread,
            &keys(&self.spread_rm),
            &keys(&self.spread_add),
        )?;
        edit_list(name, "--near", &mut placement.near, &self.near_rm, &self.near_add)?;
        edit_list(name, "--apart", &mut placement.apart, &self.apart_rm, &self.apart_add)?;
        edit_list(name, "--after", &mut placement.after, &self.after_rm, &self.after_add)
    }
}

/// Returns the items of each list in `spec`, with the name of its flag.
fn lists_by_flag(spec: &ServiceSpec) -> Vec<(&'static str, Vec<String>)> {
    fn texts<T: ToString>(list: impl IntoIterator<Item = T>) -> Vec<String> {
        list.into_iter().map(|item| item.to_string()).collect()
    }

    let placement = &spec.placement;
    vec![
        ("publish", PortList::of(spec).texts()),
        ("network", texts(&spec.networks)),
        ("constraint", texts(&placement.constraints)),
        ("spread", texts(&placement.spread)),
        ("near", texts(&placement.near)),
        ("apart", texts(&placement.apart)),
        ("after", texts(&placement.after)),
        ("allow-from", texts(&spec.allow_from)),
        ("secret", texts(spec.run().secrets.iter().map(|file| &file.source))),
        ("config", texts(spec.run().configs.iter().map(|file| &file.source))),
        ("device", texts(&spec.host_access.devices)),
        ("env", texts(spec.env.keys())),
        ("label", texts(spec.labels.keys())),
    ]
}

/// Returns a note for each list that has lost items, since the user may have meant to add to it.
pub(super) fn notes_on_replaced_items(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let mut notes = Vec::new();
    for ((flag, before), (_, after)) in lists_by_flag(before).into_iter().zip(lists_by_flag(after)) {
        let after: BTreeSet<String> = after.into_iter().collect();
        let lost: Vec<String> = before.into_iter().filter(|item| !after.contains(item)).collect();
        if !lost.is_empty() {
            notes.push(format!(
                "--{flag} has replaced {}; --{flag}-add adds to the existing values",
                lost.join(", ")
            ));
        }
    }
    notes
}
