//! Writes and reads tc filters on a device's clsact qdisc (linux/pkt_cls.h, linux/pkt_sched.h).
//!
//! The IPVS data path uses three classifiers: flower matches headers, fw matches marks, and bpf runs a
//! program.
//!
//! Encodes and decodes only what [`Classifier`] can express. For any other filter at one of netd's priorities, only the
//! position is known.

use std::{net::IpAddr, sync::OnceLock};

use ipnet::IpNet;
use model::Mac;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use overlay::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, LAST_PRIORITY, MaskedMark, Match, PROGRAM_HANDLE};

use super::{Rtnl, RtnlError};
use crate::netlink::{Attrs, Request, Writer};

mod action;
mod program;
mod set_mac;

pub(crate) use set_mac::MacEditor;

/// The action that sets MACs on this kernel. `fabric::tc_probe` chooses it before the first filter is
/// added.
pub(crate) static MAC_EDITOR: OnceLock<MacEditor> = OnceLock::new();

pub(crate) use program::{FilterProgram, set_classic_program, set_egress_program, set_ingress_program};

/// Name of the flow program, in its object and in its filters.
pub(crate) const FLOW_PROGRAM: &str = "netd_flows";

const RTM_NEWQDISC: u16 = 36;
const RTM_GETQDISC: u16 = 38;
const RTM_NEWTFILTER: u16 = 44;
const RTM_DELTFILTER: u16 = 45;
const RTM_GETTFILTER: u16 = 46;
/// `TC_H_CLSACT`: where a device has its one qdisc of this kind.
const CLSACT: u32 = 0xffff_fff1;
/// `TC_H_MAKE(TC_H_CLSACT, 0)`: the qdisc's handle.
const CLSACT_HANDLE: u32 = 0xffff_0000;
/// `TC_H_MAKE(TC_H_CLSACT, TC_H_MIN_INGRESS)` and `..EGRESS`.
const INGRESS: u32 = 0xffff_fff2;
const EGRESS: u32 = 0xffff_fff3;
/// Size of `struct tcmsg`.
const TCMSG_LEN: usize = 20;
// Offsets of its fields.
const TCM_IFINDEX: usize = 4;
const TCM_HANDLE: usize = 8;
const TCM_PARENT: usize = 12;
const TCM_INFO: usize = 16;

const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
/// `struct tc_stats`: bytes (64 bits), packets, drops.
const TCA_STATS: u16 = 3;
const STATS_DROPS_OFFSET: usize = 12;

const FLOWER_ACT: u16 = 3;
const FLOWER_ETH_SRC: u16 = 6;
const FLOWER_ETH_SRC_MASK: u16 = 7;
const FLOWER_ETH_TYPE: u16 = 8;
const FLOWER_IPV4_SRC: u16 = 10;
const FLOWER_IPV4_SRC_MASK: u16 = 11;
const FLOWER_IPV4_DST: u16 = 12;
const FLOWER_IPV4_DST_MASK: u16 = 13;
const FLOWER_IPV6_SRC: u16 = 14;
const FLOWER_IPV6_SRC_MASK: u16 = 15;
const FLOWER_IPV6_DST: u16 = 16;
const FLOWER_IPV6_DST_MASK: u16 = 17;
/// `TCA_FLOWER_FLAGS`: hardware offload state, which netd ignores.
const FLOWER_FLAGS: u16 = 22;
/// `TCA_FLOWER_IN_HW_COUNT`, likewise.
const FLOWER_IN_HW_COUNT: u16 = 86;
/// `TCA_FLOWER_KEY_FLAGS` and its mask, in the network's order.
const FLOWER_KEY_FLAGS: u16 = 47;
const FLOWER_KEY_FLAGS_MASK: u16 = 48;
/// `TCA_FLOWER_KEY_FLAGS_IS_FRAGMENT`.
const IS_FRAGMENT: [u8; 4] = [0, 0, 0, 1];
const FW_ACT: u16 = 4;
const FW_MASK: u16 = 5;

/// `ETH_P_*` of linux/if_ether.h.
const ETH_P_ALL: u16 = 3;
const ETH_P_IP: u16 = 0x0800;
const ETH_P_IPV6: u16 = 0x86dd;

/// Starts a message with its `struct tcmsg`.
fn header(index: u32, handle: u32, parent: u32, info: u32) -> Writer {
    let mut body = vec![0u8; 4];
    for word in [index, handle, parent, info] {
        body.extend(word.to_ne_bytes());
    }
    Writer(body)
}

