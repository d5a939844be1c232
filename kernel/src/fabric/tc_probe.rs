//! Probes which tc features the kernel has.

use std::{os::fd::AsRawFd as _, sync::OnceLock};

use model::Mac;
use overlay::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, MaskedMark, Match};

use crate::{
    bpf::ipvs_flows,
    modules::Lack,
    netns::{self, NetnsError},
    rtnl::{
        Rtnl,
        tc::{MAC_EDITOR, MacEditor, add, add_clsact, add_with},
    },
};

static HAS_CONNMARK: OnceLock<bool> = OnceLock::new();

/// As of the first call of [`lacks`].
pub(super) fn has_connmark() -> bool {
    HAS_CONNMARK.get() != Some(&false)
}

/// Finds missing tc features by trying them in a temporary namespace. Notes which of the optional ones work.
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
    let program = Match::Program { id: 0, role: 1 };
    let program = (FilterHook::Egress, program, FilterAction::OfProgram);
    let reassemble = (FilterHook::Ingress, Match::Fragment, FilterAction::Reassemble);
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
        (set_mac, "the action pedit", "CONFIG_NET_ACT_PEDIT", "act_pedit"),
        (
            program,
            "the classifier bpf, or the right to load its program",
            "CONFIG_BPF_SYSCALL, CONFIG_NET_CLS_BPF",
            "cls_bpf",
        ),
        (reassemble, "the action ct", "CONFIG_NET_ACT_CT", "act_ct"),
        (redirect, "the action mirred", "CONFIG_NET_ACT_MIRRED", "act_mirred"),
    ];
    let empty = ipvs_flows::empty_program().ok();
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
        let mut priorities = FIRST_PRIORITY..;
        let mut works = |editor, (hook, on, verdict)| {
            let priority = priorities.next().unwrap_or_default();
            rtnl.execute_all(&[add_with(
                editor,
                1,
                &Classifier {
                    hook,
                    priority,
                    on,
                    verdict,
                },
                1,
            )])
            .is_ok()
        };
        if let Some(editor) = [MacEditor::Skbmod, MacEditor::Pedit]
            .into_iter()
            .find(|editor| works(*editor, set_mac))
        {
            MAC_EDITOR.get_or_init(|| editor);
        }
        HAS_CONNMARK.get_or_init(|| works(MacEditor::Skbmod, recall));
        for (priority, (trial @ (hook, on, verdict), what, option, module)) in priorities.zip(trials) {
            let classifier = Classifier {
                hook,
                priority,
                on,
                verdict,
            };
            let by = match on {
                Match::Program { .. } => empty.as_ref().map_or(u32::MAX, |fd| fd.as_raw_fd().cast_unsigned()),
                _ => 1,
            };
            if !matches!(rtnl.execute(&[add(1, &classifier, by)])?.as_slice(), [Ok(())]) {
                out.push(Lack { what, option, module });
                // The later trials use flower too.
                if trial == drop_all {
                    break;
                }
            }
        }
        Ok(out)
    })?
    .map_err(NetnsError::Rtnl)
}
