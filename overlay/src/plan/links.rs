//! Plans the creation and removal of devices and namespaces.
//!
//! This is the first phase of a plan. It records which devices are created, deleted or unavailable, so that
//! [`super::namespace`] can plan the objects on them. A *sandbox* is a network's own namespace. The *near* side of
//! a veth is the one closer to the host. A device is *foreign* if it lacks netd's alias, and is never changed.
//!
//! A wanted device that cannot be planned is either *blocked* or *unreadable*. It is blocked if its name is taken
//! or its namespace is gone or foreign, and netd's remains of it are removed. It is unreadable if the state of its
//! namespace is unknown, and is then left alone.

use super::{Conflict, EMPTY_NAMESPACE, Planner, Stage};
use crate::{
    common::IPV6_MIN_MTU,
    names,
    objects::{
        Link, LinkKind, Ns, ObservedLink, ObservedNamespace, ObservedObjects, ObservedSandbox, PeerIn, Tunnel,
        WantedNamespace, WantedObjects,
    },
    step::{LinkUpdate, OverlayStep},
};

/// Whether the device's peer is in `ns`; `None` if not queried.
fn has_peer_in(device: &ObservedLink, ns: &Ns) -> Option<bool> {
    match &device.peer_in {
        PeerIn::Unasked => None,
        PeerIn::Known(peer_ns) => Some(peer_ns == ns),
        PeerIn::Elsewhere => Some(false),
    }
}

/// Whether two devices of different namespaces are the ends of one veth.
///
/// Each end names its peer's index. That alone is no proof, because indices are unique only within a namespace.
fn are_veth_pair((a_ns, a): (&Ns, &ObservedLink), (b_ns, b): (&Ns, &ObservedLink)) -> bool {
    // netd never connects two tasks directly.
    let both_tasks = matches!((a_ns, b_ns), (Ns::Task(_), Ns::Task(_)));
    if both_tasks || a.peer != Some(b.index) || b.peer != Some(a.index) {
        return false;
    }

    match (has_peer_in(a, b_ns), has_peer_in(b, a_ns)) {
        (Some(false), _) | (_, Some(false)) => false,
        (Some(true), _) | (_, Some(true)) => true,
        (None, None) => aliases_suggest_pair((a_ns, a), (b_ns, b)),
    }
}

/// Decides [`are_veth_pair`] for devices with matching indices, when neither names its peer's namespace.
fn aliases_suggest_pair((a_ns, a): (&Ns, &ObservedLink), (b_ns, b): (&Ns, &ObservedLink)) -> bool {
    // Both ends of a netd veth have the same alias.
    if let (Some(a_alias), Some(b_alias)) = (&a.alias, &b.alias) {
        return a_alias == b_alias;
    }

    // A new end may still lack its alias. The indices then suffice unless a sandbox is involved, because all
    // sandboxes repeat the same few indices.
    !involves_sandbox(a_ns, a) && !involves_sandbox(b_ns, b)
}

/// Whether the device is in a sandbox or leads to one.
fn involves_sandbox(ns: &Ns, device: &ObservedLink) -> bool {
    matches!(ns, Ns::Sandbox(_)) || device.alias.as_deref().is_some_and(names::is_sandbox_alias)
}

/// Whether netd created the device. A sandbox's loopback may carry netd's alias, but cannot be deleted.
fn is_deletable(name: &str, device: &ObservedLink) -> bool {
    name != "lo" && is_ours(device)
}

fn is_ours(device: &ObservedLink) -> bool {
    names::is_ours(device.alias.as_deref())
}

/// Whether any VXLAN device is wanted. An old one must then be deleted first, since it may hold the UDP port.
fn tunnels_are_wanted(wanted: &WantedObjects) -> bool {
    !wanted.sandboxes.is_empty()
        || wanted
            .host
            .links
            .values()
            .any(|device| matches!(device.kind, LinkKind::Vxlan { .. }))
}

/// What is known about a namespace. A sandbox that the plan will create counts as readable and empty.
enum NamespaceState<'a> {
    Readable(&'a ObservedNamespace),
    Gone,
    Foreign,
    Unknown,
}

