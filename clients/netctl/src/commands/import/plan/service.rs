//! Plans the move of one service from the swarm to netd.
//!
//! The swarm's service is the *original*, and netd's is its *copy*. Both run until the *hand-over*, in
//! which the copy takes the published ports and the original stops. Before that, the copy has *trial
//! ports*, whose numbers netd chooses. No firewall rule names those, so they answer only on 127.0.0.1.
//! A copy that must not run beside its original is created on *standby*, with no replicas.
//!
//! An import can be repeated, so the methods return only the steps that are still to do.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use model::{Name, NodeId, PortRange, PortSpec, PublishAddress, ServiceSpec, bypass::Bypass, spec::PortList};
use netd_util::shell::Word;
use serde_json::Value;

use super::inputs::{Inputs, hostname};
use crate::commands::import::{
    source::{Original, add_constraint, json_str},
    step::Step,
};

/// Label of a copy: the original's id and a hash of its specification, then [`STANDBY`] while it must run no task.
pub(crate) const ORIGIN: &str = "netd.import.origin";
const STANDBY: &str = ":standby";

/// The plan for one service.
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
    /// The copy in Swarm's JSON, without the ports that Swarm holds.
    body: Value,
    /// The value of the copy's label [`ORIGIN`].
    origin: String,
    /// The ports after the hand-over.
    ports: Vec<PortSpec>,
    /// Those of them that Swarm still holds.
    ports_to_take: Vec<PortSpec>,
    /// The same for ranges, which get no trial ports.
    ranges_to_take: Vec<PortRange>,
    /// The copy that an earlier import has created.
    existing: Option<&'a ServiceSpec>,
}

impl<'a> Move<'a> {
    /// Plans the move, or says why the service is blocked.
    ///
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
            .find(|view| view.name == name)
            .map(|view| &view.service.spec);
        if existing.is_some_and(|existing| !is_copy_of(existing, original)) {
            return if original.is_stopped {
                Ok(None)
            } else {
                Err(format!(
                    "a service of this name exists here and is no copy; try: netctl service inspect {name}"
                ))
            };
        }

        let has_allow_list =
            !spec.allow_from.is_empty() || existing.is_some_and(|existing| !existing.allow_from.is_empty());
        if !has_allow_list {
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
            ports_to_take: Vec::new(),
            ranges_to_take: Vec::new(),
            existing,
        };

