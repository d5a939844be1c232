//! `netctl policy ls`

use model::api::PolicyView;

use crate::{
    Run,
    context::{Context, ListArgs},
    output::{self, Column, Format, Table, cell, column, maybe, optional, stderr},
};

const RULES: &[Column] = &[
    column("FROM"),
    column("TO"),
    column("HITS"),
    column("ORIGIN"),
    optional("PROBLEM"),
];
const MODES: &[Column] = &[column("MODES"), column("IN"), column("OUT")];

pub(super) fn show(cx: &Context, view: &PolicyView, args: &ListArgs) -> Run {
    let mut rules = Table::new(RULES);
    for rule in &view.rules {
        let (from, to) = rule.rule.split_once(' ').unwrap_or_default();
        rules.row(
            &rule.rule,
            vec![
                cell(from),
                cell(to),
                cell(rule.hits),
                cell(&rule.origin),
                maybe(rule.problem.as_ref().or(rule.unenforced.as_ref())),
            ],
            rule,
        );
    }
    cx.out.table(&rules, &args.filter)?;
    if view.networks.is_empty() && view.services.is_empty() {
        stderr(
            "note: no network or service has a mode, so everything passes; try: netctl network update NETWORK --policy-in audit\n",
        );
    } else if matches!(cx.out.format, Format::Table | Format::Wide) {
        let mut table = Table::new(MODES);
        for (kind, all) in [("network", &view.networks), ("service", &view.services)] {
            for (name, modes) in all {
                table.row(
                    name,
                    vec![
                        cell(format!("{kind} {name}")),
                        maybe(modes.policy_in),
                        maybe(modes.policy_out),
                    ],
                    modes,
                );
            }
        }
        output::stdout(&format!("\n{}", table.render(cx.out, &[])?))?;
    }
    view.gaps
        .iter()
        .for_each(|gap| stderr(&format!("note: hits are missing from {gap}\n")));
    view.warnings
        .iter()
        .for_each(|warning| stderr(&format!("warning: {warning}\n")));
    Ok(())
}
