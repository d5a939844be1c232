//! The literal sentences here are stored, or sent to other programs. Never adapt them to the code.

use std::collections::BTreeSet;

use super::*;
use crate::{
    Code, NodeId,
    api::{Logs, NodeProgress, TaskState, TaskStatus},
    problem::{Problem, error_lines},
};

const REWORDED: &str = "some other words";

#[test]
fn messages_keep_the_words_that_programs_search_for() {
    for (written, expected) in [
        (task_messages::PORT_IN_USE, "of this host is in use by"),
        (task_messages::CANNOT_ENFORCE, "this node cannot enforce policy"),
        (task_messages::DRAINING, "draining"),
        (task_messages::UNHEALTHY, "unhealthy"),
        (task_messages::EXIT_STATUS, "exit status"),
        (task_messages::WAITS, "waits"),
        (task_messages::KILLED_BY, "killed by"),
        (program_output::ONLY_FOR_TASKS, "only for netd's tasks"),
        (program_output::DOCKER_DOES_NOT_ANSWER, "does not answer"),
        (&hints::encode_substitution(&"@2", &"n2"), "@2 instead of n2"),
        (
            &task_messages::append_check_output("exit status 1", "x"),
            "exit status 1: x",
        ),
        (task_messages::PULLING, "pulling"),
        (
            obstacles::ON_ANOTHER_LINK,
            "it is on another link with the same subnet: the holder does not answer there",
        ),
        (
            &task_messages::describe_failed_new_check("x"),
            "the new health check fails: x",
        ),
        (
            &task_messages::describe_undecided_check(0, 3, "x"),
            "not healthy yet: x",
        ),
        (
            &task_messages::describe_undecided_check(1, 3, "x"),
            "check failed 1 of 3 times: x",
        ),
    ] {
        assert_eq!(written, expected);
    }
}

fn status(message: &str, reason: Option<TaskReason>) -> TaskStatus {
    TaskStatus {
        message: message.to_owned(),
        reason,
        ..TaskStatus::of(TaskState::Running)
    }
}

#[test]
fn a_task_is_judged_by_its_reason_or_else_by_its_message() {
    use TaskReason::*;
    let table = [
        (PortHeld, "not attached: port 80/tcp of this host is in use by nginx"),
        (
            CannotEnforce,
            "not attached: endpoint web.1: this node cannot enforce policy: x",
        ),
        (AwaitsPushedImage, "waiting for a copy of netd.invalid/web:0123456789ab"),
        (AwaitsData, "waits while its volume db is moved"),
        (CheckUndecided, "not healthy yet: exit status 1"),
        (CheckUndecided, "check failed 1 of 3 times: refused"),
        (NewCheckFails, "the new health check fails: refused"),
        (Unhealthy, "unhealthy: exit status 1, next try in 2 s"),
        (Draining, "draining"),
        (Pulling, "pulling nginx: 3 MB"),
        (ContainerExited, "exit status 3, not restarted"),
    ];
    for (reason, sentence) in table {
        for (asked, _) in table {
            let expected = asked == reason;
            assert_eq!(status(sentence, None).has_reason(asked), expected, "{sentence}");
            assert_eq!(status(REWORDED, Some(reason)).has_reason(asked), expected);
        }
        assert!(!status(REWORDED, None).has_reason(reason));
        assert!(!status(sentence, Some(Other)).has_reason(reason));
    }
}

fn error(message: &str) -> ApiError {
    ApiError::new(Code::Unavailable, message, "")
}

#[test]
fn an_error_is_judged_by_its_reason() {
    use ErrorReason::*;
    for (reason, word, sentence) in [
        (PortHeld, "port_held", "port 80/tcp of this host is in use by nginx"),
        (CannotEnforce, "cannot_enforce", "this node cannot enforce policy: x"),
        (BadToken, "bad_token", "the token x"),
        (ClockSkew, "clock_skew", "n1 cannot reach n2: x: one clock is wrong"),
        (ClockSkew, "clock_skew", "received fatal alert: CertificateExpired"),
        (NodeUnreachable, "node_unreachable", "n1 cannot reach n2: it is down"),
    ] {
        assert!(!reason.matches(&error(sentence)), "{sentence}");
        assert!(reason.matches(&error(REWORDED).because(word)), "{word}");
        assert!(!reason.matches(&error(REWORDED)), "{word}");
        assert!(!reason.matches(&error(sentence).because("busy")), "{word}");
    }
}

