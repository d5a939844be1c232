//! Types shared between the kernel programs (`ebpf/prog`) and user space.
//!
//! [`ipvs`], [`names`] and [`policy`] belong to the programs of those names. The rest belongs to the eBPF data path.
//!
//! All are `repr(C)`, without implicit padding, `bool` or `Option`. Addresses, ports and MACs are in network byte order
//! ("as on the wire"), in whichever integer type is fastest. Everything else is in host byte order.
//!
//! With *late* translation, the backend's node rewrites the destination of a packet. With *early* translation, the
//! ingress node does. Nodes that use IPVS only support early translation.
//!
//! A *task* is a container or process, and an *endpoint* is its interface on an overlay network, which a VNI
//! names. A service has a virtual IP (*VIP*) and published ports, and its *backends* are the endpoints that
//! serve it. The *ingress node* of a flow is the node at which it entered the cluster. A *cell* is an element
//! of an array map.
#![no_std]

pub mod client_checks;
pub mod client_ports;
pub mod crc32c;
pub mod detour;
pub mod egress;
pub mod filtered_ports;
pub mod flow_counters;
pub mod flow_state;
pub mod gateway;
pub mod ipvs;
pub mod metadata;
pub mod migration;
pub mod multicast;
pub mod names;
pub mod nat64;
pub mod options;
pub mod policy;
pub mod port_ranges;
pub mod port_tables;
pub mod probe_cookie;
pub mod sockets;
pub mod underlay;

/// Changes when a build cannot take over another's maps. A daemon that finds another number does not touch them.
pub const ABI: u32 = 1;

/// An IPv4 or IPv6 address in network byte order. IPv4 is IPv4-mapped (`::ffff:a.b.c.d`, RFC 4291 2.5.5.2).
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Addr {
    /// Four words, each read from the wire without swapping.
    pub w: [u32; 4],
}

/// Third word of an IPv4-mapped address.
pub const V4_MAPPED: u32 = 0x0000_ffff_u32.to_be();

impl Addr {
    #[inline(always)]
    pub const fn v4(octets: [u8; 4]) -> Self {
        Self::v4_word(u32::from_ne_bytes(octets))
    }

    /// An IPv4 address from the word as read from the wire.
    #[inline(always)]
    pub const fn v4_word(word: u32) -> Self {
        Addr {
            w: [0, 0, V4_MAPPED, word],
        }
    }

    #[inline(always)]
    pub const fn v6(octets: [u8; 16]) -> Self {
        Addr {
            w: [
                u32::from_ne_bytes([octets[0], octets[1], octets[2], octets[3]]),
                u32::from_ne_bytes([octets[4], octets[5], octets[6], octets[7]]),
                u32::from_ne_bytes([octets[8], octets[9], octets[10], octets[11]]),
                u32::from_ne_bytes([octets[12], octets[13], octets[14], octets[15]]),
            ],
        }
    }

    #[inline(always)]
    pub const fn is_v4(&self) -> bool {
        self.w[0] == 0 && self.w[1] == 0 && self.w[2] == V4_MAPPED
    }

    #[inline(always)]
    pub const fn octets(&self) -> [u8; 16] {
        let a = self.w[0].to_ne_bytes();
        let b = self.w[1].to_ne_bytes();
        let c = self.w[2].to_ne_bytes();
        let d = self.w[3].to_ne_bytes();
        [
            a[0], a[1], a[2], a[3], b[0], b[1], b[2], b[3], c[0], c[1], c[2], c[3], d[0], d[1], d[2], d[3],
        ]
    }
}

/// A MAC address: three half words as on the wire.
pub type Mac = [u16; 3];

/// Converts six octets to a [`Mac`].
pub const fn mac(octets: [u8; 6]) -> Mac {
    [
        u16::from_ne_bytes([octets[0], octets[1]]),
        u16::from_ne_bytes([octets[2], octets[3]]),
        u16::from_ne_bytes([octets[4], octets[5]]),
    ]
}

