//! `--dry-run` of the service verbs: asks the leader where the tasks would run after a change.
//!
//! The table has each node's number of tasks now and afterwards, and the slots (replica numbers) that it
//! would get.

use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{FileView, PlacementView, Preview},
    https::{follow_labels, has_dormant_labels, routes_of},
    intent::SlotSet,
};

use crate::{
    CommandResult,
    context::Context,
    output::{Cell, Column, Format, Table, Tone, cell, column, stderr},
};

const MAX_SLOT_RANGES: usize = 8;

/// Fails if a route that `spec` adds or changes names a secret that does not exist.
///
/// The leader's preview accepts that, because a stack previews its services before it creates their secrets.
pub(super) async fn check_secrets_of_routes(cx: &Context, before: &ServiceSpec, spec: &ServiceSpec) -> CommandResult {
    let mut spec = spec.clone();
    follow_labels(&mut spec, before)?;
    let old_routes = routes_of(before);
    let mut routes = routes_of(&spec);
    routes.retain(|key, route| old_routes.get(key) != Some(route));
    if routes.is_empty() || has_dormant_labels(&spec, before) {
        return Ok(());
    }

    let secrets: Vec<FileView> = cx.client.get("/v1/secrets").await?;
    for (key, route) in routes {
        for (option, name) in [("password", route.password), ("certificate", route.certificate)] {
            if name.is_some_and(|name| !secrets.iter().any(|secret| secret.name == name)) {
                // The name is not repeated, because a user may have typed the password itself in its place.
                let message = format!("https://{key}: the {option} must be the name of an existing secret");
                return Err(ApiError::new(Code::Invalid, message, "netctl secret ls"));
            }
        }
    }
    Ok(())
}

/// Prints the placement that a change would produce.
pub(super) async fn print_preview(cx: &Context, name: &Name, change: &Preview) -> CommandResult {
    let mut path = format!("/v1/services/{name}/preview");
    if matches!(change, Preview::Spec(_)) {
        path.push_str("?check_entrances=true");
    }
    let view: PlacementView = cx.client.post(&path, change).await?;
    match cx.out.format {
        Format::Json => return cx.out.print_object(name.as_str(), &view),
        _ => cx.out.print_table(&table(&view), &[])?,
    }

    let moved = match view.moved {
        0 => "no task would move".to_owned(),
        1 => "1 task would move".to_owned(),
        n => format!("{n} tasks would move"),
    };
    stderr(&format!("{moved}; nothing was changed\n"));
    if let Some(problem) = &view.problem {
        stderr(&format!("problem: {problem}\n"));
    }
    Ok(())
}

const COLUMNS: &[Column] = &[
    column("NODE"),
    column("HOSTNAME"),
    column("NOW"),
    column("THEN"),
    column("SLOTS"),
];

fn table(view: &PlacementView) -> Table {
    let mut table = Table::new(COLUMNS);
    for node in &view.nodes {
        let now = node.before.len();
        let then = node.after.len();
        let tone = match then.cmp(&now) {
            std::cmp::Ordering::Greater => Tone::Good,
            std::cmp::Ordering::Less => Tone::Warn,
            std::cmp::Ordering::Equal => Tone::Plain,
        };
        let cells = vec![
            cell(node.node),
            cell(&node.hostname),
            cell(now),
            Cell::toned(then.to_string(), tone),
            cell(format_slots(&node.after)),
        ];
        table.row(node.node, cells, node);
    }
    table
}

/// Formats slots as `1-3,7`, and abbreviates a long list with `..`.
fn format_slots(set: &SlotSet) -> String {
    let range = |(first, last): &(u32, u32)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    };
    let mut ranges: Vec<String> = set.0.iter().take(MAX_SLOT_RANGES).map(range).collect();
    if set.0.len() > MAX_SLOT_RANGES {
        ranges.push("..".into());
    }
    ranges.join(",")
}

#[cfg(test)]
mod tests {
    use model::{NodeId, api::NodePlacement};

    use super::*;
    use crate::fixture;

    #[test]
    fn a_preview() {
        let on = |node, hostname: &str, before: &[(u32, u32)], after: &[(u32, u32)]| NodePlacement {
            node: NodeId(node),
            hostname: hostname.into(),
            before: SlotSet(before.to_vec()),
            after: SlotSet(after.to_vec()),
        };
        let view = PlacementView {
            nodes: vec![
                on(1, "alpha", &[(1, 4)], &[(1, 2)]),
                on(2, "beta", &[(5, 5)], &[(5, 5)]),
                on(3, "gamma", &[], &[(3, 4), (7, 7)]),
            ],
            moved: 2,
            problem: None,
        };
        insta::assert_snapshot!(fixture::show(&table(&view)));
        let many: SlotSet = (1..=20).map(|n| n * 2).collect();
        assert_eq!(format_slots(&many), "2,4,6,8,10,12,14,16,..");
    }
}
