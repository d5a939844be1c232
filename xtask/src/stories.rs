//! Runs the end-to-end tests: one program per story, two programs at a time.
//!
//! Stories mostly wait, for example for a death or an expiry. Each program runs one lab at a time. Timing-sensitive
//! stories run alone, after the others.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Mutex;
use std::time::Instant;

use crate::test_programs::{Sums, TestProgram};

/// Programs that run concurrently.
const WORKERS: usize = 2;
/// These measure short times, or start 50 nodes, so they run alone.
const ALONE: &[&str] = &["node_failures", "mesh", "page"];
/// These make hundreds of connections per second for minutes, so they start first and run in sequence.
const LOADED: &[&str] = &["rolling_updates", "global_services", "docker_under_load"];

/// Runs all tests, or those whose name contains `filter`. Returns whether all passed.
pub(crate) fn run(
    stories: Vec<TestProgram>,
    filter: Option<&str>,
    programs: &Path,
    sums: &mut Vec<Sums>,
) -> anyhow::Result<bool> {
    let among = |list: &'static [&str]| move |s: &TestProgram| list.contains(&s.name.as_str());
    let (alone, others): (VecDeque<_>, VecDeque<_>) = stories.into_iter().partition(among(ALONE));
    let (loaded, others): (VecDeque<_>, VecDeque<_>) = others.into_iter().partition(among(LOADED));
    let run = Run {
        filter,
        programs,
        done: Mutex::new((Vec::new(), true)),
    };
    run.all(loaded, others, WORKERS)?;
    run.all(alone, VecDeque::new(), 1)?;
    let (mut done, well) = run.done.into_inner().unwrap_or_else(|e| e.into_inner());
    done.sort_by(|a, b| a.name.cmp(&b.name));
    sums.append(&mut done);
    Ok(well)
}

struct Run<'a> {
    filter: Option<&'a str>,
    programs: &'a Path,
    /// Each program's totals, and whether all passed.
    done: Mutex<(Vec<Sums>, bool)>,
}

impl Run<'_> {
    /// The first worker runs `in_turn` first. All workers share `others`.
    fn all(&self, in_turn: VecDeque<TestProgram>, others: VecDeque<TestProgram>, workers: usize) -> anyhow::Result<()> {
        let others = Mutex::new(others);
        let next = || others.lock().unwrap_or_else(|e| e.into_inner()).pop_front();
        let (next, mut in_turn) = (&next, Some(in_turn));
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..workers)
                .map(|_| {
                    let mut own = in_turn.take().unwrap_or_default();
                    scope.spawn(move || {
                        while let Some(story) = own.pop_front().or_else(next) {
                            self.one(&story)?;
                        }
                        anyhow::Ok(())
                    })
                })
                .collect();
            for w in workers {
                w.join().map_err(|_| anyhow::anyhow!("a story's thread panicked"))??;
            }
            Ok(())
        })
    }

    fn one(&self, story: &TestProgram) -> anyhow::Result<()> {
        let name = story.title();
        println!("... {name}");
        let (start, mut lines) = (Instant::now(), Vec::new());
        let show = &mut |line: &str| lines.push(line.to_owned());
        let (well, sums) = story.run(self.filter, &["--test-threads=1"], self.programs, show)?;
        let mut done = self.done.lock().unwrap_or_else(|e| e.into_inner());
        // Print in one block, so that concurrent programs do not interleave.
        for line in lines.iter().filter(|l| !l.trim().is_empty()) {
            println!("{line}");
        }
        let word = if well { "done" } else { "FAILED" };
        println!("... {name}: {word}, {:.0} s", start.elapsed().as_secs_f64());
        done.0.extend(sums);
        done.1 &= well;
        Ok(())
    }
}
