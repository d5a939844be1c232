//! The features that the table pairs, and that the walk changes.
//!
//! Features come in groups, such as the ways out of the cluster. A service has one feature of each of the
//! [`SERVICE_GROUPS`], and a cluster one of each of the [`CLUSTER_GROUPS`]. `recipe` turns them into flags.

use rand::seq::IndexedRandom;

use super::Random;
use Feature::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    Ipv4Network,
    DualStackNetwork,
    InternalNetwork,
    Ipv4ThenDualStackNetwork,
    DualStackThenIpv4Network,
    InternalThenDualStackNetwork,

    OneReplica,
    TwoReplicas,

    DualStackListeners,
    Ipv4Listeners,
    MixedListeners,

    Unpublished,
    IngressPorts,
    HostPorts,

    SinglePorts,
    WideRange,
    SinglePortsAndWideRange,

    TcpPorts,
    UdpPorts,
    TcpAndUdpPorts,

    OnAllAddresses,
    OnSecondAddress,
    OnIpv6Address,
    OnFloatingAddress,
    OnLoopback,
    OnInterface,

    NoAllowList,
    Ipv4AllowList,
    DualStackAllowList,

    PreservedSource,
    MasqueradedSource,

    Vip,
    Dnsrr,

    NoAlias,
    SharedAlias,

    PolicyInOfNetwork,
    PolicyInOff,
    PolicyInAudit,
    PolicyInByService,
    PolicyInByNetwork,

    NoRuleLabel,
    RuleLabelForTcp,
    RuleLabelForUdp,

    ClosedMetadata,
    OpenMetadata,

    PolicyOutOfNetwork,
    PolicyOutToServices,
    PolicyOutToNodes,
    PolicyOutToOutside,

    EgressByNode,
    EgressByNodeAddress,
    EgressByIpv4AddressOnly,
    EgressByFloatingAddress,
    EgressByGateway,
    /// The gateway is not on the network that would have the default route.
    EgressByGatewayOnOtherNetwork,

    NoGateway,
    Gateway,

    NoEncryption,
    Encryption,

    Nat64,
    NoNat64,

    NoFloatingAddresses,
    FloatingAddresses,

    NoNetworkPolicy,
    NetworkPolicyIn,
    NetworkPolicyOut,

    NoBan,
    /// A host has rules in `DOCKER-USER`.
    Ban,
}

/// Features that exclude each other. The first one is the default, to which shrinking returns.
pub(super) type Group = &'static [Feature];

pub(super) const NETWORKS: Group = &[
    Ipv4Network,
    DualStackNetwork,
    InternalNetwork,
    Ipv4ThenDualStackNetwork,
    DualStackThenIpv4Network,
    InternalThenDualStackNetwork,
];
const PUBLISH_MODES: Group = &[Unpublished, IngressPorts, HostPorts];
const PORT_SHAPES: Group = &[SinglePorts, WideRange, SinglePortsAndWideRange];
const PORT_PROTOCOLS: Group = &[TcpPorts, UdpPorts, TcpAndUdpPorts];
const BINDINGS: Group = &[
    OnAllAddresses,
    OnSecondAddress,
    OnIpv6Address,
    OnFloatingAddress,
    OnLoopback,
    OnInterface,
];
const ALLOW_LISTS: Group = &[NoAllowList, Ipv4AllowList, DualStackAllowList];
const SOURCES: Group = &[PreservedSource, MasqueradedSource];
const POLICIES_IN: Group = &[
    PolicyInOfNetwork,
    PolicyInOff,
    PolicyInAudit,
    PolicyInByService,
    PolicyInByNetwork,
];
const RULE_LABELS: Group = &[NoRuleLabel, RuleLabelForTcp, RuleLabelForUdp];
const METADATA_ACCESS: Group = &[ClosedMetadata, OpenMetadata];
const POLICIES_OUT: Group = &[
    PolicyOutOfNetwork,
    PolicyOutToServices,
    PolicyOutToNodes,
    PolicyOutToOutside,
];
const WAYS_OUT: Group = &[
    EgressByNode,
    EgressByNodeAddress,
    EgressByIpv4AddressOnly,
    EgressByFloatingAddress,
    EgressByGateway,
    EgressByGatewayOnOtherNetwork,
];
const GATEWAYS: Group = &[NoGateway, Gateway];
const NETWORK_POLICIES: Group = &[NoNetworkPolicy, NetworkPolicyIn, NetworkPolicyOut];

pub(super) const SERVICE_GROUPS: &[Group] = &[
    NETWORKS,
    &[OneReplica, TwoReplicas],
    &[DualStackListeners, Ipv4Listeners, MixedListeners],
    PUBLISH_MODES,
    PORT_SHAPES,
    PORT_PROTOCOLS,
    BINDINGS,
    ALLOW_LISTS,
    SOURCES,
    &[Vip, Dnsrr],
    &[NoAlias, SharedAlias],
    POLICIES_IN,
    RULE_LABELS,
    METADATA_ACCESS,
    POLICIES_OUT,
    WAYS_OUT,
    GATEWAYS,
];

pub(super) const CLUSTER_GROUPS: &[Group] = &[
    &[NoEncryption, Encryption],
    &[Nat64, NoNat64],
    &[NoFloatingAddresses, FloatingAddresses],
    NETWORK_POLICIES,
    &[NoBan, Ban],
];

