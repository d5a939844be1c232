//! Plans the move of one service.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name, NodeId, PortRange, PortSpec, PublishMode, ServiceSpec, bypass::Bypass, row::Datapath, spec::PortList,
};
use serde_json::Value;

use super::inputs::{Inputs, hostname};
use crate::commands::import::{
    source::{Original, add_constraint, text},
    step::Step,
};

/// Label of a copy: the original's id and a hash of its specification, then [`STANDBY`] while it must run no task.
pub(crate) const ORIGIN: &str = "netd.import.origin";
const STANDBY: &str = ":standby";

pub(super) struct Move<'a> {
    pub(super) original: &'a Original,
    pub(super) name: Name,
    /// The copy may start only after the original has stopped.
    pub(super) stop_first: bool,
    /// The nodes that the copy must stay on; empty: any.
    pub(super) homes: BTreeSet<NodeId>,
    /// The node with each slot's data, if the slots could be mixed up.
    slots: BTreeMap<u32, NodeId>,
    pub(super) notes: Vec<String>,
    /// The copy in Swarm's JSON, with trial ports.
    body: Value,
    origin: String,
    /// The ports after the hand-over.
    ports: Vec<PortSpec>,
    /// Those of them that Swarm still holds.
    held_ports: Vec<PortSpec>,
    /// The same for ranges, which get no trial ports.
    held_ranges: Vec<PortRange>,
    existing: Option<&'a ServiceSpec>,
}

