//! tc actions: gact, skbedit, ct, connmark and mirred (linux/tc_act/), and their lists.

use model::Mac;
use overlay::{FilterAction, names};

use super::set_mac::{MacEditor, MacField, PEDIT_PARMS_EX};
use crate::netlink::{Attrs, Writer};

const ACT_KIND: u16 = 1;
const ACT_OPTIONS: u16 = 2;
/// `TCA_GACT_PARMS`; skbedit, skbmod and mirred use the same number.
const PARMS: u16 = 2;
/// `TCA_CT_PARMS` and `TCA_CONNMARK_PARMS`.
const CT_PARMS: u16 = 1;
const SKBEDIT_MARK: u16 = 5;
const SKBEDIT_PTYPE: u16 = 7;
const PACKET_HOST: &[u8] = &[0; 2];
/// `TCA_CT_ACTION`: flags for commit, clear and NAT.
const CT_ACTION: u16 = 3;
/// `TCA_EGRESS_REDIR`.
const EGRESS_REDIRECT: u32 = 1;

/// `TC_ACT_UNSPEC`: continue with the next filter.
const CONTINUE: i32 = -1;
const OK: i32 = 0;
const SHOT: i32 = 2;
/// The next action of the list.
const PIPE: i32 = 3;
const STOLEN: i32 = 4;

/// `tc_gen` of linux/pkt_cls.h: index, capabilities, action, two counts.
fn general(follows: i32) -> Vec<u8> {
    let mut out = vec![0; 8];
    out.extend(follows.to_ne_bytes());
    out.resize(20, 0);
    out
}

/// `struct tc_mirred`.
fn redirect(by: u32) -> Vec<u8> {
    let mut out = general(STOLEN);
    out.extend(EGRESS_REDIRECT.to_ne_bytes());
    out.extend(by.to_ne_bytes());
    out
}

/// The actions of a verdict; `by` is the index of the device that it needs.
pub(super) fn write(list: &mut Writer, verdict: FilterAction, by: u32, editor: MacEditor) {
    let mut order = 0;
    let mut action = |kind: &str, options: &dyn Fn(&mut Writer)| {
        order += 1;
        list.nest(order, |a| {
            a.string(ACT_KIND, kind).nest(ACT_OPTIONS, |o| options(o));
        });
    };
    match verdict {
        FilterAction::Pass => action("gact", &|o| {
            o.bytes(PARMS, &general(OK));
        }),
        FilterAction::Accept => action("skbedit", &|o| {
            o.bytes(PARMS, &general(OK)).bytes(SKBEDIT_PTYPE, PACKET_HOST);
        }),
        FilterAction::Drop => action("gact", &|o| {
            o.bytes(PARMS, &general(SHOT));
        }),
        FilterAction::SetMark(mark) => action("skbedit", &|o| {
            o.bytes(PARMS, &general(OK)).bytes(SKBEDIT_MARK, &mark.to_ne_bytes());
        }),
        FilterAction::SetDestination(mac) => {
            action(editor.kind(), &|o| {
                editor.write(o, general(PIPE), MacField::Destination, mac)
            });
            action("skbedit", &|o| {
                o.bytes(PARMS, &general(OK)).bytes(SKBEDIT_MARK, &[0; 4]);
            });
        }
        FilterAction::Tag(mark) => action("skbedit", &|o| {
            o.bytes(PARMS, &general(CONTINUE))
                .bytes(SKBEDIT_MARK, &mark.to_ne_bytes());
        }),
        FilterAction::OfProgram => {}
        FilterAction::Reassemble => action("ct", &|o| {
            o.bytes(CT_PARMS, &general(CONTINUE));
        }),
        FilterAction::Recall => {
            action("skbedit", &|o| {
                o.bytes(PARMS, &general(PIPE)).bytes(SKBEDIT_MARK, &[0; 4]);
            });
            action("connmark", &|o| {
                // `struct tc_connmark`: zone 0 and two bytes of padding.
                let mut parms = general(CONTINUE);
                parms.resize(24, 0);
                o.bytes(CT_PARMS, &parms);
            });
        }
        FilterAction::Redirect { source, .. } => {
            action(editor.kind(), &|o| {
                editor.write(o, general(PIPE), MacField::Source, source)
            });
            action("mirred", &|o| {
                o.bytes(PARMS, &redirect(by));
            });
        }
        FilterAction::ToHost(mac) => {
            action(editor.kind(), &|o| {
                editor.write(o, general(PIPE), MacField::Destination, mac)
            });
            action("mirred", &|o| {
                o.bytes(PARMS, &redirect(by));
            });
        }
    }
}

