//! Plans the creation and removal of devices and namespaces.

use super::{Conflict, EMPTY, Planner, Stage};
use crate::{
    ebpf::IPV6_MIN_MTU,
    names,
    objects::{
        Link, LinkKind, Ns, ObservedLink, ObservedNamespace, ObservedObjects, ObservedSandbox, PeerIn, Tunnel,
        WantedNamespace, WantedObjects,
    },
    step::{LinkUpdate, OverlayStep},
};

/// Whether the device's peer is in `ns`; `None` if not queried.
fn lies(device: &ObservedLink, ns: &Ns) -> Option<bool> {
    match &device.peer_in {
        PeerIn::Unasked => None,
        PeerIn::Known(there) => Some(there == ns),
        PeerIn::Elsewhere => Some(false),
    }
}

/// Whether two devices of different namespaces are the ends of one veth.
fn paired((a_ns, a): (&Ns, &ObservedLink), (b_ns, b): (&Ns, &ObservedLink)) -> bool {
    let both_tasks = matches!((a_ns, b_ns), (Ns::Task(_), Ns::Task(_)));
    if both_tasks || a.peer != Some(b.index) || b.peer != Some(a.index) {
        return false;
    }
    match (lies(a, b_ns), lies(b, a_ns)) {
        (Some(false), _) | (_, Some(false)) => false,
        (Some(true), _) | (_, Some(true)) => true,
        // Both ends of a netd veth have the same alias, but a new end may lack it. The index then identifies host
        // devices only, because sandboxes repeat the same few indices.
        (None, None) => match (&a.alias, &b.alias) {
            (Some(a), Some(b)) => a == b,
            (one, other) => {
                let with_sandbox = [a_ns, b_ns].iter().any(|n| matches!(n, Ns::Sandbox(_)));
                let of_sandbox = [one, other].into_iter().flatten().any(|a| names::is_sandbox(a));
                !with_sandbox && !of_sandbox
            }
        },
    }
}

fn is_ours(device: &ObservedLink) -> bool {
    names::is_ours(device.alias.as_deref())
}

/// Whether any VXLAN device is wanted: two must not ask for one port.
fn tunnels_are_wanted(wanted: &WantedObjects) -> bool {
    !wanted.sandboxes.is_empty()
        || wanted
            .host
            .links
            .values()
            .any(|l| matches!(l.kind, LinkKind::Vxlan { .. }))
}

enum NamespaceState<'a> {
    There(&'a ObservedNamespace),
    Gone,
    Foreign,
    Unknown,
}

/// Devices of a space, and the other ends of those that are near sides.
fn devices<'a>(ns: &'a Ns, space: &'a WantedNamespace) -> impl Iterator<Item = (Ns, String)> + 'a {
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
        Ns::Host => NamespaceState::There(&observed.host),
        Ns::Sandbox(path) => match observed.sandboxes.get(path) {
            Some(ObservedSandbox::Ours(space)) => NamespaceState::There(space),
            Some(ObservedSandbox::Absent) => NamespaceState::There(&EMPTY),
            Some(ObservedSandbox::Foreign) => NamespaceState::Foreign,
            None => NamespaceState::Unknown,
        },
        Ns::Task(path) => match observed.tasks.get(path) {
            Some(Some(space)) => NamespaceState::There(space),
            Some(None) => NamespaceState::Gone,
            None => NamespaceState::Unknown,
        },
    }
}

