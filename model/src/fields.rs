//! Named fields of the cluster, its networks and its nodes. The log, snapshots and intents hold them as JSON, by name, and only if set.
//!
//! To add one, put it into a struct below with the next free `place`, or append it to [`crate::ServiceSpec`].
//! docs/design/state.md has the rules.
//!
//! Debug builds have a field `example` in each struct, for the tests. It needs a future release, so no cluster accepts it.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

pub use crate::field_set::{Field, FieldSet, Patch, Requirement};
use crate::{
    Map, Name, NodeId, Outage, Release, Shared, Vni,
    caller_role::CallerRole,
    defaults::is_default,
    encryption::{DEFAULT_PORT, EncryptionPhase, Registration},
    failed_starts::MoveAfterFailures,
    field_set::field_set,
    floating::{AddressMover, AddressSpec, MoveProgress},
    ledger::Ledger,
    new_ports::NewPorts,
    register::{Recovery, Register, UnnamedVolumes},
    replica_files::ReplicaFiles,
    slots::Placed,
    spec::{Ipam, PolicyMode, VolumePolicy},
};

field_set! {
    /// Settings of the cluster, and its objects of new kinds.
    pub struct ClusterFields {
        #[cfg(debug_assertions)]
        #[stored(place = 0, since = (99, 0))]
        #[doc(hidden)]
        pub example: Vec<String>,

        // Settings of networks and addresses.
        /// Pools that give IPv4 subnets when `default_addr_pool` has none left, in order.
        #[stored(place = 1, since = (0, 3))]
        #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
        pub further_addr_pools: Vec<Ipv4Net>,
        /// The setting `nat64`. A new cluster stores it; none counts as off.
        #[stored(place = 24, since = (0, 5))]
        pub nat64: Option<bool>,
        /// Floating addresses. Their holders are facts, unless they are in `address_movers`.
        #[stored(place = 3, since = (0, 3))]
        pub addresses: BTreeMap<IpAddr, AddressSpec>,
        /// Those of `addresses` that a job moves.
        #[stored(place = 33, since = (0, 5))]
        pub address_movers: BTreeMap<IpAddr, AddressMover>,

        // Settings of encryption.
        /// The setting `encryption`. See also [`Fields::wants_encryption`].
        #[stored(place = 4, since = (0, 3))]
        pub encryption: bool,
        /// The setting `encryption-port`.
        #[stored(place = 5, since = (0, 3))]
        pub encryption_port: Option<u16>,
        /// Encryption is off without an opt-out, because all nodes use a named VPN device, or the only one is on loopback.
        #[stored(place = 40, since = (0, 7))]
        pub encryption_waived: bool,

        // Settings of access.
        /// The setting `worker-access`. Default: the value among the managers' secrets.
        #[stored(place = 9, since = (0, 4))]
        pub worker_access: Option<CallerRole>,
        /// Whether the setting `privileged-tasks` is `deny`.
        #[stored(place = 7, since = (0, 3))]
        pub deny_privileged_tasks: bool,
        /// Whether the setting `protection` is `strict`, as it always is once the upgrade is finished. Without it, the
        /// rules for data do not hold in full, and netd's traffic passes a final `DROP` in `DOCKER-USER`.
        #[stored(place = 35, since = (0, 6))]
        pub strict_protection: bool,
        /// The rules of `netctl policy allow`, each as `FROM TO[:PORTS]`.
        #[stored(place = 19, since = (0, 4))]
        pub policy_rules: std::collections::BTreeSet<String>,

        // Settings of data.
        /// The setting `volumes`: the policy of the services that name none. A new cluster stores `stay`; none means `move`.
        #[stored(place = 10, since = (0, 4))]
        pub volumes: Option<VolumePolicy>,
        /// Whether the setting `volumes` is `stay-all`, which differs from `stay` only until the upgrade is finished.
        /// The field `volumes` then says `stay`.
        #[stored(place = 21, since = (0, 5))]
        pub stay_all: bool,

        // Settings of HTTPS.
        /// The setting `https-image`.
        #[stored(place = 17, since = (0, 4))]
        pub https_image: Option<String>,
        /// The setting `https-constraints`.
        #[stored(place = 18, since = (0, 4))]
        pub https_constraints: Option<Vec<String>>,
        /// The setting `trusted-proxies`.
        #[stored(place = 26, since = (0, 5))]
        #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
        pub trusted_proxies: Vec<IpNet>,
        /// Whether the setting `https-access-log` is `off`.
        #[stored(place = 36, since = (0, 6))]
        pub access_log_off: bool,
        /// Whether the setting `site-update-order` is `start-first`.
        #[stored(place = 32, since = (0, 5))]
        pub sites_start_first: bool,
        /// The setting `acme-email`.
        #[stored(place = 14, since = (0, 4))]
        pub acme_email: Option<String>,
        /// The setting `acme-directory`.
        #[stored(place = 15, since = (0, 4))]
        pub acme_directory: Option<String>,
        /// The setting `acme-ca`.
        #[stored(place = 16, since = (0, 4))]
        pub acme_ca: Option<String>,
        /// The setting `acme-eab-secret`: the name of a secret.
        #[stored(place = 31, since = (0, 5))]
        pub acme_eab_secret: Option<String>,
        /// The setting `acme-dns-provider`.
        #[stored(place = 27, since = (0, 5))]
        pub acme_dns_provider: Option<String>,
        /// The setting `acme-dns-secret`: the name of a secret.
        #[stored(place = 28, since = (0, 5))]
        pub acme_dns_secret: Option<String>,
        /// The setting `acme-dns-image`.
        #[stored(place = 29, since = (0, 5))]
        pub acme_dns_image: Option<String>,
        /// The setting `acme-dns-resolvers`.
        #[stored(place = 30, since = (0, 5))]
        pub acme_dns_resolvers: Vec<String>,
        /// The setting `acme-dns-wait`, ms.
        #[stored(place = 39, since = (0, 6))]
        pub acme_dns_wait_ms: Option<u64>,

        // Records of the network, which netd keeps.
        /// The leader moves it one step at a time.
        #[stored(place = 6, since = (0, 3))]
        pub encryption_phase: EncryptionPhase,
        /// Their holders, which the leader chooses.
        #[stored(place = 34, since = (0, 5))]
        pub address_moves: BTreeMap<IpAddr, MoveProgress>,
        /// The addresses of outside machines in the networks' subnets, which netd gives out last. The leader updates
        /// them before it allocates an address.
        #[stored(place = 25, since = (0, 5))]
        pub outside_peers: std::collections::BTreeSet<IpAddr>,
        /// The networks whose quarantines do not end, because nodes without netd enforce policy there. Each of these
        /// nodes has the log time, in ms, at which the leader has noticed it.
        #[stored(place = 37, since = (0, 6))]
        #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
        pub paused_quarantines: BTreeMap<Name, Vec<(NodeId, u64)>>,
        /// The ports to which the HTTPS proxy may connect, by service. The leader keeps them for longer than their routes.
        #[stored(place = 23, since = (0, 5))]
        #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
        pub proxy_ports: Map<Name, std::collections::BTreeSet<crate::proxy_port::ProxyPort>>,
        /// The published ports that are not open yet, by service. Only the log writes it.
        #[stored(place = 43, since = (0, 7))]
        #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
        pub new_ports: Map<Name, NewPorts>,
        /// The revision at which the last of those have opened.
        #[stored(place = 44, since = (0, 7))]
        pub ports_opened_at: u64,

        // Records of moving tasks. Only the log writes them.
        /// The slots whose stop-first move has begun, and whose successors are still awaited, by service and former node.
        #[stored(place = 45, since = (0, 7))]
        #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
        pub begun_moves: Map<Name, Placed>,
        /// The slots that have moved because their tasks kept failing, by service.
        #[stored(place = 46, since = (0, 7))]
        #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
        pub moves_after_failures: Map<Name, BTreeMap<u32, MoveAfterFailures>>,

        // Records of data and restores.
        #[stored(place = 11, since = (0, 4))]
        #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
        pub register: Register,
        /// The unnamed volumes that netd keeps, by service. Only the log writes it, as it does `register`.
        #[stored(place = 22, since = (0, 5))]
        #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
        pub unnamed_volumes: Map<Name, UnnamedVolumes>,
        /// Where the files of each replica are, by `STACK/SERVICE/SLOT`. Only the log writes it, as it does `register`.
        #[stored(place = 38, since = (0, 6))]
        #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
        pub replica_files: Map<String, ReplicaFiles>,
        #[stored(place = 12, since = (0, 4))]
        #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
        pub recovery: Option<Recovery>,
        /// After a restore, no task starts and no address is given out until the surviving nodes have had time to report.
        #[stored(place = 13, since = (0, 4))]
        pub awaits_survivors: bool,

        // Records of the format and its upgrades.
        /// The newest release whose fields the log may hold. Only [`crate::format`] and the rules of stored data read it.
        #[stored(place = 8, since = (0, 4))]
        #[cfg_attr(feature = "schema", schemars(with = "Option<(u32, u32)>"))]
        pub format: Option<Release>,
        /// Whether the log accepts the extended syntax of names, constraints and templates. A stored log without it must
        /// replay with its refusals, so the leader sets it for the first change that needs it.
        #[stored(place = 2, since = (0, 3))]
        pub extended_syntax: bool,
        /// The services that may have run the same program on the same files before netd guarded data, each with its index.
        /// Finishing the upgrade sets it, for the nodes that join later.
        #[stored(place = 20, since = (0, 5))]
        pub older_sharers: BTreeMap<Name, u32>,
        /// The HTTPS paths that inherit no password, because they had none at the upgrade. Each has its service's index.
        #[stored(place = 41, since = (0, 7))]
        pub paths_without_password: BTreeMap<String, u32>,
        /// The same for allow lists.
        #[stored(place = 42, since = (0, 7))]
        pub paths_without_allow_list: BTreeMap<String, u32>,
    }
}

