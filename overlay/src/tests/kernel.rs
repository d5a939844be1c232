//! A kernel for tests: as strict as the real one about what must exist before what.

use std::{collections::BTreeMap, path::PathBuf};

use crate::*;

#[derive(Debug, Clone, Default)]
pub(crate) struct Kernel {
    pub(crate) seen: ObservedObjects,
    next: BTreeMap<Ns, u32>,
    /// Both ends of each veth, each way.
    pairs: BTreeMap<(Ns, String), (Ns, String)>,
}

type Outcome = Result<(), String>;

impl Kernel {
    pub(crate) fn new(tasks: &[&str]) -> Self {
        let mut k = Kernel::default();
        k.seen.tasks = tasks
            .iter()
            .map(|t| (PathBuf::from(t), Some(ObservedNamespace::default())))
            .collect();
        k.link(&Ns::Host, "lo", None);
        k.link(&Ns::Host, "up0", None);
        for (key, value) in [
            ("net/ipv6/conf/up0/accept_ra", "1"),
            ("net/ipv4/conf/up0/forwarding", "0"),
            (crate::IPV6_FORWARDING, "0"),
        ] {
            k.seen.host.sysctls.insert(key.into(), value.into());
        }
        k
    }

    fn index(&mut self, ns: &Ns) -> u32 {
        let n = self.next.entry(ns.clone()).or_insert(0);
        *n += 1;
        *n
    }

    /// Adds a device that somebody else made.
    pub(crate) fn link(&mut self, ns: &Ns, name: &str, alias: Option<&str>) {
        let index = self.index(ns);
        let link = ObservedLink {
            index,
            alias: alias.map(str::to_owned),
            mtu: 1500,
            up: true,
            generates_addresses: true,
            ..ObservedLink::default()
        };
        self.space(ns).unwrap().links.insert(name.to_owned(), link);
    }

    pub(crate) fn space(&mut self, ns: &Ns) -> Result<&mut ObservedNamespace, String> {
        match ns {
            Ns::Host => Ok(&mut self.seen.host),
            Ns::Sandbox(path) => match self.seen.sandboxes.get_mut(path) {
                Some(ObservedSandbox::Ours(space)) => Ok(space),
                _ => Err(format!("no namespace {ns}")),
            },
            Ns::Task(path) => self
                .seen
                .tasks
                .get_mut(path)
                .and_then(Option::as_mut)
                .ok_or_else(|| format!("no namespace {ns}")),
        }
    }

    /// Simulates an observation, which reports missing sandboxes as absent.
    pub(crate) fn observe_sandboxes(&mut self, wanted: &WantedObjects) {
        for path in wanted.sandboxes.keys() {
            self.seen
                .sandboxes
                .entry(path.clone())
                .or_insert(ObservedSandbox::Absent);
        }
    }

    /// Unmounts a sandbox that stays alive, which hides its VXLAN device and its veth ends.
    pub(crate) fn lose(&mut self, path: &PathBuf) {
        let Some(ObservedSandbox::Ours(space)) = self.seen.sandboxes.remove(path) else {
            return;
        };
        let ns = Ns::Sandbox(path.clone());
        self.next.remove(&ns);
        for (name, link) in space.links {
            self.pairs.remove(&(ns.clone(), name.clone()));
            if link.tunnel.is_some() {
                self.seen.strays.insert(Stray {
                    nsid: 7,
                    index: 2,
                    name,
                });
            }
        }
        self.pairs.retain(|_, far| far.0 != ns);
    }

    /// The namespace ends: its devices go, and their other ends.
    pub(crate) fn end(&mut self, path: &str) {
        let ns = Ns::Task(PathBuf::from(path));
        let names: Vec<String> = self
            .space(&ns)
            .map(|s| s.links.keys().cloned().collect())
            .unwrap_or_default();
        for name in names {
            let _ = self.remove(&ns, &name);
        }
        self.seen.tasks.insert(PathBuf::from(path), None);
    }