/// Lists the wanted devices of a namespace, and the far sides of its veths.
fn devices_and_peers<'a>(ns: &'a Ns, space: &'a WantedNamespace) -> impl Iterator<Item = (Ns, String)> + 'a {
    space.links.iter().flat_map(move |(name, link)| {
        let far = match &link.kind {
            LinkKind::Veth { far, peer } => Some((far.clone(), peer.clone())),
            _ => None,
        };
        std::iter::once((ns.clone(), name.clone())).chain(far)
    })
}

fn namespace_state<'a>(observed: &'a ObservedObjects, ns: &Ns) -> NamespaceState<'a> {
    match ns {
        Ns::Host => NamespaceState::Readable(&observed.host),
        Ns::Sandbox(path) => match observed.sandboxes.get(path) {
            Some(ObservedSandbox::Ours(space)) => NamespaceState::Readable(space),
            Some(ObservedSandbox::Absent) => NamespaceState::Readable(&EMPTY_NAMESPACE),
            Some(ObservedSandbox::Foreign) => NamespaceState::Foreign,
            None => NamespaceState::Unknown,
        },
        Ns::Task(path) => match observed.tasks.get(path) {
            Some(Some(space)) => NamespaceState::Readable(space),
            Some(None) => NamespaceState::Gone,
            None => NamespaceState::Unknown,
        },
    }
}