impl Planner<'_> {
    /// Plans namespaces and devices. Both ends of a veth are planned from its near side.
    pub(super) fn links(&mut self) {
        let (wanted, observed) = (self.wanted, self.observed);
        for (path, sandbox) in &observed.sandboxes {
            if let ObservedSandbox::Ours(space) = sandbox
                && !wanted.sandboxes.contains_key(path)
            {
                let ns = Ns::Sandbox(path.clone());
                // Delete them explicitly: namespace teardown is asynchronous, and keeps their ports and names in use
                // meanwhile. The veth to the host may have no alias yet.
                let goes = |name: &str, l: &ObservedLink| name != "lo" && is_ours(l) || name == names::SANDBOX_END;
                for (name, _) in space.links.iter().filter(|(n, l)| goes(n, l)) {
                    self.condemn(Stage::MakeWay, ns.clone(), name);
                }
                self.push(Stage::Clear, OverlayStep::RemoveSandbox { path: path.clone() });
            }
        }
        for stray in &observed.strays {
            self.push(Stage::MakeWay, OverlayStep::DeleteStray(stray.clone()));
        }
        for (path, sandbox) in &wanted.sandboxes {
            let ns = Ns::Sandbox(path.clone());
            match observed.sandboxes.get(path) {
                Some(ObservedSandbox::Ours(_)) => {}
                Some(ObservedSandbox::Absent) => {
                    let step = OverlayStep::CreateSandbox {
                        path: path.clone(),
                        alias: sandbox.alias.clone(),
                    };
                    self.push(Stage::Host, step);
                }
                Some(ObservedSandbox::Foreign) => {
                    self.conflict(ns.clone(), "", &sandbox.alias);
                    self.dropped.extend(devices(&ns, &sandbox.space));
                }
                None => self.unknown.extend(devices(&ns, &sandbox.space)),
            }
        }
        let sandboxes = wanted
            .sandboxes
            .iter()
            .map(|(path, s)| (Ns::Sandbox(path.clone()), &s.space));
        let mut spaces: Vec<(Ns, &WantedNamespace, &ObservedNamespace)> =
            vec![(Ns::Host, &wanted.host, &observed.host)];
        spaces.extend(
            sandboxes.filter_map(|(ns, space)| match namespace_state(observed, &ns) {
                NamespaceState::There(seen) => Some((ns, space, seen)),
                NamespaceState::Gone | NamespaceState::Foreign | NamespaceState::Unknown => None,
            }),
        );
        for (ns, wanted, seen) in &spaces {
            self.near(ns, wanted, seen);
        }
        // What is left over goes at the end, unless something wanted needs its place.
        for (ns, wanted, seen) in &spaces {
            self.left(ns, wanted, seen);
        }
    }

    /// Plans the devices of a namespace that holds the near sides of veths.
    fn near(&mut self, ns: &Ns, wanted: &WantedNamespace, seen: &ObservedNamespace) {
        for (name, link) in &wanted.links {
            match &link.kind {
                LinkKind::Vxlan { port } => self.vxlan(name, link, *port),
                LinkKind::Tunnel(tunnel) => self.tunnel(ns, seen, name, link, *tunnel),
                LinkKind::Veth { far, peer } => self.veth(ns, seen, (name, link), far, peer),
                LinkKind::Peer { .. } => {}
            }
        }
    }

    /// Plans the removal of netd's unwanted devices.
    fn left(&mut self, ns: &Ns, wanted: &WantedNamespace, seen: &ObservedNamespace) {
        for (name, device) in seen.links.iter().filter(|(n, l)| *n != "lo" && is_ours(l)) {
            if !wanted.links.contains_key(name) || self.is_dropped(ns, name) {
                let in_the_way = device.kind.as_deref() == Some("vxlan") && tunnels_are_wanted(self.wanted);
                let stage = if in_the_way { Stage::MakeWay } else { Stage::Remove };
                self.condemn(stage, ns.clone(), name);
            }
        }
    }

    fn is_dropped(&self, ns: &Ns, name: &str) -> bool {
        self.dropped.contains(&(ns.clone(), name.to_owned()))
    }

    /// Removes a device; a veth's other end goes with it.
    fn condemn(&mut self, stage: Stage, ns: Ns, name: &str) {
        if self.condemned.insert((ns.clone(), name.to_owned())) {
            self.condemned.extend(self.other_end(&ns, name));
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
    fn spaces(&self) -> impl Iterator<Item = (Ns, &ObservedNamespace)> {
        let sandboxes = self.observed.sandboxes.iter().filter_map(|(path, s)| match s {
            ObservedSandbox::Ours(space) => Some((Ns::Sandbox(path.clone()), space)),
            _ => None,
        });
        let tasks = self
            .observed
            .tasks
            .iter()
            .filter_map(|(path, s)| Some((Ns::Task(path.clone()), s.as_ref()?)));
        // For a sandbox's devices, the peer's namespace is known.
        sandboxes
            .chain(std::iter::once((Ns::Host, &self.observed.host)))
            .chain(tasks)
    }

    fn other_end(&self, ns: &Ns, name: &str) -> Option<(Ns, String)> {
        let device = self.observed.space(ns)?.links.get(name)?;
        device.peer?;
        self.spaces()
            .filter(|(other, _)| other != ns)
            .find_map(|(other, space)| {
                let (end, _) = space
                    .links
                    .iter()
                    .find(|(_, far)| paired((ns, device), (&other, far)))?;
                Some((other.clone(), end.clone()))
            })
    }

    fn conflict(&mut self, ns: Ns, name: &str, alias: &str) {
        self.out.conflicts.insert(Conflict {
            ns,
            link: name.to_owned(),
            wanted_as: alias.to_owned(),
        });
    }

    fn vxlan(&mut self, name: &str, link: &Link, port: u16) {
        if let Some(seen) = self.observed.host.links.get(name) {
            if !is_ours(seen) {
                self.dropped.insert((Ns::Host, name.to_owned()));
                return self.conflict(Ns::Host, name, &link.alias);
            }
            if seen.vxlan_port == Some(port) {
                return self.change(Stage::Host, &Ns::Host, name, link, seen);
            }
            self.condemn(Stage::MakeWay, Ns::Host, name);
        }
        self.fresh.insert((Ns::Host, name.to_owned()));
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

    fn tunnel(&mut self, ns: &Ns, seen: &ObservedNamespace, name: &str, link: &Link, tunnel: Tunnel) {
        let Ns::Sandbox(sandbox) = ns else { return };
        // The device is created in the host's namespace, so the same name there also conflicts.
        let theirs = [(&Ns::Host, &self.observed.host), (ns, seen)]
            .into_iter()
            .find(|(_, space)| space.links.get(name).is_some_and(|l| !is_ours(l)));
        if let Some((at, _)) = theirs {
            self.dropped.insert((ns.clone(), name.to_owned()));
            return self.conflict(at.clone(), name, &link.alias);
        }
        if let Some(seen) = seen.links.get(name) {
            if seen.tunnel == Some(tunnel) {
                return self.change(Stage::Sandboxes, ns, name, link, seen);
            }
            self.condemn(Stage::MakeWay, ns.clone(), name);
        }
        self.fresh.insert((ns.clone(), name.to_owned()));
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

    fn veth(&mut self, ns: &Ns, near: &ObservedNamespace, (name, link): (&str, &Link), far: &Ns, peer: &str) {
        let (wanted, observed) = (self.wanted, self.observed);
        let (here, there) = ((ns.clone(), name.to_owned()), (far.clone(), peer.to_owned()));
        let space = match namespace_state(observed, far) {
            NamespaceState::There(space) => space,
            // The namespace is gone or foreign, so any remaining veth to it is unwanted.
            NamespaceState::Gone | NamespaceState::Foreign => {
                self.dropped.insert(here);
                return;
            }
            NamespaceState::Unknown => {
                self.unknown.extend([here, there]);
                return;
            }
        };
        let wanted_space = match far {
            Ns::Host => Some(&wanted.host),
            Ns::Sandbox(path) => wanted.sandboxes.get(path).map(|s| &s.space),
            Ns::Task(path) => wanted.tasks.get(path),
        };
        let Some(wanted_peer) = wanted_space.and_then(|s| s.links.get(peer)) else {
            return;
        };
        let of = |ns: &Ns| match ns {
            Ns::Host => Stage::Host,
            Ns::Sandbox(_) => Stage::Sandboxes,
            Ns::Task(_) => Stage::Tasks,
        };
        let (seen, seen_peer) = (near.links.get(name), space.links.get(peer));
        if seen.is_some_and(|s| !is_ours(s)) {
            self.dropped.extend([here, there]);
            return self.conflict(ns.clone(), name, &link.alias);
        }
        if let (Some(a), Some(b)) = (seen, seen_peer)
            && paired((ns, a), (far, b))
        {
            self.change(of(ns), ns, name, link, a);
            return self.change(of(far), far, peer, wanted_peer, b);
        }
        if let Some(b) = seen_peer {
            // The name may belong to another netd veth, which is misplaced or unwanted and goes with this end. If its
            // peer is not visible, the alias identifies it.
            let owner = self.spaces().filter(|(ns, _)| ns != far).find_map(|(ns, space)| {
                let mut ours = space.links.iter().filter(|(_, l)| is_ours(l));
                let (name, _) = ours.find(|(_, l)| paired((&ns, l), (far, b)))?;
                Some((ns.clone(), name.clone()))
            });
            match owner {
                Some((owner_ns, owner)) => self.condemn(Stage::MakeWay, owner_ns, &owner),
                None if is_ours(b) => self.condemn(Stage::MakeWay, far.clone(), peer),
                None => {
                    self.dropped.extend([here, there]);
                    return self.conflict(far.clone(), peer, &link.alias);
                }
            }
        }
        if seen.is_some() {
            self.condemn(Stage::MakeWay, ns.clone(), name);
        }
        self.push(
            of(ns),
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
        self.fresh.extend([here, there]);
        self.finish_new(of(ns), ns, name, link.mtu, None);
        self.finish_new(of(far), far, peer, link.mtu, Some(&wanted_peer.alias));
    }

    /// Finishes a new device. It comes up after its settings are written.
    fn finish_new(&mut self, stage: Stage, ns: &Ns, name: &str, mtu: u32, alias: Option<&str>) {
        let change = LinkUpdate {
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

    fn change(&mut self, stage: Stage, ns: &Ns, name: &str, link: &Link, seen: &ObservedLink) {
        let change = LinkUpdate {
            mac: (seen.mac != Some(link.mac)).then_some(link.mac),
            mtu: (seen.mtu != link.mtu).then_some(link.mtu),
            alias: (seen.alias.as_ref() != Some(&link.alias)).then(|| link.alias.clone()),
            no_generated_addresses: seen.generates_addresses && link.mtu >= IPV6_MIN_MTU,
            check_senders: seen.trusts_senders,
            up: !seen.up,
        };
        if change.mac.is_some() {
            self.forgetful.insert((ns.clone(), name.to_owned()));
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
