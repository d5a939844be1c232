//! Executes an overlay plan. Consecutive steps of one namespace go out as one netlink chain, from one thread.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    os::fd::{AsFd, AsRawFd as _, OwnedFd},
    path::Path,
};

use ebpf_abi::underlay::ENCRYPTED_IFINDEX;
use nix::errno::Errno;
use overlay::{LinkUpdate, Ns, OverlayPlan, OverlayStep, Route, RouteKey, RouteKind, Rule, Stray};

use super::{Report, StepError, carrier, sandbox};
use crate::{
    firewall::ebpf_table,
    netlink::{Refusal, Request},
    netns::{self, Netns},
    rtnl::{
        self, Address, Fdb, Neighbour, PROTOCOL, Rtnl,
        request::{self, LinkChange, LinkRef, VethEnd},
        tc,
    },
    sysctl,
};

/// Executes a plan, treating the calling thread's namespace as the host's. A failure skips only dependent steps. Waits
/// until the devices that it brought up can send.
pub fn apply(plan: &OverlayPlan) -> Report {
    let mut report = Report::default();
    let mut broken = Broken::default();
    for group in plan.steps.chunk_by(|a, b| a.ns() == b.ns()) {
        let Some(ns) = group.first().map(OverlayStep::ns) else {
            continue;
        };
        let outcome = match ns {
            Ns::Host => in_namespace(group, &mut broken),
            Ns::Sandbox(path) | Ns::Task(path) => in_other(path, group, &mut broken),
        };
        for (step, result) in group.iter().zip(outcome) {
            match result {
                Ok(()) => report.done += 1,
                Err(e) => report.failed.push((step.clone(), e)),
            }
        }
    }
    carrier::wait(plan);
    report
}

type StepOutcome = Vec<Result<(), StepError>>;

fn in_other(path: &Path, group: &[OverlayStep], broken: &mut Broken) -> StepOutcome {
    let netns = Netns::open(path);
    let outcome = netns.and_then(|netns| netns::run_in(&netns, || in_namespace(group, broken)));
    match outcome {
        Ok(outcome) => outcome,
        // The namespace has vanished, as the next observation will show. One step reports the error; the others refer
        // to it.
        Err(e) => {
            let mut first = Some(e);
            let each = |_| {
                Err(first
                    .take()
                    .map_or_else(|| StepError::Skipped(path.display().to_string()), StepError::Netns))
            };
            group.iter().map(each).collect()
        }
    }
}

fn in_namespace(group: &[OverlayStep], broken: &mut Broken) -> StepOutcome {
    match Rtnl::open() {
        Ok(rtnl) => {
            let mut hand = NamespaceWorker {
                rtnl,
                indices: None,
                programs: BTreeMap::new(),
                pending: Vec::new(),
                requests: Vec::new(),
                results: Vec::new(),
            };
            hand.results.resize_with(group.len(), || None);
            let mut at = 0;
            for run in group.chunk_by(|a, b| is_removal(a) == is_removal(b)) {
                if run.len() > 1 && run.iter().all(is_removal) {
                    hand.flush(group, broken);
                    hand.delete_links(at, run, broken);
                } else {
                    run.iter()
                        .enumerate()
                        .for_each(|(i, step)| hand.step(at + i, step, group, broken));
                }
                at += run.len();
            }
            hand.flush(group, broken);
            // Every step should have a result by now.
            let forgotten = || Err(StepError::Skipped("an earlier step".to_owned()));
            hand.results.into_iter().map(|r| r.unwrap_or_else(forgotten)).collect()
        }
        Err(e) => {
            let mut first = Some(e);
            let each = |_| {
                Err(first
                    .take()
                    .map_or_else(|| StepError::Skipped("an rtnetlink socket".to_owned()), StepError::Rtnl))
            };
            group.iter().map(each).collect()
        }
    }
}

fn is_removal(step: &OverlayStep) -> bool {
    matches!(step, OverlayStep::DeleteLink { .. })
}