        planned.choose_order(inputs);
        planned.pin_to_nodes(inputs)?;
        planned.origin = format!(
            "{}:{}",
            original.id,
            netd_swarm::derived_id(&[&planned.body.to_string()])
        );
        if inputs.shares_hosts() {
            planned.use_trial_ports(spec.port_ranges);
        }
        Ok(Some(planned))
    }

    /// Decides whether the original must stop before the copy starts.
    fn choose_order(&mut self, Inputs { swarm, choices, .. }: Inputs) {
        let original = self.original;
        if original.is_job {
            self.notes.push("this job runs again when it is imported".to_owned());
            return;
        }

        let written = original.data_mounts().find(|mount| mount["ReadOnly"] != true);
        let on_host = swarm
            .networks
            .iter()
            .any(|network| network["Name"] == "host" && original.is_on(&network["Id"]));
        let reason = if original.is_among(&choices.stop_first) {
            "has --stop-first".to_owned()
        } else if original.is_among(&choices.run_both) {
            return;
        } else if let Some(mount) = written {
            format!("writes to {}", json_str(&mount["Source"]))
        } else if on_host {
            "uses the host's network".to_owned()
        } else {
            return;
        };

        self.stop_first = true;
        self.notes.push(format!(
            "it {reason}, so it starts only in the hand-over, and is down for that moment"
        ));
    }

    /// Keeps the tasks on the nodes that have their data, or on which clients expect their host ports.
    fn pin_to_nodes(&mut self, inputs: Inputs) -> Result<(), String> {
        let original = self.original;
        let data = original.data_mounts().next().map(|mount| json_str(&mount["Source"]));
        if data.is_none() && !original.ports.iter().any(|port| port["PublishMode"] == "host") {
            return Ok(());
        }

        let nodes = || original.nodes.iter().map(|id| inputs.node(id));
        if let Some(absent) = nodes().find(|node| inputs.netd_node_for(node).is_none()) {
            return match data {
                Some(data) if !original.is_among(&inputs.choices.run_both) => Err(format!(
                    "{data} is on {}, which is not in this cluster; join that node, or copy the data and add --run-both {}",
                    hostname(absent),
                    Word(&original.name)
                )),
                // Without data, or with `--run-both`, the copy may start on other nodes.
                _ => Ok(()),
            };
        }
        // A global service has a task on each of its nodes anyway.
        if original.is_global() {
            return Ok(());
        }

        self.homes = nodes()
            .filter_map(|node| Some(inputs.netd_node_for(node)?.id))
            .collect();
        if data.is_some() && !original.is_job {
            self.keep_slots(inputs);
        }
        if !self.homes.is_empty() {
            let constraint = format!("node.labels.{}==true", self.home_label());
            add_constraint(&mut self.body, &constraint);
        }
        Ok(())
    }

    /// Keeps each slot (replica number) on the node with its data.
    ///
    /// That is needed on several nodes, or if Swarm's numbers have gaps, since a volume's name may contain
    /// them.
    fn keep_slots(&mut self, inputs: Inputs) {
        let slots = &self.original.slots;
        let has_gaps = slots.keys().any(|slot| *slot as usize > slots.len());
        if self.homes.len() <= 1 && !has_gaps {
            return;
        }
        if slots.is_empty() {
            self.notes
                .push("its slots may swap nodes, and then find each other's volumes, or empty ones".to_owned());
            return;
        }

        self.slots = slots
            .iter()
            .filter_map(|(slot, id)| Some((*slot, inputs.netd_node_for(inputs.node(id))?.id)))
            .collect();
        // Only with this label does a slot stay with its bind mounts too.
        if self.body["Labels"]["netd.volumes"].is_null() {
            self.body["Labels"]["netd.volumes"] = "stay".into();
        }
    }

    /// The steps that make the copy, and start it unless it must wait for the hand-over.
    pub(super) fn copy(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.begins_without_tasks() {
            steps.extend(self.stand_by());
        }
        if !self.slots.is_empty() && self.start().is_some() {
            steps.push(Step::SetHomes(self.name.clone(), self.slots.clone()));
        }
        if !self.stop_first {
            steps.extend(self.start_with_trial_ports());
        }
        steps
    }

    /// The steps that start the copy, and open the trial ports that it lacks then.
    pub(super) fn start_with_trial_ports(&self) -> impl Iterator<Item = Step> {
        let start = self.start();
        let mut closed = self.trial_ports();
        if let Some(existing) = self.existing.filter(|_| start.is_none()) {
            closed.retain(|port| !existing.publish.contains(port));
        }
        let open = (!closed.is_empty()).then(|| Step::OpenTrialPorts(self.name.clone(), Vec::from_iter(closed)));
        start.into_iter().chain(open)
    }

    /// One trial port for each target of the ports to take, unless the service has an automatic port for it anyway.
    fn trial_ports(&self) -> BTreeSet<PortSpec> {
        let needs_trial = |port: &&PortSpec| !self.ports.iter().any(|own| own.is_auto() && has_same_target(own, port));
        let trial = |port: &PortSpec| PortSpec {
            published: 0,
            on: PublishAddress::Address(Ipv4Addr::LOCALHOST.into()),
            ..*port
        };
        self.ports_to_take.iter().filter(needs_trial).map(trial).collect()
    }

    /// Whether the copy is created on standby: until its original stops, or until its slots have their nodes.
    fn begins_without_tasks(&self) -> bool {
        self.stop_first || (!self.slots.is_empty() && self.existing.is_none())
    }

    /// The node label that marks the nodes to which the copy is pinned.
    pub(super) fn home_label(&self) -> String {
        format!("home.{}", self.name)
    }

    /// Leaves the ports that Swarm holds out of the copy. Its trial ports show that it listens.
    fn use_trial_ports(&mut self, mut ranges: Vec<PortRange>) {
        ranges.retain(|range| {
            !self
                .existing
                .is_some_and(|existing| existing.port_ranges.contains(range))
        });
        self.ranges_to_take = ranges;
        let is_held = |port: &&PortSpec| {
            !port.is_auto() && !self.existing.is_some_and(|existing| existing.publish.contains(port))
        };
        self.ports_to_take = self.ports.iter().filter(is_held).copied().collect();
        self.body["EndpointSpec"]["Ports"] = self.ports_before_hand_over().into();
    }

    /// Returns the copy's ports in Swarm's JSON, without those to take.
    fn ports_before_hand_over(&self) -> Vec<Value> {
        let mut ports: Vec<Value> = Vec::new();
        for port in self.original.ports.iter().cloned() {
            let number = port["PublishedPort"]
                .as_u64()
                .and_then(|n| u16::try_from(n).ok())
                .unwrap_or(0);
            let is_in_range_to_take = self
                .ranges_to_take
                .iter()
                .any(|range| range.numbers().contains(&number) && port["Protocol"] == range.proto.to_string());
            if is_in_range_to_take {
                continue;
            }

            let is_port_to_take = self
                .ports_to_take
                .iter()
                .any(|taken| port["PublishedPort"] == taken.published && port["Protocol"] == taken.proto.to_string());
            if !is_port_to_take {
                ports.push(port);
            }
        }
        ports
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
    ///
    /// Returns `None` if that is done already, or if the service is not replicated and so cannot be scaled to 0.
    fn stand_by(&self) -> Option<Step> {
        let mut body = self.body.clone();
        *body.pointer_mut("/Mode/Replicated/Replicas")? = 0.into();
        self.create_or_update(body, format!("{}{STANDBY}", self.origin))
    }

    /// The step that gives the copy its full spec, and so starts its tasks.
    pub(super) fn start(&self) -> Option<Step> {
        let stands_by = self.begins_without_tasks() && self.stand_by().is_some();
        let body = self.body.clone();
        let origin = self.origin.clone();
        if stands_by {
            Some(Step::UpdateService(with_origin(body, origin)))
        } else {
            self.create_or_update(body, origin)
        }
    }

    fn create_or_update(&self, body: Value, origin: String) -> Option<Step> {
        let is_current = self.has_taken_over() || self.present_origin() == Some(&origin);
        if is_current {
            return None;
        }

        let body = with_origin(body, origin);
        Some(match self.existing {
            Some(_) => Step::UpdateService(body),
            None => Step::CreateService(body),
        })
    }

    /// The step that waits for the copy. There is none for a job, or if the original ran no tasks.
    pub(super) fn await_ready(&self) -> Option<Step> {
        let original = self.original;
        let runs =
            !original.is_job && !original.nodes.is_empty() && original.spec["Mode"]["Replicated"]["Replicas"] != 0;
        runs.then(|| Step::AwaitService(self.name.clone()))
    }

    pub(super) fn take_ports(&self) -> impl Iterator<Item = Step> {
        self.ports_to_take
            .iter()
            .map(|port| Step::TakePort(self.name.clone(), *port))
            .chain(
                self.ranges_to_take
                    .iter()
                    .map(|range| Step::TakeRange(self.name.clone(), *range)),
            )
    }

    /// The steps that remove the trial ports, except automatic ports that the service is meant to have.
    pub(super) fn close_trial_ports(&self) -> impl Iterator<Item = Step> {
        let mut open = self.trial_ports();
        // If the plan leaves the copy's spec alone, the trial ports of an earlier import are open too.
        if let Some(existing) = self.existing.filter(|_| self.start().is_none()) {
            let is_trial = |port: &&PortSpec| port.is_auto() && self.ports.iter().any(|own| has_same_target(own, port));
            open.extend(existing.publish.iter().filter(is_trial));
        }
        let unwanted = open.into_iter().filter(|port| !self.ports.contains(port));
        unwanted.map(|port| Step::CloseTrialPort(self.name.clone(), port))
    }

    pub(super) fn stop_original(&self) -> Option<Step> {
        if self.original.is_job || self.has_taken_over() {
            return None;
        }
        Some(Step::StopOriginal {
            original: self.original.clone(),
            pinned: !self.homes.is_empty(),
        })
    }
}

