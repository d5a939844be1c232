//! Translates between a [`FilterAction`] and the list of tc actions that implements it (linux/tc_act/).
//!
//! gact passes or drops, skbedit sets the mark or packet type, ct reassembles fragments, and mirred redirects.
//! Each action has a *control* code that says what happens after it.

use model::Mac;
use overlay::{FilterAction, names};

use super::set_mac::{MacEditor, MacField, PEDIT_PARMS_EX};
use crate::netlink::{Attrs, Writer};

const TCA_ACT_KIND: u16 = 1;
const TCA_ACT_OPTIONS: u16 = 2;
/// `TCA_GACT_PARMS`; skbedit, skbmod and mirred use the same number.
const PARMS: u16 = 2;
/// `TCA_CT_PARMS`.
const CT_PARMS: u16 = 1;
const TCA_SKBEDIT_MARK: u16 = 5;
const TCA_SKBEDIT_PTYPE: u16 = 7;
const PACKET_HOST: &[u8] = &[0; 2];
/// Flags for commit, clear and NAT.
const TCA_CT_ACTION: u16 = 3;
const TCA_EGRESS_REDIR: u32 = 1;

/// Continue with the next filter.
const TC_ACT_UNSPEC: i32 = -1;
const TC_ACT_OK: i32 = 0;
const TC_ACT_SHOT: i32 = 2;
/// Continue with the next action of the list.
const TC_ACT_PIPE: i32 = 3;
const TC_ACT_STOLEN: i32 = 4;

/// The size of `tc_gen` (linux/pkt_cls.h), with which the parameters of every action begin.
const TC_GEN_LEN: usize = 20;
const CONTROL_OFFSET: usize = 8;

/// Encodes a `tc_gen`: index, capabilities, control code and two counts.
fn generic_parms(control: i32) -> Vec<u8> {
    let mut parms = vec![0; CONTROL_OFFSET];
    parms.extend(control.to_ne_bytes());
    parms.resize(TC_GEN_LEN, 0);
    parms
}

/// Writes a list of actions. Each one's attribute number is its position, from 1.
struct ActionList<'a> {
    writer: &'a mut Writer,
    len: u16,
}

impl ActionList<'_> {
    fn push(&mut self, kind: &str, options: impl FnOnce(&mut Writer)) {
        self.len += 1;
        self.writer.nest(self.len, |action| {
            action.string(TCA_ACT_KIND, kind).nest(TCA_ACT_OPTIONS, options);
        });
    }

    /// Adds an action whose only option is its parameter struct.
    fn push_parms(&mut self, kind: &str, attribute: u16, parms: &[u8]) {
        self.push(kind, |options| {
            options.bytes(attribute, parms);
        });
    }

    fn set_mark(&mut self, mark: u32, control: i32) {
        self.push("skbedit", |options| {
            options
                .bytes(PARMS, &generic_parms(control))
                .bytes(TCA_SKBEDIT_MARK, &mark.to_ne_bytes());
        });
    }

    fn set_mac(&mut self, editor: MacEditor, field: MacField, mac: Mac) {
        self.push(editor.kind(), |options| {
            editor.write(options, generic_parms(TC_ACT_PIPE), field, mac)
        });
    }

    fn redirect(&mut self, ifindex: u32) {
        // `struct tc_mirred`.
        let mut parms = generic_parms(TC_ACT_STOLEN);
        parms.extend(TCA_EGRESS_REDIR.to_ne_bytes());
        parms.extend(ifindex.to_ne_bytes());
        self.push_parms("mirred", PARMS, &parms);
    }
}