impl<'a> Move<'a> {
    /// Returns `None` if the service has moved, and its user has deployed it anew since.
    pub(super) fn new(inputs: Inputs<'a>, original: &'a Original) -> Result<Option<Move<'a>>, String> {
        let body = portable_spec(inputs, original);
        let (name, spec, mut notes) = netd_swarm::service::translate(&body).map_err(|error| error.message)?;
        if spec
            .run()
            .mounts
            .iter()
            .any(|mount| mount.source.ends_with("/docker.sock"))
        {
            notes.push("it mounts Docker's socket, so its nodes need netd-docker-api".to_owned());
        }
        let existing = inputs
            .cluster
            .services
            .iter()
            .find(|own| own.name == name)
            .map(|own| &own.service.spec);
        if existing.is_some_and(|own| {
            !own.labels
                .get(ORIGIN)
                .is_some_and(|origin| origin.starts_with(&original.id))
        }) {
            return match original.is_stopped {
                true => Ok(None),
                false => Err(format!(
                    "a service of this name exists here and is no copy; try: netctl service inspect {name}"
                )),
            };
        }
        if existing
            .into_iter()
            .chain([&spec])
            .all(|spec| spec.traffic.allow_from.is_empty())
        {
            notes.extend(firewall_notes(inputs, original, &spec));
        }
        let mut planned = Move {
            original,
            name,
            stop_first: false,
            homes: BTreeSet::new(),
            slots: BTreeMap::new(),
            notes,
            body,
            origin: String::new(),
            ports: spec.publish,
            held_ports: Vec::new(),
            held_ranges: Vec::new(),
            existing,
        };
        planned.choose_order(inputs);
        planned.pin(inputs)?;
        planned.origin = format!(
            "{}:{}",
            original.id,
            netd_swarm::derived_id(&[&planned.body.to_string()])
        );
        if inputs.shares_hosts() {
            planned.use_trial_ports(spec.fields.port_ranges);
        }
        Ok(Some(planned))
    }

    fn choose_order(&mut self, Inputs { swarm, choices, .. }: Inputs) {
        let original = self.original;
        let written = original.data_mounts().find(|mount| mount["ReadOnly"] != true);
        let on_host = swarm
            .networks
            .iter()
            .any(|network| network["Name"] == "host" && original.is_on(&network["Id"]));
        let reason = match written {
            _ if original.is_job => return self.notes.push("this job runs again when it is imported".to_owned()),
            _ if original.is_among(&choices.stop_first) => "has --stop-first".to_owned(),
            _ if original.is_among(&choices.run_both) => return,
            Some(mount) => format!("writes to {}", text(&mount["Source"])),
            None if on_host => "uses the host's network".to_owned(),
            None => return,
        };
        self.stop_first = true;
        self.notes.push(format!(
            "it {reason}, so it starts only in the hand-over, and is down for that moment"
        ));
    }

    /// Keeps the tasks on the nodes that have their data, or on which clients expect their host ports.
    fn pin(&mut self, inputs: Inputs) -> Result<(), String> {
        let original = self.original;
        let data = original.data_mounts().next().map(|mount| text(&mount["Source"]));
        if data.is_none() && !original.ports.iter().any(|port| port["PublishMode"] == "host") {
            return Ok(());
        }
        let nodes = || original.nodes.iter().map(|id| inputs.node(id));
        if let Some(absent) = nodes().find(|node| inputs.twin(node).is_none()) {
            return match data.filter(|_| !original.is_among(&inputs.choices.run_both)) {
                Some(data) => Err(format!(
                    "{data} is on {}, which is not in this cluster; join that node, or copy the data and add --run-both {}",
                    hostname(absent),
                    original.name
                )),
                None => Ok(()),
            };
        }
        if original.is_global() {
            return Ok(());
        }
        self.homes = nodes().filter_map(|node| Some(inputs.twin(node)?.id)).collect();
        if data.is_some() && !original.is_job {
            self.keep_slots(inputs);
        }
        if !self.homes.is_empty() {
            let constraint = format!("node.labels.{}==true", self.home_label());
            add_constraint(&mut self.body, &constraint);
        }
        Ok(())
    }

    /// Swarm's numbers may have gaps, which matter if a volume's name has them.
    fn keep_slots(&mut self, inputs: Inputs) {
        let slots = &self.original.slots;
        if self.homes.len() <= 1 && slots.keys().all(|slot| *slot as usize <= slots.len()) {
            return;
        }
        if !inputs.cluster.has_register || slots.is_empty() {
            return self
                .notes
                .push("its slots may swap nodes, and then find each other's volumes, or empty ones".to_owned());
        }
        self.slots = slots
            .iter()
            .filter_map(|(slot, id)| Some((*slot, inputs.twin(inputs.node(id))?.id)))
            .collect();
        // Only such a service keeps to its binds too.
        if self.body["Labels"]["netd.volumes"].is_null() {
            self.body["Labels"]["netd.volumes"] = "stay".into();
        }
    }

    /// The steps that make the copy, and start it unless it must wait for the hand-over.
    pub(super) fn copy(&self) -> Vec<Step> {
        let mut steps = Vec::from_iter(self.stand_by().filter(|_| self.begins_without_tasks()));
        if !self.slots.is_empty() && self.start().is_some() {
            steps.push(Step::SetHomes(self.name.clone(), self.slots.clone()));
        }
        steps.extend(self.start().filter(|_| !self.stop_first));
        steps
    }

    fn begins_without_tasks(&self) -> bool {
        self.stop_first || (!self.slots.is_empty() && self.existing.is_none())
    }

    pub(super) fn home_label(&self) -> String {
        format!("home.{}", self.name)
    }

    /// Replaces the ports that Swarm holds by automatic ones, which show that the copy listens.
    fn use_trial_ports(&mut self, mut ranges: Vec<PortRange>) {
        ranges.retain(|range| !self.existing.is_some_and(|own| own.fields.port_ranges.contains(range)));
        self.held_ranges = ranges;
        let is_held =
            |port: &&PortSpec| !port.is_auto() && !self.existing.is_some_and(|own| own.publish.contains(port));
        self.held_ports = self.ports.iter().filter(is_held).copied().collect();
        let mut ports: Vec<Value> = Vec::new();
        for mut port in self.original.ports.iter().cloned() {
            let number = port["PublishedPort"]
                .as_u64()
                .and_then(|n| u16::try_from(n).ok())
                .unwrap_or(0);
            if self
                .held_ranges
                .iter()
                .any(|held| held.numbers().contains(&number) && port["Protocol"] == held.proto.to_string())
            {
                continue;
            }
            let is_this =
                |held: &PortSpec| port["PublishedPort"] == held.published && port["Protocol"] == held.proto.to_string();
            if self.held_ports.iter().any(is_this) {
                port["PublishedPort"] = 0.into();
            }
            if port["PublishedPort"] != 0 || !ports.contains(&port) {
                ports.push(port);
            }
        }
        self.body["EndpointSpec"]["Ports"] = ports.into();
    }

    fn present_origin(&self) -> Option<&String> {
        self.existing?.labels.get(ORIGIN)
    }

    /// Whether the copy has replaced the original. The import then leaves its specification alone.
    fn has_taken_over(&self) -> bool {
        self.original.is_stopped && self.present_origin().is_some_and(|origin| !origin.ends_with(STANDBY))
    }

    pub(super) fn is_finished(&self) -> bool {
        self.has_taken_over() && self.take_ports().next().is_none() && self.close_trial_ports().next().is_none()
    }

    /// Makes the copy without tasks, so that netd can refuse it before the original stops.
    fn stand_by(&self) -> Option<Step> {
        let mut body = self.body.clone();
        *body.pointer_mut("/Mode/Replicated/Replicas")? = 0.into();
        self.put(body, format!("{}{STANDBY}", self.origin))
    }

    pub(super) fn start(&self) -> Option<Step> {
        let stands_by = self.begins_without_tasks() && self.stand_by().is_some();
        let (body, origin) = (self.body.clone(), self.origin.clone());
        match stands_by {
            true => Some(Step::UpdateService(labelled(body, origin))),
            false => self.put(body, origin),
        }
    }

    fn put(&self, body: Value, origin: String) -> Option<Step> {
        let is_current = self.has_taken_over() || self.present_origin() == Some(&origin);
        let step = if self.existing.is_some() {
            Step::UpdateService
        } else {
            Step::CreateService
        };
        (!is_current).then(|| step(labelled(body, origin)))
    }

    pub(super) fn await_ready(&self) -> Option<Step> {
        let original = self.original;
        let runs =
            !original.is_job && !original.nodes.is_empty() && original.spec["Mode"]["Replicated"]["Replicas"] != 0;
        runs.then(|| Step::AwaitService(self.name.clone()))
    }

    pub(super) fn take_ports(&self) -> impl Iterator<Item = Step> {
        self.held_ports
            .iter()
            .map(|port| Step::TakePort(self.name.clone(), *port))
            .chain(
                self.held_ranges
                    .iter()
                    .map(|range| Step::TakeRange(self.name.clone(), *range)),
            )
    }

    pub(super) fn close_trial_ports(&self) -> impl Iterator<Item = Step> {
        let trial = |port: &PortSpec| PortSpec { published: 0, ..*port };
        let open: BTreeSet<PortSpec> = match self.existing.filter(|_| self.start().is_none()) {
            Some(own) => self
                .ports
                .iter()
                .map(trial)
                .filter(|port| own.publish.contains(port))
                .collect(),
            None => self.held_ports.iter().map(trial).collect(),
        };
        let unwanted = open.into_iter().filter(|port| !self.ports.contains(port));
        unwanted.map(|port| Step::CloseTrialPort(self.name.clone(), port))
    }

    pub(super) fn stop_original(&self) -> Option<Step> {
        (!self.original.is_job && !self.has_taken_over()).then(|| Step::StopOriginal {
            original: self.original.clone(),
            pinned: !self.homes.is_empty(),
        })
    }
}

