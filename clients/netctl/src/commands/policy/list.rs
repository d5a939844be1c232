//! `netctl policy ls`: prints a table of the rules, and one of the networks and services that have a mode.
//!
//! The *mode* (off, audit or enforce) says what happens to incoming or outgoing traffic that no rule
//! allows.

use model::api::PolicyView;

use crate::{
    CommandResult,
    context::{Context, ListArgs},
    output::{self, Column, Format, Table, cell, column, optional, optional_cell, stderr},
};

const RULE_COLUMNS: &[Column] = &[
    column("FROM"),
    column("TO"),
    column("HITS"),
    column("ORIGIN"),
    optional("PROBLEM"),
];
const MODE_COLUMNS: &[Column] = &[column("MODES"), column("IN"), column("OUT")];

pub(super) fn show(cx: &Context, view: &PolicyView, args: &ListArgs) -> CommandResult {
    let mut rules = Table::new(RULE_COLUMNS);
    for rule in &view.rules {
        // A rule's text is `FROM TO`.
        let (from, to) = rule.rule.split_once(' ').unwrap_or_default();
        rules.row(
            &rule.rule,
            vec![
                cell(from),
                cell(to),
                cell(rule.hits),
                cell(&rule.origin),
                optional_cell(rule.problem.as_ref().or(rule.unenforced.as_ref())),
            ],
            rule,
        );
    }
    cx.out.print_table(&rules, &args.filter)?;

    if view.networks.is_empty() && view.services.is_empty() {
        stderr(
            "note: no network or service has a mode, so everything passes; try: netctl network update NETWORK --policy-in audit\n",
        );
    } else if matches!(cx.out.format, Format::Table | Format::Wide) {
        let mut table = Table::new(MODE_COLUMNS);
        for (kind, modes_by_name) in [("network", &view.networks), ("service", &view.services)] {
            for (name, modes) in modes_by_name {
                table.row(
                    name,
                    vec![
                        cell(format!("{kind} {name}")),
                        optional_cell(modes.policy_in),
                        optional_cell(modes.policy_out),
                    ],
                    modes,
                );
            }
        }
        output::stdout(&format!("\n{}", table.render(cx.out, &[])?))?;
    }

    for gap in &view.gaps {
        stderr(&format!("note: hits are missing from {gap}\n"));
    }
    for warning in &view.warnings {
        stderr(&format!("warning: {warning}\n"));
    }
    Ok(())
}