/// Namespaces and devices that could not be created or brought up. Dependent steps are skipped.
#[derive(Default)]
struct Broken {
    devices: BTreeSet<(Ns, String)>,
    sandboxes: BTreeSet<Ns>,
}

impl Broken {
    fn note(&mut self, step: &OverlayStep) {
        match step {
            OverlayStep::CreateSandbox { path, .. } => {
                self.sandboxes.insert(Ns::Sandbox(path.clone()));
            }
            OverlayStep::CreateVxlan { name, .. } => {
                self.devices.insert((Ns::Host, name.clone()));
            }
            OverlayStep::CreateTunnel { sandbox, name, .. } => {
                self.devices.insert((Ns::Sandbox(sandbox.clone()), name.clone()));
            }
            OverlayStep::CreateVeth {
                ns, name, far, peer, ..
            } => {
                self.devices.insert((ns.clone(), name.clone()));
                self.devices.insert((far.clone(), peer.clone()));
            }
            OverlayStep::ChangeLink { ns, name, .. } => {
                self.devices.insert((ns.clone(), name.clone()));
            }
            // Without its filters a device would let in everybody.
            OverlayStep::AddClsact { ns, link } | OverlayStep::AddClassifier { ns, link, .. } => {
                self.devices.insert((ns.clone(), link.clone()));
            }
            _ => {}
        }
    }

    fn blocks(&self, step: &OverlayStep) -> Option<String> {
        if is_removal(step) {
            return None;
        }
        let target = match step {
            OverlayStep::CreateTunnel { sandbox, .. } => Some(Ns::Sandbox(sandbox.clone())),
            OverlayStep::CreateVeth { far, .. } => Some(far.clone()),
            _ => None,
        };
        let sandbox = [target.as_ref(), Some(step.ns())]
            .into_iter()
            .flatten()
            .find(|ns| self.sandboxes.contains(*ns));
        if let Some(ns) = sandbox {
            return Some(ns.to_string());
        }
        let key = (step.ns().clone(), step.link()?.to_owned());
        self.devices.contains(&key).then_some(key.1)
    }
}

/// Works on the steps of one namespace.
struct NamespaceWorker {
    rtnl: Rtnl,
    /// Cache of ifindex by name. Creating a device resets it to `None`.
    indices: Option<BTreeMap<String, u32>>,
    /// Open programs by id.
    programs: BTreeMap<u32, OwnedFd>,
    /// Steps whose requests wait to be sent: index, and number of requests.
    pending: Vec<(usize, usize)>,
    requests: Vec<Request>,
    results: Vec<Option<Result<(), StepError>>>,
}

impl NamespaceWorker {
    fn settle(&mut self, i: usize, step: &OverlayStep, result: Result<(), StepError>, broken: &mut Broken) {
        if result.is_err() {
            broken.note(step);
        }
        if let Some(position) = self.results.get_mut(i) {
            *position = Some(result);
        }
    }

    fn step(&mut self, i: usize, step: &OverlayStep, group: &[OverlayStep], broken: &mut Broken) {
        if !self.waits(step) {
            // Later steps depend on this result.
            self.flush(group, broken);
        }
        if let Some(link) = broken.blocks(step) {
            return self.settle(i, step, Err(StepError::Skipped(link)), broken);
        }
        let result = match step {
            OverlayStep::SetSysctl { key, value, .. } => sysctl::set(key, value).map(|_| None).map_err(StepError::from),
            OverlayStep::SetFilter(filter) => ebpf_table::set(filter).map(|_| None).map_err(StepError::from),
            OverlayStep::RemoveFilter => ebpf_table::remove().map(|_| None).map_err(StepError::from),
            OverlayStep::CreateVeth {
                far: Ns::Sandbox(path) | Ns::Task(path),
                ..
            } => self.with_far(step, path, create_veth).map(|()| None),
            OverlayStep::CreateVxlan {
                socket_in: Some(origin),
                ..
            }
            | OverlayStep::CreateTunnel {
                socket_in: Some(origin),
                ..
            } => self.create_from(origin, step).map(|()| None),
            OverlayStep::CreateTunnel { sandbox, .. } => self.with_far(step, sandbox, create_tunnel).map(|()| None),
            OverlayStep::CreateSandbox { path, alias } => sandbox::create(path, alias).map(|()| None),
            OverlayStep::RemoveSandbox { path } => netns::remove(path).map(|()| None).map_err(StepError::from),
            _ => self.requests(step).map(Some),
        };
        match result {
            Ok(None) => self.settle(i, step, Ok(()), broken),
            Ok(Some(requests)) => {
                self.pending.push((i, requests.len()));
                self.requests.extend(requests);
            }
            Err(e) => self.settle(i, step, Err(e), broken),
        }
    }