fn has_same_target(one: &PortSpec, other: &PortSpec) -> bool {
    (one.target, one.proto) == (other.target, other.proto)
}

fn is_copy_of(spec: &ServiceSpec, original: &Original) -> bool {
    spec.labels
        .get(ORIGIN)
        .is_some_and(|origin| origin.starts_with(&original.id))
}

/// Returns notes on the hosts' firewall rules that would no longer guard the service's ports.
fn firewall_notes(inputs: Inputs, original: &Original, spec: &ServiceSpec) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(bypass) = Bypass::of_ports(&PortList::of(spec), &inputs.cluster.bypassed) {
        notes.push(format!(
            "after the import, {bypass}. To give the copy an allow list from its start, first run in the \
             swarm: docker service update --label-add netd.allow-from=SUBNET {}",
            Word(&original.name)
        ));
    }
    notes
}

fn with_origin(mut body: Value, origin: String) -> Value {
    body["Labels"][ORIGIN] = origin.into();
    body
}

/// Returns the original's spec, with the swarm's ids of networks and nodes replaced by names.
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
        if let Some(portable) = portable_constraint(inputs, json_str(constraint)) {
            *constraint = portable.into();
        }
    }
    spec
}

/// Rewrites a constraint on a node of the swarm to that host's name in netd. `None` if it needs no change.
fn portable_constraint(inputs: Inputs, constraint: &str) -> Option<String> {
    let operator = ["==", "!="]
        .into_iter()
        .find(|operator| constraint.contains(operator))?;
    let (key, value) = constraint
        .split_once(operator)
        .map(|(key, value)| (key.trim(), value.trim()))?;

    let node = inputs.node(value);
    let name = inputs
        .netd_node_for(node)
        .map_or(hostname(node), |netd_node| &netd_node.hostname);
    let names_node = matches!(key.to_lowercase().as_str(), "node.id" | "node.hostname") && !node.is_null();
    (names_node && name != value).then(|| format!("node.hostname{operator}{name}"))
}

fn items_at<'v>(spec: &'v mut Value, pointer: &str) -> std::slice::IterMut<'v, Value> {
    spec.pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .map(|items| items.iter_mut())
        .unwrap_or_default()
}
