//! Updates a [`Handover`] from a reading of its namespace, and from the steps of a plan.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
};

use ipnet::IpNet;

use crate::{
    handover::{Handover, Interface, ObjectKey},
    names,
    objects::{
        Link, LinkKind, MAIN_TABLE, Ns, ObservedNamespace, ObservedObjects, RouteKey, Rule, WantedNamespace,
        WantedObjects,
    },
    step::{OverlayStep, device_of_sysctl},
};

impl Handover {
    /// Returns the record with the task's latest changes, or `None` if the namespace at `path` was not read.
    pub(super) fn after_reading(
        &self,
        path: &Path,
        all_wanted: &WantedObjects,
        all_observed: &ObservedObjects,
    ) -> Option<Handover> {
        let wanted = all_wanted.tasks.get(path)?;
        let observed = all_observed.tasks.get(path)?.as_ref()?;

        let mut record = if self.cookie == Some(observed.cookie) {
            self.clone()
        } else {
            Handover::adopt(wanted, observed, all_wanted)
        };
        record.repairs_veths = self.repairs_veths;
        record.is_from_this_run = true;

        let mut lost = BTreeSet::new();
        for (name, interface) in &mut record.interfaces {
            let link = wanted.links.get(name);
            match link.map_or(VethState::Lost, |link| {
                interface.veth_state(link, all_wanted, all_observed)
            }) {
                VethState::Present => {}
                VethState::Deleted if !self.is_damage(interface, all_wanted) => interface.is_deleted = true,
                VethState::Deleted | VethState::Lost => {
                    lost.insert(name.clone());
                }
            }
        }

        let present = present_objects(observed);
        record.removed.retain(|object| !present.contains_key(object));
        for (object, link) in &record.written {
            // Only a later round may learn that the host has deleted a veth, whose objects must then return.
            let went_with_veth = link.as_ref().is_some_and(|link| !observed.links.contains_key(link));
            if !went_with_veth && !present.contains_key(object) {
                record.removed.insert(object.clone());
            }
        }

        for name in &lost {
            // An endpoint that is attached anew keeps its veth, and netd must still remove its former addresses.
            let still_wanted = wanted_objects(wanted);
            let mut outdated = record.written.clone();
            outdated.retain(|object, _| present.contains_key(object) && !still_wanted.contains(object));

            record.forget_interface(name);
            record.written.extend(outdated);
        }
        record.forget_flushed_routes(wanted, observed);
        Some(record)
    }

    /// Whether somebody other than the task has deleted an interface.
    fn is_damage(&self, interface: &Interface, wanted: &WantedObjects) -> bool {
        match &wanted.unplugged_by_host {
            Some(unplugged) if self.is_from_this_run => {
                names::endpoint_of(&interface.alias).is_some_and(|id| unplugged.contains(&id))
            }
            _ => self.repairs_veths && !interface.is_deleted,
        }
    }

    /// The subnets whose on-link route the task has deleted or replaced.
    pub(super) fn removed_subnets(&self, wanted: &WantedNamespace) -> Vec<IpNet> {
        wanted
            .routes
            .iter()
            .filter(|(key, route)| key.table == MAIN_TABLE && route.via.is_none())
            .filter(|(key, _)| self.removed.contains(&ObjectKey::route(key)))
            .map(|(key, _)| key.to)
            .collect()
    }

    /// Starts the record of a namespace, which may have been set up without one.
    fn adopt(wanted: &WantedNamespace, observed: &ObservedNamespace, all_wanted: &WantedObjects) -> Handover {
        let mut record = Handover {
            cookie: Some(observed.cookie),
            written: present_objects(observed),
            ..Handover::default()
        };
        // A setting's present value proves no write, and may be that of an interface that is about to be replaced.
        for (key, value) in &observed.sysctls {
            record.written.remove(&ObjectKey::sysctl(key, value));
        }

        for (name, link) in &wanted.links {
            // An interface gets its alias in the same system call as its addresses and routes.
            if let Some(device) = observed.links.get(name)
                && device.alias.as_ref() == Some(&link.alias)
                && device.mac == Some(link.mac)
            {
                let interface = Interface {
                    mtu: device.mtu,
                    is_grouped: device.is_grouped,
                    ..Interface::new(link, all_wanted)
                };
                record.interfaces.insert(name.clone(), interface);
            }
        }

        // Every release writes the default route, so a missing one was removed. Other routes may be new.
        for (key, route) in &wanted.routes {
            if key.table == MAIN_TABLE && key.to.prefix_len() == 0 && record.interfaces.contains_key(&route.link) {
                record.written.insert(ObjectKey::route(key), Some(route.link.clone()));
            }
        }
        record
    }

