//! Words the leader's preview of a deployment: the routes, guards and data that it concerns.

use std::{collections::BTreeSet, fmt::Display};

use model::api::{DataPreview, GuardEffect, GuardPreview, RoutePreview, StackPreview, WriterMove};
use netd_util::text::list_at_most;

/// The most hosts or services that one line names.
const MAX_NAMES: usize = 8;

pub(super) fn format(preview: &StackPreview) -> String {
    let routes = preview.routes.iter().map(describe_route);
    let guards = preview.guards.iter().map(describe_guard);
    let data = preview.data.iter().flat_map(describe_data);
    routes.chain(guards).chain(data).map(|line| line + "\n").collect()
}

/// Returns the warnings that the deployment would print, and those of tasks that would lack a node or their files.
pub(super) fn format_warnings(preview: &StackPreview) -> String {
    let mut lines = String::new();
    for (name, service) in &preview.services {
        for warning in service.warnings.iter().chain(&service.problem) {
            lines.push_str(&format!("warning: service {name}: {warning}\n"));
        }
    }

    let moves = preview.data.iter().flat_map(|data| &data.moves);
    let movers = BTreeSet::from_iter(moves.map(|moved| &moved.service));
    if !movers.is_empty() {
        lines.push_str(&format!(
            "warning: {} would leave data behind; the label netd.volumes=stay keeps a replicated service with its data\n",
            list(&movers)
        ));
    }
    lines
}

fn describe_route(RoutePreview { route, before, after }: &RoutePreview) -> String {
    let effect = match (before, after) {
        (None, Some(after)) => format!("lead to {after}"),
        (Some(before), Some(after)) if before == after => format!("stay with {after}"),
        (Some(before), Some(after)) => format!("move from {before} to {after}"),
        (_, None) => "be removed".to_owned(),
    };
    format!("route https://{route} would {effect}")
}

fn describe_guard(GuardPreview { guard, effect }: &GuardPreview) -> String {
    let effect = match effect {
        GuardEffect::Set => "set",
        GuardEffect::Kept => "kept",
        GuardEffect::Lifted => "lifted",
    };
    format!("guard would be {effect}: {guard}")
}

fn describe_data(data: &DataPreview) -> Vec<String> {
    if data.moves.is_empty() {
        return vec![describe_writers(data)];
    }

    // A writer on another host gets the same name, but not the files. So nothing "stays" or "passes" here.
    let mut lines = Vec::new();
    if data.before != data.after {
        lines.push(format!(
            "data in {} would be written by {}",
            data.source,
            list(&data.after)
        ));
    }
    for WriterMove { service, from, to } in &data.moves {
        // Without a record, netd has not seen the files.
        let doubt = if from.is_disjoint(&data.hosts) {
            ", unless it is on shared storage"
        } else {
            ""
        };
        lines.push(format!(
            "data in {} on {} would be left behind{doubt}: {service} would run on {}",
            data.source,
            list(from),
            list(to)
        ));
    }
    lines
}

fn describe_writers(data: &DataPreview) -> String {
    let effect = if data.before == data.after {
        format!("stay with {}", list(&data.after))
    } else if data.after.is_empty() {
        format!("be left by {}, and not deleted", list(&data.before))
    } else if data.before.is_subset(&data.after) {
        format!("be written by {}", list(&data.after))
    } else {
        format!("pass from {} to {}", list(&data.before), list(&data.after))
    };

    let source = &data.source;
    if data.hosts.is_empty() {
        format!("data in {source} would {effect}")
    } else {
        format!("data in {source} on {} would {effect}", list(&data.hosts))
    }
}

fn list(names: &BTreeSet<impl Display>) -> String {
    list_at_most(names, MAX_NAMES)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn data_is_surely_left_behind_only_where_it_is_recorded() {
        let sure = "data in rows on n2 would be left behind: db would run on n3";
        let unsure = "data in rows on n2 would be left behind, unless it is on shared storage: db would run on n3";
        for (recorded_on, expected) in [(json!(["n2"]), sure), (json!(["n1"]), unsure), (json!([]), unsure)] {
            let data = json!({
                "source": "rows",
                "hosts": recorded_on,
                "before": ["db"],
                "after": ["db"],
                "moves": [{"service": "db", "from": ["n2"], "to": ["n3"]}],
            });
            let lines = describe_data(&serde_json::from_value(data).unwrap());
            assert_eq!(lines, [expected], "recorded on {recorded_on}");
        }
    }
}