    /// Sends requests that refer to another namespace immediately, while its descriptor is open.
    fn with_far(
        &mut self,
        step: &OverlayStep,
        path: &Path,
        requests: fn(&OverlayStep, &Netns) -> Vec<Request>,
    ) -> Result<(), StepError> {
        let netns = Netns::open(path)?;
        let results = self.rtnl.execute(&requests(step, &netns))?;
        self.indices = None;
        verdict(step, results)
    }

    /// Creates a VXLAN device in `origin`, where its socket stays, and moves it to its place.
    fn create_from(&mut self, origin: &Path, step: &OverlayStep) -> Result<(), StepError> {
        let mut rtnl = Netns::open(origin)?.rtnl()?;
        if !sandbox::is_marked(&mut rtnl, overlay::names::WIREGUARD_ALIAS)? {
            return Err(StepError::Skipped(origin.display().to_string()));
        }
        let results = match step {
            OverlayStep::CreateTunnel { sandbox, .. } => rtnl.execute(&create_tunnel(step, &Netns::open(sandbox)?))?,
            _ => rtnl.execute(&create_encrypted_vxlan(step, &Netns::current()?))?,
        };
        self.indices = None;
        verdict(step, results)
    }

    /// Whether a step may be queued behind those that wait.
    fn waits(&self, step: &OverlayStep) -> bool {
        !matches!(
            step,
            OverlayStep::SetSysctl { .. }
                | OverlayStep::SetFilter(_)
                | OverlayStep::RemoveFilter
                | OverlayStep::CreateVeth { .. }
                | OverlayStep::CreateVxlan { socket_in: Some(_), .. }
                | OverlayStep::CreateTunnel { .. }
                | OverlayStep::CreateSandbox { .. }
                | OverlayStep::RemoveSandbox { .. }
        )
    }

    fn flush(&mut self, group: &[OverlayStep], broken: &mut Broken) {
        if self.requests.is_empty() {
            return;
        }
        let requests = std::mem::take(&mut self.requests);
        let pending = std::mem::take(&mut self.pending);
        match self.rtnl.execute(&requests) {
            Ok(results) => {
                let mut results = results.into_iter();
                for (i, n) in pending {
                    let Some(step) = group.get(i) else { continue };
                    let of_step: Vec<_> = results.by_ref().take(n).collect();
                    self.settle(i, step, verdict(step, of_step), broken);
                }
            }
            // Without replies the outcome is unknown until the next observation.
            Err(e) => {
                let mut first = Some(StepError::from(e));
                for (i, _) in pending {
                    let Some(step) = group.get(i) else { continue };
                    let error = first
                        .take()
                        .unwrap_or_else(|| StepError::Skipped("an answer of the kernel".to_owned()));
                    self.settle(i, step, Err(error), broken);
                }
            }
        }
    }