/// This node's configuration: the single entry of map `config`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NodeCfg {
    /// [`ABI`].
    pub abi: u32,
    /// Data-path address of this node, as on the wire. On an IPv6 underlay, the IPv4 source of its own processes.
    pub vtep: u32,
    /// Interface index of the external VXLAN device.
    pub vxlan_ifindex: u32,
    /// UDP port of VXLAN, as on the wire, in the low half.
    pub vxlan_port: u32,
    /// The node's MAC on every network: source of what it sends, and the MAC of every task's gateway.
    pub mac: Mac,
    /// Largest inner IP packet that fits the tunnel, in bytes.
    pub mtu: u16,
    /// `CFG_*`.
    pub flags: u32,
    /// The source that a task sees when it reaches itself through a published port, IPv4, as on the wire.
    pub hairpin4: u32,
    /// The same for IPv6.
    pub hairpin6: Addr,
    /// First eight bytes of the SHA-256 of the object whose programs are attached.
    pub object: [u32; 2],
}

/// The programs read and write the tunnel's outer headers themselves, bypassing the host's stack and the VXLAN device.
/// Must be off while the host has IPsec policies, which need to see the packets.
pub const CFG_DIRECT: u32 = 1;

/// Some member uses IPVS. This node translates packets for that member's backends, and receives translated packets from
/// it.
pub const CFG_EARLY: u32 = 2;

/// The map `network_mtus` has entries.
pub const CFG_NARROW_NETWORKS: u32 = 0x1000;

/// Key of map `services`: where a client connects to.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SvcKey {
    /// A VIP, or an address of this node (127.0.0.1 among them).
    pub addr: Addr,
    /// Network of the VIP, or 0 for a published port. A published port may have further entries under the networks of
    /// client tasks ([`SVC_NETWORKS`]).
    pub vni: u32,
    /// Port as on the wire; 0 with `proto` 0: every port of a VIP that has no entry of its own.
    pub port: u16,
    /// IP protocol number (6, 17, 132).
    pub proto: u16,
}

/// Value of map `services`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SvcVal {
    /// Index of the service, given out by the log (`Service::index`).
    pub id: u32,
    /// First cell of its row in `lut`.
    pub lut_off: u32,
    /// Cells of the row; 0: no backend, the client is refused.
    pub lut_len: u32,
    /// Port of the backends as on the wire; 0: the client's own destination port.
    pub tport: u16,
    /// `SVC_*`.
    pub flags: u16,
}

/// The published port has separate entries for client tasks on some networks. A client must reach a backend on the
/// network they share, because the backend's reply leaves there.
pub const SVC_NETWORKS: u16 = 1;
/// Some backends that this node translates for need a port other than `tport`: while the target port changes, or with
/// [`TARGET_KEPT_AT_VIP`]. Map `targets` holds their ports under [`TARGET_HERE`].
pub const SVC_TARGETS: u16 = 2;
/// The entry is a routed port at a VIP, in the place of a published port. It exists only for the endpoints with
/// [`EP_PROXY`]. All other clients are treated as if it were missing.
pub const SVC_PROXY: u16 = 0x200;

/// A cell of array `backends`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Backend {
    /// IPv6 address of the endpoint, or zeros.
    pub addr6: Addr,
    /// IPv4 address of the endpoint as on the wire, or 0.
    pub addr4: u32,
    /// Data-path address of its node as on the wire; 0: on this node.
    pub vtep: u32,
    /// Host side veth, when on this node; else 0, or [`BACKEND_EARLY`].
    pub ifindex: u32,
    /// Network of the endpoint.
    pub vni: u32,
    /// MAC of the endpoint: names the backend in a packet that is translated late.
    pub mac: Mac,
    /// `BACKEND_*`.
    pub state: u16,
}

/// Replaces `ifindex` for a backend on an IPVS node. The ingress node must translate its packets.
pub const BACKEND_EARLY: u32 = 1;