    fn drop_one(space: &mut ObservedNamespace, name: &str) {
        space.links.remove(name);
        space.addresses.retain(|(l, _)| l != name);
        space.neighbours.retain(|(l, _), _| l != name);
        space.routes.retain(|_, r| r.link != name);
        space.fdb.retain(|(l, ..)| l != name);
        space.clsact.remove(name);
        space.classifiers.retain(|p, _| p.link != name);
        for c in space.classifiers.values_mut() {
            if c.is_some_and(|c| c.verdict.device().as_deref() == Some(name)) {
                *c = None;
            }
        }
        space.sysctls.retain(|k, _| device_of_sysctl(k) != Some(name));
    }

    fn remove(&mut self, ns: &Ns, name: &str) -> Outcome {
        if !self.space(ns)?.links.contains_key(name) {
            return Ok(());
        }
        Self::drop_one(self.space(ns)?, name);
        if let Some((far, end)) = self.pairs.remove(&(ns.clone(), name.to_owned())) {
            self.pairs.remove(&(far.clone(), end.clone()));
            if let Ok(space) = self.space(&far) {
                Self::drop_one(space, &end);
            }
        }
        Ok(())
    }

    fn make(&mut self, ns: &Ns, name: &str, link: ObservedLink) -> Outcome {
        if self.space(ns)?.links.contains_key(name) {
            return Err(format!("{name} exists in {ns}"));
        }
        self.space(ns)?.links.insert(name.to_owned(), link);
        Ok(())
    }

    fn tunnels(&self, encrypted: bool) -> impl Iterator<Item = Tunnel> {
        let sandboxes = self.seen.sandboxes.values().filter_map(|s| match s {
            ObservedSandbox::Ours(space) => Some(space),
            _ => None,
        });
        let links = sandboxes.flat_map(|s| &s.links);
        links
            .filter(move |(name, _)| is_encrypted(name) == encrypted)
            .filter_map(|(_, l)| l.tunnel)
    }

