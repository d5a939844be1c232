//! The log opens without its newest snapshot only if that loses nothing.

use super::*;

const APPEND: Op = Op::Append {
    over: 0,
    count: 5,
    len: 600,
};
const SNAPSHOT: Op = Op::Snapshot { behind: 0, len: 10 };
const INSTALL: Op = Op::Install { ahead: 3 };

/// Runs `ops`, damages the newest snapshot, and returns whether the log opens. It must then have every entry.
fn opens_after_damage(ops: &[Op]) -> bool {
    let (disk, mut models) = run_until(ops, u64::MAX);
    let mut model = models.remove(0);
    let Some(newest) = &model.snapshot else {
        return true;
    };
    let name = snapshot::name(newest.index);
    let disk = disk.reboot(Kept::Nothing);
    disk.flip(&name, 45, 0);

    let Ok(opened) = open(&disk, 2) else {
        assert!(disk.list().unwrap().contains(&name), "a refusal deletes nothing");
        return false;
    };
    let (_, recovered) = opened.unwrap();
    assert_eq!(recovered.damaged_snapshot, Some(name));
    model.snapshot = recovered.start.snapshot.as_deref().cloned();
    assert_eq!(same(&recovered.start, &model), Ok(()));

    let (_, reopened) = open(&disk, 3).unwrap().unwrap();
    assert_eq!(reopened.damaged_snapshot, None);
    assert_eq!(same(&reopened.start, &model), Ok(()));
    true
}

#[test]
fn an_older_snapshot_serves_if_the_log_continues_it() {
    for (ops, opens) in [
        (
            vec![APPEND, APPEND, SNAPSHOT, APPEND, APPEND, SNAPSHOT, Op::Compact, APPEND],
            true,
        ),
        (vec![INSTALL, APPEND, SNAPSHOT, Op::Compact], true),
        (vec![APPEND, SNAPSHOT], true),
        (vec![APPEND, APPEND, SNAPSHOT, APPEND, Op::Compact], false),
        (vec![APPEND, SNAPSHOT, INSTALL], false),
        (vec![APPEND, SNAPSHOT, INSTALL, APPEND], false),
        (vec![INSTALL, APPEND], false),
    ] {
        assert_eq!(opens_after_damage(&ops), opens, "{ops:?}");
    }
}

proptest! {
    #[test]
    fn no_fallback_loses_an_entry(ops in prop::collection::vec(any_op(), 1..25)) {
        opens_after_damage(&ops);
    }
}