/// Cell unused, or the backend is gone.
pub const BACKEND_GONE: u16 = 0;
/// Takes new flows.
pub const BACKEND_ACTIVE: u16 = 1;
/// Keeps established flows, takes no new ones.
pub const BACKEND_DRAINING: u16 = 2;
/// Its node may have failed. It stays in its rows, so that established flows still hash to it, but a new flow takes
/// another backend of the row if it finds one.
pub const BACKEND_SUSPECTED: u16 = 3;

impl Backend {
    /// Whether a scheduler may choose the backend.
    #[inline(always)]
    pub const fn takes_new_flows(&self) -> bool {
        self.state == BACKEND_ACTIVE || self.state == BACKEND_SUSPECTED
    }
}

/// Key of map `ep_by_mac`: a local endpoint named by the MAC of a late-translated packet.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct EpMacKey {
    pub vni: u32,
    pub mac: Mac,
    /// Zero.
    pub pad: u16,
}

/// Value of map `ep_by_mac`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EpMacVal {
    /// IPv6 address or zeros.
    pub addr6: Addr,
    /// IPv4 address as on the wire, or 0.
    pub addr4: u32,
    /// Host side veth.
    pub ifindex: u32,
}

/// Key of map `ep_by_addr`. Each local address has two entries: one with its network, one with `vni` 0. The second
/// serves replies to a task that used a published port of another network. Subnets never overlap within a cluster.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct EpAddrKey {
    /// Endpoint's address.
    pub addr: Addr,
    /// Network or 0.
    pub vni: u32,
}

/// Value of map `ep_by_addr`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EpAddrVal {
    /// Host side veth.
    pub ifindex: u32,
    /// Its network (also where the key says 0).
    pub vni: u32,
    pub mac: Mac,
    /// Zero.
    pub pad: u16,
}

/// Value of map `ep_config`, keyed by the ifindex of the host side veth: the sources that the endpoint may use.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EpCfg {
    /// IPv6 address or zeros.
    pub addr6: Addr,
    /// Link-local address of the task's interface.
    pub link6: Addr,
    /// IPv4 address as on the wire, or 0.
    pub addr4: u32,
    pub vni: u32,
    /// Endpoint's MAC: the only source MAC accepted.
    pub mac: Mac,
    /// `EP_*`.
    pub flags: u16,
}

/// Nothing leaves the network (`--internal`).
pub const EP_INTERNAL: u16 = 1;
/// May be the target of translated flows: replies are looked up in `reverse`.
pub const EP_BACKEND: u16 = 2;
/// Has entries in `ep_extra`.
pub const EP_EXTRA: u16 = 4;
/// Belongs to the HTTPS proxy, and may use the entries with [`SVC_PROXY`].
pub const EP_PROXY: u16 = 8;
/// Reaches the outside only by its service's [way out](egress).
pub const EP_EGRESS: u16 = 16;
/// The IPv6 addresses of [`metadata`] are closed to it, like 169.254.0.0/16.
pub const EP_METADATA_CLOSED: u16 = 32;
/// With [`EP_METADATA_CLOSED`]: so is [`metadata::ALIBABA`].
pub const EP_ALIBABA_CLOSED: u16 = 64;

/// In [`EpExtraKey::ifindex`]: the address is no source, but a link-local destination that the interface may reach.
pub const EXTRA_DESTINATION: u32 = 1 << 31;
/// With [`EXTRA_DESTINATION`]: only port 53 is open. It is part of the key, so that an older program opens nothing.
pub const EXTRA_DNS_ONLY: u32 = 1 << 30;

/// Key of map `ep_extra`: a further source address that an interface may use. Value: `u32` 1.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct EpExtraKey {
    pub addr: Addr,
    /// Host side veth.
    pub ifindex: u32,
}