fn parent(hook: FilterHook) -> u32 {
    match hook {
        FilterHook::Ingress => INGRESS,
        FilterHook::Egress => EGRESS,
    }
}

/// Returns the priority of the filter that a message describes.
fn priority_of(body: &[u8]) -> Option<u16> {
    Some((u32_at(body, TCM_INFO)? >> 16) as u16)
}

/// Combines a filter's priority and ethertype into `tcm_info`.
fn pack_info(priority: u16, protocol: u16) -> u32 {
    u32::from(priority) << 16 | u32::from(protocol.to_be())
}

/// Returns the ethertype that a filter with this match applies to.
fn protocol(on: &Match) -> u16 {
    let net = match on {
        Match::Frame {
            source, destination, ..
        } => source.or(*destination),
        Match::Fragment | Match::Program { .. } | Match::Mark(_) => None,
    };
    match net {
        Some(IpNet::V4(_)) => ETH_P_IP,
        Some(IpNet::V6(_)) => ETH_P_IPV6,
        None => ETH_P_ALL,
    }
}

/// Adds a clsact qdisc. Fails with EEXIST if the device has one.
pub fn add_clsact(index: u32) -> Request {
    let mut writer = header(index, CLSACT_HANDLE, CLSACT, 0);
    writer.string(TCA_KIND, "clsact");
    Request {
        kind: RTM_NEWQDISC,
        flags: NLM_F_CREATE | NLM_F_EXCL,
        body: writer.0,
    }
}

/// Adds a filter. Fails with EEXIST if its priority has one with the same match. `target` is the ifindex that
/// the action redirects to, or the descriptor of the program. A program replaces the one at its priority.
pub fn add(index: u32, classifier: &Classifier, target: u32) -> Request {
    add_with(
        MAC_EDITOR.get().copied().unwrap_or(MacEditor::Skbmod),
        index,
        classifier,
        target,
    )
}

/// Like [`add`], with a given action for setting MACs.
pub(crate) fn add_with(editor: MacEditor, index: u32, classifier: &Classifier, target: u32) -> Request {
    let handle = match classifier.on {
        Match::Frame { .. } | Match::Fragment => 0,
        Match::Program { .. } => PROGRAM_HANDLE,
        Match::Mark(mark) => mark.value,
    };
    let mut writer = header(
        index,
        handle,
        parent(classifier.hook),
        pack_info(classifier.priority, protocol(&classifier.on)),
    );

    match classifier.on {
        Match::Frame {
            mac,
            source,
            destination,
        } => {
            writer.string(TCA_KIND, "flower").nest(TCA_OPTIONS, |options| {
                if let Some(mac) = mac {
                    options
                        .bytes(FLOWER_ETH_SRC, &mac.0)
                        .bytes(FLOWER_ETH_SRC_MASK, &[0xff; 6]);
                }
                if source.or(destination).is_some() {
                    options.bytes(FLOWER_ETH_TYPE, &protocol(&classifier.on).to_be_bytes());
                }
                if let Some(net) = source {
                    write_prefix(options, net, FLOWER_IPV4_SRC, FLOWER_IPV6_SRC);
                }
                if let Some(net) = destination {
                    write_prefix(options, net, FLOWER_IPV4_DST, FLOWER_IPV6_DST);
                }
                options.nest(FLOWER_ACT, |list| {
                    action::write(list, classifier.verdict, target, editor)
                });
            });
        }
        Match::Fragment => {
            writer.string(TCA_KIND, "flower").nest(TCA_OPTIONS, |options| {
                options
                    .bytes(FLOWER_KEY_FLAGS, &IS_FRAGMENT)
                    .bytes(FLOWER_KEY_FLAGS_MASK, &IS_FRAGMENT)
                    .nest(FLOWER_ACT, |list| {
                        action::write(list, classifier.verdict, target, editor)
                    });
            });
        }
        Match::Program { role, .. } => return program::set(writer, target.cast_signed(), FLOW_PROGRAM, role),
        Match::Mark(mark) => {
            writer.string(TCA_KIND, "fw").nest(TCA_OPTIONS, |options| {
                if mark.mask != u32::MAX {
                    options.bytes(FW_MASK, &mark.mask.to_ne_bytes());
                }
                options.nest(FW_ACT, |list| action::write(list, classifier.verdict, target, editor));
            });
        }
    }

    Request {
        kind: RTM_NEWTFILTER,
        flags: NLM_F_CREATE | NLM_F_EXCL,
        body: writer.0,
    }
}