impl Planner<'_> {
    /// Plans namespaces and devices. Both ends of a veth are planned from its near side.
    pub(super) fn plan_links(&mut self) {
        self.remove_unwanted_sandboxes();
        for stray in &self.observed.strays {
            self.push(Stage::RemoveBlocking, OverlayStep::DeleteStray(stray.clone()));
        }
        self.create_missing_sandboxes();

        let mut namespaces = vec![(Ns::Host, &self.wanted.host, &self.observed.host)];
        for (path, sandbox) in &self.wanted.sandboxes {
            let ns = Ns::Sandbox(path.clone());
            if let NamespaceState::Readable(observed) = namespace_state(self.observed, &ns) {
                namespaces.push((ns, &sandbox.space, observed));
            }
        }
        for (ns, wanted, observed) in &namespaces {
            self.plan_wanted_links(ns, wanted, observed);
        }
        // Leftovers are deleted at the end of the plan, unless the loop above has found them in the way.
        for (ns, wanted, observed) in &namespaces {
            self.remove_unwanted_links(ns, wanted, observed);
        }
    }

    fn remove_unwanted_sandboxes(&mut self) {
        for (path, sandbox) in &self.observed.sandboxes {
            if let ObservedSandbox::Ours(space) = sandbox
                && !self.wanted.sandboxes.contains_key(path)
            {
                // Delete the devices explicitly: namespace teardown is asynchronous, and keeps their ports and
                // names in use meanwhile. The veth to the host may have no alias yet.
                for (name, device) in &space.links {
                    if is_deletable(name, device) || name == names::SANDBOX_END {
                        self.delete_link(Stage::RemoveBlocking, Ns::Sandbox(path.clone()), name);
                    }
                }
                self.push(
                    Stage::RemoveSandboxes,
                    OverlayStep::RemoveSandbox { path: path.clone() },
                );
            }
        }
    }

    fn create_missing_sandboxes(&mut self) {
        for (path, sandbox) in &self.wanted.sandboxes {
            let ns = Ns::Sandbox(path.clone());
            match self.observed.sandboxes.get(path) {
                Some(ObservedSandbox::Ours(_)) => {}
                Some(ObservedSandbox::Absent) => {
                    let step = OverlayStep::CreateSandbox {
                        path: path.clone(),
                        alias: sandbox.alias.clone(),
                    };
                    self.push(Stage::Host, step);
                }
                Some(ObservedSandbox::Foreign) => {
                    // The conflict is about the namespace itself, so it names no device.
                    self.report_conflict(ns.clone(), "", &sandbox.alias);
                    self.blocked.extend(devices_and_peers(&ns, &sandbox.space));
                }
                None => self.unreadable.extend(devices_and_peers(&ns, &sandbox.space)),
            }
        }
    }

    /// Plans the devices of a namespace that holds the near sides of veths.
    fn plan_wanted_links(&mut self, ns: &Ns, wanted: &WantedNamespace, observed: &ObservedNamespace) {
        for (name, link) in &wanted.links {
            match &link.kind {
                LinkKind::Vxlan { port } => self.plan_vxlan(name, link, *port),
                LinkKind::Tunnel(tunnel) => self.plan_tunnel(ns, observed, name, link, *tunnel),
                LinkKind::Veth { far, peer } => self.plan_veth(ns, observed, name, link, far, peer),
                // Planned together with its near side.
                LinkKind::Peer { .. } => {}
            }
        }
    }

    /// Plans the removal of netd's unwanted devices.
    fn remove_unwanted_links(&mut self, ns: &Ns, wanted: &WantedNamespace, observed: &ObservedNamespace) {
        for (name, device) in observed
            .links
            .iter()
            .filter(|(name, device)| is_deletable(name, device))
        {
            if !wanted.links.contains_key(name) || self.is_blocked(ns, name) {
                let in_the_way = device.kind.as_deref() == Some("vxlan") && tunnels_are_wanted(self.wanted);
                let stage = if in_the_way {
                    Stage::RemoveBlocking
                } else {
                    Stage::Remove
                };
                self.delete_link(stage, ns.clone(), name);
            }
        }
    }

    fn is_blocked(&self, ns: &Ns, name: &str) -> bool {
        self.blocked.contains(&(ns.clone(), name.to_owned()))
    }

    /// Removes a device; a veth's other end goes with it.
    fn delete_link(&mut self, stage: Stage, ns: Ns, name: &str) {
        if self.deleted.insert((ns.clone(), name.to_owned())) {
            self.deleted.extend(self.other_end(&ns, name));
            self.push(
                stage,
                OverlayStep::DeleteLink {
                    ns,
                    name: name.to_owned(),
                },
            );
        }
    }

    /// All namespaces that could be read.
    fn readable_namespaces(&self) -> impl Iterator<Item = (Ns, &ObservedNamespace)> {
        let sandboxes = self.observed.sandboxes.iter().filter_map(|(path, space)| match space {
            ObservedSandbox::Ours(space) => Some((Ns::Sandbox(path.clone()), space)),
            _ => None,
        });
        let tasks = self
            .observed
            .tasks
            .iter()
            .filter_map(|(path, space)| Some((Ns::Task(path.clone()), space.as_ref()?)));
        // Sandboxes come first, because their devices name the namespace of their peer.
        sandboxes
            .chain(std::iter::once((Ns::Host, &self.observed.host)))
            .chain(tasks)
    }

    /// Finds the namespace and name of a veth's peer. Returns `None` for other devices and for an unseen peer.
    fn other_end(&self, ns: &Ns, name: &str) -> Option<(Ns, String)> {
        let device = self.observed.space(ns)?.links.get(name)?;
        device.peer?;
        self.readable_namespaces()
            .filter(|(other, _)| other != ns)
            .find_map(|(other, space)| {
                let (end, _) = space
                    .links
                    .iter()
                    .find(|(_, far)| are_veth_pair((ns, device), (&other, far)))?;
                Some((other.clone(), end.clone()))
            })
    }

    fn report_conflict(&mut self, ns: Ns, name: &str, alias: &str) {
        self.plan.conflicts.insert(Conflict {
            ns,
            link: name.to_owned(),
            wanted_as: alias.to_owned(),
        });
    }

    /// Creates, updates or replaces the host's VXLAN device of the eBPF data path.
    fn plan_vxlan(&mut self, name: &str, link: &Link, port: u16) {
        if let Some(observed) = self.observed.host.links.get(name) {
            if !is_ours(observed) {
                self.blocked.insert((Ns::Host, name.to_owned()));
                return self.report_conflict(Ns::Host, name, &link.alias);
            }
            if observed.vxlan_port == Some(port) {
                return self.update_link(Stage::Host, &Ns::Host, name, link, observed);
            }
            self.delete_link(Stage::RemoveBlocking, Ns::Host, name);
        }

        self.created.insert((Ns::Host, name.to_owned()));
        self.push(
            Stage::Host,
            OverlayStep::CreateVxlan {
                socket_in: self.wanted.socket_namespaces.get(name).cloned(),
                name: name.to_owned(),
                port,
                mac: link.mac,
                mtu: link.mtu,
                alias: link.alias.clone(),
            },
        );
        self.finish_new(Stage::Host, &Ns::Host, name, link.mtu, None);
    }

    /// Creates, updates or replaces a sandbox's VXLAN device.
    fn plan_tunnel(&mut self, ns: &Ns, observed: &ObservedNamespace, name: &str, link: &Link, tunnel: Tunnel) {
        let Ns::Sandbox(sandbox) = ns else { return };
        // The device is created in the host's namespace, so the same name there also conflicts.
        let foreign = [(&Ns::Host, &self.observed.host), (ns, observed)]
            .into_iter()
            .find(|(_, space)| space.links.get(name).is_some_and(|device| !is_ours(device)));
        if let Some((foreign_ns, _)) = foreign {
            self.blocked.insert((ns.clone(), name.to_owned()));
            return self.report_conflict(foreign_ns.clone(), name, &link.alias);
        }

        if let Some(observed) = observed.links.get(name) {
            if observed.tunnel == Some(tunnel) {
                return self.update_link(Stage::Sandboxes, ns, name, link, observed);
            }
            self.delete_link(Stage::RemoveBlocking, ns.clone(), name);
        }

        self.created.insert((ns.clone(), name.to_owned()));
        self.push(
            Stage::Host,
            OverlayStep::CreateTunnel {
                socket_in: self.wanted.socket_namespaces.get(name).cloned(),
                sandbox: sandbox.clone(),
                name: name.to_owned(),
                tunnel,
                mac: link.mac,
                mtu: link.mtu,
                alias: link.alias.clone(),
            },
        );
        self.finish_new(Stage::Sandboxes, ns, name, link.mtu, None);
    }

    /// Creates, updates or replaces the veth pair between `name` in `ns` and `peer` in `far`.
    fn plan_veth(&mut self, ns: &Ns, near_space: &ObservedNamespace, name: &str, link: &Link, far: &Ns, peer: &str) {
        let wanted = self.wanted;
        let near_device = (ns.clone(), name.to_owned());
        let far_device = (far.clone(), peer.to_owned());
        let far_space = match namespace_state(self.observed, far) {
            NamespaceState::Readable(space) => space,
            // The namespace is gone or foreign, so any remaining veth to it is unwanted.
            NamespaceState::Gone | NamespaceState::Foreign => {
                self.blocked.insert(near_device);
                return;
            }
            NamespaceState::Unknown => {
                self.unreadable.extend([near_device, far_device]);
                return;
            }
        };

        let wanted_space = match far {
            Ns::Host => Some(&wanted.host),
            Ns::Sandbox(path) => wanted.sandboxes.get(path).map(|sandbox| &sandbox.space),
            Ns::Task(path) => wanted.tasks.get(path),
        };
        let Some(wanted_peer) = wanted_space.and_then(|space| space.links.get(peer)) else {
            return;
        };

        let near_stage = Stage::for_devices_in(ns);
        let far_stage = Stage::for_devices_in(far);
        let observed = near_space.links.get(name);
        let observed_peer = far_space.links.get(peer);
        if observed.is_some_and(|device| !is_ours(device)) {
            self.blocked.extend([near_device, far_device]);
            return self.report_conflict(ns.clone(), name, &link.alias);
        }
        if self.is_handed_over(far, peer) {
            // The task may have renamed, moved or deleted its end, or have taken it down.
            let far_end = far_space.find_interface(peer, wanted_peer);
            if !far_end.is_some_and(|(name, device)| name == peer && device.up) {
                self.unreadable.insert(far_device);
            }
            if let Some(near_end) = observed {
                return self.update_link(near_stage, ns, name, link, near_end);
            }
            self.blocked.insert(near_device);
            return;
        }
        if let (Some(near_end), Some(far_end)) = (observed, observed_peer)
            && are_veth_pair((ns, near_end), (far, far_end))
        {
            self.update_link(near_stage, ns, name, link, near_end);
            return self.update_link(far_stage, far, peer, wanted_peer, far_end);
        }

        if let Some(occupant) = observed_peer
            && !self.evict_if_ours(far, peer, occupant)
        {
            self.blocked.extend([near_device, far_device]);
            return self.report_conflict(far.clone(), peer, &link.alias);
        }

        if observed.is_some() {
            self.delete_link(Stage::RemoveBlocking, ns.clone(), name);
        }
        self.push(
            near_stage,
            OverlayStep::CreateVeth {
                ns: ns.clone(),
                name: name.to_owned(),
                mac: link.mac,
                mtu: link.mtu,
                alias: link.alias.clone(),
                far: far.clone(),
                peer: peer.to_owned(),
                peer_mac: wanted_peer.mac,
            },
        );
        self.created.extend([near_device, far_device]);
        self.finish_new(near_stage, ns, name, link.mtu, None);
        self.finish_new(far_stage, far, peer, link.mtu, Some(&wanted_peer.alias));
    }

    /// Plans the removal of a device that occupies a wanted name. Returns false if it is foreign, and so stays.
    ///
    /// It may be the end of another netd veth, which is misplaced or unwanted. A new end may lack its alias, so
    /// the alias of either end proves ownership.
    fn evict_if_ours(&mut self, ns: &Ns, name: &str, occupant: &ObservedLink) -> bool {
        match self.find_own_peer(ns, occupant) {
            Some((peer_ns, peer)) => self.delete_link(Stage::RemoveBlocking, peer_ns, &peer),
            None if is_ours(occupant) => self.delete_link(Stage::RemoveBlocking, ns.clone(), name),
            None => return false,
        }
        true
    }

    /// Finds the veth peer of `device` among the devices that have netd's alias.
    fn find_own_peer(&self, device_ns: &Ns, device: &ObservedLink) -> Option<(Ns, String)> {
        for (ns, space) in self.readable_namespaces().filter(|(ns, _)| ns != device_ns) {
            for (name, candidate) in &space.links {
                if is_ours(candidate) && are_veth_pair((&ns, candidate), (device_ns, device)) {
                    return Some((ns, name.clone()));
                }
            }
        }
        None
    }

    /// Finishes a new device. It comes up after its settings are written.
    ///
    /// `alias` is for the far side of a veth. Every other device gets its alias from the step that creates it.
    fn finish_new(&mut self, stage: Stage, ns: &Ns, name: &str, mtu: u32, alias: Option<&str>) {
        let wanted = match ns {
            Ns::Task(path) => self.wanted.tasks.get(path).and_then(|task| task.links.get(name)),
            Ns::Host | Ns::Sandbox(_) => None,
        };
        let change = LinkUpdate {
            is_grouped: wanted.is_some_and(|link| link.is_grouped).then_some(true),
            alias: alias.map(str::to_owned),
            // Below that MTU a device has no IPv6, and the kernel would refuse the whole change.
            no_generated_addresses: mtu >= IPV6_MIN_MTU,
            up: true,
            ..LinkUpdate::default()
        };
        self.push(
            stage,
            OverlayStep::ChangeLink {
                ns: ns.clone(),
                name: name.to_owned(),
                change,
            },
        );
    }

    /// Corrects the attributes in which an existing device differs from `link`.
    fn update_link(&mut self, stage: Stage, ns: &Ns, name: &str, link: &Link, observed: &ObservedLink) {
        let change = LinkUpdate {
            mac: (observed.mac != Some(link.mac)).then_some(link.mac),
            mtu: (observed.mtu != link.mtu).then_some(link.mtu),
            alias: (observed.alias.as_ref() != Some(&link.alias)).then(|| link.alias.clone()),
            no_generated_addresses: observed.generates_addresses && link.mtu >= IPV6_MIN_MTU,
            check_senders: observed.trusts_senders,
            is_grouped: (observed.is_grouped != link.is_grouped).then_some(link.is_grouped),
            up: !observed.up,
        };
        if change.mac.is_some() {
            self.mac_changed.insert((ns.clone(), name.to_owned()));
        }
        if change != LinkUpdate::default() {
            self.push(
                stage,
                OverlayStep::ChangeLink {
                    ns: ns.clone(),
                    name: name.to_owned(),
                    change,
                },
            );
        }
    }
}