field_set! {
    /// Fields of a network.
    pub struct NetworkFields {
        #[cfg(debug_assertions)]
        #[stored(place = 0, since = (99, 0))]
        #[doc(hidden)]
        pub example: Vec<String>,
        /// See [`crate::NetworkSpec::docker_network`].
        #[stored(place = 1, since = (0, 3))]
        pub docker_network: Option<String>,
        /// A user has removed the network. It is hidden, and lasts only while tasks on it still stop.
        #[stored(place = 2, since = (0, 3))]
        pub removed: bool,
        /// See [`crate::intent::Network::further_subnets`]. The list only grows, at its end.
        #[stored(place = 3, since = (0, 3))]
        #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
        pub further_subnets: Vec<IpNet>,
        /// See [`crate::NetworkSpec::ipam`].
        #[stored(place = 4, since = (0, 3))]
        pub ipam: Ipam,
        /// Allows a subnet smaller than a /24, which the log otherwise refuses.
        #[stored(place = 5, since = (0, 3))]
        pub small_subnet: bool,
        /// See [`crate::NetworkSpec::encrypted`].
        #[stored(place = 6, since = (0, 3))]
        pub encrypted: bool,
        /// Whether connections to its endpoints need a rule. Default: `off`.
        #[stored(place = 7, since = (0, 4))]
        pub policy_in: Option<PolicyMode>,
        /// Whether its endpoints' own connections need a rule. Default: `off`.
        #[stored(place = 8, since = (0, 4))]
        pub policy_out: Option<PolicyMode>,
    }
}

