//! Tests of managers that must catch up from a snapshot.

use super::*;

impl Net {
    /// The third of three managers is far behind, and the first has made a snapshot that it needs.
    fn one_far_behind() -> Net {
        let mut net = Net::three();
        net.cut = vec![3];
        for n in 50..80 {
            net.propose(1, n.into(), worker(n)).unwrap();
        }
        net.managers.get_mut(&1).unwrap().snapshot().unwrap();
        net.cut.clear();
        net
    }

    /// Stalls the leader by filling its current segment on a full disk.
    fn stall(&mut self) {
        self.disks[&1].0.borrow_mut().full = true;
        let secret = || Some(cluster::state::Secret(vec![1; 4000]));
        for request in 1000..1100 {
            if self.managers[&1].is_stalled() {
                return;
            }
            self.ask(
                1,
                request,
                Command::SetSecrets(BTreeMap::from([("x".into(), secret())])),
            );
        }
        panic!("the disk is not full");
    }
}

#[test]
fn one_that_is_far_behind_gets_a_snapshot() {
    let mut net = Net::one_far_behind();
    let now = net.now;
    let mut sent = false;
    net.until("it has caught up", |n| {
        if n.wire.iter().any(|w| w.1.kind == peer::MessageKind::Snapshot) {
            sent = true;
        }
        if n.managers[&1].status(n.now).members.iter().any(|m| m.snapshot) && n.now > now + Duration::from_secs(2) {
            n.input(1, Input::SnapshotSent { id: 3, arrived: true });
        }
        *n.managers[&3].read() == *n.managers[&1].read()
    });
    assert!(sent);
    // Also after a restart.
    net.reopen(3);
    net.until("again", |n| *n.managers[&3].read() == *n.managers[&1].read());
}

/// A snapshot report that arrives while the disk is full must not be lost, or the leader waits for it all term.
#[test]
fn a_full_disk_does_not_hide_what_became_of_a_snapshot() {
    for arrived in [false, true] {
        let mut net = Net::one_far_behind();
        let is_snapshot = |m: &(Duration, Message)| m.1.kind == peer::MessageKind::Snapshot;
        net.until("a snapshot is sent", |n| n.wire.iter().any(is_snapshot));
        if !arrived {
            net.wire.retain(|m| !is_snapshot(m));
        }
        net.stall();
        // Shorter than an election timeout, so the leader stays. It does not hear the third manager's reply.
        net.run(Duration::from_millis(100));
        net.input(1, Input::SnapshotSent { id: 3, arrived });
        net.disks[&1].0.borrow_mut().full = false;
        let room = net.now;
        net.until("the write is repeated", |n| !n.managers[&1].is_stalled());
        net.until("it has caught up", |n| {
            assert!(n.now - room < Duration::from_secs(1), "arrived: {arrived}");
            assert_eq!(n.leader(), Some(1));
            let all = n.managers[&1].status(n.now);
            all.members.iter().all(|m| m.matched == Some(all.last_index))
        });
    }
}

#[test]
fn a_leader_with_a_full_disk_names_its_successor_and_rests() {
    let mut net = Net::three();
    net.stall();
    net.run(Duration::from_secs(2));
    let successor = net.leader().filter(|id| *id != 1).unwrap();
    let status = net.managers[&1].status(net.now);
    assert_eq!((status.leads, status.leader), (false, Some(successor)));
    let is_told_to_repeat = |output: &Output| matches!(output, Output::Answer { answer: Err(RequestError::Unknown { leader }), .. } if *leader == Some(successor));
    assert!(net.out.iter().any(is_told_to_repeat), "the change that found no room");

    net.disks[&1].0.borrow_mut().refusals = 0;
    net.propose(successor, 5000, worker(9)).unwrap();
    net.run(Duration::from_secs(10));
    let refusals = net.disks[&1].0.borrow().refusals;
    assert!((1..=21).contains(&refusals), "{refusals} attempts in 10 s");

    net.disks[&1].0.borrow_mut().full = false;
    net.until("it has caught up", |n| {
        *n.managers[&1].read() == *n.managers[&successor].read()
    });
    assert_eq!(net.leader(), Some(successor));
}

#[test]
fn large_entries_do_not_fill_the_disk() {
    let mut net = Net::new();
    let octets = 1 << 17;
    net.managers.get_mut(&1).unwrap().set_limits(Limits {
        octets,
        retain: 500,
        ..Limits::default()
    });
    for request in 1000..1200 {
        let secret = cluster::state::Secret(vec![1; 30_000]);
        let command = Command::SetSecrets(BTreeMap::from([("x".into(), Some(secret))]));
        net.propose(1, request, command).unwrap();
    }
    let size: usize = net.disks[&1].0.borrow().files.values().map(Vec::len).sum();
    assert!(size < 5 * octets, "{size} bytes");
}
