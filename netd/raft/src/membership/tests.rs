use model::intent::{Availability, Node};

use super::*;
use crate::node::MemberStatus;

fn intent(raft: &[u64]) -> Intent {
    let mut i = Intent::default();
    for (n, raft) in (1u64..).zip(raft) {
        let node = Node {
            hostname: format!("host{n}"),
            role: Role::Manager,
            availability: Availability::Active,
            key: Vec::new(),
            down: false,
            rpc: None,
            raft: Some(*raft),
            labels: Default::default(),
            max_tasks: None,
            machine: Default::default(),
        };
        i.nodes.insert(NodeId(n), node);
    }
    i
}

fn status(voters: &[u64], learners: &[u64], matched: u64) -> Status {
    let members = voters.iter().chain(learners).map(|id| MemberStatus {
        id: *id,
        voter: voters.contains(id),
        heard: true,
        round_trip: None,
        matched: Some(matched),
        snapshot: false,
    });
    Status {
        id: 1,
        leads: true,
        last_index: 5_000,
        members: members.collect(),
        conf: Conf {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            ..Conf::default()
        },
        ..Status::default()
    }
}

fn next(intent: &Intent, status: &Status, reached: &BTreeSet<u64>, leaving: &BTreeSet<u64>) -> Option<ConfChange> {
    let leaving = leaving.clone();
    Members { leaving }.next_change(ManagersView {
        intent,
        status,
        reached,
    })
}

#[test]
fn one_step_at_a_time() {
    let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
    let (all, none) = (set(&[1, 2, 3, 4]), set(&[]));
    let is = |got: Option<ConfChange>, want: Option<(ConfStep, u64)>| {
        assert_eq!(got.map(|c| c.steps), want.map(|w| vec![w]));
    };
    let three = intent(&[1, 2, 3]);
    is(next(&three, &status(&[1, 2, 3], &[], 5_000), &all, &none), None);
    is(
        next(&three, &status(&[1], &[], 0), &all, &none),
        Some((ConfStep::Learner, 2)),
    );
    // An unreachable manager waits without blocking others.
    is(
        next(&three, &status(&[1], &[], 0), &set(&[3]), &none),
        Some((ConfStep::Learner, 3)),
    );
    is(next(&three, &status(&[1], &[], 0), &none, &none), None);
    is(
        next(&three, &status(&[1, 2], &[3], 4_900), &all, &none),
        Some((ConfStep::Voter, 3)),
    );
    is(next(&three, &status(&[1, 2], &[3], 3_000), &all, &none), None);
    is(next(&three, &status(&[1, 2], &[3], 0), &all, &none), None);
    // A leaving manager is not added again. One missing from the log is removed, even as a learner.
    is(next(&three, &status(&[1, 2], &[], 5_000), &all, &set(&[3])), None);
    is(
        next(&three, &status(&[1, 2, 4], &[], 5_000), &all, &none),
        Some((ConfStep::Remove, 4)),
    );
    is(
        next(&three, &status(&[1, 2], &[4], 0), &all, &none),
        Some((ConfStep::Remove, 4)),
    );
    // A manager with a new log: the old id goes, the new one comes.
    let renewed = intent(&[1, 2, 4]);
    is(
        next(&renewed, &status(&[1, 2, 3], &[], 5_000), &all, &none),
        Some((ConfStep::Remove, 3)),
    );
    is(
        next(&renewed, &status(&[1, 2], &[], 5_000), &all, &none),
        Some((ConfStep::Learner, 4)),
    );
}

#[test]
fn a_demoted_manager_leaves_raft_first_and_returns_if_the_demotion_is_cancelled() {
    let (intent, reached) = (&intent(&[1, 2, 3]), &[2, 3].into());
    let (before, after) = (status(&[1, 2, 3], &[], 5_000), status(&[1, 2], &[], 5_000));
    let view = |status| ManagersView {
        intent,
        status,
        reached,
    };
    let change = |step| ConfChange { steps: vec![(step, 3)] };
    let (mut members, node) = (Members::default(), NodeId(3));
    let demotion = members.begin_demotion(Duration::ZERO, view(&before), node, false);
    let demotion = demotion.unwrap().unwrap();
    assert_eq!(
        demotion.next_step(view(&before)).unwrap(),
        DemotionStep::Change(change(ConfStep::Remove))
    );
    assert!(demotion.may_retry(RETRY_PAUSE, &before));
    assert!(!demotion.may_retry(DEMOTION_TIMEOUT, &before));
    assert!(!demotion.may_retry(RETRY_PAUSE, &Status::default()), "the lead is lost");
    let (role, rpc) = (Role::Worker, None);
    let command = Box::new(Command::SetRole { node, role, rpc });
    assert_eq!(
        demotion.next_step(view(&after)).unwrap(),
        DemotionStep::Propose(command)
    );
    assert_eq!(members.next_change(view(&after)), None);
    members.end_demotion(&demotion);
    assert_eq!(members.next_change(view(&after)), Some(change(ConfStep::Learner)));
}

#[test]
fn force_may_break_the_quorum_but_never_demotes_the_last_manager() {
    let demote = |voters: &[u64], node, force| {
        let view = ManagersView {
            intent: &intent(voters),
            status: &status(voters, &[], 5_000),
            reached: &[3].into(),
        };
        let demotion = Members::default().begin_demotion(Duration::ZERO, view, NodeId(node), force)?;
        demotion.unwrap().next_step(view)
    };
    assert!(demote(&[1, 2, 3], 2, false).is_ok(), "the unreachable one may go");
    assert!(demote(&[1, 2, 3], 3, false).unwrap_err().message.contains("quorum"));
    assert!(demote(&[1, 2, 3], 3, true).is_ok());
    assert!(demote(&[1], 1, true).unwrap_err().message.contains("last manager"));
}

#[test]
fn of_two_demotions_at_once_the_second_sees_what_the_first_has_left() {
    // Manager 4 is dead, and 2 and 3 are demoted.
    let (intent, reached) = (&intent(&[1, 2, 3, 4]), &[2, 3].into());
    let (before, without_2) = (status(&[1, 2, 3, 4], &[], 5_000), status(&[1, 3, 4], &[], 5_000));
    let view = |status| ManagersView {
        intent,
        status,
        reached,
    };
    let second = Members::default().begin_demotion(Duration::ZERO, view(&before), NodeId(3), false);
    let second = second.unwrap().unwrap();
    assert!(second.next_step(view(&before)).is_ok());
    let refusal = second.next_step(view(&without_2)).unwrap_err();
    assert!(refusal.message.contains("only 1 of the 2 remaining"), "{refusal}");
}

#[test]
fn the_successor_is_the_responsive_voter_with_the_longest_log() {
    let mut status = status(&[2, 3, 4], &[5], 5_000);
    status.members[1].matched = Some(4_999);
    status.members[2].heard = false;
    assert_eq!(successor(&status), Some(2));
}