field_set! {
    /// Fields of a node.
    pub struct NodeFields {
        #[cfg(debug_assertions)]
        #[stored(place = 0, since = (99, 0))]
        #[doc(hidden)]
        pub example: Vec<String>,
        /// The leader copies it from the node's report.
        #[stored(place = 1, since = (0, 3))]
        pub wireguard: Option<Registration>,
        /// Each change makes the node replace its WireGuard key.
        #[stored(place = 2, since = (0, 3))]
        pub key_generation: u64,
        /// Replaces `worker-access` for this node.
        #[stored(place = 3, since = (0, 3))]
        pub access: Option<CallerRole>,
        /// No other node can open a connection to it, except through WireGuard.
        #[stored(place = 4, since = (0, 3))]
        pub behind_nat: bool,
        /// It has not told the restored log yet what it holds.
        #[stored(place = 5, since = (0, 4))]
        pub unmet: bool,
        /// Why the node gets no new tasks, although it is not down. The leader sets and clears it.
        #[stored(place = 6, since = (0, 5))]
        pub outage: Option<Outage>,
        /// The address from which a confined worker connects to the leader, if that is not the address which it reports
        /// for its machine. The leader sets and clears it.
        #[stored(place = 7, since = (0, 6))]
        pub connects_from: Option<IpAddr>,
    }
}

