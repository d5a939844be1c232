//! Probes whether the kernel has the tc classifiers and actions that the IPVS data path needs.
//!
//! Each probe adds a filter to the loopback device of a temporary namespace.

use std::os::fd::{AsRawFd as _, OwnedFd};

use model::Mac;
use overlay::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, MaskedMark, Match};

use crate::{
    bpf::ipvs_flows,
    modules::MissingFeature,
    netns::{self, NetnsError},
    rtnl::{
        LOOPBACK_IFINDEX, Rtnl, RtnlError,
        tc::{MAC_EDITOR, MacEditor, add, add_clsact, add_with},
    },
};

/// A filter that the kernel accepts only if it has some feature.
#[derive(Clone, Copy, PartialEq)]
struct Probe {
    hook: FilterHook,
    on: Match,
    verdict: FilterAction,
}

impl Probe {
    const fn ingress(on: Match, verdict: FilterAction) -> Self {
        Probe {
            hook: FilterHook::Ingress,
            on,
            verdict,
        }
    }

    const fn egress(on: Match, verdict: FilterAction) -> Self {
        Probe {
            hook: FilterHook::Egress,
            on,
            verdict,
        }
    }

    fn at_priority(self, priority: u16) -> Classifier {
        Classifier {
            hook: self.hook,
            priority,
            on: self.on,
            verdict: self.verdict,
        }
    }
}

const ANY_FRAME: Match = Match::Frame {
    mac: None,
    source: None,
    destination: None,
};
const SAMPLE_MAC: Mac = Mac([2; 6]);
const SAMPLE_MARK: MaskedMark = MaskedMark {
    value: 1,
    mask: u32::MAX,
};

const DROP_ALL: Probe = Probe::ingress(ANY_FRAME, FilterAction::Drop);
const SET_MAC: Probe = Probe::egress(ANY_FRAME, FilterAction::SetDestination(SAMPLE_MAC));

/// The required features, each with what to report if its probe fails.
const REQUIRED: [(Probe, MissingFeature); 7] = [
    (
        DROP_ALL,
        MissingFeature::new(
            "the classifier flower, or the action gact",
            "CONFIG_NET_CLS_FLOWER, CONFIG_NET_ACT_GACT",
            "cls_flower, act_gact",
        ),
    ),
    (
        Probe::ingress(ANY_FRAME, FilterAction::SetMark(1)),
        MissingFeature::new("the action skbedit", "CONFIG_NET_ACT_SKBEDIT", "act_skbedit"),
    ),
    (
        Probe::egress(Match::Mark(SAMPLE_MARK), FilterAction::Drop),
        MissingFeature::new("the classifier fw", "CONFIG_NET_CLS_FW", "cls_fw"),
    ),
    (
        SET_MAC,
        MissingFeature::new("the action pedit", "CONFIG_NET_ACT_PEDIT", "act_pedit"),
    ),
    (
        Probe::egress(Match::Program { id: 0, role: 1 }, FilterAction::OfProgram),
        MissingFeature::new(
            "the classifier bpf, or the right to load its program",
            "CONFIG_BPF_SYSCALL, CONFIG_NET_CLS_BPF",
            "cls_bpf",
        ),
    ),
    (
        Probe::ingress(Match::Fragment, FilterAction::Reassemble),
        MissingFeature::new("the action ct", "CONFIG_NET_ACT_CT", "act_ct"),
    ),
    (
        Probe::ingress(ANY_FRAME, FilterAction::ToHost(SAMPLE_MAC)),
        MissingFeature::new("the action mirred", "CONFIG_NET_ACT_MIRRED", "act_mirred"),
    ),
];

/// Finds missing tc features by trying them in a temporary namespace. Notes which MAC editor works.
pub(crate) fn lacks() -> Result<Vec<MissingFeature>, NetnsError> {
    let empty_program = ipvs_flows::empty_program().ok();
    netns::run_in_new(|| run_probes(empty_program.as_ref()))?.map_err(NetnsError::Rtnl)
}

fn run_probes(empty_program: Option<&OwnedFd>) -> Result<Vec<MissingFeature>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    if !matches!(rtnl.execute(&[add_clsact(LOOPBACK_IFINDEX)])?.as_slice(), [Ok(())]) {
        return Ok(vec![MissingFeature::new(
            "the qdisc clsact",
            "CONFIG_NET_SCH_INGRESS",
            "sch_ingress",
        )]);
    }

    // The MAC editor is chosen first, because `add` below uses it.
    let mut priorities = FIRST_PRIORITY..;
    for editor in [MacEditor::Skbmod, MacEditor::Pedit] {
        let classifier = SET_MAC.at_priority(priorities.next().unwrap_or_default());
        let request = add_with(editor, LOOPBACK_IFINDEX, &classifier, LOOPBACK_IFINDEX);
        if rtnl.execute_all(&[request]).is_ok() {
            MAC_EDITOR.get_or_init(|| editor);
            break;
        }
    }

    let mut missing = Vec::new();
    for (priority, (probe, lack)) in priorities.zip(REQUIRED) {
        let program_or_device = match probe.on {
            // Without a program, an invalid descriptor makes the probe fail.
            Match::Program { .. } => empty_program.map_or(u32::MAX, |fd| fd.as_raw_fd().cast_unsigned()),
            _ => LOOPBACK_IFINDEX,
        };
        let request = add(LOOPBACK_IFINDEX, &probe.at_priority(priority), program_or_device);
        if !matches!(rtnl.execute(&[request])?.as_slice(), [Ok(())]) {
            missing.push(lack);
            // The later probes use flower too.
            if probe == DROP_ALL {
                break;
            }
        }
    }
    Ok(missing)
}