/// Writes an address, and its mask under the next attribute number.
fn write_prefix(options: &mut Writer, net: IpNet, v4: u16, v6: u16) {
    match net {
        IpNet::V4(net) => options
            .bytes(v4, &net.network().octets())
            .bytes(v4 + 1, &net.netmask().octets()),
        IpNet::V6(net) => options
            .bytes(v6, &net.network().octets())
            .bytes(v6 + 1, &net.netmask().octets()),
    };
}

pub fn delete(index: u32, hook: FilterHook, priority: u16, handle: u32) -> Request {
    // Protocol 0 matches any protocol at this priority.
    Request {
        kind: RTM_DELTFILTER,
        flags: 0,
        body: header(index, handle, parent(hook), pack_info(priority, 0)).0,
    }
}

/// A filter at one of netd's priorities.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedFilter {
    pub hook: FilterHook,
    pub priority: u16,
    pub handle: u32,
    /// `None` if netd would not create such a filter.
    pub classifier: Option<Classifier>,
}

impl Rtnl {
    fn dump_tc(&mut self, kind: u16, index: u32, parent: u32) -> Result<Vec<crate::netlink::Answer>, RtnlError> {
        let request = Request {
            kind,
            flags: 0,
            body: header(index, 0, parent, 0).0,
        };
        let answers = self.socket.dump(&request).map_err(|source| RtnlError::List {
            what: "filters of devices",
            source,
        })?;
        Ok(answers)
    }

    pub fn has_clsact(&mut self, index: u32) -> Result<bool, RtnlError> {
        Ok(self.clsact_devices()?.contains(&index))
    }

    /// The devices that have a clsact qdisc. The kernel dumps the qdiscs of all devices, even if asked for one.
    pub(crate) fn clsact_devices(&mut self) -> Result<Vec<u32>, RtnlError> {
        let qdiscs = self.dump_tc(RTM_GETQDISC, 0, 0)?;
        let clsact = qdiscs
            .iter()
            .filter(|qdisc| u32_at(&qdisc.body, TCM_PARENT) == Some(CLSACT));
        Ok(clsact.filter_map(|qdisc| u32_at(&qdisc.body, TCM_IFINDEX)).collect())
    }

    /// The devices that have a qdisc of one of these kinds, such as `tbf`.
    pub fn devices_with_qdisc(&mut self, kinds: &[&str]) -> Result<Vec<u32>, RtnlError> {
        let device = |body: &[u8]| {
            let kind = Attrs(body.get(TCMSG_LEN..)?).string(TCA_KIND)?;
            if !kinds.contains(&kind.as_str()) {
                return None;
            }
            u32_at(body, TCM_IFINDEX)
        };
        let qdiscs = self.dump_tc(RTM_GETQDISC, 0, 0)?;
        Ok(qdiscs.iter().filter_map(|qdisc| device(&qdisc.body)).collect())
    }

    /// Whether another program has a filter or the qdisc `ingress` at the ingress of a device.
    pub fn has_foreign_ingress(&mut self, device: &str) -> Result<bool, RtnlError> {
        let Some(link) = self.link(device)? else {
            return Ok(false);
        };
        let filters = self.dump_tc(RTM_GETTFILTER, link.index, INGRESS)?;
        let mut priorities = filters.iter().filter_map(|filter| priority_of(&filter.body));
        Ok(
            priorities.any(|priority| !(FIRST_PRIORITY..=LAST_PRIORITY).contains(&priority))
                || self.filter_qdisc(link.index)?.is_some_and(|kind| kind != "clsact"),
        )
    }

    /// Packets that filters have dropped, on all devices of the namespace.
    pub fn filter_drops(&mut self) -> Result<u64, RtnlError> {
        let qdiscs = self.dump_tc(RTM_GETQDISC, 0, 0)?;
        let clsact = qdiscs
            .iter()
            .filter(|qdisc| u32_at(&qdisc.body, TCM_PARENT) == Some(CLSACT));
        let drops =
            clsact.filter_map(|qdisc| u32_at(Attrs(qdisc.body.get(TCMSG_LEN..)?).get(TCA_STATS)?, STATS_DROPS_OFFSET));
        Ok(drops.map(u64::from).sum())
    }