/// Key of LPM trie `routes`: `prefix_len` counts from the start of `vni` (32 + the address's prefix; an IPv4 /28 is
/// 32 + 96 + 28).
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RouteKey {
    /// Significant bits of what follows, 0-160.
    pub prefix_len: u32,
    /// In network byte order, because the trie compares bytes.
    pub vni_be: u32,
    pub addr: Addr,
}

/// Value of `routes`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RouteVal {
    /// `ROUTE_*`.
    pub kind: u32,
    /// Data-path address of the node as on the wire (`ROUTE_NODE`).
    pub vtep: u32,
    /// That node's MAC on the network.
    pub mac: Mac,
    /// Zero.
    pub pad: u16,
}

/// The subnet's fallback route: the address is unassigned, and the sender gets ICMP "unreachable".
pub const ROUTE_NONE: u32 = 0;
/// A block (or single address) of another node.
pub const ROUTE_NODE: u32 = 1;
/// A block of this node: look in `ep_by_addr`.
pub const ROUTE_LOCAL: u32 = 2;
/// A VIP: look in `services`.
pub const ROUTE_VIP: u32 = 3;

/// Value of map `members`: a node that may send VXLAN here. The key is its data-path address as on the wire.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemberVal {
    /// Node id, low 32 bits.
    pub node: u32,
    /// [`underlay::MEMBER_SHARED`], or zero.
    pub flags: u32,
}

/// Mark of an outside packet for a published port whose source is in `pools`. The host's packet filter records that
/// source, and drops the packet.
pub const MARK_COLLIDING_CLIENT: u32 = 0x6600_0000;
/// Mark of a packet that must leave from an egress address of this host. The host routes it only after netd's rules,
/// which give it that address, have cleared the mark.
pub const MARK_EGRESS: u32 = 0x6500_0000;

/// Key of LPM trie `pools`: the subnets of all networks; no outside client of a service may have such a source. Value:
/// `u32` VNI.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct PoolKey {
    /// Significant bits of `addr`, 0-128 (IPv4: 96 + its own).
    pub prefix_len: u32,
    pub addr: Addr,
}

/// A flow, as some hook sees it.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Flow {
    pub saddr: Addr,
    pub daddr: Addr,
    /// Source port as on the wire.
    pub sport: u16,
    /// Destination port as on the wire.
    pub dport: u16,
    /// `vni << 8 | protocol`.
    pub net_proto: u32,
}

impl Flow {
    /// The flow's overlay network, or 0 if it arrived outside of one.
    #[inline(always)]
    pub const fn vni(&self) -> u32 {
        self.net_proto >> 8
    }

    /// The IP protocol number.
    #[inline(always)]
    pub const fn proto(&self) -> u32 {
        self.net_proto & 0xff
    }

    /// Writes the opposite direction to `into`. A returned value would need the programs' scarce stack.
    #[inline(always)]
    pub const fn reverse_into(&self, into: &mut Flow) {
        into.saddr = self.daddr;
        into.daddr = self.saddr;
        into.sport = self.dport;
        into.dport = self.sport;
        into.net_proto = self.net_proto;
    }
}

/// Packs a network and an IP protocol number for [`Flow::net_proto`].
#[inline(always)]
pub const fn net_proto(vni: u32, proto: u32) -> u32 {
    vni << 8 | proto
}

/// Value of LRU map `affinity`, by the client's flow as the balancer sees it.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AffVal {
    /// Cell of `backends`.
    pub backend: u32,
    /// Coarse seconds since boot (units of 2^30 ns). In this map, the top bits hold the [`flow_state`].
    pub ts: u32,
}