/// The fields of all objects but services, which have theirs in their specifications.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Fields {
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: Shared<ClusterFields>,
    /// A network whose fields are all at their defaults has no entry.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub networks: Map<Name, NetworkFields>,
    /// A node whose fields are all at their defaults has no entry.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub nodes: Map<NodeId, NodeFields>,
    /// Single addresses by network. Only the log writes them, so they are in no entity tag and no patch.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub ledgers: Map<Vni, Ledger>,
}

impl ClusterFields {
    pub(crate) fn without_register(&self) -> ClusterFields {
        ClusterFields {
            register: Register::default(),
            unnamed_volumes: Map::new(),
            replica_files: Map::new(),
            ..self.clone()
        }
    }
}

impl Fields {
    pub fn network(&self, name: &Name) -> NetworkFields {
        self.networks.get(name).cloned().unwrap_or_default()
    }

    /// See [`NetworkFields::removed`].
    pub fn is_removed(&self, network: &Name) -> bool {
        self.networks.get(network).is_some_and(|fields| fields.removed)
    }

    pub fn node(&self, id: NodeId) -> NodeFields {
        self.nodes.get(&id).cloned().unwrap_or_default()
    }

    pub fn is_behind_nat(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|fields| fields.behind_nat)
    }

    pub fn nodes_behind_nat(&self) -> impl Iterator<Item = NodeId> {
        self.nodes
            .iter()
            .filter(|(_, fields)| fields.behind_nat)
            .map(|(id, _)| *id)
    }

    pub fn encrypted_networks(&self) -> impl Iterator<Item = &Name> {
        self.networks
            .iter()
            .filter(|(_, fields)| fields.encrypted)
            .map(|(name, _)| name)
    }

    /// Whether the setting or a network asks for encryption.
    pub fn wants_encryption(&self) -> bool {
        self.cluster.encryption || self.encrypted_networks().next().is_some()
    }

    /// `None` unless encryption is being switched.
    pub fn next_encryption_phase(&self) -> Option<EncryptionPhase> {
        self.cluster.encryption_phase.step(self.wants_encryption())
    }

    /// Whether the network must get no endpoint yet.
    pub fn awaits_encryption(&self, network: &Name) -> bool {
        self.cluster.encryption_phase != EncryptionPhase::On
            && self.networks.get(network).is_some_and(|fields| fields.encrypted)
    }

    pub fn encryption_port(&self) -> u16 {
        self.cluster.encryption_port.unwrap_or(DEFAULT_PORT)
    }

    pub fn apply(&mut self, patch: &ObjectPatch) {
        match patch {
            ObjectPatch::Cluster(patch) => patch.apply(&mut self.cluster),
            ObjectPatch::Network(name, patch) => apply_to_entry(&mut self.networks, name, patch),
            ObjectPatch::Node(id, patch) => apply_to_entry(&mut self.nodes, id, patch),
        }
    }
}

fn apply_to_entry<K: Ord + Clone, T: FieldSet>(map: &mut Map<K, T>, key: &K, patch: &Patch<T>) {
    let fields = map.or_default(key.clone());
    patch.apply(fields);
    if is_default(fields) {
        map.remove(key);
    }
}

/// A change of one object's fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(
    clippy::large_enum_variant,
    reason = "a patch is short-lived, and commands box it where size matters"
)]
pub enum ObjectPatch {
    Cluster(Patch<ClusterFields>),
    Network(Name, Patch<NetworkFields>),
    Node(NodeId, Patch<NodeFields>),
}

impl ObjectPatch {
    /// Sets [`NetworkFields::removed`].
    pub fn removed(network: &Name, removed: bool) -> ObjectPatch {
        let fields = |removed| NetworkFields {
            removed,
            ..NetworkFields::default()
        };
        ObjectPatch::Network(network.clone(), Patch::between(&fields(!removed), &fields(removed)))
    }

    /// The newest field that it changes; `None` if it changes none.
    pub fn requirement(&self) -> Option<Requirement> {
        match self {
            ObjectPatch::Cluster(patch) => patch.requirement(),
            ObjectPatch::Network(_, patch) => patch.requirement(),
            ObjectPatch::Node(_, patch) => patch.requirement(),
        }
    }
}
