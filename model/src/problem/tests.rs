use serde_json::json;

use super::*;
use crate::reasons::problem_lines;

fn unavailable(node: u64) -> Cause {
    Cause::NodeUnavailable { node: NodeId(node) }
}

fn down(node: u64) -> Problem {
    Problem::new(format!("n{node} is down"), format!("start n{node}"))
        .caused_by(unavailable(node))
        .on_node(NodeId(node))
}

fn waiting(service: &str, node: u64) -> Problem {
    Problem::new(format!("{service} waits"), "netctl volume rm data --forget")
        .about_service(&service.parse().unwrap())
        .caused_by(unavailable(node))
}

fn full_disk(node: u64) -> Problem {
    Problem::new("the disk is full", "df -h").on_node(NodeId(node))
}

/// Describes each group as `MESSAGE [NODES] <- CONSEQUENCES`.
fn outline(problems: &[Problem]) -> Vec<String> {
    let describe = |group: ProblemGroup| {
        let nodes = Vec::from_iter(group.nodes.iter().map(|node| node.0));
        let consequences = Vec::from_iter(group.consequences.into_iter().map(|problem| problem.message));
        format!("{} {nodes:?} <- {}", group.problem.message, consequences.join(", "))
    };
    group_by_cause(problems).into_iter().map(describe).collect()
}

#[test]
fn a_dead_node_comes_first_with_what_waits_for_it() {
    let problems = [
        full_disk(2),
        waiting("db", 1),
        down(1),
        down(3),
        waiting("cache", 3),
        waiting("queue", 1),
    ];
    assert_eq!(
        outline(&problems),
        [
            "n1 is down [1] <- db waits, queue waits",
            "n3 is down [3] <- cache waits",
            "the disk is full [2] <- ",
        ]
    );
}

#[test]
fn a_consequence_is_shown_even_if_its_cause_is_not_listed() {
    assert_eq!(outline(&[waiting("db", 1)]), ["db waits [] <- "]);
}

#[test]
fn nodes_with_the_same_problem_share_a_group() {
    let problems = [full_disk(1), full_disk(1), full_disk(3)];
    assert_eq!(outline(&problems), ["the disk is full [1, 3] <- "]);
}

#[test]
fn kinds_of_a_later_release_are_read_as_other() {
    let problem: Problem = serde_json::from_value(json!({
        "subject": {"kind": "planet", "name": "Mars"},
        "cause": {"kind": "dust", "grains": 3},
        "severity": "notice",
        "message": "it is dusty",
        "since": 12,
    }))
    .unwrap();
    assert_eq!(
        problem,
        Problem::new("it is dusty", "").about(Subject::Other).into_warning()
    );
}

#[test]
fn the_json_of_a_problem() {
    let expected = json!({
        "subject": {"kind": "service", "name": "db"},
        "cause": {"kind": "node_unavailable", "node": 1},
        "severity": "error",
        "message": "db waits",
        "remedies": ["netctl volume rm data --forget"],
    });
    assert_eq!(serde_json::to_value(waiting("db", 1)).unwrap(), expected);
    assert_eq!(serde_json::from_value::<Problem>(expected).unwrap(), waiting("db", 1));
}

#[test]
fn a_list_has_a_line_for_each_error_and_is_read_back() {
    let problems = [
        Problem::new("it failed", "netctl node ls"),
        Problem::new("it is slow", "").into_warning(),
        Problem::new("it failed", "run as root"),
        Problem::new("it failed", ""),
    ];
    let lines = error_lines(&problems);
    assert_eq!(
        lines,
        [
            "it failed; try: netctl node ls",
            "it failed; hint: run as root",
            "it failed"
        ]
    );

    let errors = Vec::from_iter(problems.iter().filter(|problem| problem.is_error()).cloned());
    assert_eq!(
        Vec::from_iter(lines.iter().map(|line| problem_lines::decode_line(line))),
        errors
    );
}

#[test]
fn the_remedy_follows_the_context_and_the_sources() {
    #[derive(Debug)]
    struct CannotOpen(std::io::Error);
    impl fmt::Display for CannotOpen {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("cannot open it")
        }
    }
    impl std::error::Error for CannotOpen {
        fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
            Some(&self.0)
        }
    }
    impl Explain for CannotOpen {
        fn remedy(&self) -> Option<String> {
            Some("run as root".to_owned())
        }
    }

    let error = CannotOpen(std::io::Error::other("permission denied"));
    let problem = error.explain().context("no DNS").or_remedy("netctl doctor");
    assert_eq!(
        problem.to_string(),
        "no DNS: cannot open it: permission denied; hint: run as root"
    );
}