/// Value of LRU map `reverse`, by the flow of the backend's replies (backend -> client as the backend sees it).
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RevVal {
    /// Address that the client connected to.
    pub oaddr: Addr,
    /// The client's own address (differs from the key's for hairpin flows and for 127.0.0.1).
    pub caddr: Addr,
    /// Port that the client connected to, as on the wire.
    pub oport: u16,
    /// The client's original port. Differs from the key's if it was rewritten (docs/design/contracts.md, "On the
    /// wire").
    pub cport: u16,
    /// Ingress node's data-path address as on the wire; 0: this node.
    pub vtep: u32,
    /// Where the client is attached: a task's host side veth; 0 with `REV_OUTSIDE` or `REV_HOST`.
    pub ifindex: u32,
    /// As in [`AffVal`].
    pub ts: u32,
    /// Destination MAC of replies.
    pub cmac: Mac,
    /// `REV_*`, [`options::MASQUERADE`] and the [`flow_state`].
    pub flags: u16,
}

/// A task that reaches itself through its VIP: both ends translated.
pub const REV_HAIRPIN: u16 = 1;
/// The client is outside: routed by the host's tables.
pub const REV_OUTSIDE: u16 = 2;
/// The client is a process of this node.
pub const REV_HOST: u16 = 4;
/// The client's port was rewritten; map `forward` holds the inbound mapping.
pub const REV_PORT: u16 = 8;

/// Key of LRU map `forward`: a flow whose client port was rewritten, and its ingress node.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct FwdKey {
    /// The flow as it arrived (not yet translated).
    pub flow: Flow,
    /// Ingress node as on the wire; 0: this node.
    pub vtep: u32,
}

/// Value of `forward`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FwdVal {
    /// As in [`AffVal`].
    pub ts: u32,
    /// Client port that the backend sees, as on the wire.
    pub sport: u16,
    /// [`options::MASQUERADE`] or zero.
    pub pad: u16,
}

/// Key of LRU map `fragments`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct FragKey {
    pub saddr: Addr,
    pub daddr: Addr,
    /// Identification, as on the wire (16 bits of IPv4, 32 of IPv6).
    pub id: u32,
    /// `vni << 8 | protocol`.
    pub net_proto: u32,
}

/// Value of `fragments`: the ports of the first fragment, or the sign that another fragment came before it.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FragVal {
    /// Source port as on the wire.
    pub sport: u16,
    /// Destination port as on the wire.
    pub dport: u16,
    /// The tick from which the id may belong to another datagram, or 0 for never.
    pub expires_at: u32,
    /// Zeros, or a random number if the fragments came out of order. The ports are then unknown.
    pub token: [u32; 2],
}

/// Key of map `targets`: a port that an endpoint serves through the mesh.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct TargetKey {
    /// Endpoint's address.
    pub addr: Addr,
    /// Its network.
    pub vni: u32,
    /// Published port (or VIP's port) as on the wire; 0 with `proto` 0: every port, for packets to a VIP or a range.
    pub port: u16,
    /// IP protocol number, ORed with [`TARGET_HERE`] for flows balanced here, or [`TARGET_EARLY`] for packets that
    /// arrive translated.
    pub proto: u16,
}

/// Flag in [`TargetKey::proto`]: the entry overrides the service's target port ([`SVC_TARGETS`]) for flows that this
/// node balances and translates. The backend is local or [`BACKEND_EARLY`]. Also used for host-mode ports, which no
/// other node forwards.
pub const TARGET_HERE: u16 = 0x100;

/// Flag in [`TargetKey::proto`]: the endpoint accepts packets that an IPVS node has already translated. The key holds
/// the endpoint's own port, and [`TargetVal::tport`] a published port that leads there.
pub const TARGET_EARLY: u16 = 0x200;

/// Flag in [`TargetKey::proto`]: the HTTPS proxy may reach this port of the endpoint from another network. The key
/// holds the endpoint's own port.
pub const TARGET_PROXY: u16 = 0x400;

/// Flag in [`TargetVal::flags`]: the endpoint listens on the published port itself. So a packet to a VIP keeps its
/// port, and only one to a node's address gets [`TargetVal::tport`].
pub const TARGET_KEPT_AT_VIP: u16 = 1;

