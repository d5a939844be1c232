use model::api::{LineKind, WatchLine};

use super::{
    change_log::{Batch, Change, ChangeLog, Object},
    cursor::Cursor,
    journal::Journal,
};
use crate::http::labels::Labels;

/// An object of 1 KiB with one label.
fn put(key: impl ToString, label: &str, version: u64) -> Change {
    let labels = Labels::from([(label.to_owned(), String::new())]);
    (
        key.to_string(),
        Some(Object::encode(&"x".repeat(1022), &labels, version)),
    )
}

fn apply(log: &mut ChangeLog, changes: impl IntoIterator<Item = Change>) -> Batch {
    log.apply(Batch {
        revision: 1,
        complete: false,
        changes: changes.into_iter().collect(),
    })
}

fn read(cursor: &mut Cursor, log: &ChangeLog) -> Vec<WatchLine<String>> {
    let text = String::from_utf8(cursor.read(log).unwrap()).unwrap();
    assert!(text.len() < 10 << 10);
    let parse = |text| {
        let line = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&line).unwrap(), text);
        line
    };
    text.lines().map(parse).collect()
}

#[test]
fn changes_during_a_snapshot_follow_it() {
    let mut log = ChangeLog::new(1, false);
    apply(&mut log, (10..40).map(|n| put(n, "a", 1)));
    let mut cursor = Cursor::new(&log, None, "a".to_owned().try_into().unwrap());
    let mut lines = read(&mut cursor, &log);
    let unseen = [put(11, "a", 1), put(12, "a", 0), put(50, "b", 1), ("50".into(), None)];
    apply(&mut log, unseen.into_iter().chain([put(10, "b", 1), put(39, "a", 2)]));
    (0..9).for_each(|_| lines.extend(read(&mut cursor, &log)));
    let mut want = vec![(LineKind::Reset, None, false)];
    want.extend((10..40).map(|n| (LineKind::Put, Some(n), false)));
    want.extend([
        (LineKind::Remove, Some(10), true),
        (LineKind::Put, Some(39), true),
        (LineKind::Synced, None, true),
    ]);
    let got = lines.into_iter().map(|l| {
        (
            l.kind,
            l.key.map(|key| key.parse::<u32>().unwrap()),
            l.position.is_some(),
        )
    });
    assert_eq!(got.collect::<Vec<_>>(), want);
}

#[test]
fn a_slow_reader_expires_and_a_filtered_one_does_not() {
    let mut log = ChangeLog::new(1, false);
    apply(&mut log, []);
    let (start, mut position) = (log.end, log.end);
    let [mut slow, mut filtered] = ["a", "b"].map(|l| Cursor::new(&log, Some(0), l.to_owned().try_into().unwrap()));
    for version in 0..4096 {
        apply(&mut log, [put("web", "a", version)]);
        for line in read(&mut filtered, &log) {
            position = line.position.unwrap().parse().unwrap();
        }
    }
    assert_eq!(slow.read(&log), None);
    assert_eq!(log.continues(start).unwrap_err().reason, "position_too_old");
    assert_eq!(log.continues(position), Ok(()));
}

#[test]
fn a_journal_keeps_positions_and_skips_a_torn_batch() {
    let path = std::env::temp_dir().join(format!("netd-journal-{}", std::process::id()));
    let (mut journal, mut log) = (Journal::new(path.clone()), ChangeLog::new(1, false));
    for n in 0..400 {
        let batch = apply(&mut log, [put(n % 7, "a", n)]);
        journal.write(&log, &batch).unwrap();
    }
    let stored = journal.read().unwrap();
    assert_eq!((stored.end, stored.oldest(), stored.objects), (log.end, 0, log.objects));
    let bytes = std::fs::read(&path).unwrap();
    std::fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
    assert_eq!(journal.read().unwrap().end.sequence, log.end.sequence - 1);
    std::fs::write(&path, [b"netdwch2", &bytes[8..]].concat()).unwrap();
    assert!(journal.read().is_none());
    std::fs::remove_file(path).unwrap();
}

#[test]
fn a_lower_version_counts_only_for_a_new_object_of_the_same_name() {
    let mut log = ChangeLog::new(1, false);
    apply(&mut log, [put("web.1", "a", 1)]);
    let mut lower = put("web.1", "b", 0);
    assert!(apply(&mut log, [lower.clone()]).changes.is_empty());
    lower.1.as_mut().unwrap().incarnation = 2;
    assert_eq!(apply(&mut log, [lower]).changes.len(), 1);
}