    /// Removes devices in groups.
    fn delete_links(&mut self, at: usize, run: &[OverlayStep], broken: &mut Broken) {
        for (chunk, from) in run
            .chunks(request::DELETE_AT_ONCE)
            .zip((at..).step_by(request::DELETE_AT_ONCE))
        {
            let mut there = Vec::new();
            for (i, step) in (from..).zip(chunk) {
                match self.index(step.link().unwrap_or_default()) {
                    Ok(index) => there.push((i, step, index)),
                    Err(StepError::NoLink(_)) => self.settle(i, step, Ok(()), broken),
                    Err(e) => self.settle(i, step, Err(e), broken),
                }
            }
            let indices: Vec<u32> = there.iter().map(|(_, _, index)| *index).collect();
            if indices.is_empty() {
                continue;
            }
            // The last result is the group's deletion, and applies to every step.
            let mut results = self
                .rtnl
                .execute(&request::delete_links(&indices))
                .map_err(|e| e.to_string());
            let removal = results.as_mut().ok().and_then(Vec::pop).unwrap_or(Ok(()));
            for (n, (i, step, _)) in there.into_iter().enumerate() {
                let result = match &results {
                    Ok(each) => verdict(
                        step,
                        each.get(n).cloned().into_iter().chain([removal.clone()]).collect(),
                    ),
                    Err(e) => Err(StepError::Skipped(e.clone())),
                };
                self.settle(i, step, result, broken);
            }
            self.indices = None;
        }
    }

    fn index(&mut self, name: &str) -> Result<u32, StepError> {
        if self.indices.is_none() {
            self.indices = Some(self.rtnl.links()?.into_iter().map(|l| (l.name, l.index)).collect());
        }
        let found = self.indices.as_ref().and_then(|m| m.get(name)).copied();
        found.ok_or_else(|| StepError::NoLink(name.to_owned()))
    }

