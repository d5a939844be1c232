//! The `--*-add` and `--*-rm` flags of `netctl service update`.

use std::{collections::BTreeSet, fmt::Display};

use clap::Args;
use ipnet::IpNet;
use model::{ApiError, Code, Name, PortRange, ServiceSpec, spec::PortList};

use super::flags::{Pair, Ports, aliases::Alias, constraint, put, spread_key};

pub(super) enum PortChange {
    Add,
    Remove,
}

impl PortChange {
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
    /// Set a label.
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
    #[arg(long, value_name = "KEY==VALUE", value_parser = constraint)]
    constraint_add: Vec<String>,
    /// Remove a placement constraint.
    #[arg(long, value_name = "KEY==VALUE", value_parser = constraint)]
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

pub(super) fn missing(name: &Name, what: &str, value: &dyn Display, has: Vec<String>) -> ApiError {
    let has = match has.is_empty() {
        true => "none".to_owned(),
        false => has.join(", "),
    };
    ApiError::new(
        Code::Invalid,
        format!("{name} has no {what} {value}; it has: {has}"),
        format!("netctl service inspect {name}"),
    )
}

/// Takes values out of a list, then adds those that it lacks.
pub(super) fn change<T: PartialEq + Clone + Display>(
    name: &Name,
    what: &str,
    list: &mut Vec<T>,
    out: &[T],
    add: &[T],
) -> Result<(), ApiError> {
    for value in out {
        let at = list.iter().position(|has| has == value);
        let at = at.ok_or_else(|| missing(name, what, value, list.iter().map(T::to_string).collect()))?;
        list.remove(at);
    }
    for value in add {
        if !list.contains(value) {
            list.push(value.clone());
        }
    }
    Ok(())
}

fn unpublish(name: &Name, spec: &mut ServiceSpec, given: &PortList) -> Result<(), ApiError> {
    let mut list = PortList::of(spec);
    let lacks = |what, value: &dyn Display| missing(name, what, value, PortList::of(spec).texts());
    for port in &given.ports {
        // `80` alone means the published port, whatever its target.
        let removed = if port.target == port.published {
            list.remove(&PortRange::of(port))
        } else {
            list.ports.extract_if(.., |own| own == port).count()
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
    pub(super) fn apply(&self, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        for (what, map, out, add) in [
            ("variable", &mut spec.env, &self.env_rm, &self.env_add),
            ("label", &mut spec.labels, &self.label_rm, &self.label_add),
        ] {
            for key in out {
                if map.remove(key).is_none() {
                    return Err(missing(name, what, key, map.keys().cloned().collect()));
                }
            }
            map.extend(add.iter().map(|Pair(k, v)| (k.clone(), v.clone())));
        }
        if let Some(alias) = self.alias_rm.iter().find(|alias| !alias.remove_from(spec)) {
            let has = spec
                .aliases
                .iter()
                .flat_map(|(network, all)| all.names().iter().map(move |alias| format!("{network}:{alias}")));
            return Err(missing(name, "alias", &alias.name, has.collect()));
        }
        for Ports(given) in &self.publish_rm {
            unpublish(name, spec, given)?;
        }
        put(spec, &self.publish_add);
        change(name, "network", &mut spec.networks, &self.network_rm, &self.network_add)?;
        let p = &mut spec.placement;
        change(
            name,
            "constraint",
            &mut p.constraints,
            &self.constraint_rm,
            &self.constraint_add,
        )?;
        let keys = |labels: &[String]| labels.iter().map(|l| spread_key(l)).collect::<Vec<_>>();
        change(
            name,
            "spread over",
            &mut p.spread,
            &keys(&self.spread_rm),
            &keys(&self.spread_add),
        )?;
        change(name, "--near", &mut p.near, &self.near_rm, &self.near_add)?;
        change(name, "--apart", &mut p.apart, &self.apart_rm, &self.apart_add)?;
        change(name, "--after", &mut p.after, &self.after_rm, &self.after_add)?;
        let mut from: Vec<IpNet> = spec.traffic.allow_from.iter().copied().collect();
        change(
            name,
            "allowed source",
            &mut from,
            &self.allow_from_rm,
            &self.allow_from_add,
        )?;
        spec.traffic.allow_from = from.into_iter().collect();
        Ok(())
    }
}

/// One note for each list that lost items.
pub(super) fn gone(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    fn texts<T: ToString>(list: impl IntoIterator<Item = T>) -> Vec<String> {
        list.into_iter().map(|t| t.to_string()).collect()
    }
    let lists = |s: &ServiceSpec| {
        let p = &s.placement;
        [
            ("publish", PortList::of(s).texts()),
            ("network", texts(&s.networks)),
            ("constraint", texts(&p.constraints)),
            ("spread", texts(&p.spread)),
            ("near", texts(&p.near)),
            ("apart", texts(&p.apart)),
            ("after", texts(&p.after)),
            ("allow-from", texts(&s.traffic.allow_from)),
            ("secret", texts(s.run().secrets.iter().map(|r| &r.source))),
            ("config", texts(s.run().configs.iter().map(|r| &r.source))),
            ("device", texts(&s.fields.host_access.devices)),
            ("env", texts(s.env.keys())),
            ("label", texts(s.labels.keys())),
        ]
    };
    let mut notes = Vec::new();
    for ((flag, before), (_, after)) in lists(before).into_iter().zip(lists(after)) {
        let after: BTreeSet<String> = after.into_iter().collect();
        let gone: Vec<String> = before.into_iter().filter(|b| !after.contains(b)).collect();
        if !gone.is_empty() {
            notes.push(format!(
                "--{flag} has replaced {}; --{flag}-add adds to the existing values",
                gone.join(", ")
            ));
        }
    }
    notes
}
