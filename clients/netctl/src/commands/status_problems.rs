//! The problems and warnings at the end of `netctl status`. Each cause is told once.

use model::{
    NodeId,
    api::Status,
    hint,
    problem::{Problem, ProblemGroup},
};
use netd_util::text::list_at_most;

use crate::output::{Format, Output, Tone, paint};

/// The most nodes that are named before a problem which they share.
const MAX_NAMED_NODES: usize = 5;
/// The most unavailable nodes that are listed without `-o wide`.
const MAX_UNAVAILABLE_NODES: usize = 20;
/// The most consequences of one cause that are listed without `-o wide`.
const MAX_CONSEQUENCES: usize = 20;
/// The most warnings that are listed without `-o wide`. In a large cluster, each node may have one of its own.
const MAX_WARNINGS: usize = 20;

/// Formats a paragraph for each warning, and then the section `problems`.
pub(super) fn render(status: &Status, out: Output) -> String {
    let (errors, warnings): (Vec<_>, Vec<_>) = status
        .problem_groups()
        .into_iter()
        .partition(|group| group.problem.is_error());

    let mut text = String::new();
    let shown = limit_unless_wide(warnings.len(), MAX_WARNINGS, out);
    for group in &warnings[..shown] {
        let line = describe_on_one_line(status, group);
        text.push_str(&format!("\nwarning: {}\n", paint(&line, Tone::Warn, out.color)));
    }
    if shown < warnings.len() {
        let more = warnings.len() - shown;
        text.push_str(&format!("\n{more} more warnings; try: netctl status -o wide\n"));
    }

    if !errors.is_empty() {
        text.push_str("\nproblems\n");
    }
    let (mut nodes, others): (Vec<_>, Vec<_>) = errors.into_iter().partition(ProblemGroup::is_unavailable_node);
    // Idle nodes must not crowd out the one that a database waits for.
    nodes.sort_by_key(|group| group.consequences.is_empty());
    let shown = limit_unless_wide(nodes.len(), MAX_UNAVAILABLE_NODES, out);
    for group in &nodes[..shown] {
        text.push_str(&render_unavailable_node(group, out));
    }
    if shown < nodes.len() {
        let more = nodes.len() - shown;
        text.push_str(&format!(
            "  {more} more nodes are unavailable; try: netctl status -o wide\n"
        ));
    }

    for group in &others {
        let line = describe_on_one_line(status, group);
        text.push_str(&format!("  {}\n", paint(&line, Tone::Bad, out.color)));
    }
    text
}

fn limit_unless_wide(count: usize, limit: usize, out: Output) -> usize {
    match out.format {
        Format::Wide => count,
        _ => count.min(limit),
    }
}

/// Puts the nodes that have the problem before it. An error of this node alone needs no name.
fn describe_on_one_line(status: &Status, group: &ProblemGroup) -> String {
    let problem = &group.problem;
    let is_only_here = group.nodes.iter().all(|node| Some(*node) == status.me);
    if group.nodes.is_empty() || (is_only_here && problem.is_error()) {
        return problem.to_string();
    }

    let labels = group.nodes.iter().map(|node| label_node(status, *node, problem));
    format!("{}: {problem}", list_at_most(labels, MAX_NAMED_NODES))
}

/// Names a node as the other lines of its kind do: an error with its id, and a warning without.
fn label_node(status: &Status, node: NodeId, problem: &Problem) -> String {
    match status.nodes.iter().find(|view| view.id == node) {
        Some(view) if problem.is_error() => format!("{node} ({})", view.hostname),
        Some(view) => view.hostname.clone(),
        None => node.to_string(),
    }
}

/// Formats the node with its remedies, and beneath it what waits for it.
///
/// The remedies of those consequences may give data up, so only `-o wide` shows them.
fn render_unavailable_node(group: &ProblemGroup, out: Output) -> String {
    let mut text = format!("  {}\n", paint(&group.problem.message, Tone::Bad, out.color));
    text.push_str(&render_remedies(&group.problem, "    "));

    let is_wide = matches!(out.format, Format::Wide);
    let shown = limit_unless_wide(group.consequences.len(), MAX_CONSEQUENCES, out);
    for consequence in &group.consequences[..shown] {
        text.push_str(&format!("    - {}\n", consequence.message));
        if is_wide {
            text.push_str(&render_remedies(consequence, "      "));
        }
    }

    let more = group.consequences.len() - shown;
    let has_own_remedies = |consequence: &Problem| {
        let mut remedies = consequence.remedies.iter();
        remedies.any(|remedy| !group.problem.remedies.contains(remedy))
    };
    if more > 0 {
        text.push_str(&format!("    - and {more} more\n"));
    }
    if !is_wide && (more > 0 || group.consequences.iter().any(has_own_remedies)) {
        text.push_str("    to see what each one needs if that node stays away: netctl status -o wide\n");
    }
    text
}

fn render_remedies(problem: &Problem, indent: &str) -> String {
    let mut text = String::new();
    for remedy in &problem.remedies {
        let label = if hint::is_command(remedy) { "try" } else { "hint" };
        text.push_str(&format!("{indent}{label}: {remedy}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use model::problem::Cause;

    use super::*;
    use crate::fixture;

    fn render_as(format: Format, problem_details: Vec<Problem>) -> String {
        let status = Status {
            problem_details,
            ..fixture::status()
        };
        let out = Output {
            format,
            color: false,
            width: None,
        };
        render(&status, out)
    }

    fn dead_node_with_databases(count: usize) -> Vec<Problem> {
        let cause = Cause::NodeUnavailable { node: NodeId(3) };
        let node = Problem::new("gamma is down", "start gamma\nnetctl node ls").on_node(NodeId(3));
        let databases = (1..=count).map(|number| {
            Problem::new(format!("db{number} waits"), "netctl volume rm data --forget")
                .about_service(&format!("db{number}").parse().unwrap())
        });
        let all = [node].into_iter().chain(databases);
        all.map(|problem| problem.caused_by(cause)).collect()
    }

    #[test]
    fn a_dead_node_is_one_problem_whose_first_remedy_is_safe() {
        let expected = "
problems
  gamma is down
    hint: start gamma
    try: netctl node ls
    - db1 waits
    - db2 waits
    to see what each one needs if that node stays away: netctl status -o wide
";
        assert_eq!(render_as(Format::Table, dead_node_with_databases(2)), expected);
    }

    #[test]
    fn only_the_wide_status_has_every_consequence_and_its_remedies() {
        let table = render_as(Format::Table, dead_node_with_databases(25));
        assert!(table.contains("- db20 waits\n    - and 5 more\n"), "{table}");
        assert!(!table.contains("--forget"), "{table}");

        let wide = render_as(Format::Wide, dead_node_with_databases(25));
        assert!(
            wide.ends_with("- db25 waits\n      try: netctl volume rm data --forget\n"),
            "{wide}"
        );
    }

    #[test]
    fn nodes_are_named_before_the_problems_that_they_share() {
        let full = Problem::new("cannot write", "df -h");
        let problems = vec![
            Problem::new("no DNS", "").on_node(NodeId(1)),
            full.clone().on_node(NodeId(1)),
            full.on_node(NodeId(2)),
            Problem::new("the disk is full", "").into_warning().on_node(NodeId(1)),
        ];
        let expected = "
warning: alpha: the disk is full

problems
  no DNS
  @1 (alpha), @2 (beta): cannot write; try: df -h
";
        assert_eq!(render_as(Format::Table, problems), expected);
    }
}