    /// A descriptor of the program that stays open until the requests have been sent.
    fn program(&mut self, id: u32) -> Result<u32, StepError> {
        let fd = match self.programs.entry(id) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(free) => free.insert(crate::bpf::ipvs_flows::program_by_id(id).map_err(StepError::Program)?),
        };
        Ok(fd.as_raw_fd().cast_unsigned())
    }

    fn requests(&mut self, step: &OverlayStep) -> Result<Vec<Request>, StepError> {
        Ok(match step {
            OverlayStep::CreateVxlan {
                name,
                port,
                mac,
                mtu,
                alias,
                ..
            } => {
                self.indices = None;
                vec![
                    request::create_external_vxlan(name, *port, *mac, *mtu),
                    mark(name, alias),
                ]
            }
            OverlayStep::ChangeLink { name, change, .. } => changes(name, change),
            OverlayStep::DeleteLink { name, .. } => vec![request::delete_link(&LinkRef::Name(name))],
            OverlayStep::AddAddress { link, net, .. } | OverlayStep::DeleteAddress { link, net, .. } => {
                let address = Address {
                    index: self.index(link)?,
                    net: *net,
                    no_prefix_route: true,
                    tentative: false,
                };
                vec![if matches!(step, OverlayStep::AddAddress { .. }) {
                    request::add_address(&address)
                } else {
                    request::delete_address(&address)
                }]
            }
            OverlayStep::SetNeighbour { link, address, mac, .. } => {
                let n = Neighbour {
                    index: self.index(link)?,
                    address: *address,
                    mac: *mac,
                    permanent: true,
                    protocol: PROTOCOL,
                };
                vec![request::set_neighbour(&n)]
            }
            OverlayStep::DeleteNeighbour { link, address, .. } => {
                let n = Neighbour {
                    index: self.index(link)?,
                    address: *address,
                    mac: model::Mac([0; 6]),
                    permanent: true,
                    protocol: PROTOCOL,
                };
                vec![request::delete_neighbour(&n)]
            }
            OverlayStep::AddRoute {
                key, route, replace, ..
            } => {
                let route = self.route(key, route)?;
                vec![if *replace {
                    request::replace_route(&route)
                } else {
                    request::add_route(&route)
                }]
            }
            OverlayStep::DeleteRoute { key, route, .. } => vec![request::delete_route(&self.route(key, route)?)],
            OverlayStep::AddRule { rule, .. } => vec![request::add_rule(&to_rule(rule))],
            OverlayStep::DeleteRule { rule, .. } => vec![request::delete_rule(&to_rule(rule))],
            OverlayStep::SetFdb { link, mac, to, .. } => vec![request::set_fdb(&self.fdb(link, *mac, *to)?)],
            OverlayStep::DeleteFdb { link, mac, to, .. } => vec![request::delete_fdb(&self.fdb(link, *mac, *to)?)],
            OverlayStep::AddClsact { link, .. } => vec![tc::add_clsact(self.index(link)?)],
            OverlayStep::AddClassifier { link, classifier, .. } => {
                let by = match classifier.on {
                    overlay::Match::Program { id, .. } => self.program(id)?,
                    _ => classifier.verdict.device().map_or(Ok(0), |d| self.index(&d))?,
                };
                vec![tc::add(self.index(link)?, classifier, by)]
            }
            OverlayStep::DeleteClassifier { position, .. } => {
                let index = self.index(&position.link)?;
                vec![tc::delete(index, position.hook, position.priority, position.handle)]
            }
            OverlayStep::DeleteStray(Stray { nsid, index, .. }) => vec![request::delete_link_of(*nsid, *index)],
            OverlayStep::CreateVeth { .. }
            | OverlayStep::CreateTunnel { .. }
            | OverlayStep::CreateSandbox { .. }
            | OverlayStep::RemoveSandbox { .. }
            | OverlayStep::SetSysctl { .. }
            | OverlayStep::SetFilter(_)
            | OverlayStep::RemoveFilter => Vec::new(),
        })
    }

    fn fdb(&mut self, link: &str, mac: model::Mac, to: std::net::IpAddr) -> Result<Fdb, StepError> {
        let index = self.index(link)?;
        Ok(Fdb { index, mac, to })
    }

    fn route(&mut self, key: &RouteKey, route: &Route) -> Result<rtnl::Route, StepError> {
        let kind = match route.kind {
            RouteKind::Unicast => rtnl::RouteKind::Unicast,
            RouteKind::Local => rtnl::RouteKind::Local,
            RouteKind::Unreachable => rtnl::RouteKind::Unreachable,
        };
        Ok(rtnl::Route {
            kind,
            table: key.table,
            to: key.to,
            via: route.via,
            index: self.index(&route.link)?,
            source: route.source,
            onlink: route.via.is_some(),
            protocol: PROTOCOL,
            metric: if route.fallback {
                overlay::names::FALLBACK_METRIC
            } else {
                0
            },
            mtu: None,
        })
    }
}

fn to_rule(rule: &Rule) -> rtnl::PolicyRule {
    rtnl::PolicyRule {
        from: rule.from,
        mark: rule.mark.map_or((0, 0), |m| (m.value, m.mask)),
        own: rule.own,
        table: rule.table,
        priority: rule.priority,
        protocol: PROTOCOL,
    }
}

/// The kernel ignores an alias when it creates a device. This request follows in the same system call, so a kill cannot
/// leave the device unmarked.
fn mark(name: &str, alias: &str) -> Request {
    request::change_link(
        &LinkRef::Name(name),
        &LinkChange {
            alias: Some(alias),
            ..LinkChange::default()
        },
    )
}

fn create_veth(step: &OverlayStep, netns: &Netns) -> Vec<Request> {
    let OverlayStep::CreateVeth {
        name,
        mac,
        mtu,
        alias,
        peer,
        peer_mac,
        ..
    } = step
    else {
        return Vec::new();
    };
    let near = VethEnd {
        name,
        mac: Some(*mac),
        mtu: Some(*mtu),
        netns: None,
    };
    let far = VethEnd {
        name: peer,
        mac: Some(*peer_mac),
        mtu: Some(*mtu),
        netns: Some(netns.as_fd()),
    };
    vec![request::create_veth(&near, &far), mark(name, alias)]
}