    /// Lets an interface that was down get the routes to its subnets back, as the kernel does for its own prefix
    /// routes. Such an interface shows by its lack of neighbours. Its default route stays away, as under Docker.
    fn forget_flushed_routes(&mut self, wanted: &WantedNamespace, observed: &ObservedNamespace) {
        for (key, route) in &wanted.routes {
            let is_up = observed.links.get(&route.link).is_some_and(|device| device.up);
            let has_neighbour = observed.neighbours.keys().any(|(link, _)| *link == route.link);
            if is_up && !has_neighbour && key.to.prefix_len() > 0 {
                self.written.remove(&ObjectKey::route(key));
                self.removed.remove(&ObjectKey::route(key));
            }
        }
    }

    fn forget_interface(&mut self, name: &str) {
        self.interfaces.remove(name);
        self.written.retain(|_, link| link.as_deref() != Some(name));
    }

    pub(super) fn note_write(&mut self, step: &OverlayStep) {
        if let Some(object) = ObjectKey::of_step(step) {
            self.written.insert(object, step.link().map(str::to_owned));
        }
    }

    /// Corrects a plan's record for one of its steps in this namespace that has failed, so that the next plan
    /// repeats the step.
    pub fn note_failure(&mut self, step: &OverlayStep) {
        match step {
            OverlayStep::ChangeLink { name, .. } => self.forget_interface(name),
            OverlayStep::DeleteAddress { .. }
            | OverlayStep::DeleteNeighbour { .. }
            | OverlayStep::DeleteRoute { .. }
            | OverlayStep::DeleteRule { .. } => self.note_write(step),
            _ => {
                if let Some(object) = ObjectKey::of_step(step) {
                    self.written.remove(&object);
                }
            }
        }
    }

    /// Records that netd has taken all its objects out of the namespace, for example because its path is gone.
    pub fn note_withdrawal(&mut self) {
        self.interfaces.clear();
        self.written.clear();
    }
}

impl Interface {
    pub(super) fn new(link: &Link, wanted: &WantedObjects) -> Interface {
        Interface {
            alias: link.alias.clone(),
            mac: link.mac,
            mtu: link.mtu,
            is_grouped: link.is_grouped,
            leads_to_host: matches!(find_near_end(link, wanted), Some((Ns::Host, _))),
            is_deleted: false,
        }
    }

    fn veth_state(&self, link: &Link, wanted: &WantedObjects, observed: &ObservedObjects) -> VethState {
        let Some((ns, near)) = find_near_end(link, wanted) else {
            return VethState::Lost;
        };
        if self.alias != link.alias || self.mac != link.mac {
            return VethState::Lost;
        }
        if self.is_deleted {
            return VethState::Deleted;
        }

        let is_unreadable = matches!(&ns, Ns::Sandbox(path) if !observed.sandboxes.contains_key(path));
        if is_unreadable {
            return VethState::Present;
        }
        let is_same_datapath = self.leads_to_host == (ns == Ns::Host);
        let Some(space) = observed.space(&ns).filter(|_| is_same_datapath) else {
            return VethState::Lost;
        };
        if space.links.contains_key(near) {
            return VethState::Present;
        }

        // Either end takes the other with it. A task cannot have removed the node's tunnel too.
        let has_tunnel = space
            .links
            .values()
            .any(|device| device.kind.as_deref() == Some("vxlan") && names::is_ours(device.alias.as_deref()));
        if has_tunnel {
            VethState::Deleted
        } else {
            VethState::Lost
        }
    }
}

