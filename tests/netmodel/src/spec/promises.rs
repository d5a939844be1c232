//! What the exit codes of commands promise about a cluster that is not at rest.
//!
//! A command that exits with 0 has closed what it forbids, on every node. One that exits with 3 has closed it on the
//! nodes whose netd runs. The new placement is unknown meanwhile, so the promises cover only the former tasks.

use std::net::IpAddr;

use super::connections::DENIED_AT_PUBLISHED_PORT;
use super::machines::{INTERNET, NEIGHBOUR};
use super::overlay::{DENIED_AT_CLIENT, DENIED_AT_SERVER};
use super::published::{BOUND_ELSEWHERE, LIMITED_FOR_IPV4, NOT_LISTED, NOT_PUBLISHED};
use super::{Cluster, Connection, Egress, Model, Name, Node, Outcome, Party, Place, Prediction, Probe, ServiceId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Exit code 0.
    Done,
    /// Exit code 3, with the name of the node whose netd is stopped.
    NodeLacksChange,
}

/// The commands since a cluster was last at rest. They may change guards and remove services, and nothing else.
#[derive(Debug, Clone)]
pub struct Promises {
    at_rest: Model,
    /// What each command has asked for, with the placement of `at_rest`.
    commands: Vec<(Model, Exit)>,
    /// The latest model, with the floating addresses on each node in turn. They may move at any time.
    by_holder: Vec<Model>,
}

impl Promises {
    pub fn new(at_rest: Model) -> Promises {
        Promises {
            at_rest,
            commands: Vec::new(),
            by_holder: Vec::new(),
        }
    }

    /// Records a command that has asked for `cluster`.
    pub fn record(&mut self, cluster: &Cluster, exit: Exit) {
        let mut model = self.at_rest.clone();
        model.cluster = cluster.clone();
        model
            .placement
            .tasks
            .retain(|task, _| cluster.services.contains_key(&task.service));
        model
            .placement
            .vips
            .retain(|(service, _), _| cluster.services.contains_key(service));

        self.by_holder = Vec::from(Node::ALL.map(|node| model.with_holder(node)));
        self.commands.push((model, exit));
    }

    pub fn at_rest(&self) -> &Model {
        &self.at_rest
    }

    pub fn latest(&self) -> &Model {
        self.commands.last().map_or(&self.at_rest, |(model, _)| model)
    }

    fn models(&self) -> impl Iterator<Item = &Model> {
        [&self.at_rest]
            .into_iter()
            .chain(self.commands.iter().map(|(model, _)| model))
    }

    /// The most that `probe` may reach now. Returns `None` if no guard restricts it.
    pub fn limit(&self, probe: &Probe) -> Option<Prediction> {
        let Prediction { rule, outcome } = self.latest().predict(probe);
        let is_blocked = |model: &Model| model.predict(probe).outcome == Outcome::Blocked;
        let outcome = match (probe, outcome) {
            (Probe::Lookup(lookup), Outcome::Blocked | Outcome::NoSuchName) if lookup.name == Name::Foreign => {
                Outcome::Blocked
            }
            (Probe::Connection(_), Outcome::Blocked) if self.by_holder.iter().all(is_blocked) => Outcome::Blocked,
            // A new way out forbids the former source address.
            (Probe::Connection(connection), Outcome::Answered(arrivals)) if self.takes_new_way_out(connection) => {
                Outcome::Open(arrivals)
            }
            _ => return None,
        };
        Some(Prediction { rule, outcome })
    }

    fn takes_new_way_out(&self, connection: &Connection) -> bool {
        let Place::Task(client) = connection.client else {
            return false;
        };
        let is_outside = INTERNET.contains(connection.to.ip()) || NEIGHBOUR.contains(connection.to.ip());
        let egress = self.latest().service(client.service).egress;
        let has_known_source = !matches!(egress, Egress::Gateway(gateway) if self.has_changed(gateway));
        is_outside
            && has_known_source
            && egress != Egress::Node
            && egress != self.at_rest.service(client.service).egress
    }

    pub fn has_changed(&self, id: ServiceId) -> bool {
        let former = self.at_rest.cluster.services.get(&id);
        self.models().any(|model| model.cluster.services.get(&id) != former)
    }

    /// Whether no command has changed what `probe` observes.
    pub fn is_unaffected(&self, probe: &Probe) -> bool {
        let former = self.at_rest.predict(probe).outcome;
        self.models().all(|model| model.predict(probe).outcome == former)
    }

    /// Whether `probe` may exceed its limit, because a command has said that the stopped node lacks the guard.
    /// `heard` has the server that it has reached, and the source address that this server saw.
    pub fn excuses(&self, probe: &Probe, heard: Option<(Place, IpAddr)>) -> bool {
        self.was_reported_as_lacking(probe) && self.depends_on_stopped_node(probe, heard)
    }

    fn was_reported_as_lacking(&self, probe: &Probe) -> bool {
        if self.calls_floating_address(probe) {
            Node::ALL
                .into_iter()
                .any(|holder| self.was_forbidden_with_exit_3(|model| model.with_holder(holder).predict(probe)))
        } else {
            self.was_forbidden_with_exit_3(|model| model.predict(probe))
        }
    }

