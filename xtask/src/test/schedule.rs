//! Decides which stories belong to the short run, and in which order their tests start.

use std::collections::{BTreeMap, VecDeque};

use crate::suite::Suite;

/// The stories of `cargo xtask test`. `--long` runs all others.
const MAIN: &[&str] = &[
    "api_reference",
    "bad_input",
    "daemon_restarts",
    "dns",
    "docker_first_cluster",
    "exec",
    "join_and_leave",
    "managers",
    "mesh",
    "overlay",
    "process_tasks",
    "published_ports",
    "secrets_and_jobs",
    "services",
    "stored_formats",
];
/// These measure short times, load containers, or start 50 nodes, so they run alone.
const ALONE: &[&str] = &["node_failures", "mesh", "page", "docker_under_load", "docker_https"];
/// These make hundreds of connections per second for minutes, so they start first and run one at a time.
const LOADED: &[&str] = &["rolling_updates", "global_services"];
/// The tests of these stories share files that they make once, so they share a process.
const UNDIVIDED: &[&str] = &["package", "page"];
/// `--long` also runs these on IPVS, in User-Mode Linux with the debug programs. The guest has no Docker.
const ON_IPVS: &[&str] = &[
    "behaviours",
    "colliding_flows",
    "egress",
    "flow_tables",
    "forward",
    "gateways",
    "host_traffic",
    "ipv6_clients",
    "last_task",
    "moved_ports",
    "multicast",
    "network_move",
    "port_ranges",
    "proxy_reach",
    "stale_flows",
    "task_namespaces",
];

/// The usual seconds of each test, from the root of the repository. They only decide the order.
pub(super) const SECONDS_FILE: &str = "tests/stories/seconds.txt";
/// For a test that [`SECONDS_FILE`] does not know yet.
const UNKNOWN_SECONDS: u64 = 30;

/// What one test usually takes, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) elapsed: u64,
    /// Of all its processes. `None`: not measured.
    pub(super) cpu: Option<u64>,
}

/// Costs by the name of the test.
pub(super) type Seconds = BTreeMap<String, Cost>;

pub(super) fn is_main(story: &Suite) -> bool {
    MAIN.contains(&story.name.as_str())
}

pub(super) fn runs_alone(story: &Suite) -> bool {
    ALONE.contains(&story.name.as_str())
}

pub(super) fn runs_on_ipvs(story: &Suite) -> bool {
    ON_IPVS.contains(&story.name.as_str())
}

/// The names in this file's lists that are no story.
pub(super) fn unknown_stories(all: &[Suite]) -> Vec<&'static str> {
    let mut listed = [MAIN, ALONE, LOADED, UNDIVIDED, ON_IPVS].concat();
    listed.retain(|name| !all.iter().any(|story| story.name == *name));
    listed
}

/// Each entry runs in a process of its own. Each queue has its longest entry first.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// One at a time, beside the shared ones.
    pub(super) loaded: VecDeque<Suite>,
    pub(super) shared: VecDeque<Suite>,
    /// One at a time, after all others.
    pub(super) alone: VecDeque<Suite>,
}

impl Schedule {
    pub(super) fn new(stories: &[Suite], seconds: &Seconds) -> Schedule {
        let mut jobs = Vec::new();
        for story in stories {
            let wanted = story.tests.iter().filter(|test| story.include_ignored || !test.ignored);
            let wanted: Vec<_> = wanted.cloned().collect();
            let undivided = UNDIVIDED.contains(&story.name.as_str());
            let size = if undivided { usize::MAX } else { 1 };
            jobs.extend(wanted.chunks(size).map(|tests| Suite {
                tests: tests.to_vec(),
                ..story.clone()
            }));
        }
        let usual = |name: &String| seconds.get(name).map_or(UNKNOWN_SECONDS, |cost| cost.elapsed);
        jobs.sort_by_key(|job| std::cmp::Reverse(job.tests.iter().map(|test| usual(&test.name)).sum::<u64>()));
        let mut schedule = Schedule::default();
        for job in jobs {
            if runs_alone(&job) {
                schedule.alone.push_back(job);
            } else if LOADED.contains(&job.name.as_str()) {
                schedule.loaded.push_back(job);
            } else {
                schedule.shared.push_back(job);
            }
        }
        schedule
    }
}

/// Reads lines of elapsed seconds, CPU seconds and a test's name. Skips all others.
pub(super) fn parse_seconds(text: &str) -> Seconds {
    let entry = |line: &str| {
        let mut words = line.split_whitespace();
        let cost = Cost {
            elapsed: words.next()?.parse().ok()?,
            cpu: words.next()?.parse().ok(),
        };
        Some((words.next()?.to_owned(), cost))
    };
    text.lines().filter_map(entry).collect()
}

pub(super) fn print_seconds(seconds: &Seconds) -> String {
    let mut text =
        "# Elapsed and CPU seconds. Long tests start first. To refresh: cargo xtask test --e2e --record\n".to_owned();
    for (test, Cost { elapsed, cpu }) in seconds {
        let cpu = cpu.map_or("-".to_owned(), |cpu| cpu.to_string());
        text += &format!("{elapsed:<4} {cpu:<4} {test}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::tests::stories_of;

    fn names(queue: &VecDeque<Suite>) -> Vec<String> {
        let job = |job: &Suite| job.tests.iter().map(|t| t.name.as_str()).collect::<Vec<_>>().join(" ");
        queue.iter().map(job).collect()
    }

    #[test]
    fn each_test_starts_once_and_the_longest_first() {
        let mut stories = stories_of(&[
            "dns::quick",
            "dns::slow",
            "dns::new",
            "dns::long",
            "mesh::a",
            "package::a",
            "package::b",
            "rolling_updates::a",
        ]);
        let seconds = parse_seconds("# note\n2 1 dns::quick\n90 - dns::slow\n20 9 package::a\n20 9 package::b\n");
        assert_eq!(parse_seconds(&print_seconds(&seconds)), seconds);
        let schedule = Schedule::new(&stories, &seconds);
        assert_eq!(
            names(&schedule.shared),
            ["dns::slow", "package::a package::b", "dns::new", "dns::quick"]
        );
        assert_eq!(names(&schedule.loaded), ["rolling_updates::a"]);
        assert_eq!(names(&schedule.alone), ["mesh::a"]);

        stories[0].include_ignored = true;
        assert!(names(&Schedule::new(&stories, &seconds).shared).contains(&"dns::long".to_owned()));
    }
}