/// What has become of a veth that netd has handed over.
enum VethState {
    Present,
    /// It alone is gone, which the task may have caused.
    Deleted,
    /// It is gone or outdated for a reason outside the task.
    Lost,
}

/// Returns the namespace and the name of the other end of a task's interface.
fn find_near_end<'a>(link: &'a Link, wanted: &WantedObjects) -> Option<(Ns, &'a str)> {
    let LinkKind::Peer { near } = &link.kind else {
        return None;
    };
    if wanted.host.links.contains_key(near) {
        return Some((Ns::Host, near));
    }

    let mut sandboxes = wanted.sandboxes.iter();
    let (path, _) = sandboxes.find(|(_, sandbox)| sandbox.space.links.contains_key(near))?;
    Some((Ns::Sandbox(path.clone()), near))
}

impl ObjectKey {
    pub(super) fn address(link: &str, net: IpNet) -> Self {
        ObjectKey(format!("address {net} dev {link}"))
    }

    /// The device is no part of the key, so a removed default route does not return on another network.
    pub(super) fn route(key: &RouteKey) -> Self {
        ObjectKey(format!("route {} table {}", key.to, key.table))
    }

    fn neighbour(link: &str, address: IpAddr) -> Self {
        ObjectKey(format!("neighbour {address} dev {link}"))
    }

    pub(super) fn rule(rule: &Rule) -> Self {
        ObjectKey(format!(
            "rule {} from {} table {}",
            rule.priority, rule.from, rule.table
        ))
    }

    fn sysctl(key: &str, value: &str) -> Self {
        ObjectKey(format!("sysctl {key}={value}"))
    }

    /// The object that a step writes or deletes. Devices and filters have no key.
    pub(super) fn of_step(step: &OverlayStep) -> Option<Self> {
        use OverlayStep::*;

        Some(match step {
            AddAddress { link, net, .. } | DeleteAddress { link, net, .. } => Self::address(link, *net),
            SetNeighbour { link, address, .. } | DeleteNeighbour { link, address, .. } => {
                Self::neighbour(link, *address)
            }
            AddRoute { key, .. } | DeleteRoute { key, .. } => Self::route(key),
            AddRule { rule, .. } | DeleteRule { rule, .. } => Self::rule(rule),
            SetSysctl { key, value, .. } => Self::sysctl(key, value),
            _ => return None,
        })
    }
}

pub(super) fn wanted_objects(space: &WantedNamespace) -> BTreeSet<ObjectKey> {
    let mut objects = BTreeSet::new();
    objects.extend(space.addresses.iter().map(|(link, net)| ObjectKey::address(link, *net)));
    objects.extend(
        space
            .neighbours
            .keys()
            .map(|(link, to)| ObjectKey::neighbour(link, *to)),
    );
    objects.extend(space.routes.keys().map(ObjectKey::route));
    objects.extend(space.rules.iter().map(ObjectKey::rule));
    objects.extend(
        space
            .sysctls
            .iter()
            .map(|(key, sysctl)| ObjectKey::sysctl(key, sysctl.value)),
    );
    objects
}

/// Lists the objects with netd's mark, each with its device.
pub(super) fn present_objects(space: &ObservedNamespace) -> BTreeMap<ObjectKey, Option<String>> {
    let mut objects = BTreeMap::new();
    for (link, net) in &space.addresses {
        objects.insert(ObjectKey::address(link, *net), Some(link.clone()));
    }
    for (link, address) in space.neighbours.keys() {
        objects.insert(ObjectKey::neighbour(link, *address), Some(link.clone()));
    }
    for (key, route) in &space.routes {
        objects.insert(ObjectKey::route(key), Some(route.link.clone()));
    }
    for (key, value) in &space.sysctls {
        objects.insert(ObjectKey::sysctl(key, value), device_of_sysctl(key).map(str::to_owned));
    }
    objects.extend(space.rules.iter().map(|rule| (ObjectKey::rule(rule), None)));
    objects
}