    /// The last command that has taken a probe from passing to forbidden decides. `predict` judges that probe.
    fn was_forbidden_with_exit_3(&self, predict: impl Fn(&Model) -> Prediction) -> bool {
        let mut is_reported = false;
        let mut lacks_any = false;
        for (before, (after, exit)) in self.models().zip(&self.commands) {
            let is_lacking = *exit == Exit::NodeLacksChange;
            lacks_any |= is_lacking;

            let (former, next) = (predict(before), predict(after));
            if former == next {
                continue;
            }
            match (former.outcome == Outcome::Blocked, next.outcome == Outcome::Blocked) {
                (false, true) => is_reported = is_lacking,
                // A command that lifts one guard may leave a probe to another one, which the node has lacked before.
                (true, _) => is_reported |= lacks_any,
                // The probe may have got a new way out, or lost a name.
                (false, false) => is_reported |= is_lacking,
            }
        }
        is_reported
    }

    pub fn calls_floating_address(&self, probe: &Probe) -> bool {
        matches!(probe, Probe::Connection(connection) if self.at_rest.cluster.floating.contains(&connection.to.ip()))
    }

    /// Whether the running nodes cannot enforce the guard by themselves.
    fn depends_on_stopped_node(&self, probe: &Probe, heard: Option<(Place, IpAddr)>) -> bool {
        let has_client = self.is_on_stopped_node(probe.client());
        let has_server = heard.is_some_and(|(server, _)| self.is_on_stopped_node(server));
        let has_entrance = match probe {
            Probe::Connection(connection) if connection.to.ip().is_loopback() => has_client,
            Probe::Connection(connection) => self.at_rest.placement.node_at(connection.to.ip()) == self.at_rest.stopped,
            _ => false,
        };

        let can_backend_refuse = !has_server && heard.is_some_and(|(_, source)| self.is_recognisable(source));
        match self.latest().predict(probe).rule {
            DENIED_AT_CLIENT | DENIED_AT_PUBLISHED_PORT => has_client,
            DENIED_AT_SERVER => has_server,
            NOT_PUBLISHED => has_entrance && (!can_backend_refuse || self.at_rest.uses_ipvs),
            LIMITED_FOR_IPV4 => has_entrance,
            NOT_LISTED => has_entrance && !can_backend_refuse,
            BOUND_ELSEWHERE => has_entrance,
            _ => has_client || has_server || has_entrance || self.has_gateway_on_stopped_node(probe.client()),
        }
    }

    /// Whether a backend's node can tell that `source` is a client of a published port of the stopped node. With IPVS,
    /// it could also be a machine behind a gateway there.
    fn is_recognisable(&self, source: IpAddr) -> bool {
        let model = &self.at_rest;
        let mut tasks = model.placement.tasks.iter();
        let has_gateway = tasks.any(|(id, task)| model.stopped == Some(task.node) && model.service(id.service).gateway);
        (INTERNET.contains(source) || NEIGHBOUR.contains(source)) && !(model.uses_ipvs && has_gateway)
    }

    fn is_on_stopped_node(&self, place: Place) -> bool {
        let node = match place {
            Place::Host(node) => node,
            Place::Task(task) => self.at_rest.task(task).node,
            Place::Neighbour | Place::Internet | Place::Container => return false,
        };
        self.at_rest.stopped == Some(node)
    }

    fn has_gateway_on_stopped_node(&self, client: Place) -> bool {
        let Place::Task(client) = client else {
            return false;
        };
        let Egress::Gateway(gateway) = self.latest().service(client.service).egress else {
            return false;
        };
        self.at_rest
            .placement
            .tasks_of(gateway)
            .any(|(_, task)| self.at_rest.stopped == Some(task.node))
    }

    /// The nodes on which the service `id` had tasks that the stopped node admits by their addresses.
    pub fn nodes_with_trusted_addresses(&self, id: ServiceId) -> Vec<Node> {
        let model = &self.at_rest;
        let is_trusted = model.placement.tasks.iter().any(|(server, task)| {
            let parties = (Party::Service(id), Party::Service(server.service));
            let has_rule = model
                .cluster
                .all_rules()
                .any(|rule| (rule.client, rule.server) == parties);
            let mut shared = model
                .service(id)
                .networks
                .iter()
                .filter(|name| task.addresses.contains_key(*name));
            model.stopped == Some(task.node)
                && has_rule
                && shared.any(|network| model.enforces_in(server.service, network))
        });

        let nodes = model.placement.tasks_of(id).map(|(_, task)| task.node);
        nodes
            .filter(|node| is_trusted && model.stopped != Some(*node))
            .collect()
    }
}

impl Model {
    /// This model with all floating addresses on `node`.
    fn with_holder(&self, node: Node) -> Model {
        let mut moved = self.clone();
        moved.placement.holders.values_mut().for_each(|holder| *holder = node);
        moved
    }

    /// Whether another node may have to block `probe` in `after` than in this model. Nodes apply a change independently,
    /// so one may lift its guard before the other has its own.
    pub fn may_hand_over(&self, after: &Model, probe: &Probe) -> bool {
        let rules = [self, after].map(|model| model.predict(probe).rule);
        let stays_at_entrance = rules
            .iter()
            .all(|rule| [NOT_PUBLISHED, BOUND_ELSEWHERE, NOT_LISTED, LIMITED_FOR_IPV4].contains(rule));
        rules[0] != rules[1] && !stays_at_entrance
    }

    /// Whether `probe` calls the address of a task on the stopped node, and that task's policy denies it.
    pub fn is_denied_by_stopped_node(&self, probe: &Probe) -> bool {
        let Probe::Connection(connection) = probe else {
            return false;
        };
        let server = self.placement.task_at(connection.to.ip());
        server.is_some_and(|task| self.stopped == Some(self.task(task).node))
            && self.predict(probe).rule == DENIED_AT_SERVER
    }
}