    /// A device's filters at netd's priorities. `device` resolves an ifindex to a name.
    pub fn classifiers(
        &mut self,
        index: u32,
        device: &dyn Fn(u32) -> Option<String>,
    ) -> Result<Vec<ObservedFilter>, RtnlError> {
        let mut filters = Vec::new();
        for hook in [FilterHook::Ingress, FilterHook::Egress] {
            let answers = self.dump_tc(RTM_GETTFILTER, index, parent(hook))?;
            filters.extend(
                answers
                    .iter()
                    .filter_map(|answer| parse_filter(&answer.body, index, hook, device)),
            );
        }
        Ok(filters)
    }
}

fn u32_at(body: &[u8], offset: usize) -> Option<u32> {
    body.get(offset..)?
        .first_chunk()
        .map(|bytes| u32::from_ne_bytes(*bytes))
}

/// Parses one message of a dump. Returns `None` unless it is a filter of the device `index` at one of
/// netd's priorities.
fn parse_filter(
    body: &[u8],
    index: u32,
    hook: FilterHook,
    device: &dyn Fn(u32) -> Option<String>,
) -> Option<ObservedFilter> {
    let handle = u32_at(body, TCM_HANDLE)?;
    let info = u32_at(body, TCM_INFO)?;
    let priority = priority_of(body)?;
    // Handle 0 stands for the priority itself.
    if u32_at(body, TCM_IFINDEX)? != index || handle == 0 || !(FIRST_PRIORITY..=LAST_PRIORITY).contains(&priority) {
        return None;
    }

    let attributes = Attrs(body.get(TCMSG_LEN..)?);
    let parsed = parse_match_and_action(attributes, handle, device);
    let classifier = parsed.map(|(on, verdict)| Classifier {
        hook,
        priority,
        on,
        verdict,
    });
    Some(ObservedFilter {
        hook,
        priority,
        handle,
        // A filter with another protocol would match fewer packets.
        classifier: classifier.filter(|classifier| info as u16 == protocol(&classifier.on).to_be()),
    })
}

fn parse_match_and_action(
    attributes: Attrs<'_>,
    handle: u32,
    device: &dyn Fn(u32) -> Option<String>,
) -> Option<(Match, FilterAction)> {
    let options = Attrs(attributes.get(TCA_OPTIONS)?);
    match attributes.string(TCA_KIND)?.as_str() {
        "flower" => Some((parse_flower(options)?, action::read(options.get(FLOWER_ACT)?, device)?)),
        "fw" => Some((parse_fw(options, handle)?, action::read(options.get(FW_ACT)?, device)?)),
        "bpf" => {
            let (id, role) = program::read(options)?;
            Some((Match::Program { id, role }, FilterAction::OfProgram))
        }
        _ => None,
    }
}

/// The handle of an fw filter is the mark that it matches.
fn parse_fw(options: Attrs<'_>, handle: u32) -> Option<Match> {
    let mask = match options.get(FW_MASK) {
        Some(mask) => u32::from_ne_bytes(*mask.first_chunk()?),
        None => u32::MAX,
    };
    Some(Match::Mark(MaskedMark { value: handle, mask }))
}

/// Returns `None` if the filter has a condition that [`Match`] cannot express.
fn parse_flower(options: Attrs<'_>) -> Option<Match> {
    let known = [
        FLOWER_ACT,
        FLOWER_ETH_SRC,
        FLOWER_ETH_SRC_MASK,
        FLOWER_ETH_TYPE,
        FLOWER_IPV4_SRC,
        FLOWER_IPV4_SRC_MASK,
        FLOWER_IPV4_DST,
        FLOWER_IPV4_DST_MASK,
        FLOWER_IPV6_SRC,
        FLOWER_IPV6_SRC_MASK,
        FLOWER_IPV6_DST,
        FLOWER_IPV6_DST_MASK,
        FLOWER_KEY_FLAGS,
        FLOWER_KEY_FLAGS_MASK,
        FLOWER_FLAGS,
        FLOWER_IN_HW_COUNT,
    ];
    if options.into_iter().any(|(kind, _)| !known.contains(&kind)) {
        return None;
    }

    let mac = match (options.get(FLOWER_ETH_SRC), options.get(FLOWER_ETH_SRC_MASK)) {
        (None, _) => None,
        (Some(mac), Some([0xff, 0xff, 0xff, 0xff, 0xff, 0xff])) => Some(Mac(mac.try_into().ok()?)),
        _ => return None,
    };
    let source = parse_prefix::<4>(options, FLOWER_IPV4_SRC)?.or(parse_prefix::<16>(options, FLOWER_IPV6_SRC)?);
    let destination = parse_prefix::<4>(options, FLOWER_IPV4_DST)?.or(parse_prefix::<16>(options, FLOWER_IPV6_DST)?);

    let flags = [FLOWER_KEY_FLAGS, FLOWER_KEY_FLAGS_MASK].map(|key| options.get(key));
    match flags {
        [None, None] => Some(Match::Frame {
            mac,
            source,
            destination,
        }),
        // A fragment filter has no other conditions.
        [Some(flags), Some(mask)] => {
            let alone = mac.is_none() && source.is_none() && destination.is_none();
            (alone && flags == IS_FRAGMENT && mask == IS_FRAGMENT).then_some(Match::Fragment)
        }
        _ => None,
    }
}

