//! Plans `netctl cluster upgrade --finish`, which raises the format and gives the cluster the protections of a new one.
//!
//! The operator can keep a setting with `--set`. netd keeps three things by itself, because working programs would
//! otherwise lose traffic: the access of a worker that announces what a confined one may not, the order in which
//! existing sites are updated, and the paths that are open below a guarded route.

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Intent, NodeId, TunnelAbilities,
    api::CallerRole,
    data_rules::DataRules,
    fields::{ClusterFields, NodeFields, ObjectPatch, Patch},
    format::{self, CURRENT, FINISH_COMMAND},
    intent::Role,
    spec::Order,
};
use serde::{Deserialize, Serialize};

use crate::{
    encryption,
    settings::{self, SettingsChange},
    site_order,
    state::{Command, listed},
};

/// The settings that finishing changes, and for which the operator can choose another value.
const CHOICES: [&str; 4] = ["encryption", "site-update-order", "volumes", "worker-access"];

/// What the leader asks each node before it finishes an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    pub tunnel: TunnelAbilities,
    /// What the node has that needs the access `operate` on a worker, such as "backends that were attached by hand".
    pub needs_operate_for: Option<String>,
    /// How the node's own firewall will act differently, as a sentence without a subject.
    pub firewall_notice: Option<String>,
}

/// The changes that finish an upgrade.
#[derive(Debug)]
pub struct Finish {
    /// The cluster's fields afterwards.
    pub fields: ClusterFields,
    /// The workers that get the access `operate` as their own, each with the sentence that says so.
    pub operating_workers: BTreeMap<NodeId, String>,
    /// A sentence for each other change that nodes or sites will notice.
    pub notices: Vec<String>,
    /// Why the cluster cannot have these changes.
    refusal: Option<ApiError>,
}

impl Finish {
    /// Plans the changes. `nodes` has an entry for each member, and `choices` are the values of `--set`.
    ///
    /// A cluster that has finished its upgrade gets only the choices, so that a repeat undoes no later setting.
    pub fn plan(
        intent: &Intent,
        nodes: &BTreeMap<NodeId, Readiness>,
        choices: BTreeMap<String, String>,
    ) -> Result<Finish, ApiError> {
        if let Some(key) = choices.keys().find(|key| !CHOICES.contains(&key.as_str())) {
            let message = format!("finishing an upgrade does not change the setting {key:.80}");
            let hint = format!(
                "--set takes {}; for others: netctl cluster update KEY=VALUE",
                CHOICES.join(", ")
            );
            return Err(ApiError::new(Code::Invalid, message, hint));
        }

        let mut finish = Finish {
            fields: (*intent.fields.cluster).clone(),
            operating_workers: BTreeMap::new(),
            notices: Vec::new(),
            refusal: None,
        };
        let is_unfinished = !format::is_finished(&intent.fields.cluster);
        if is_unfinished {
            finish.fields.format = Some(CURRENT);
            settings::safe_defaults(&mut finish.fields);
            finish.keep_order_of_sites(intent);
            finish.keep_paths_open(intent);
        }

        let has_chosen_encryption = choices.contains_key("encryption");
        let change = SettingsChange::parse(choices, &finish.fields)?;
        finish.fields = change.fields.clone();
        finish.refusal = change.command(intent).err();

        if is_unfinished {
            finish.confine_workers(intent, nodes);
            if finish.fields.encryption || !has_chosen_encryption {
                finish.encrypt(intent, nodes, has_chosen_encryption);
            }
            let firewalls = named(intent, nodes)
                .filter_map(|(_, hostname, node)| Some(format!("{hostname}: {}", node.firewall_notice.as_ref()?)));
            finish.notices.extend(firewalls);
        }
        Ok(finish)
    }

    /// Fails if the cluster cannot have these changes.
    pub fn check(&self) -> Result<(), ApiError> {
        self.refusal.clone().map_or(Ok(()), Err)
    }

    /// Returns `intent` with the fields that it has afterwards.
    pub fn outcome(&self, intent: &Intent) -> Intent {
        let mut after = intent.clone();
        let commands = self.access_commands().into_iter();
        for command in commands.chain([self.command(intent)]) {
            if let Command::SetFields { patch, .. } = command {
                after.fields.apply(&patch);
            }
        }
        after
    }

    /// The commands that give workers their own access. They come first, and change no worker's present rights.
    pub fn access_commands(&self) -> Vec<Command> {
        let mut operate = NodeFields::default();
        operate.access = Some(CallerRole::Operate);
        let set_access = |node: &NodeId| Command::SetFields {
            patch: ObjectPatch::Node(*node, Patch::between(&NodeFields::default(), &operate)),
            command: None,
        };
        self.operating_workers.keys().map(set_access).collect()
    }

    /// The command that raises the format.
    pub fn command(&self, intent: &Intent) -> Command {
        Command::SetFields {
            patch: ObjectPatch::Cluster(Patch::between(&intent.fields.cluster, &self.fields)),
            command: None,
        }
    }

