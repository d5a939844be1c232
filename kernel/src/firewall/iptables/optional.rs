//! Leaves out the rules that forwarding can do without, if the kernel lacks their module.
//!
//! One such rule would otherwise fail the whole `iptables-restore`.

use std::{borrow::Cow, io};

use mesh::{
    Family,
    rules::{Action, Match, Rule, Rules},
};
use model::problem::Problem;

use super::matches;

struct OptionalModule {
    name: &'static str,
    option: &'static str,
    /// What does not work without it. `None` if it serves only a diagnosis or speed, so that the node has no problem.
    loss: Option<&'static str>,
    is_needed_by: fn(&Rule) -> bool,
    is_present: fn() -> io::Result<bool>,
}

const MODULES: [OptionalModule; 3] = [
    OptionalModule {
        name: "xt_TCPMSS",
        option: "CONFIG_NETFILTER_XT_TARGET_TCPMSS",
        loss: Some("large transfers between tasks and the outside may depend on ICMP"),
        is_needed_by: |rule| matches!(rule.action, Action::ClampMss(_) | Action::ClampMssToRoute),
        is_present: || matches::has_target("TCPMSS"),
    },
    OptionalModule {
        name: "xt_recent",
        option: "CONFIG_NETFILTER_XT_MATCH_RECENT",
        loss: None,
        is_needed_by: |rule| rule.action == Action::RecordSource,
        is_present: || matches::has(Family::V4, "recent"),
    },
    OptionalModule {
        name: "xt_length",
        option: "CONFIG_NETFILTER_XT_MATCH_LENGTH",
        loss: None,
        // The rule without a length goes too: it is safe only after a trial with the other one.
        is_needed_by: exempts_wireguard,
        is_present: || matches::has(Family::V4, "length"),
    },
];

pub(super) fn exempts_wireguard(rule: &Rule) -> bool {
    matches!(rule.matches.first(), Some(Match::UdpBetween { .. }))
}

/// Returns the rules that this kernel supports, and a warning for each missing module that traffic needs.
pub(super) fn keep_supported(rules: &Rules) -> io::Result<(Cow<'_, Rules>, Vec<Problem>)> {
    let mut rules = Cow::Borrowed(rules);
    let mut warnings = Vec::new();
    for module in MODULES {
        let is_needed = rules.chains.values().flatten().any(module.is_needed_by);
        if !is_needed || (module.is_present)()? {
            continue;
        }

        for chain in rules.to_mut().chains.values_mut() {
            chain.retain(|rule| !(module.is_needed_by)(rule));
        }
        let Some(loss) = module.loss else { continue };
        let message = format!("this kernel lacks {}, so {loss}", module.name);
        warnings.push(Problem::new(
            message,
            crate::modules::advice(module.name, module.option),
        ));
    }
    Ok((rules, warnings))
}
