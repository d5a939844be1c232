//! tc filters on clsact hooks, as data. A filter is identified by its priority, match and action.
//!
//! The IPVS data path describes its filters with these types, and the `kernel` crate converts them to and from
//! netlink. The *flow program* is that data path's eBPF program, `ebpf/prog/ipvs`.

use std::fmt;

use ipnet::IpNet;
use model::{Mac, Vni};

use crate::{names, protection::TunnelKind};

/// The start of netd's priority range (ASCII `n`, then 0). Filters outside the range are foreign.
pub const FIRST_PRIORITY: u16 = 0x6e00;
/// The inclusive end of netd's priority range.
pub const LAST_PRIORITY: u16 = 0x6eff;

/// The handle of a filter that runs a program. Adding another one at its priority replaces it atomically.
pub const PROGRAM_HANDLE: u32 = 1;

/// Whether a filter sees the packets that a device receives, or those that it sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterHook {
    Ingress,
    Egress,
}

/// Matches a packet whose mark has `value` in the bits of `mask`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MaskedMark {
    pub value: u32,
    /// Bits that are compared.
    pub mask: u32,
}

/// A filter's conditions. All that are given must match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// Matches header fields (tc's `flower`). If all are `None`, every frame matches.
    Frame {
        /// Source MAC.
        mac: Option<Mac>,
        /// Source address; only frames of its family match.
        source: Option<IpNet>,
        /// Destination address, of the source's family when both are given.
        destination: Option<IpNet>,
    },
    /// A fragment of a packet.
    Fragment,
    /// Runs the flow program (tc's `bpf`) in place of a match. Its action is [`FilterAction::OfProgram`].
    Program {
        /// The kernel's id of the program.
        id: u32,
        /// One of `ebpf_abi::ipvs::role`.
        role: u32,
    },
    /// The packet's mark (tc's `fw`), not 0. Filters of one priority have one mask.
    Mark(MaskedMark),
}

/// The action on a matching packet. It ends the classification, unless it says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterAction {
    Pass,
    /// Passes, also if the frame went to another MAC than the device's.
    Accept,
    Drop,
    /// Sets the packet's mark and passes it.
    SetMark(u32),
    /// Sets the destination MAC, clears the mark and passes. With a mark, the tunnel would look up its outer route for
    /// each packet.
    SetDestination(Mac),
    /// Sets the packet's mark and continues with the next filter.
    Tag(u32),
    /// Collects fragments (tc's `ct`, without commit). The whole packet continues with the next filter.
    Reassemble,
    /// The program decides.
    OfProgram,
    /// Redirects to a network's VXLAN device with this source MAC, bypassing routes, the packet filter and IPVS.
    Redirect {
        tunnel: Vni,
        kind: TunnelKind,
        /// Source MAC.
        source: Mac,
    },
    /// Redirects to the host's veth with this destination MAC.
    ToHost(Mac),
}

impl FilterAction {
    /// The device that the action redirects to.
    pub fn device(&self) -> Option<String> {
        match self {
            FilterAction::Redirect { tunnel, kind, .. } => Some(kind.network_device(*tunnel)),
            FilterAction::ToHost(_) => Some(names::SANDBOX_END.to_owned()),
            _ => None,
        }
    }
}

/// A tc filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Classifier {
    pub hook: FilterHook,
    /// Lower runs first; from [`FIRST_PRIORITY`] to [`LAST_PRIORITY`]. All filters of one priority must match the same
    /// protocol.
    pub priority: u16,
    pub on: Match,
    pub verdict: FilterAction,
}

impl Classifier {
    pub(crate) fn ingress(priority: u16, on: Match, verdict: FilterAction) -> Self {
        Classifier {
            hook: FilterHook::Ingress,
            priority,
            on,
            verdict,
        }
    }

    pub(crate) fn egress(priority: u16, on: Match, verdict: FilterAction) -> Self {
        Classifier {
            hook: FilterHook::Egress,
            priority,
            on,
            verdict,
        }
    }

    /// A filter that leaves the verdict to the flow program. See [`Match::Program`] for `id` and `role`.
    pub(crate) fn program(hook: FilterHook, priority: u16, id: u32, role: u32) -> Self {
        Classifier {
            hook,
            priority,
            on: Match::Program { id, role },
            verdict: FilterAction::OfProgram,
        }
    }
}

impl fmt::Display for Classifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hook = match self.hook {
            FilterHook::Ingress => "ingress",
            FilterHook::Egress => "egress",
        };
        write!(f, "{hook} pref {}", self.priority)?;

        match self.on {
            Match::Frame {
                mac,
                source,
                destination,
            } => {
                f.write_str(" flower")?;
                if let Some(mac) = mac {
                    write!(f, " src_mac {mac}")?;
                }
                if let Some(source) = source {
                    write!(f, " src_ip {source}")?;
                }
                if let Some(destination) = destination {
                    write!(f, " dst_ip {destination}")?;
                }
            }
            Match::Fragment => f.write_str(" flower ip_flags frag")?,
            Match::Program { id, role } => write!(f, " bpf id {id} classid {role}")?,
            Match::Mark(MaskedMark { value, mask: u32::MAX }) => write!(f, " fw {value:#x}")?,
            Match::Mark(MaskedMark { value, mask }) => write!(f, " fw {value:#x}/{mask:#x}")?,
        }

        match self.verdict {
            FilterAction::Pass => f.write_str(" pass"),
            FilterAction::Accept => f.write_str(" ptype host pass"),
            FilterAction::Drop => f.write_str(" drop"),
            FilterAction::SetMark(mark) => write!(f, " mark {mark:#x}"),
            FilterAction::SetDestination(mac) => write!(f, " dst_mac {mac} mark 0x0"),
            FilterAction::Tag(mark) => write!(f, " mark {mark:#x} continue"),
            FilterAction::Reassemble => f.write_str(" ct continue"),
            FilterAction::OfProgram => f.write_str(" direct-action"),
            FilterAction::Redirect { tunnel, kind, source } => {
                write!(f, " src_mac {source} redirect dev {}", kind.network_device(tunnel))
            }
            FilterAction::ToHost(mac) => write!(f, " dst_mac {mac} redirect dev {}", names::SANDBOX_END),
        }
    }
}
