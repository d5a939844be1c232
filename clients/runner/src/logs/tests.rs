use std::{
    collections::BTreeSet,
    fs::File,
    io::Write,
    time::{Duration, Instant, SystemTime},
};

use model::stamps::{Stamp, Times, aside, cut_of};

use super::*;

struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Folder {
        let path = std::env::temp_dir().join(format!("netd-run-logs-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).unwrap();
        Folder(path)
    }
    fn open(&self) -> Logs {
        Logs::open(&self.0).unwrap()
    }
    fn log(&self) -> PathBuf {
        self.0.join("web.1.log")
    }
    /// Opens the log as a task would.
    fn writer(&self) -> File {
        File::options().append(true).create(true).open(self.log()).unwrap()
    }
    fn stamps(&self, log: &Path) -> Vec<Stamp> {
        let times = Times::open(&model::stamps::path(log).unwrap(), cut_of(&self.log()).unwrap());
        times
            .unwrap()
            .map_or_else(Vec::new, |t| t.between(0, u64::MAX).unwrap())
    }
    /// Waits until the log has a stamp for `length`, and returns its time.
    fn seen(&self, length: u64) -> u64 {
        let end = Instant::now() + Duration::from_secs(10);
        loop {
            match self.stamps(&self.log()).last() {
                Some(s) if s.length == length => return s.at_ms,
                _ if Instant::now() > end => panic!("{length} octets are not seen"),
                _ => std::thread::yield_now(),
            }
        }
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn id() -> EndpointId {
    "web.1".parse().unwrap()
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    u64::try_from(since.as_millis()).unwrap()
}

#[test]
fn what_a_task_writes_is_seen_when_it_writes() {
    let f = Folder::new("seen");
    let logs = f.open();
    logs.track(&id());
    let mut task = f.writer();
    // The file system's clock ticks some milliseconds behind.
    let before = now_ms() - 20;
    task.write_all(b"one\n").unwrap();
    let first = f.seen(4);
    assert!((before..=now_ms()).contains(&first), "{before} {first} {}", now_ms());
    task.write_all(b"two\n").unwrap();
    assert!(f.seen(8) >= first);
    assert_eq!(f.stamps(&f.log()).len(), 2);
    // Unrelated files in the directory are ignored.
    fs::write(f.0.join("foreign.log"), "text").unwrap();
    task.write_all(b"three\n").unwrap();
    f.seen(14);
    assert!(!f.0.join("times/foreign.log").exists());
    logs.untrack(&id());
    task.write_all(b"four\n").unwrap();
    logs.record_all_lengths();
    assert_eq!(
        f.stamps(&f.log()).last().map(|s| s.length),
        Some(14),
        "nobody looks any more"
    );
}

#[test]
fn what_was_written_while_nobody_looked_has_the_last_write_as_its_time() {
    let f = Folder::new("away");
    f.writer().write_all(b"from before there were times\n").unwrap();
    let logs = f.open();
    logs.track(&id());
    assert_eq!(f.stamps(&f.log()), [Stamp { length: 29, at_ms: 0 }], "nobody knows");
    drop(logs);
    f.writer().write_all(b"away\n").unwrap();
    let at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
    f.writer().set_modified(at).unwrap();
    // A partial record left by a crash is ignored.
    let times = f.0.join("times/web.1.log");
    File::options()
        .append(true)
        .open(&times)
        .unwrap()
        .write_all(b"half")
        .unwrap();
    let logs = f.open();
    logs.track(&id());
    let at_ms = 1_000_000_000;
    assert_eq!(f.stamps(&f.log())[1..], [Stamp { length: 34, at_ms }]);
    // Emptied by somebody else.
    f.writer().set_len(0).unwrap();
    logs.record_length(&id());
    assert_eq!(f.stamps(&f.log()), []);
    f.writer().write_all(b"again\n").unwrap();
    f.seen(6);
}

#[test]
fn a_long_log_is_rotated_with_its_times() {
    let f = Folder::new("cut");
    let logs = f.open();
    logs.track(&id());
    f.writer().write_all(b"12345").unwrap();
    f.seen(5);
    assert!(!rotation::rotate_if_large(&f.log(), 5).unwrap());
    f.writer().write_all(b"6").unwrap();
    f.seen(6);
    let known = logs.lengths();
    assert!(rotation::rotate_if_large(&f.log(), 5).unwrap());
    f.writer().write_all(b"7").unwrap();
    assert_eq!(fs::read(aside(&f.log())).unwrap(), b"123456");
    assert_eq!(fs::read(f.log()).unwrap(), b"7");
    let lengths = |log: &Path| f.stamps(log).iter().map(|s| s.length).collect::<Vec<_>>();
    assert_eq!(lengths(&aside(&f.log())), [5, 6]);
    assert_eq!(lengths(&f.log()), [0; 0]);
    drop(known);
    logs.trim(&id(), Writer::NetdRun);
    assert_eq!(lengths(&f.log()), [1]);
    assert!(!rotation::rotate_if_large(&f.0.join("absent.log"), 5).unwrap());
}

#[test]
fn no_line_is_lost_while_a_log_is_trimmed() {
    const LINE_BYTES: u64 = 200;
    for (writer, bytes) in [(Writer::NetdRun, 24 << 20), (Writer::Process, 40 << 20)] {
        let f = Folder::new("trim");
        let (logs, mut held_open) = (f.open(), f.writer());
        logs.track(&id());
        let count = bytes / LINE_BYTES;
        std::thread::scope(|scope| {
            let task = scope.spawn(|| {
                for line in (0..count).map(|number| format!("{number:0199}\n")) {
                    match writer {
                        Writer::Process => held_open.write_all(line.as_bytes()).unwrap(),
                        Writer::NetdRun => {
                            let _no_rotation = delay_rotation();
                            f.writer().write_all(line.as_bytes()).unwrap();
                        }
                    }
                }
            });
            while !task.is_finished() {
                logs.trim(&id(), writer);
                std::thread::sleep(Duration::from_millis(1));
            }
        });

        let mut text = fs::read_to_string(aside(&f.log())).unwrap_or_default();
        assert_eq!(text.is_empty(), matches!(writer, Writer::Process));
        text += &fs::read_to_string(f.log()).unwrap();
        let kept = text.trim_start_matches('\0');
        assert!((16 << 20..32 << 20).contains(&kept.len()), "{writer:?}: {}", kept.len());
        let numbers = kept.lines().skip(1).map(|line| line.parse::<u64>().unwrap());
        let numbers = Vec::from_iter(numbers);
        assert!(numbers.iter().copied().eq(numbers[0]..count), "{writer:?}");
    }
}

#[test]
fn many_short_lines_coarsen_old_times_and_keep_the_log() {
    let f = Folder::new("thin");
    let _logs = f.open();
    let all = (1..=8).map(|length| Stamp { length, at_ms: length });
    times::create_file(&times::path(&f.log()).unwrap(), 0, all).unwrap();
    times::thin_if_large(&f.log(), 100).unwrap();
    let lengths = Vec::from_iter(f.stamps(&f.log()).iter().map(|stamp| stamp.length));
    assert_eq!(lengths, [2, 4, 5, 6, 7, 8]);
}

#[test]
fn what_tasks_have_left_is_swept() {
    let f = Folder::new("sweep");
    let logs = f.open();
    let day = Duration::from_secs(24 * 3600);
    let start = SystemTime::now();
    for (n, hours) in [(1, 30), (2, 20), (3, 10), (4, 1), (5, 40), (6, 40)] {
        let id: EndpointId = format!("web.{n}").parse().unwrap();
        logs.track(&id);
        for path in [logs.path(&id), aside(&logs.path(&id))] {
            fs::write(&path, [b'x'; 500]).unwrap();
            let at = start - Duration::from_secs(hours * 3600);
            File::options()
                .append(true)
                .open(path)
                .unwrap()
                .set_modified(at)
                .unwrap();
        }
        if n != 6 {
            logs.untrack(&id);
        }
        let times = f.0.join(format!("times/web.{n}.log"));
        let at = start - Duration::from_secs(hours * 3600);
        File::options()
            .append(true)
            .open(times)
            .unwrap()
            .set_modified(at)
            .unwrap();
    }
    fs::write(f.0.join("auth.log"), "foreign").unwrap();
    File::options()
        .append(true)
        .open(f.0.join("auth.log"))
        .unwrap()
        .set_modified(start - 9 * day)
        .unwrap();
    let there = || -> Vec<String> {
        let files = fs::read_dir(&f.0).unwrap().flatten();
        let mut names: Vec<String> = files.map(|e| e.file_name().into_string().unwrap()).collect();
        names.retain(|n| n.ends_with(".log"));
        names.sort();
        names
    };
    let living = BTreeSet::from(["web.5".parse().unwrap()]);
    assert_eq!(
        logs.sweep_to(&living, start, 1 << 20).unwrap(),
        1,
        "a day is over for one"
    );
    let all = [
        "auth.log",
        "web.2.log",
        "web.3.log",
        "web.4.log",
        "web.5.log",
        "web.6.log",
    ];
    assert_eq!(there(), all, "foreign, living and known ones stay");
    assert!(!f.0.join("web.1.log.1").exists() && !f.0.join("times/web.1.log").exists());
    assert_eq!(logs.sweep_to(&living, start, 2200).unwrap(), 1, "room for two");
    assert_eq!(
        there(),
        ["auth.log", "web.3.log", "web.4.log", "web.5.log", "web.6.log"]
    );
    assert_eq!(logs.sweep_to(&living, start + 2 * day, 1 << 20).unwrap(), 2);
    assert_eq!(there(), ["auth.log", "web.5.log", "web.6.log"]);
    assert_eq!(logs.sweep_to(&living, start + 2 * day, 1 << 20).unwrap(), 0);
}

#[test]
fn a_service_begins_with_an_empty_log_whatever_an_earlier_one_of_its_name_has_said() {
    let f = Folder::new("whose");
    let logs = f.open();
    logs.track_for_service(&id(), "c/1");
    f.writer().write_all(b"old\n").unwrap();
    f.seen(4);
    logs.untrack(&id());
    // It comes back to this node.
    logs.track_for_service(&id(), "c/1");
    assert_eq!(fs::read(f.log()).unwrap(), b"old\n");
    logs.untrack(&id());
    logs.track_for_service(&id(), "c/2");
    f.writer().write_all(b"new\n").unwrap();
    f.seen(4);
    assert_eq!(fs::read(f.log()).unwrap(), b"new\n");
    assert_eq!(fs::read(f.0.join("web.1.earlier.log")).unwrap(), b"old\n");
    // The earlier one is swept, and the other is not.
    let living = BTreeSet::from([id()]);
    let later = SystemTime::now() + Duration::from_secs(25 * 3600);
    assert_eq!(logs.sweep_to(&living, later, u64::MAX).unwrap(), 1);
    let left = |folder: &str| {
        let list = fs::read_dir(f.0.join(folder)).unwrap();
        let mut names: Vec<_> = list.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    assert_eq!(left(""), ["times", "web.1.log"]);
    assert_eq!(left("times"), ["web.1.log", "web.1.service"]);
}