/// Value of map `targets`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TargetVal {
    /// Port of the endpoint as on the wire; 0: unchanged.
    pub tport: u16,
    /// A combination of [`options::MASQUERADE`] and [`TARGET_KEPT_AT_VIP`].
    pub flags: u16,
}

/// Cell of array `bursts`: when a multi-segment packet last arrived from this tunnel source port. Same unit as
/// [`AffVal::ts`].
pub type BurstVal = u32;

/// Declares the indices of the array `counters`: `C_*` for handled packets and events, `D_*` for drops.
macro_rules! counters {
    ($($name:ident = $n:literal, $text:literal;)*) => {
        $(#[doc = $text] pub const $name: u32 = $n;)*
        /// Name of each counter, as metrics and status print it; drops begin with `drop_`.
        pub const COUNTERS: &[(u32, &str)] = &[$(($n, $text)),*];
    };
}

counters! {
    C_TO_LOCAL = 0, "service_to_local_backend";
    C_TO_REMOTE = 1, "service_to_remote_backend";
    C_OVERLAY_PLAIN = 2, "overlay_delivered";
    C_OVERLAY_SERVICE = 3, "overlay_service_delivered";
    C_OVERLAY_RETURN = 4, "overlay_returned_to_client";
    C_EP_REPLY = 5, "endpoint_reply_translated";
    C_EP_SERVICE = 6, "endpoint_to_service";
    C_EP_ROUTED = 7, "endpoint_to_node";
    C_EP_OUTSIDE = 8, "endpoint_to_outside";
    C_REVERSE_NEW = 9, "reverse_entries_made";
    C_PORT_REWRITTEN = 10, "client_ports_rewritten";
    C_ICMP_TRANSLATED = 11, "icmp_errors_translated";
    C_TOO_BIG = 12, "packet_too_big_answers";
    C_REFUSED = 13, "refused_without_backend";
    C_FRAGMENTS = 14, "first_fragments_seen";
    C_NEIGHBOUR = 15, "neighbour_answers";
    C_VIP_PING = 16, "vip_echo_answers";
    C_EARLY = 17, "service_translated_early";
    C_EARLY_RETURN = 18, "overlay_return_translated";
    C_OVERLAY_EARLY = 19, "overlay_translated_delivered";
    C_OVER_BUDGET = 20, "flows_over_budget";
    C_RECYCLED = 21, "flows_recycled";
    C_EXPIRED = 22, "flows_expired";
    C_FLOW_ENTRIES = 23, "flow_entries_made";
    C_GATEWAY = 28, "to_or_from_gateway";
    C_UNCOUNTED = 29, "flow_counters_full";
    C_NO_WAY_OUT = 30, "refused_without_way_out";
    D_NOT_MEMBER = 32, "drop_vxlan_from_stranger";
    D_SPOOF = 33, "drop_task_source_not_its_own";
    D_SPOOF_MEMBER = 34, "drop_inner_source_not_of_that_node";
    D_SPOOF_WIRE = 35, "drop_pool_source_from_wire";
    D_NO_ENDPOINT = 36, "drop_no_such_endpoint";
    D_NO_TARGET = 37, "drop_no_such_target";
    D_MALFORMED = 38, "drop_malformed";
    D_NO_ROUTE = 39, "drop_no_route_in_network";
    D_INTERNAL = 40, "drop_internal_network";
    D_METADATA = 41, "drop_metadata_address";
    D_NO_PORT = 42, "drop_no_free_client_port";
    D_CHECKSUM = 43, "drop_checksum_update_failed";
    D_TUNNEL = 44, "drop_tunnel_key_failed";
    D_NOT_ALLOWED = 45, "drop_source_not_allowed";
    D_TUNNEL_MTU = 53, "drop_too_big_for_tunnel";
    D_CLIENT_MTU = 54, "drop_too_big_for_route_to_client";
    D_FRAGMENT_ORDER = 55, "drop_fragment_before_first";
    D_NOT_UNICAST = 56, "drop_multicast_or_local_destination";
    D_NOT_IP = 57, "drop_not_ip";
    D_NOT_GATEWAY = 61, "drop_next_hop_not_a_gateway";
}

/// Cells of the counter array.
pub const COUNTER_CELLS: u32 = 64;

/// Entries of the maps of an idle node. User space replaces some of them with larger ones.
pub mod size {
    pub const SERVICES: u32 = 8_192;
    pub const BACKENDS: u32 = 8_192;
    /// Cells hold 4 bytes, but the kernel pads each to 8. User space maps them into memory.
    pub const LUT: u32 = 1 << 18;
    /// Endpoint maps.
    pub const ENDPOINTS: u32 = 16_384;
    pub const ROUTES: u32 = 131_072;
    pub const MEMBERS: u32 = 16_384;
    pub const POOLS: u32 = 8_192;
    /// `affinity`, `reverse`.
    ///
    /// The defence against floods recycles entries beyond a share of this. With fewer, a burst of 12,000 connections
    /// would lose some before the maps have grown.
    pub const FLOWS: u32 = 32_768;
    /// `forward`, `sticky` and `probation` have one entry for so many flows.
    pub const FLOWS_PER_EXTRA: u32 = 4;
    pub const FLOW_EXTRAS: u32 = FLOWS / FLOWS_PER_EXTRA;
    pub const OPTIONS: u32 = 262_144;
    pub const TURNS: u32 = 8_192;
    pub const FRAGMENTS: u32 = 8_192;
    pub const DETOURS: u32 = 8_192;
    pub const MOVED_CLIENTS: u32 = 8_192;
    /// `backend_loads` has a key for each backend, port, protocol and family. It grows if `backends` outgrows it.
    pub const LOADS: u32 = 65_536;
    pub const TARGETS: u32 = 8_192;
    /// `group_senders`, `group_receivers`.
    pub const GROUP_MEMBERS: u32 = 4_096;
    /// `bursts`: a cell for each UDP source port of the tunnel.
    pub const BURSTS: u32 = 65_536;
}

/// Checks each layout's size at compile time. A value may get fields at its end; any other change needs a new [`ABI`].
const _: () = {
    assert!(size_of::<NodeCfg>() == 56);
    assert!(size_of::<SvcKey>() == 24 && size_of::<SvcVal>() == 16);
    assert!(size_of::<Backend>() == 40);
    assert!(size_of::<EpMacKey>() == 12 && size_of::<EpMacVal>() == 24);
    assert!(size_of::<EpAddrKey>() == 20 && size_of::<EpAddrVal>() == 16);
    assert!(size_of::<EpCfg>() == 48 && size_of::<EpExtraKey>() == 20);
    assert!(size_of::<RouteKey>() == 24 && size_of::<RouteVal>() == 16);
    assert!(size_of::<MemberVal>() == 8 && size_of::<PoolKey>() == 20);
    assert!(size_of::<Flow>() == 40 && size_of::<AffVal>() == 8);
    assert!(size_of::<RevVal>() == 56);
    assert!(size_of::<FwdKey>() == 44 && size_of::<FwdVal>() == 8);
    assert!(size_of::<FragKey>() == 40 && size_of::<FragVal>() == 16);
    assert!(size_of::<TargetKey>() == 24 && size_of::<TargetVal>() == 4);
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_have_cells_of_their_own() {
        for (i, (n, name)) in COUNTERS.iter().enumerate() {
            assert!(*n < COUNTER_CELLS, "{name}");
            assert!(COUNTERS[..i].iter().all(|(m, _)| m != n), "{name}");
        }
    }

    #[test]
    fn v4_is_mapped() {
        let a = Addr::v4([198, 18, 0, 1]);
        assert!(a.is_v4());
        assert_eq!(a.octets()[10..], [0xff, 0xff, 198, 18, 0, 1]);
        assert_eq!(Addr::v6(a.octets()), a);
    }
}
