use std::{
    fs::{self, File},
    io::Write,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use model::stamps::{self, Stamp};
use netd_rpc::task_reports::ReadLine;

use super::*;

struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Folder {
        let path = std::env::temp_dir().join(format!("netd-logs-{name}-{}", std::process::id()));
        fs::create_dir_all(path.join(stamps::FOLDER)).unwrap();
        Folder(path)
    }
    fn log(&self) -> PathBuf {
        self.0.join("web.1.log")
    }
    fn add(&self, text: &str) {
        let mut file = fs::OpenOptions::new()
            .append(true)
            .create(true)
            .open(self.log())
            .unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }
    /// Rotates the log as netd-run does.
    fn cut(&self) {
        // Force a distinct time for each rotation, whatever the file system's resolution.
        let at = SystemTime::now() + Duration::from_nanos(self.marks());
        File::options()
            .write(true)
            .open(self.log())
            .unwrap()
            .set_modified(at)
            .unwrap();
        fs::rename(self.log(), self.0.join("web.1.log.1")).unwrap();
        fs::write(self.log(), "").unwrap();
    }
    fn marks(&self) -> u64 {
        cut_of(&self.log()).unwrap() % 1000 + 1_000_000
    }
    fn read(&self, from: LogFrom) -> LogPart {
        self.since(from, None)
    }
    fn since(&self, from: LogFrom, since_ms: Option<u64>) -> LogPart {
        let limits = ReadLimits {
            since_ms,
            tail_before_ms: None,
            max: 1 << 20,
            follow: true,
        };
        read(&self.log(), from, limits).unwrap()
    }
    /// Reads all pieces from `from` on, and returns the numbers in their lines.
    fn numbers(&self, mut from: LogFrom, tail_before_ms: Option<u64>, follow: bool) -> Vec<u64> {
        let limits = ReadLimits {
            since_ms: None,
            tail_before_ms,
            max: 100_000,
            follow,
        };
        let mut numbers = Vec::new();
        loop {
            let part = read(&self.log(), from, limits).unwrap();
            numbers.extend(part.lines.iter().map(|line| line.text.parse::<u64>().unwrap()));
            if !part.more {
                return numbers;
            }
            from = LogFrom::At(part.position);
        }
    }
    /// Appends a line of 200 bytes for each number.
    fn add_numbers(&self, numbers: std::ops::Range<u64>) {
        self.add(&String::from_iter(numbers.map(|number| format!("{number:0199}\n"))));
    }
    /// Writes (length, time) stamps as netd-run does.
    fn times(&self, log: &Path, stamps: &[(u64, u64)]) {
        let mut bytes = stamps::header(cut_of(&self.log()).unwrap()).to_vec();
        for (length, at_ms) in stamps.iter().copied() {
            bytes.extend(Stamp { length, at_ms }.encode());
        }
        fs::write(stamps::path(log).unwrap(), bytes).unwrap();
    }
    fn written(&self, at_ms: u64) {
        let at = SystemTime::UNIX_EPOCH + Duration::from_millis(at_ms);
        File::options()
            .append(true)
            .open(self.log())
            .unwrap()
            .set_modified(at)
            .unwrap();
    }
}

fn texts(part: &LogPart) -> Vec<&str> {
    part.lines.iter().map(|l| l.text.as_str()).collect()
}