/// Creates the device in the underlay's namespace and moves it, in one chain that a kill cannot split. A reserved
/// ifindex keeps the later requests from hitting a foreign device if creation fails.
fn create_tunnel(step: &OverlayStep, netns: &Netns) -> Vec<Request> {
    /// Base ifindex, far above those that the kernel assigns: ASCII "N", with the VNI in the low bits.
    const INDEX: u32 = 0x4e00_0000;
    let OverlayStep::CreateTunnel {
        socket_in,
        name,
        tunnel,
        mac,
        mtu,
        alias,
        ..
    } = step
    else {
        return Vec::new();
    };
    let base = if socket_in.is_some() { ENCRYPTED_IFINDEX } else { INDEX };
    let index = base | tunnel.vni.get();
    let change = LinkChange {
        mtu: Some(*mtu),
        alias: Some(alias),
        ..LinkChange::default()
    };
    vec![
        request::create_vxlan_at(index, name, tunnel.vni.get(), tunnel.port, tunnel.local, *mac),
        request::change_link(&LinkRef::Index(index), &change),
        request::move_link(&LinkRef::Index(index), netns.as_fd()),
    ]
}

/// A device keeps its ifindex when it moves, and the programs know this one by it.
fn create_encrypted_vxlan(step: &OverlayStep, host: &Netns) -> Vec<Request> {
    let OverlayStep::CreateVxlan {
        name,
        port,
        mac,
        mtu,
        alias,
        ..
    } = step
    else {
        return Vec::new();
    };
    vec![
        request::at_index(
            ENCRYPTED_IFINDEX,
            request::create_external_vxlan(name, *port, *mac, *mtu),
        ),
        mark(name, alias),
        request::move_link(&LinkRef::Index(ENCRYPTED_IFINDEX), host.as_fd()),
    ]
}

/// Bringing the device up is a separate request, because the rest must be right first. The kernel applies attributes in
/// its own order and stops at the first error.
fn changes(name: &str, change: &LinkUpdate) -> Vec<Request> {
    let which = LinkRef::Name(name);
    let rest = LinkChange {
        mtu: change.mtu,
        mac: change.mac,
        alias: change.alias.as_deref(),
        generates_addresses: change.no_generated_addresses.then_some(false),
        ..LinkChange::default()
    };
    let up = LinkChange {
        up: Some(true),
        ..LinkChange::default()
    };
    let all = [(rest != LinkChange::default(), rest), (change.up, up)];
    all.iter()
        .filter(|(due, _)| *due)
        .map(|(_, c)| request::change_link(&which, c))
        .collect()
}

/// Combines the results of a step's requests. Deleting a missing object, or adding an existing rule or filter, counts
/// as success.
fn verdict(step: &OverlayStep, results: Vec<Result<(), Refusal>>) -> Result<(), StepError> {
    let removal = matches!(
        step,
        OverlayStep::DeleteLink { .. }
            | OverlayStep::DeleteAddress { .. }
            | OverlayStep::DeleteNeighbour { .. }
            | OverlayStep::DeleteFdb { .. }
            | OverlayStep::DeleteClassifier { .. }
            | OverlayStep::DeleteStray(_)
            | OverlayStep::DeleteRoute { .. }
            | OverlayStep::DeleteRule { .. }
    );
    let repeatable = matches!(
        step,
        OverlayStep::AddRule { .. } | OverlayStep::AddClsact { .. } | OverlayStep::AddClassifier { .. }
    );
    for refusal in results.into_iter().filter_map(Result::err) {
        let harmless = removal && refusal.is_absent() || repeatable && refusal.errno == Errno::EEXIST;
        if !harmless {
            return Err(StepError::Refused(refusal));
        }
    }
    Ok(())
}