/// Parses an address of `N` bytes and its mask. Returns `Some(None)` if the attribute is absent, and `None`
/// if it is not a valid prefix.
fn parse_prefix<const N: usize>(options: Attrs<'_>, key: u16) -> Option<Option<IpNet>>
where
    IpAddr: From<[u8; N]>,
{
    let Some(value) = options.get(key) else {
        return Some(None);
    };
    let value = <[u8; N]>::try_from(value).ok()?;
    let mask = <[u8; N]>::try_from(options.get(key + 1)?).ok()?;
    let prefix = ipnet::ip_mask_to_prefix(IpAddr::from(mask)).ok()?;
    Some(Some(IpNet::new(IpAddr::from(value), prefix).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{netns, testing::Folder};

    fn network() -> model::Vni {
        4097.try_into().unwrap()
    }

    /// The loopback stands for a network's VXLAN device.
    fn tunnel(index: u32) -> Option<String> {
        (index == 1).then(|| "nx4097".to_owned())
    }

    /// The loopback also stands for the veth to the host.
    fn up(index: u32) -> Option<String> {
        (index == 1).then(|| "nvup".to_owned())
    }

    fn all() -> Vec<Classifier> {
        let frame = |mac, source: Option<&str>| Match::Frame {
            mac,
            source: source.map(|s| s.parse().unwrap()),
            destination: None,
        };
        let to = |net: &str| Match::Frame {
            mac: None,
            source: None,
            destination: Some(net.parse().unwrap()),
        };
        let marked = |value, mask| Match::Mark(MaskedMark { value, mask });
        let member = Mac([6, 0x6e, 0, 0, 0, 2]);
        let mac = Some(member);
        let at = |hook, n, on, verdict| Classifier {
            hook,
            priority: FIRST_PRIORITY + n,
            on,
            verdict,
        };
        vec![
            at(
                FilterHook::Ingress,
                1,
                frame(mac, Some("10.77.16.16/28")),
                FilterAction::Pass,
            ),
            at(
                FilterHook::Ingress,
                1,
                frame(mac, Some("10.77.99.9/32")),
                FilterAction::Pass,
            ),
            at(
                FilterHook::Ingress,
                2,
                frame(mac, Some("fd00:77::1010/124")),
                FilterAction::Pass,
            ),
            at(
                FilterHook::Ingress,
                3,
                frame(None, Some("10.77.0.0/16")),
                FilterAction::Drop,
            ),
            at(
                FilterHook::Ingress,
                4,
                frame(None, Some("fd00:77::/64")),
                FilterAction::Drop,
            ),
            at(
                FilterHook::Ingress,
                5,
                frame(mac, None),
                FilterAction::SetMark(0x6f00_0002),
            ),
            at(FilterHook::Ingress, 6, frame(None, None), FilterAction::Drop),
            at(
                FilterHook::Egress,
                5,
                marked(0x6f00_0002, u32::MAX),
                FilterAction::SetDestination(member),
            ),
            at(FilterHook::Ingress, 7, to("10.77.0.0/16"), FilterAction::Pass),
            at(FilterHook::Ingress, 8, to("fd00:77::/64"), FilterAction::Accept),
            at(
                FilterHook::Ingress,
                9,
                frame(None, Some("10.77.16.5/32")),
                FilterAction::Tag(0),
            ),
            at(
                FilterHook::Ingress,
                10,
                marked(0x6f00_0000, 0xff00_0000),
                FilterAction::Redirect {
                    tunnel: network(),
                    kind: overlay::TunnelKind::Plain,
                    source: member,
                },
            ),
            at(
                FilterHook::Egress,
                9,
                marked(0x6e00_0000, 0xff00_0000),
                FilterAction::Tag(8),
            ),
            at(FilterHook::Egress, 8, Match::Fragment, FilterAction::Reassemble),
        ]
    }

    /// Uses only the messages, so it runs on any kernel.
    #[test]
    fn a_filter_reads_as_it_was_written() {
        let to_host = Classifier {
            hook: FilterHook::Egress,
            priority: FIRST_PRIORITY + 7,
            on: all()[0].on,
            verdict: FilterAction::ToHost(Mac([2; 6])),
        };
        let filters = all().into_iter().chain([to_host]);
        for (editor, c) in filters.flat_map(|c| [(MacEditor::Skbmod, c), (MacEditor::Pedit, c)]) {
            let mut body = add_with(editor, 7, &c, 1).body;
            // The kernel assigns a handle to a filter that has none.
            if !matches!(c.on, Match::Mark(_)) {
                body[8] = 1;
            }
            let by: &dyn Fn(u32) -> Option<String> = match c.verdict {
                FilterAction::ToHost(_) => &up,
                _ => &tunnel,
            };
            let seen = parse_filter(&body, 7, c.hook, by).unwrap();
            assert_eq!(seen.classifier, Some(c), "{c}");
            assert_eq!(super::parse_filter(&body, 8, c.hook, &tunnel), None, "another device's");
            let away = super::parse_filter(&body, 7, c.hook, &|_| None).unwrap().classifier;
            assert_eq!(
                away.is_none(),
                c.verdict.device().is_some(),
                "{c} to a device that is gone"
            );
            // Another protocol than ours in the header: not ours.
            body[16] ^= 1;
            assert_eq!(
                super::parse_filter(&body, 7, c.hook, &tunnel).unwrap().classifier,
                None,
                "{c}"
            );
        }
    }

    #[test]
    fn the_probe_names_a_lack_exactly_if_the_kernel_refuses_a_filter() {
        let lacks = crate::fabric::tc_probe::lacks().unwrap();
        let folder = Folder::new("tc");
        let ns = netns::create(&folder.path().join("a")).unwrap();
        let mut rtnl = ns.rtnl().unwrap();
        assert!(!rtnl.has_clsact(1).unwrap());
        rtnl.execute_all(&[add_clsact(1)]).unwrap();
        assert!(rtnl.has_clsact(1).unwrap());
        assert_eq!(rtnl.classifiers(1, &tunnel).unwrap(), []);
        let adds: Vec<Request> = all().iter().map(|c| add(1, c, 1)).collect();
        let results = rtnl.execute(&adds).unwrap();
        assert_eq!(lacks.is_empty(), results.iter().all(Result::is_ok), "{results:?}");
    }

    #[test]
    #[ignore = "needs the tc filters of IPVS: cargo xtask test --lane ipvs"]
    fn filters_are_added_read_back_and_deleted() {
        assert_eq!(crate::fabric::tc_probe::lacks().unwrap(), []);
        let folder = Folder::new("tc-filters");
        let ns = netns::create(&folder.path().join("a")).unwrap();
        let mut rtnl = ns.rtnl().unwrap();
        rtnl.execute_all(&[add_clsact(1)]).unwrap();
        let adds: Vec<Request> = all().iter().map(|c| add(1, c, 1)).collect();
        rtnl.execute_all(&adds).unwrap();

        let seen = rtnl.classifiers(1, &tunnel).unwrap();
        let mut read: Vec<Classifier> = seen.iter().filter_map(|s| s.classifier).collect();
        read.sort();
        let mut wanted = all();
        wanted.sort();
        assert_eq!(read, wanted);
        let again = rtnl.execute(&adds).unwrap();
        assert!(
            again
                .iter()
                .all(|r| r.as_ref().is_err_and(|e| e.errno == nix::errno::Errno::EEXIST)),
            "{again:?}"
        );
        let removals: Vec<Request> = seen.iter().map(|s| delete(1, s.hook, s.priority, s.handle)).collect();
        rtnl.execute_all(&removals).unwrap();
        assert_eq!(rtnl.classifiers(1, &tunnel).unwrap(), []);
        assert!(
            rtnl.execute(&removals)
                .unwrap()
                .iter()
                .all(|r| r.as_ref().is_err_and(|e| e.is_absent()))
        );
    }
}
