//! Probes which tc features the kernel has.

use model::Mac;
use overlay::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, MaskedMark, Match};

use crate::{
    netns::{self, NetnsError},
    rtnl::{
        Rtnl,
        tc::{add, add_clsact},
    },
};

/// A required feature that the kernel lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lack {
    pub what: &'static str,
    /// Kernel configuration option.
    pub option: &'static str,
    /// The kernel module that provides it.
    pub module: &'static str,
}

/// Finds missing tc features by trying them in a temporary namespace.
pub(crate) fn lacks() -> Result<Vec<Lack>, NetnsError> {
    let frame = Match::Frame {
        mac: None,
        source: None,
        destination: None,
    };
    let drop_all = (FilterHook::Ingress, frame, FilterAction::Drop);
    let set_mark = (FilterHook::Ingress, frame, FilterAction::SetMark(1));
    let mark = MaskedMark {
        value: 1,
        mask: u32::MAX,
    };
    let by_mark = (FilterHook::Egress, Match::Mark(mark), FilterAction::Drop);
    let set_mac = (FilterHook::Egress, frame, FilterAction::SetDestination(Mac([2; 6])));
    let keep = (
        FilterHook::Egress,
        frame,
        FilterAction::Keep {
            connection: 0,
            packet: 0,
        },
    );
    let recall = (FilterHook::Ingress, frame, FilterAction::Recall);
    let redirect = (FilterHook::Ingress, frame, FilterAction::ToHost(Mac([2; 6])));
    let trials = [
        (
            drop_all,
            "the classifier flower, or the action gact",
            "CONFIG_NET_CLS_FLOWER, CONFIG_NET_ACT_GACT",
            "cls_flower, act_gact",
        ),
        (set_mark, "the action skbedit", "CONFIG_NET_ACT_SKBEDIT", "act_skbedit"),
        (by_mark, "the classifier fw", "CONFIG_NET_CLS_FW", "cls_fw"),
        (set_mac, "the action skbmod", "CONFIG_NET_ACT_SKBMOD", "act_skbmod"),
        (
            keep,
            "the action ct (Linux 5.3), or marks of connections",
            "CONFIG_NET_ACT_CT, CONFIG_NF_CONNTRACK_MARK",
            "act_ct",
        ),
        (
            recall,
            "the action connmark, or ct",
            "CONFIG_NET_ACT_CONNMARK, CONFIG_NET_ACT_CT",
            "act_connmark, act_ct",
        ),
        (redirect, "the action mirred", "CONFIG_NET_ACT_MIRRED", "act_mirred"),
    ];
    netns::run_in_new(|| {
        let mut rtnl = Rtnl::open()?;
        let mut out = Vec::new();
        // The loopback has index 1 in every namespace.
        if !matches!(rtnl.execute(&[add_clsact(1)])?.as_slice(), [Ok(())]) {
            return Ok(vec![Lack {
                what: "the qdisc clsact",
                option: "CONFIG_NET_SCH_INGRESS",
                module: "sch_ingress",
            }]);
        }
        for (i, ((hook, on, verdict), what, option, module)) in (0..).zip(trials) {
            let classifier = Classifier {
                hook,
                priority: FIRST_PRIORITY + i,
                on,
                verdict,
            };
            if !matches!(rtnl.execute(&[add(1, &classifier, 1)])?.as_slice(), [Ok(())]) {
                out.push(Lack { what, option, module });
            }
        }
        Ok(out)
    })?
    .map_err(NetnsError::Rtnl)
}