    fn on<'a>(&'a mut self, ns: &Ns, link: &str) -> Result<&'a mut ObservedNamespace, String> {
        let space = self.space(ns)?;
        if space.links.contains_key(link) {
            Ok(space)
        } else {
            Err(format!("no device {link} in {ns}"))
        }
    }

    pub(crate) fn apply(&mut self, step: &OverlayStep) -> Outcome {
        match step.clone() {
            OverlayStep::CreateVxlan {
                socket_in,
                name,
                port,
                mac,
                mtu,
                alias,
            } => {
                if self.tunnels(socket_in.is_some()).any(|t| t.port == port) {
                    return Err("a tunnel has the port".into());
                }
                let link = ObservedLink {
                    index: self.index(&Ns::Host),
                    alias: Some(alias),
                    kind: Some("vxlan".into()),
                    vxlan_port: Some(port),
                    mac: Some(mac),
                    mtu,
                    generates_addresses: true,
                    ..ObservedLink::default()
                };
                self.make(&Ns::Host, &name, link)
            }
            OverlayStep::CreateTunnel {
                socket_in,
                sandbox,
                name,
                tunnel,
                mac,
                mtu,
                alias,
            } => {
                if self
                    .tunnels(socket_in.is_some())
                    .any(|t| (t.vni, t.port) == (tunnel.vni, tunnel.port))
                {
                    return Err("exists".into());
                }
                if self.seen.strays.iter().any(|s| s.name == name) {
                    return Err("exists, somewhere".into());
                }
                let host = &self.seen.host.links;
                let mut rivals = host
                    .iter()
                    .filter(|(name, _)| is_encrypted(name) == socket_in.is_some());
                if host.contains_key(&name) || rivals.any(|(_, l)| l.vxlan_port == Some(tunnel.port)) {
                    return Err("name or port is taken".into());
                }
                let ns = Ns::Sandbox(sandbox);
                self.space(&ns)?;
                let link = ObservedLink {
                    index: self.index(&ns),
                    alias: Some(alias),
                    kind: Some("vxlan".into()),
                    tunnel: Some(tunnel),
                    mac: Some(mac),
                    mtu,
                    generates_addresses: true,
                    ..ObservedLink::default()
                };
                self.make(&ns, &name, link)
            }
            OverlayStep::DeleteStray(stray) => {
                self.seen.strays.remove(&stray);
                Ok(())
            }
            OverlayStep::CreateSandbox { path, alias } => {
                if !matches!(self.seen.sandboxes.get(&path), None | Some(ObservedSandbox::Absent)) {
                    return Err("something is there".into());
                }
                let ns = Ns::Sandbox(path.clone());
                self.seen
                    .sandboxes
                    .insert(path, ObservedSandbox::Ours(ObservedNamespace::default()));
                self.link(&ns, "lo", Some(&alias));
                Ok(())
            }
            OverlayStep::RemoveSandbox { path } => {
                let ns = Ns::Sandbox(path.clone());
                let left: Vec<String> = self.space(&ns)?.links.keys().cloned().collect();
                if left != ["lo"] {
                    return Err(format!("{left:?} would go a moment later"));
                }
                self.next.remove(&ns);
                self.seen.sandboxes.remove(&path);
                Ok(())
            }
            OverlayStep::CreateVeth {
                ns,
                name,
                mac,
                mtu,
                alias,
                far,
                peer,
                peer_mac,
            } => {
                self.space(&far)?;
                let (a, b) = (self.index(&ns), self.index(&far));
                // In a sandbox the observer finds out where the other end lies.
                let known = |at: &Ns, of: &Ns| match at {
                    Ns::Sandbox(_) => PeerIn::Known(of.clone()),
                    _ => PeerIn::Unasked,
                };
                let near = ObservedLink {
                    index: a,
                    alias: Some(alias),
                    kind: Some("veth".into()),
                    peer: Some(b),
                    peer_in: known(&ns, &far),
                    mac: Some(mac),
                    mtu,
                    generates_addresses: true,
                    ..ObservedLink::default()
                };
                let there = ObservedLink {
                    index: b,
                    alias: None,
                    peer: Some(a),
                    peer_in: known(&far, &ns),
                    mac: Some(peer_mac),
                    ..near.clone()
                };
                self.make(&far, &peer, there)?;
                self.make(&ns, &name, near)?;
                let ends = ((ns, name), (far, peer));
                self.pairs.insert(ends.1.clone(), ends.0.clone());
                self.pairs.insert(ends.0, ends.1);
                Ok(())
            }
            OverlayStep::ChangeLink { ns, name, change } => {
                let space = self.on(&ns, &name)?;
                if change.mac.is_some() {
                    space.neighbours.retain(|(l, _), _| *l != name);
                }
                let link = space.links.get_mut(&name).unwrap();
                link.mac = change.mac.or(link.mac);
                link.mtu = change.mtu.unwrap_or(link.mtu);
                link.alias = change.alias.or(link.alias.take());
                link.up |= change.up;
                link.is_grouped = change.is_grouped.unwrap_or(link.is_grouped);
                link.generates_addresses &= !change.no_generated_addresses;
                Ok(())
            }
            OverlayStep::DeleteLink { ns, name } => self.remove(&ns, &name),
            OverlayStep::SetSysctl { ns, key, value } => {
                let device = step.link().map(str::to_owned);
                let space = self.space(&ns)?;
                if let Some(d) = device.filter(|d| !space.links.contains_key(d)) {
                    return Err(format!("no {d} for {key}"));
                }
                space.sysctls.insert(key, value);
                Ok(())
            }
            OverlayStep::AddAddress { ns, link, net } => {
                self.on(&ns, &link)?.addresses.insert((link, net));
                Ok(())
            }
            OverlayStep::DeleteAddress { ns, link, net } => {
                self.on(&ns, &link)?.addresses.remove(&(link, net));
                Ok(())
            }
            OverlayStep::SetNeighbour { ns, link, address, mac } => {
                let space = self.on(&ns, &link)?;
                if !space.links[&link].up {
                    return Err(format!("neighbour on {link}, which is down"));
                }
                space.neighbours.insert((link, address), mac);
                Ok(())
            }
            OverlayStep::DeleteNeighbour { ns, link, address } => {
                self.on(&ns, &link)?.neighbours.remove(&(link, address));
                Ok(())
            }
            OverlayStep::SetFdb { ns, link, mac, to } => {
                let space = self.on(&ns, &link)?;
                // vxlan_fdb_replace() of drivers/net/vxlan changes the first destination and leaves the others.
                let first = space.fdb.iter().find(|(l, m, _)| (l, m) == (&link, &mac)).cloned();
                first.map(|f| space.fdb.remove(&f));
                space.fdb.insert((link, mac, to));
                Ok(())
            }
            OverlayStep::DeleteFdb { ns, link, mac, to } => {
                self.on(&ns, &link)?.fdb.remove(&(link, mac, to));
                Ok(())
            }
            OverlayStep::AddClsact { ns, link } => {
                self.on(&ns, &link)?.clsact.insert(link);
                Ok(())
            }
            OverlayStep::AddClassifier { ns, link, classifier } => {
                let space = self.on(&ns, &link)?;
                if !space.clsact.contains(&link) {
                    return Err(format!("no hooks at {link}"));
                }
                if let Some(device) = classifier.verdict.device()
                    && !space.links.contains_key(&device)
                {
                    return Err(format!("{classifier}: no such device"));
                }
                let same = space.classifiers.iter().find_map(|(p, c)| {
                    let c = c.filter(|c| p.link == link && c.on == classifier.on)?;
                    (p.hook == classifier.hook && p.priority == classifier.priority).then_some(c.verdict)
                });
                match same {
                    Some(verdict) if verdict == classifier.verdict => return Ok(()),
                    Some(_) => return Err(format!("{classifier} exists, and does something else")),
                    None => {}
                }
                let position = FilterPosition {
                    link,
                    hook: classifier.hook,
                    priority: classifier.priority,
                    handle: match classifier.on {
                        crate::Match::Program { .. } => crate::PROGRAM_HANDLE,
                        _ => 1 + space.classifiers.keys().map(|p| p.handle).max().unwrap_or(0),
                    },
                };
                space.classifiers.insert(position, Some(classifier));
                Ok(())
            }
            OverlayStep::DeleteClassifier { ns, position } => {
                self.on(&ns, &position.link)?.classifiers.remove(&position);
                Ok(())
            }
            OverlayStep::AddRoute {
                ns,
                key,
                route,
                replace,
            } => {
                let space = self.on(&ns, &route.link)?;
                if !space.links[&route.link].up {
                    return Err(format!("route on {}, which is down", route.link));
                }
                // The host has the addresses of its NIC.
                let source_is_ours = ns == Ns::Host
                    || route
                        .source
                        .is_none_or(|s| space.addresses.iter().any(|(_, n)| n.addr() == s));
                if !source_is_ours {
                    return Err(format!("route from {:?}, which is nobody's", route.source));
                }
                if !replace && space.routes.contains_key(&key) {
                    return Err(format!("route to {} exists", key.to));
                }
                space.routes.insert(key, route);
                Ok(())
            }
            OverlayStep::DeleteRoute { ns, key, .. } => {
                self.space(&ns)?.routes.remove(&key);
                Ok(())
            }
            OverlayStep::AddRule { ns, rule } => {
                if !self.space(&ns)?.rules.insert(rule) {
                    return Err("rule exists".into());
                }
                Ok(())
            }
            OverlayStep::DeleteRule { ns, rule } => {
                self.space(&ns)?.rules.remove(&rule);
                Ok(())
            }
            OverlayStep::SetFilter(filter) => {
                self.seen.filter = Some(filter);
                self.seen.filter_present = true;
                Ok(())
            }
            OverlayStep::RemoveFilter => {
                self.seen.filter = None;
                self.seen.filter_present = false;
                Ok(())
            }
        }
    }

    /// Carries out a whole plan; the first step that the kernel would refuse is the error.
    pub(crate) fn run(&mut self, plan: &OverlayPlan) -> Outcome {
        plan.steps
            .iter()
            .try_for_each(|s| self.apply(s).map_err(|e| format!("{s}: {e}")))
    }
}

/// Such devices have their sockets in another namespace, and so their own ports.
fn is_encrypted(device: &str) -> bool {
    crate::TunnelKind::of_device(device) == Some(crate::TunnelKind::Encrypted)
}