    /// Leaves `site-update-order` alone if it would let two tasks of an existing site run side by side.
    fn keep_order_of_sites(&mut self, intent: &Intent) {
        if intent.fields.cluster.sites_start_first {
            return;
        }
        let mut switched = intent.clone();
        switched.fields.cluster.sites_start_first = true;

        let sites = intent.services.iter().filter(|(name, service)| {
            let orders = site_order::orders(&switched, name, service);
            service.spec.update.order == Order::StopFirst
                && orders.is_some_and(|orders| orders.update == Order::StartFirst)
        });
        let sites = Vec::from_iter(sites.map(|(name, _)| name.to_string()));
        if !sites.is_empty() {
            self.fields.sites_start_first = false;
            self.notices.push(format!(
                "sites are still updated stop-first, since that is the order of {}; \
                 to change it: --set site-update-order=start-first",
                listed(sites)
            ));
        }
    }

    fn keep_paths_open(&mut self, intent: &Intent) {
        let mut after = self.outcome(intent);
        model::https::table::exempt_present_paths(&mut after);
        self.fields = (*after.fields.cluster).clone();

        let fields = &self.fields;
        for (guard, paths) in [
            ("password", &fields.paths_without_password),
            ("allow list", &fields.paths_without_allow_list),
        ] {
            if !paths.is_empty() {
                let paths = listed(paths.keys().cloned().collect::<Vec<_>>());
                self.notices.push(format!(
                    "{paths}: unlike a new path, it will not inherit the {guard} above it"
                ));
            }
        }
    }

    fn confine_workers(&mut self, intent: &Intent, nodes: &BTreeMap<NodeId, Readiness>) {
        if intent.confines_workers() || self.fields.worker_access != Some(CallerRole::Read) {
            return;
        }

        let mut confined = Vec::new();
        for (id, hostname, node) in named(intent, nodes) {
            if intent.nodes[&id].role != Role::Worker || intent.fields.node(id).access.is_some() {
                continue;
            }
            match &node.needs_operate_for {
                Some(need) => {
                    let sentence = format!(
                        "{hostname} keeps the access operate, since it has {need}; root there is root on all nodes"
                    );
                    self.operating_workers.insert(id, sentence);
                }
                None => confined.push(hostname),
            }
        }
        if !confined.is_empty() {
            self.notices.push(format!(
                "{}: a worker will be confined, so programs there can no longer change the cluster; to exempt one: \
                 netctl node update NODE --access operate; or all: --set worker-access=operate",
                confined.join(", ")
            ));
        }
    }

    /// Turns encryption on. Unless the operator has asked for it, a cluster that needs none goes without.
    fn encrypt(&mut self, intent: &Intent, nodes: &BTreeMap<NodeId, Readiness>, is_chosen: bool) {
        if intent.fields.wants_encryption() {
            self.fields.encryption = true;
            return;
        }

        let mut tunnels = Vec::from_iter(named(intent, nodes).map(|(_, hostname, node)| (hostname, node.tunnel)));
        if is_chosen {
            for (_, tunnel) in &mut tunnels {
                (tunnel.is_on_named_vpn, tunnel.is_on_loopback) = (false, false);
            }
        }
        match encryption::encrypt_or_waive(&mut self.fields, &tunnels) {
            Ok(()) if self.fields.encryption => self.notices.push(format!(
                "all nodes: their traffic will be encrypted once each reaches the others on {}/udp; \
                 to decline: --set encryption=off",
                intent.fields.encryption_port()
            )),
            Ok(()) => {}
            Err(hosts) => {
                let message = format!(
                    "the upgrade to {CURRENT} cannot be finished, since it turns encryption on, and these nodes \
                     have neither WireGuard's module nor wireguard-go: {}",
                    listed(hosts)
                );
                let hint = format!(
                    "on each of them: modprobe wireguard\n\
                     or, to leave the traffic between nodes readable: {FINISH_COMMAND} --set encryption=off"
                );
                let refusal = ApiError::new(Code::Conflict, message, hint);
                self.refusal = Some(refusal.because("wrong_state").about("cluster", "self"));
            }
        }
    }
}

/// Joins each member's id and host name with its answer.
fn named<'a>(
    intent: &'a Intent,
    nodes: &'a BTreeMap<NodeId, Readiness>,
) -> impl Iterator<Item = (NodeId, &'a str, &'a Readiness)> {
    let members = intent.nodes.iter();
    members.filter_map(|(id, member)| Some((*id, member.hostname.as_str(), nodes.get(id)?)))
}

/// Says what can happen to a cluster because it has not finished its upgrade.
pub(super) fn missing_protections(intent: &Intent) -> Vec<String> {
    let cluster = &intent.fields.cluster;
    let has_peers = intent.nodes.len() > 1;
    let has_open_worker = intent.nodes.iter().any(|(id, node)| {
        node.role == Role::Worker && !intent.confines_workers() && intent.fields.node(*id).access.is_none()
    });
    [
        (
            DataRules::of_cluster(cluster) != DataRules::Stay,
            "a task can start without its data, or beside another writer",
        ),
        (has_open_worker, "root on a worker is root on all nodes"),
        (
            has_peers && !intent.fields.wants_encryption(),
            "netd does not encrypt the traffic between nodes",
        ),
    ]
    .into_iter()
    .filter(|(is_missing, _)| *is_missing)
    .map(|(_, risk)| risk.to_owned())
    .collect()
}