/// Writes the actions for `verdict`. If it redirects, `target` is the ifindex of the device.
pub(super) fn write(writer: &mut Writer, verdict: FilterAction, target: u32, editor: MacEditor) {
    let mut actions = ActionList { writer, len: 0 };
    match verdict {
        FilterAction::Pass => actions.push_parms("gact", PARMS, &generic_parms(TC_ACT_OK)),
        FilterAction::Accept => actions.push("skbedit", |options| {
            options
                .bytes(PARMS, &generic_parms(TC_ACT_OK))
                .bytes(TCA_SKBEDIT_PTYPE, PACKET_HOST);
        }),
        FilterAction::Drop => actions.push_parms("gact", PARMS, &generic_parms(TC_ACT_SHOT)),
        FilterAction::SetMark(mark) => actions.set_mark(mark, TC_ACT_OK),
        FilterAction::SetDestination(mac) => {
            actions.set_mac(editor, MacField::Destination, mac);
            actions.set_mark(0, TC_ACT_OK);
        }
        FilterAction::Tag(mark) => actions.set_mark(mark, TC_ACT_UNSPEC),
        FilterAction::OfProgram => {}
        FilterAction::Reassemble => actions.push_parms("ct", CT_PARMS, &generic_parms(TC_ACT_UNSPEC)),
        FilterAction::Redirect { source, .. } => {
            actions.set_mac(editor, MacField::Source, source);
            actions.redirect(target);
        }
        FilterAction::ToHost(mac) => {
            actions.set_mac(editor, MacField::Destination, mac);
            actions.redirect(target);
        }
    }
}

/// One action as it is listed.
struct TcAction<'a> {
    kind: String,
    options: Attrs<'a>,
}

impl<'a> TcAction<'a> {
    fn parse(attribute: &'a [u8]) -> Option<Self> {
        let action = Attrs(attribute);
        Some(TcAction {
            kind: action.string(TCA_ACT_KIND)?,
            options: Attrs(action.get(TCA_ACT_OPTIONS)?),
        })
    }

    fn parms(&self) -> Option<&'a [u8]> {
        let key = match self.kind.as_str() {
            "ct" => CT_PARMS,
            "pedit" => PEDIT_PARMS_EX,
            _ => PARMS,
        };
        self.options.get(key)
    }

    fn control(&self) -> Option<i32> {
        super::u32_at(self.parms()?, CONTROL_OFFSET).map(u32::cast_signed)
    }

    fn mark(&self) -> Option<u32> {
        self.options.u32(TCA_SKBEDIT_MARK)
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

/// Parses a list of actions. Returns `None` for one that [`write`] does not produce.
pub(super) fn read(list: &[u8], device_name: &dyn Fn(u32) -> Option<String>) -> Option<FilterAction> {
    let actions: Option<Vec<TcAction<'_>>> = Attrs(list)
        .into_iter()
        .map(|(_, action)| TcAction::parse(action))
        .collect();
    let actions = actions?;
    let mut steps = Vec::new();
    for action in &actions {
        steps.push((action.kind.as_str(), action.control()?));
    }
    let first = actions.first()?;
    let last = actions.last()?;

    match steps.as_slice() {
        [("gact", TC_ACT_OK)] => Some(FilterAction::Pass),
        [("gact", TC_ACT_SHOT)] => Some(FilterAction::Drop),
        [("skbedit", TC_ACT_OK)] if first.options.get(TCA_SKBEDIT_PTYPE) == Some(PACKET_HOST) => {
            Some(FilterAction::Accept)
        }
        [("skbedit", TC_ACT_OK)] => Some(FilterAction::SetMark(first.mark()?)),
        [("skbmod" | "pedit", TC_ACT_PIPE), ("skbedit", TC_ACT_OK)] => {
            let mac = first.mac(MacField::Destination)?;
            (last.mark()? == 0).then_some(FilterAction::SetDestination(mac))
        }
        [("ct", TC_ACT_UNSPEC)] => {
            let is_plain = first.options.get(TCA_CT_ACTION).is_none_or(|flags| flags == [0, 0]);
            is_plain.then_some(FilterAction::Reassemble)
        }
        [("skbedit", TC_ACT_UNSPEC)] => Some(FilterAction::Tag(first.mark()?)),
        [("skbmod" | "pedit", TC_ACT_PIPE), ("mirred", TC_ACT_STOLEN)] => {
            let parms = last.parms()?;
            let direction = super::u32_at(parms, TC_GEN_LEN)?;
            let target = device_name(super::u32_at(parms, TC_GEN_LEN + 4)?)?;
            if direction != TCA_EGRESS_REDIR {
                return None;
            }
            match (first.mac(MacField::Source), first.mac(MacField::Destination)) {
                (Some(source), None) => {
                    let tunnel = names::network_of_tunnel(&target)?;
                    let kind = overlay::TunnelKind::of_device(&target)?;
                    Some(FilterAction::Redirect { tunnel, kind, source })
                }
                (None, Some(mac)) => (target == names::SANDBOX_END).then_some(FilterAction::ToHost(mac)),
                _ => None,
            }
        }
        _ => None,
    }
}