/// `one@5 two@?`
fn timed(part: &LogPart) -> String {
    let at = |l: &ReadLine| l.at_ms.map_or("?".to_owned(), |at| at.to_string());
    let all: Vec<String> = part.lines.iter().map(|l| format!("{}@{}", l.text, at(l))).collect();
    all.join(" ")
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn a_log_is_followed_over_its_cuts() {
    let f = Folder::new("follow");
    assert_eq!(texts(&f.read(LogFrom::Start)), [""; 0], "nothing is there yet");
    f.add("one\ntwo\nthr");
    let part = f.read(LogFrom::Start);
    assert_eq!(texts(&part), ["one", "two"]);
    f.add("ee\nfour\n");
    let part = f.read(LogFrom::At(part.position));
    assert_eq!((texts(&part).join(" ").as_str(), part.more), ("three four", false));
    f.add("five\n");
    f.cut();
    f.add("six\n");
    let part = f.read(LogFrom::At(part.position));
    assert_eq!(texts(&part), ["five", "six"]);
    assert_eq!(texts(&f.read(LogFrom::At(part.position))), [""; 0]);
    // The log is rotated and grows past the position: no line is repeated or skipped.
    f.add("seven\n");
    f.cut();
    f.add("a rather long line, longer than all that was there\n");
    let part = f.read(LogFrom::At(part.position));
    assert_eq!(
        texts(&part),
        ["seven", "a rather long line, longer than all that was there"]
    );
    assert_eq!(f.read(LogFrom::Start).lines.len(), 3, "six, seven, and the long one");
}

#[test]
fn the_end_of_a_log() {
    let f = Folder::new("tail");
    f.add("one\ntwo\n");
    f.cut();
    f.add("three\nfour\nfi");
    for (n, want) in [
        (0, vec![]),
        (1, vec!["four"]),
        (3, vec!["two", "three", "four"]),
        (99, vec!["one", "two", "three", "four"]),
    ] {
        let part = f.read(LogFrom::Tail(n));
        assert_eq!(texts(&part), want, "{n}");
        f.read(LogFrom::At(part.position));
    }
    let limits = ReadLimits {
        since_ms: None,
        tail_before_ms: None,
        max: 1 << 20,
        follow: false,
    };
    let whole = read(&f.log(), LogFrom::Tail(2), limits).unwrap();
    assert_eq!(texts(&whole), ["four", "fi"], "also what has no end yet");
    let part = f.read(LogFrom::Tail(1));
    f.add("ve\n");
    assert_eq!(texts(&f.read(LogFrom::At(part.position))), ["five"]);
}

#[test]
fn a_tail_has_every_line_however_many_pieces_it_needs() {
    let f = Folder::new("long-tail");
    f.add_numbers(0..4000);
    f.cut();
    f.add_numbers(4000..8000);
    for count in [0, 1, 499, 500, 3000, 4000, 4001, 7999, 8000, u64::MAX] {
        for follow in [false, true] {
            let wanted = Vec::from_iter(8000_u64.saturating_sub(count)..8000);
            assert!(f.numbers(LogFrom::Tail(count), None, follow) == wanted, "{count}");
        }
    }

    f.times(&aside(&f.log()), &[(3000 * 200, 10), (4000 * 200, 20)]);
    f.times(&f.log(), &[(1000 * 200, 30), (4000 * 200, 40)]);
    for (before_ms, wanted) in [(11, 1000..3000), (21, 2000..4000), (31, 3000..5000)] {
        let found = f.numbers(LogFrom::Tail(2000), Some(before_ms), false);
        assert!(found == Vec::from_iter(wanted), "before {before_ms}");
    }
}

#[test]
fn a_slow_reader_gets_all_that_the_log_still_has() {
    let f = Folder::new("slow");
    f.add_numbers(0..10);
    let position = f.read(LogFrom::Start).position;
    for numbers in [10..30, 30..40] {
        f.cut();
        f.add_numbers(numbers);
    }
    assert_eq!(f.numbers(LogFrom::At(position), None, true), Vec::from_iter(10..40));
}

#[test]
fn a_log_begins_with_the_first_whole_line_after_its_freed_part() {
    const FREED: i64 = 2 << 20;
    let f = Folder::new("freed");
    f.add_numbers(0..10);
    let position = f.read(LogFrom::Start).position;
    f.add_numbers(10..12_000);
    let hole = nix::fcntl::FallocateFlags::FALLOC_FL_PUNCH_HOLE | nix::fcntl::FallocateFlags::FALLOC_FL_KEEP_SIZE;
    nix::fcntl::fallocate(File::options().write(true).open(f.log()).unwrap(), hole, 0, FREED).unwrap();

    let wanted = Vec::from_iter(FREED.unsigned_abs().div_ceil(200)..12_000);
    for from in [LogFrom::Start, LogFrom::Tail(u64::MAX), LogFrom::At(position)] {
        assert!(f.numbers(from, None, false) == wanted, "{from:?}");
    }
}

#[test]
fn a_long_log_comes_in_pieces_and_endless_lines_are_broken_up() {
    let f = Folder::new("long");
    for n in 0..20_000 {
        f.add(&format!("line {n}\n"));
    }
    f.cut();
    f.add(&"x".repeat(3 * MAX_LINE));
    f.add("\nend \u{fffd}\n");
    let (mut from, mut all, mut pieces) = (LogFrom::Start, Vec::new(), 0);
    loop {
        let limits = ReadLimits {
            since_ms: None,
            tail_before_ms: None,
            max: 40_000,
            follow: true,
        };
        let part = read(&f.log(), from, limits).unwrap();
        assert!(part.lines.iter().map(|l| l.text.len()).sum::<usize>() <= 80_000);
        all.extend(part.lines.into_iter().map(|l| l.text));
        from = LogFrom::At(part.position);
        pieces += 1;
        if !part.more {
            break;
        }
        assert!(pieces < 100);
    }
    assert!(pieces > 3);
    assert_eq!(all[..2], ["line 0", "line 1"]);
    assert_eq!(all[19_999], "line 19999");
    assert_eq!(all[20_000..20_003].concat(), "x".repeat(3 * MAX_LINE));
    assert_eq!(all.last().unwrap(), "end \u{fffd}");
}

#[test]
fn lines_have_the_times_at_which_they_were_ended() {
    let f = Folder::new("times");
    f.add("one\ntwo\nthree\nfo");
    assert_eq!(
        timed(&f.read(LogFrom::Start)),
        "one@? two@? three@?",
        "from before there were times"
    );
    f.times(&f.log(), &[(4, 0), (6, 1000), (14, 2000), (16, 3000)]);
    f.written(3000);
    let part = f.read(LogFrom::Start);
    assert_eq!(timed(&part), "one@? two@2000 three@2000");
    f.add("ur\nfive\n");
    f.written(4000);
    assert_eq!(
        timed(&f.read(LogFrom::At(part.position))),
        "four@4000 five@4000",
        "nobody has written it down yet"
    );
    f.times(&f.log(), &[(4, 0), (14, 2000), (18, 3500), (24, 4000)]);
    assert_eq!(timed(&f.read(LogFrom::At(part.position))), "four@4000 five@4000");
    assert_eq!(timed(&f.read(LogFrom::Tail(2))), "four@4000 five@4000");
    // The timestamps rotate too. In between, lines have no time rather than a wrong one.
    f.cut();
    f.add("six\n");
    f.written(5000);
    assert_eq!(timed(&f.read(LogFrom::Tail(2))), "five@? six@?");
    f.times(&aside(&f.log()), &[(14, 2000), (24, 4000)]);
    f.times(&f.log(), &[]);
    assert_eq!(
        timed(&f.read(LogFrom::At(part.position))),
        "four@4000 five@4000 six@5000"
    );
    assert_eq!(timed(&f.read(LogFrom::Tail(2))), "five@4000 six@5000");
}

#[test]
fn what_was_written_since_a_time() {
    let f = Folder::new("since");
    f.add("one\ntwo\nthree\n");
    let asked = |from, since_ms| timed(&f.since(from, Some(since_ms)));
    let all = LogFrom::Tail(9);
    // Without times the last write decides.
    f.written(2000);
    for from in [LogFrom::Start, all] {
        assert_eq!(asked(from, 2000), "one@? two@? three@?");
        assert_eq!(asked(from, 2001), "");
    }
    // The second line had begun before the first stamp.
    f.times(&f.log(), &[(6, 1000), (8, 2000), (14, 3000)]);
    let all_of_it = "one@1000 two@2000 three@3000";
    for (since, want) in [
        (0, all_of_it),
        (1000, all_of_it),
        (1001, "two@2000 three@3000"),
        (2500, "three@3000"),
        (3001, ""),
    ] {
        assert_eq!(asked(LogFrom::Start, since), want, "since {since}");
        assert_eq!(asked(all, since), want, "the last ones since {since}");
    }
    assert_eq!(asked(LogFrom::Tail(1), 0), "three@3000");
    // Across a rotation.
    f.cut();
    f.add("four\n");
    f.times(&aside(&f.log()), &[(6, 1000), (8, 2000), (14, 3000)]);
    f.times(&f.log(), &[(5, 4000)]);
    for (since, want) in [(2500, "three@3000 four@4000"), (3001, "four@4000"), (4001, "")] {
        assert_eq!(asked(LogFrom::Start, since), want, "since {since}");
        assert_eq!(asked(all, since), want, "the last ones since {since}");
    }
    // Reading continues from that position, regardless of time.
    let part = f.since(LogFrom::Start, Some(4001));
    f.add("five\n");
    f.written(1);
    assert_eq!(texts(&f.since(LogFrom::At(part.position), Some(4001))), ["five"]);
}