/// The groups that narrow or widen access to a service, or from it.
pub(super) const SERVICE_GUARDS: &[Group] = &[
    PUBLISH_MODES,
    PORT_SHAPES,
    PORT_PROTOCOLS,
    BINDINGS,
    ALLOW_LISTS,
    POLICIES_IN,
    RULE_LABELS,
    METADATA_ACCESS,
    POLICIES_OUT,
    WAYS_OUT,
    GATEWAYS,
];
pub(super) const CLUSTER_GUARDS: &[Group] = &[NETWORK_POLICIES];

/// The groups that change what a service does as a client.
pub(super) const CLIENT_GROUPS: &[Group] = &[NETWORKS, POLICIES_OUT, WAYS_OUT];

/// The groups that have no effect while a service publishes nothing.
const PORT_GROUPS: &[Group] = &[PORT_SHAPES, PORT_PROTOCOLS, BINDINGS, ALLOW_LISTS, SOURCES];

/// These keep most clients from a service's ports, and so hide most of what its other features do to them.
const NARROW_BINDINGS: Group = &[OnSecondAddress, OnIpv6Address, OnFloatingAddress, OnLoopback];

/// The pairs that the manual says netd refuses, or that name something which does not exist.
const REFUSED: &[(Feature, Feature)] = &[
    (Dnsrr, IngressPorts),
    (InternalNetwork, EgressByNodeAddress),
    (InternalNetwork, EgressByIpv4AddressOnly),
    (InternalNetwork, EgressByFloatingAddress),
    (Ipv4Network, EgressByGatewayOnOtherNetwork),
    (DualStackNetwork, EgressByGatewayOnOtherNetwork),
    (InternalNetwork, EgressByGatewayOnOtherNetwork),
    (NoFloatingAddresses, OnFloatingAddress),
    (NoFloatingAddresses, EgressByFloatingAddress),
];

impl Feature {
    pub fn is_about_ports(self) -> bool {
        PORT_GROUPS.iter().any(|group| group.contains(&self))
    }

    pub fn is_about_guards(self) -> bool {
        SERVICE_GUARDS
            .iter()
            .chain(CLUSTER_GUARDS)
            .any(|group| group.contains(&self))
    }

    pub fn is_refused_with(self, other: Feature) -> bool {
        REFUSED.contains(&(self, other)) || REFUSED.contains(&(other, self))
    }
}

/// A set of features, as one bit for each.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Features(u128);

impl Features {
    pub(super) fn defaults(groups: &[Group]) -> Features {
        groups.iter().map(|group| group[0]).collect()
    }

    pub fn of_plain_service() -> Features {
        Features::defaults(SERVICE_GROUPS)
    }

    /// One feature of each group, by chance. They may be refused together.
    pub(super) fn random(groups: &[Group], random: &mut Random) -> Features {
        groups
            .iter()
            .filter_map(|group| group.choose(random))
            .copied()
            .collect()
    }

    pub(super) fn all(groups: &[Group]) -> Features {
        groups.iter().copied().flatten().copied().collect()
    }

    pub fn has(self, feature: Feature) -> bool {
        self.0 & (1 << feature as u8) != 0
    }

    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn iter(self) -> impl Iterator<Item = Feature> {
        let groups = SERVICE_GROUPS.iter().chain(CLUSTER_GROUPS);
        groups
            .copied()
            .flatten()
            .copied()
            .filter(move |feature| self.has(*feature))
    }

    pub fn union(self, other: Features) -> Features {
        Features(self.0 | other.0)
    }

    pub fn intersection(self, other: Features) -> Features {
        Features(self.0 & other.0)
    }

    pub fn without(self, other: Features) -> Features {
        Features(self.0 & !other.0)
    }

    /// Adds `feature` in place of the one of its group.
    pub fn with(self, feature: Feature) -> Features {
        let mut groups = SERVICE_GROUPS.iter().chain(CLUSTER_GROUPS);
        let group = groups.find(|group| group.contains(&feature));
        let replaced = group.map_or(Features::default(), |group| Features::all(&[group]));
        self.without(replaced).union(Features::from_iter([feature]))
    }

    /// Adds each of `changes` in place of the feature of its group.
    pub fn with_all(self, changes: Features) -> Features {
        changes.iter().fold(self, Features::with)
    }

    /// Leaves out the features that have no effect beside the others.
    pub fn effective(self) -> Features {
        if self.has(Unpublished) {
            self.without(Features::all(PORT_GROUPS))
        } else {
            self
        }
    }

    /// The binding to one address, if this service has one.
    pub(super) fn narrow_binding(self) -> Features {
        self.effective().intersection(Features::all(&[NARROW_BINDINGS]))
    }

    /// The effective features that no binding to one address hides.
    pub(super) fn in_plain_view(self) -> Features {
        let binding = self.narrow_binding();
        if binding.is_empty() {
            return self.effective();
        }

        let hidden = Features::all(PORT_GROUPS).union(Features::all(&[PUBLISH_MODES]));
        self.without(hidden).union(binding)
    }

    pub fn has_refused_pair(self) -> bool {
        REFUSED.iter().any(|(one, other)| self.has(*one) && self.has(*other))
    }
}

impl FromIterator<Feature> for Features {
    fn from_iter<I: IntoIterator<Item = Feature>>(features: I) -> Features {
        Features(features.into_iter().fold(0, |bits, feature| bits | 1 << feature as u8))
    }
}

impl std::fmt::Debug for Features {
    /// Lists only the features that are no default.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let defaults = Features::defaults(SERVICE_GROUPS).union(Features::defaults(CLUSTER_GROUPS));
        f.debug_list().entries(self.without(defaults).iter()).finish()
    }
}