/// The hosts' rules that would no longer guard the service's ports.
fn firewall_notes(inputs: Inputs, original: &Original, spec: &ServiceSpec) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(bypass) = Bypass::of_ports(&PortList::of(spec), &inputs.cluster.bypassed) {
        let list = bypass.allow_list().unwrap_or_else(|| "SUBNET".to_owned());
        notes.push(format!("after the import, {bypass}. Its trial ports are open at once. To give the copy --allow-from {list} from its start, first run in the swarm: docker service update --label-add netd.allow-from={list} {}", original.name));
    }
    let has_ipvs = inputs
        .cluster
        .nodes
        .iter()
        .any(|node| node.datapath == Some(Datapath::Ipvs));
    let is_renumbered = |port: &&PortSpec| port.mode == PublishMode::Ingress && port.published != port.target;
    if let Some(PortSpec { published, target, .. }) = spec.publish.iter().find(is_renumbered)
        && has_ipvs
    {
        notes.push(format!("if a rule in DOCKER-USER guards it by --dport {published}, make that -m conntrack --ctorigdstport {published}: with IPVS, --dport sees {target}"));
    }
    notes
}

fn labelled(mut body: Value, origin: String) -> Value {
    body["Labels"][ORIGIN] = origin.into();
    body
}

/// The specification with names for the swarm's ids.
fn portable_spec(inputs: Inputs, original: &Original) -> Value {
    let mut spec = original.spec.clone();
    spec["EndpointSpec"]["Ports"] = original.ports.clone().into();
    spec["Networks"] = Value::Null;
    spec["TaskTemplate"]["Networks"] = original.attachments().into();
    for attachment in items_at(&mut spec, "/TaskTemplate/Networks") {
        if let Some(network) = inputs
            .swarm
            .networks
            .iter()
            .find(|network| network["Id"] == attachment["Target"])
        {
            attachment["Target"] = network["Name"].clone();
        }
    }
    for constraint in items_at(&mut spec, "/TaskTemplate/Placement/Constraints") {
        if let Some(portable) = portable_constraint(inputs, text(constraint)) {
            *constraint = portable.into();
        }
    }
    spec
}

/// Returns `None` if the constraint needs no change.
fn portable_constraint(inputs: Inputs, constraint: &str) -> Option<String> {
    let operator = ["==", "!="]
        .into_iter()
        .find(|operator| constraint.contains(operator))?;
    let (key, value) = constraint
        .split_once(operator)
        .map(|(key, value)| (key.trim(), value.trim()))?;
    let node = inputs.node(value);
    let name = inputs.twin(node).map_or(hostname(node), |twin| &twin.hostname);
    let names_node = matches!(key.to_lowercase().as_str(), "node.id" | "node.hostname") && !node.is_null();
    (names_node && name != value).then(|| format!("node.hostname{operator}{name}"))
}

fn items_at<'v>(spec: &'v mut Value, pointer: &str) -> std::slice::IterMut<'v, Value> {
    spec.pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .map(|items| items.iter_mut())
        .unwrap_or_default()
}
