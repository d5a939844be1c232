//! Words the leader's preview of a deployment: one line for each route, guard and volume that it concerns.

use std::{collections::BTreeSet, fmt::Display};

use model::api::{DataPreview, GuardEffect, GuardPreview, RoutePreview, StackPreview};
use netd_util::text::list_at_most;

/// The most hosts or services that one line names.
const MAX_NAMES: usize = 8;

pub(super) fn format(preview: &StackPreview) -> String {
    let routes = preview.routes.iter().map(describe_route);
    let guards = preview.guards.iter().map(describe_guard);
    let data = preview.data.iter().map(describe_data);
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
    for data in preview.data.iter().filter(|data| !data.left_on.is_empty()) {
        lines.push_str(&format!(
            "warning: {} would go on without the files in {} on {}; to keep tasks with their files, set the label \
             netd.volumes=stay\n",
            list(&data.after),
            data.source,
            list(&data.left_on)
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

fn describe_data(data: &DataPreview) -> String {
    let source = &data.source;
    if !data.left_on.is_empty() {
        return format!(
            "data in {source} on {} would be left behind, since {} would run elsewhere",
            list(&data.left_on),
            list(&data.after)
        );
    }

    let effect = if data.before == data.after {
        format!("stay with {}", list(&data.after))
    } else if data.after.is_empty() {
        format!("be left by {}, and not deleted", list(&data.before))
    } else if data.before.is_subset(&data.after) {
        format!("be written by {}", list(&data.after))
    } else {
        format!("pass from {} to {}", list(&data.before), list(&data.after))
    };

    if data.hosts.is_empty() {
        format!("data in {source} would {effect}")
    } else {
        format!("data in {source} on {} would {effect}", list(&data.hosts))
    }
}

fn list(names: &BTreeSet<impl Display>) -> String {
    list_at_most(names, MAX_NAMES)
}
