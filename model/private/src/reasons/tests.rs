//! The literal sentences here are those of release 0.4, commit 2b1d438. Never adapt them to the code.

use std::collections::BTreeSet;

use super::*;
use crate::{
    NodeId,
    api::{Logs, NodeProgress, PolicyView, TaskState, TaskStatus},
};

const REWORDED: &str = "some other words";

#[test]
fn messages_keep_the_words_that_0_4_searches_for() {
    for (written, expected) in [
        (v0_4::PORT_IN_USE, "of this host is in use by"),
        (v0_4::CANNOT_ENFORCE, "this node cannot enforce policy"),
        (v0_4::DRAINING, "draining"),
        (v0_4::UNHEALTHY, "unhealthy"),
        (v0_4::STARTING, "starting"),
        (v0_4::EXIT_STATUS, "exit status"),
        (v0_4::WAITS, "waits"),
        (v0_4::PULLING, "pulling"),
        (v0_4::NO_LOG_FILE, "has not reported a log file"),
        (v0_4::SEEN_BY_LEADER, "the leader sees"),
        (v0_4::THE_TOKEN, "the token"),
        (v0_4::WRONG_CLOCK, "one clock is wrong"),
        (v0_4::CANNOT_REACH, "cannot reach"),
        (v0_4::THE_MANAGER, "the manager"),
        (v0_4::POLICY_EVIDENCE, "rules of policy"),
        (
            v0_4::ON_ANOTHER_LINK,
            "it is on another link with the same subnet: the holder does not answer there",
        ),
        (&v0_4::describe_failed_new_check("x"), "the new health check fails: x"),
        (&v0_4::describe_undecided_check(0, 3, "x"), "not healthy yet: x"),
        (
            &v0_4::describe_undecided_check(1, 3, "x"),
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
fn a_task_is_judged_by_its_reason_or_else_by_the_sentence_of_0_4() {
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
fn an_error_is_judged_by_its_reason_or_else_by_the_sentence_of_0_4() {
    use ErrorReason::*;
    for (reason, word, sentence) in [
        (PortHeld, "port_held", "port 80/tcp of this host is in use by nginx"),
        (CannotEnforce, "cannot_enforce", "this node cannot enforce policy: x"),
        (BadToken, "bad_token", "the token x"),
        (ClockSkew, "clock_skew", "n1 cannot reach n2: x: one clock is wrong"),
        (ClockSkew, "clock_skew", "received fatal alert: CertificateExpired"),
        (NodeUnreachable, "node_unreachable", "n1 cannot reach n2: it is down"),
    ] {
        assert!(reason.matches(&error(sentence)), "{sentence}");
        assert!(reason.matches(&error(REWORDED).because(word)), "{word}");
        assert!(!reason.matches(&error(REWORDED)), "{word}");
        assert!(!reason.matches(&error(sentence).because("busy")), "{word}");
    }
}

#[test]
fn an_unreachable_manager_differs_from_an_unreachable_worker() {
    for (error, expected) in [
        (error("n3 cannot reach the manager n1: it is down"), true),
        (error("n1 cannot reach n2: it is down"), false),
        (error(REWORDED).about("manager", "n1"), true),
        (error(REWORDED).about("node", "n2"), false),
    ] {
        assert_eq!(is_manager_unreachable(&error), expected, "{error:?}");
    }
}

#[test]
fn tasks_without_a_log_are_told_from_unreadable_logs() {
    let old = "web.1 on n1 (a): its runner has not reported a log file";
    let mut logs = Logs {
        problems: vec![old.into(), REWORDED.into(), "denied".into()],
        without_log: vec![REWORDED.into()],
        ..Logs::default()
    };
    logs.ignore_tasks_without_log();
    assert_eq!(logs.problems, ["denied"]);
}

#[test]
fn the_findings_of_the_leader_are_told_from_those_of_the_node() {
    let old = "the leader sees two hosts with the identity of a (n1)";
    let node = NodeProgress {
        id: NodeId(1),
        hostname: "a".into(),
        living: true,
        applied: 1,
        problems: vec![old.into(), REWORDED.into(), "disk full".into()],
        datapath: String::new(),
        seen_by_leader: vec![REWORDED.into()],
    };
    assert_eq!(Vec::from_iter(node.leader_findings()), [old, REWORDED]);
}

#[test]
fn a_failure_to_enforce_is_told_from_other_gaps() {
    for (gap, cannot_enforce, expected) in [
        ("n2: this node cannot enforce policy: x", None, true),
        (REWORDED, Some(REWORDED.to_owned()), true),
        (REWORDED, None, false),
    ] {
        let view = PolicyView {
            gaps: vec![gap.into()],
            cannot_enforce,
            ..PolicyView::default()
        };
        assert_eq!(view.enforcement_failure().is_some(), expected, "{gap}");
    }
}

#[test]
fn penalties_keep_the_encoding_of_0_4() {
    let obstacle = "it would serve only in part: a broken tunnel; it applies no changes; most tunnels broken; \
                    no ready task of web; unknown";
    let penalties = BTreeSet::from([
        AddressPenalty::NoReadyTask("web".into()),
        AddressPenalty::AppliesNoChanges,
        AddressPenalty::BrokenTunnel,
        AddressPenalty::MostTunnelsBroken,
        AddressPenalty::Other("unknown".into()),
    ]);
    assert_eq!(v0_4::encode_penalties(&penalties).as_deref(), Some(obstacle));
    assert_eq!(v0_4::decode_penalties(Some(obstacle)), penalties);
    assert_eq!(v0_4::encode_penalties(&BTreeSet::new()), None);
    assert!(v0_4::decode_penalties(Some("eth0 has no carrier")).is_empty());
}

#[test]
fn a_port_holder_of_0_4_names_its_program() {
    for (owner, program) in [
        ("nginx (pid 812) on 0.0.0.0:80", Some("nginx")),
        ("pid 812 on 0.0.0.0:80", None),
    ] {
        assert_eq!(v0_4::program_of_port_holder(owner), program);
    }
}