#[test]
fn an_unreachable_manager_differs_from_an_unreachable_worker() {
    for (error, expected) in [
        (error("n1 cannot reach n2: it is down"), false),
        (error(REWORDED).about("manager", "n1"), true),
        (error(REWORDED).about("node", "n2"), false),
    ] {
        assert_eq!(is_manager_unreachable(&error), expected, "{error:?}");
    }
}

#[test]
fn tasks_without_a_log_are_told_from_unreadable_logs() {
    let mut logs = Logs {
        problems: vec![REWORDED.into(), "denied".into()],
        without_log: vec![REWORDED.into()],
        ..Logs::default()
    };
    logs.ignore_tasks_without_log();
    assert_eq!(logs.problems, ["denied"]);
}

#[test]
fn the_findings_of_the_leader_are_told_from_those_of_the_node() {
    let node = NodeProgress {
        id: NodeId(1),
        hostname: "a".into(),
        living: true,
        applied: 1,
        problems: vec![REWORDED.into(), "disk full".into()],
        datapath: String::new(),
        seen_by_leader: vec![REWORDED.into()],
        still_serves: false,
        missing_guards: Vec::new(),
        problem_details: vec![Problem::new(REWORDED, ""), Problem::new("disk full", "")],
    };
    assert_eq!(error_lines(&node.leader_findings()), [REWORDED]);
}

#[test]
fn penalties_keep_their_encoding() {
    let obstacle = "it would serve only in part: a broken tunnel; it applies no changes; most tunnels broken; \
                    no ready task of web; unknown";
    let penalties = BTreeSet::from([
        AddressPenalty::NoReadyTask("web".into()),
        AddressPenalty::AppliesNoChanges,
        AddressPenalty::BrokenTunnel,
        AddressPenalty::MostTunnelsBroken,
        AddressPenalty::Other("unknown".into()),
    ]);
    assert_eq!(obstacles::encode_penalties(&penalties).as_deref(), Some(obstacle));
    assert_eq!(obstacles::decode_penalties(Some(obstacle)), penalties);
    assert_eq!(obstacles::encode_penalties(&BTreeSet::new()), None);
    assert!(obstacles::decode_penalties(Some("eth0 has no carrier")).is_empty());
}

#[test]
fn a_successful_exit_is_told_from_a_failure() {
    for (message, reason, expected) in [
        ("exit status 0, next try in 2 s", None, true),
        ("exit status 1, next try in 2 s", None, false),
        (REWORDED, Some(TaskReason::ExitedSuccessfully), true),
    ] {
        assert_eq!(
            status(message, reason).has_reason(TaskReason::ExitedSuccessfully),
            expected
        );
    }
}

#[test]
fn hints_keep_their_encoding() {
    let flag = |name, value| HintLine::Flag { name, value };
    for (line, expected) in [
        ("--force", flag("--force", None)),
        ("--subnet 10.1.0.0/16", flag("--subnet", Some("10.1.0.0/16"))),
        ("@2 instead of n2", HintLine::Substitution { new: "@2", old: "n2" }),
        ("--force removes it anyway", HintLine::Text),
        ("netctl status", HintLine::Text),
    ] {
        assert_eq!(hints::decode_hint_line(line), expected);
    }

    let suggestion = "try: netctl cluster join - a --name b";
    assert_eq!(program_output::suggested_join_arguments(suggestion), Some("a --name b"));
}

#[test]
fn the_first_clause_of_a_problem_ends_at_a_semicolon() {
    for (problem, expected) in [("a", "a"), ("a; b; try: c", "a"), ("", "")] {
        assert_eq!(problem_lines::first_clause(problem), expected);
    }
}

#[test]
fn the_output_of_a_check_is_found_in_a_journal() {
    for (line, expected) in [
        ("unhealthy: exit status 1: pin: 7", Some("unhealthy: exit status 1")),
        ("killed by SIGKILL: exit status 1: x", Some("killed by SIGKILL")),
        ("web.1: exit status 1", None),
        ("web.1: refused", None),
    ] {
        assert_eq!(task_messages::strip_check_output(line), expected);
    }
}
