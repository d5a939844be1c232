//! `cargo xtask test --further`: what guards a landing in addition to the short run.

use std::process::Command;

use anyhow::{Context, ensure};
use lab::Engine;

use super::report::Report;
use super::{Args, HAS_GUESTS, beside, build_while_installing, check_default_datapath, run_stories, schedule};
use crate::suite::{self, Suite};
use crate::test_kernels::{self, DEFAULT_DATAPATH};
use crate::{build, engines, model, packages, process};

/// The stories that guard no landing, from the root of the repository.
const LEFT_OUT_FILE: &str = "tests/stories/left_out.txt";

/// As much of the model's table as IPVS with nf_tables checks in ten minutes of one core.
const MODEL_ON_IPVS: &str = "model --lane kernel61 table --clusters 1 --probes 2000 --shrink 0";

pub(super) fn run(args: &Args, report: &Report) -> anyhow::Result<()> {
    let all = build_while_installing(install, report)?;
    report.prepare("build of the model", model::programs)?;

    let list = std::fs::read_to_string(build::root().join(LEFT_OUT_FILE));
    let chosen = choose_stories(&all, &list.with_context(|| format!("reading {LEFT_OUT_FILE}"))?)?;
    let (alone, shared): (Vec<_>, Vec<_>) = chosen.into_iter().partition(schedule::runs_alone);
    let default_datapath = suite::named(DEFAULT_DATAPATH, &all)?;

    // The guests' clocks count instructions, so the daemons there keep their timers however busy this machine is.
    let in_guests = || {
        if HAS_GUESTS {
            // xtask ends this guest after a limit in real time, so it comes before the stories take most of the CPUs.
            check_default_datapath(&default_datapath, report);
            report.check("model on IPVS", || run_xtask(MODEL_ON_IPVS));
        } else {
            println!("IPVS is left out: its guests are for x86-64 alone");
        }
    };
    beside(in_guests, || {
        report.check("model on eBPF", || run_xtask("model table"));
        report.check("model's tour", || run_xtask("model tour --quick --shrink 0"));
        report.check("further stories", || run_stories(&shared, &all, args, report));
    });
    report.check("stories that run alone", || run_stories(&alone, &all, args, report));
    Ok(())
}

fn install() -> anyhow::Result<()> {
    let for_stories = [
        packages::STORIES,
        packages::REGISTRIES,
        &[packages::POSTGRESQL, packages::REDIS],
    ]
    .concat();
    packages::ensure(&[&for_stories, packages::MODEL].concat())?;
    if HAS_GUESTS {
        packages::ensure(packages::KERNEL61)?;
        test_kernels::unpack_kernel61()?;
    }
    engines::ensure(&Engine::ALL)
}

fn run_xtask(words: &str) -> anyhow::Result<()> {
    process::succeed(Command::new(build::this()?).args(words.split(' ')))
}

/// The stories for this machine's kernel that neither the short run nor the text of [`LEFT_OUT_FILE`] has.
fn choose_stories(all: &[Suite], left_out: &str) -> anyhow::Result<Vec<Suite>> {
    let mut chosen = all.to_vec();
    chosen.retain(|story| !schedule::is_main(story) && story.name != DEFAULT_DATAPATH);

    for line in left_out.lines().map(str::trim) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, _reason) = line
            .split_once(' ')
            .with_context(|| format!("{LEFT_OUT_FILE} gives no reason for {line}"))?;

        let is_named = |test: &str| test == name || test.starts_with(&format!("{name}::"));
        ensure!(
            chosen
                .iter()
                .flat_map(|story| &story.tests)
                .any(|test| is_named(&test.name)),
            "{LEFT_OUT_FILE} names {name}, which is no further story or test; hint: remove that line"
        );
        chosen = chosen
            .iter()
            .filter_map(|story| story.select(|test| !is_named(test)))
            .collect();
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::tests::stories_of;

    fn chosen(left_out: &str) -> anyhow::Result<Vec<String>> {
        let all = stories_of(&["dns::main", "policy::a", "policy::b", "policy_mixed::a"]);
        let tests = choose_stories(&all, left_out)?
            .into_iter()
            .flat_map(|story| story.tests);
        Ok(tests.map(|test| test.name).collect())
    }

    #[test]
    fn a_story_guards_a_landing_unless_the_list_gives_a_reason() {
        assert_eq!(
            chosen("# note\n\n").unwrap(),
            ["policy::a", "policy::b", "policy_mixed::a"]
        );
        assert_eq!(chosen("policy  slow").unwrap(), ["policy_mixed::a"]);
        assert_eq!(chosen("policy::a  slow").unwrap(), ["policy::b", "policy_mixed::a"]);
        assert!(chosen("policy ").unwrap_err().to_string().contains("no reason"));
        assert!(chosen("gone  slow").unwrap_err().to_string().contains("names gone"));
    }
}