/// One action as it is listed.
struct TcAction<'a> {
    kind: String,
    options: Attrs<'a>,
}

impl<'a> TcAction<'a> {
    fn of(attribute: &'a [u8]) -> Option<Self> {
        let action = Attrs(attribute);
        Some(TcAction {
            kind: action.string(ACT_KIND)?,
            options: Attrs(action.get(ACT_OPTIONS)?),
        })
    }

    fn parms(&self) -> Option<&'a [u8]> {
        let key = match self.kind.as_str() {
            "ct" | "connmark" => CT_PARMS,
            "pedit" => PEDIT_PARMS_EX,
            _ => PARMS,
        };
        self.options.get(key)
    }

    fn follows(&self) -> Option<i32> {
        super::word(self.parms()?, 8).map(|w| w as i32)
    }

    fn number(&self, key: u16) -> Option<u32> {
        self.options.get(key)?.first_chunk().map(|b| u32::from_ne_bytes(*b))
    }

    fn mac(&self, field: MacField) -> Option<Mac> {
        let editor = if self.kind == "pedit" {
            MacEditor::Pedit
        } else {
            MacEditor::Skbmod
        };
        editor.read(self.options, field)
    }
}

/// `None`: nothing that [`write`] makes.
pub(super) fn read(list: &[u8], device: &dyn Fn(u32) -> Option<String>) -> Option<FilterAction> {
    let actions: Option<Vec<TcAction<'_>>> = Attrs(list).into_iter().map(|(_, a)| TcAction::of(a)).collect();
    let actions = actions?;
    let mut steps = Vec::new();
    for a in &actions {
        steps.push((a.kind.as_str(), a.follows()?));
    }
    let (first, last) = (actions.first()?, actions.last()?);
    match steps.as_slice() {
        [("gact", OK)] => Some(FilterAction::Pass),
        [("gact", SHOT)] => Some(FilterAction::Drop),
        [("skbedit", OK)] if first.options.get(SKBEDIT_PTYPE) == Some(PACKET_HOST) => Some(FilterAction::Accept),
        [("skbedit", OK)] => Some(FilterAction::SetMark(first.number(SKBEDIT_MARK)?)),
        [("skbmod" | "pedit", PIPE), ("skbedit", OK)] => {
            let mac = first.mac(MacField::Destination)?;
            (last.number(SKBEDIT_MARK)? == 0).then_some(FilterAction::SetDestination(mac))
        }
        [("ct", CONTINUE)] => {
            let is_plain = first.options.get(CT_ACTION).is_none_or(|flags| flags == [0, 0]);
            is_plain.then_some(FilterAction::Reassemble)
        }
        [("skbedit", CONTINUE)] => Some(FilterAction::Tag(first.number(SKBEDIT_MARK)?)),
        [("skbedit", PIPE), ("connmark", CONTINUE)] => {
            let zone = last.parms()?.get(20..22)?;
            (first.number(SKBEDIT_MARK)? == 0 && zone == [0, 0]).then_some(FilterAction::Recall)
        }
        [("skbmod" | "pedit", PIPE), ("mirred", STOLEN)] => {
            let parms = last.parms()?;
            let direction = super::word(parms, 20)?;
            let by = device(super::word(parms, 24)?).filter(|_| direction == EGRESS_REDIRECT)?;
            match (first.mac(MacField::Source), first.mac(MacField::Destination)) {
                (Some(source), None) => {
                    let tunnel = names::network_of_tunnel(&by)?;
                    let kind = overlay::TunnelKind::of_device(&by)?;
                    Some(FilterAction::Redirect { tunnel, kind, source })
                }
                (None, Some(mac)) => (by == names::SANDBOX_END).then_some(FilterAction::ToHost(mac)),
                _ => None,
            }
        }
        _ => None,
    }
}
