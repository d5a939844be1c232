//! Builds test programs, lists their tests and runs them.
//!
//! cargo resolves features per command and rebuilds when they differ. So every command here selects the whole
//! workspace.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use lab::{Engine, EngineForm};

use crate::build;

/// In the names of tests that only the stock kernels' lanes can run.
pub(crate) const BOTH_DATA_PATHS: &str = "between_both_data_paths";
/// The test program that has a module for each story.
const STORIES: &str = "stories";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Test {
    /// As its program lists it.
    pub(crate) name: String,
    /// It runs only on request.
    pub(crate) ignored: bool,
}

/// Tests of one test program, or of one story.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Suite {
    /// The name of the story, or of the target: a crate, or a file in `tests/`.
    pub(crate) name: String,
    pub(crate) is_story: bool,
    /// The folder of its package, which it is run in.
    pub(crate) folder: PathBuf,
    pub(crate) program: PathBuf,
    pub(crate) tests: Vec<Test>,
    /// Set in the lane `docker`.
    pub(crate) engine: Option<EngineForm>,
    /// Also run the ignored tests, and show the output of all.
    pub(crate) include_ignored: bool,
}

/// A test program's totals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sums {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) ignored: u64,
}

impl std::ops::AddAssign for Sums {
    fn add_assign(&mut self, other: Sums) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.ignored += other.ignored;
    }
}

impl std::fmt::Display for Sums {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} passed, {} failed, {} ignored",
            self.passed, self.failed, self.ignored
        )
    }
}

impl Suite {
    /// Its label in a table.
    pub(crate) fn title(&self) -> String {
        let package = self.folder.file_name().unwrap_or_default().to_string_lossy();
        match self.engine {
            Some(engine) => format!("{} on Docker {}", self.name, engine.name()),
            None if self.is_story => format!("story {}", self.name),
            None if self.name == package => self.name.clone(),
            None => format!("{package}: {}", self.name),
        }
    }

    pub(crate) fn needs_docker(&self) -> bool {
        self.is_story && self.name.starts_with("docker_")
    }

    pub(crate) fn needs_databases(&self) -> bool {
        self.is_story && ["docker_data_rules", "docker_renames", "forward"].contains(&self.name.as_str())
    }

    pub(crate) fn needs_registries(&self) -> bool {
        self.is_story && self.name == "discovery"
    }

    /// The same suite with those tests whose full name, `suite::test`, satisfies `keep`. `None` if there are none.
    pub(crate) fn select(&self, mut keep: impl FnMut(&str) -> bool) -> Option<Suite> {
        let mut selected = self.clone();
        selected.tests.retain(|test| {
            if self.is_story {
                keep(&test.name)
            } else {
                keep(&format!("{}::{}", self.name, test.name))
            }
        });
        (!selected.tests.is_empty()).then_some(selected)
    }

    /// Runs its tests with the binaries in `programs`, and passes each line of output to `show`. A program that dies
    /// counts as one failed test.
    pub(crate) fn run(&self, options: &[&str], programs: &Path, show: &mut dyn FnMut(&str)) -> anyhow::Result<Sums> {
        self.run_and_notify(options, programs, show, &mut |_| ())
    }

    /// Like [`Suite::run`], and passes the process id of the test program to `started`.
    pub(crate) fn run_and_notify(
        &self,
        options: &[&str],
        programs: &Path,
        show: &mut dyn FnMut(&str),
        started: &mut dyn FnMut(u32),
    ) -> anyhow::Result<Sums> {
        let (read, write) = std::io::pipe().context("making a pipe")?;
        let mut command = Command::new(&self.program);
        command
            .arg("--exact")
            .args(self.tests.iter().map(|test| &test.name))
            .args(options)
            .current_dir(&self.folder)
            .env("NETD_BIN_DIR", programs)
            .stdin(Stdio::null())
            // One stream keeps both in order.
            .stdout(write.try_clone().context("sharing a pipe")?)
            .stderr(write);
        if self.include_ignored {
            command.args(["--include-ignored", "--show-output"]);
        }
        command.envs(self.engine.map(|engine| (Engine::VARIABLE, engine.name())));
        let mut child = command
            .spawn()
            .with_context(|| format!("running {}", self.program.display()))?;
        // It holds the pipe's other end, which would never close.
        drop(command);
        started(child.id());
        let mut last_sums = None;
        for line in BufReader::new(read).split(b'\n') {
            let line = line.context("reading what a test says")?;
            let line = String::from_utf8_lossy(&line);
            show(&line);
            last_sums = sums_of(&line).or(last_sums);
        }
        let status = child.wait().context("waiting for a test program")?;
        let mut sums = last_sums.unwrap_or_default();
        if !status.success() || last_sums.is_none() {
            show(&format!("{}: {status}", self.title()));
            sums.failed = sums.failed.max(1);
        }
        Ok(sums)
    }

    fn read_tests(&mut self) -> anyhow::Result<()> {
        let ignored = self.list(&["--ignored"])?;
        let test = |name: String| Test {
            ignored: ignored.contains(&name),
            name,
        };
        self.tests = self.list(&[])?.into_iter().map(test).collect();
        Ok(())
    }

    fn list(&self, options: &[&str]) -> anyhow::Result<Vec<String>> {
        let list = ["--list", "--format", "terse"];
        let text = crate::process::output(Command::new(&self.program).args(list).args(options))?;
        let names = text.lines().filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }

    /// A suite for each top-level module.
    fn split_into_stories(mut self) -> Vec<Suite> {
        let mut stories: BTreeMap<String, Vec<Test>> = BTreeMap::new();
        for test in std::mem::take(&mut self.tests) {
            let story = test.name.split("::").next().unwrap_or_default().to_owned();
            stories.entry(story).or_default().push(test);
        }
        let story = |(name, tests)| Suite {
            name,
            tests,
            is_story: true,
            ..self.clone()
        };
        stories.into_iter().map(story).collect()
    }
}

/// Those tests of `suites` whose full name contains the filter.
pub(crate) fn matching(suites: &[Suite], filter: Option<&str>) -> Vec<Suite> {
    let filter = filter.unwrap_or_default();
    let select = |suite: &Suite| suite.select(|test| test.contains(filter));
    suites.iter().filter_map(select).collect()
}

/// Builds the stories and the debug programs that they run.
pub(crate) fn stories() -> anyhow::Result<Vec<Suite>> {
    let mut targets = vec!["--test", STORIES];
    targets.extend(build::ALL.iter().flat_map(|program| ["--bin", program]));
    built(&targets)
}

/// Builds the stories, but none of the programs that they run.
pub(crate) fn stories_alone() -> anyhow::Result<Vec<Suite>> {
    built(&["--test", STORIES])
}

/// Builds every test program of the workspace, and the binaries under test.
pub(crate) fn everything() -> anyhow::Result<Vec<Suite>> {
    built(&["--bins", "--tests"])
}

/// Like [`everything`], with only the CPU time that running tests leave.
pub(crate) fn everything_at_low_priority() -> anyhow::Result<Vec<Suite>> {
    from_cargo(
        build::cargo_at_low_priority(),
        &[&["build", "--bins", "--tests"], build::WORKSPACE].concat(),
    )
}

/// Builds the unit tests of a package's library.
pub(crate) fn library(package: &str) -> anyhow::Result<Suite> {
    // `--workspace` cannot select one library, so this build has features of its own.
    let arguments = ["test", "--no-run", "--lib", "--package", package];
    named(package, &from_cargo(build::cargo(), &arguments)?)
}

/// Finds a story, or a crate's unit tests, among `all`.
pub(crate) fn named(name: &str, all: &[Suite]) -> anyhow::Result<Suite> {
    let found = all.iter().find(|suite| suite.name == name);
    found.cloned().with_context(|| format!("`{name}` has no tests"))
}

/// Runs the examples in documentation comments.
pub(crate) fn doc_tests() -> anyhow::Result<()> {
    let arguments = ["test", "--quiet", "--locked", "--workspace", "--doc"];
    let mut cargo = build::cargo_at_low_priority();
    let done = cargo.args(arguments).stderr(Stdio::inherit()).output();
    let done = done.context("running cargo test --doc")?;
    ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stdout));
    Ok(())
}

fn built(targets: &[&str]) -> anyhow::Result<Vec<Suite>> {
    from_cargo(build::cargo(), &[&["build"], build::WORKSPACE, targets].concat())
}

/// Runs cargo, and returns the suites of the test programs that it built.
fn from_cargo(mut cargo: Command, arguments: &[&str]) -> anyhow::Result<Vec<Suite>> {
    let command = format!("cargo {}", arguments.join(" "));
    let out = cargo
        .args(arguments)
        .args(["--locked", "--message-format=json-render-diagnostics"])
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("running {command}"))?;
    ensure!(
        out.status.success(),
        "{command} failed ({}); see the output above",
        out.status
    );
    let mut suites = Vec::new();
    for mut suite in executables(&String::from_utf8_lossy(&out.stdout)) {
        suite.read_tests()?;
        if suite.name == STORIES {
            suites.extend(suite.split_into_stories());
        } else if !suite.tests.is_empty() {
            suites.push(suite);
        }
    }
    ensure!(!suites.is_empty(), "{command} built no test");
    Ok(suites)
}

/// The test programs in cargo's messages, by name, without their tests.
fn executables(messages: &str) -> Vec<Suite> {
    let mut found: Vec<Suite> = messages
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter(|m| m["profile"]["test"] == true)
        .filter_map(|m| {
            Some(Suite {
                name: m["target"]["name"].as_str()?.to_owned(),
                is_story: false,
                folder: Path::new(m["manifest_path"].as_str()?).parent()?.to_owned(),
                program: Path::new(m["executable"].as_str()?).to_owned(),
                tests: Vec::new(),
                engine: None,
                include_ignored: false,
            })
        })
        .collect();
    found.sort_by(|a, b| (&a.folder, &a.name).cmp(&(&b.folder, &b.name)));
    found
}

/// Reads `test result: ok. 7 passed; 0 failed; 3 ignored; 0 measured; ...`
pub(crate) fn sums_of(line: &str) -> Option<Sums> {
    let rest = line.strip_prefix("test result: ")?;
    let count = |word: &str| -> Option<u64> {
        rest.split([';', '.'])
            .find_map(|part| part.trim().strip_suffix(word)?.trim().parse().ok())
    };
    Some(Sums {
        passed: count("passed")?,
        failed: count("failed")?,
        ignored: count("ignored")?,
    })
}

#[cfg(test)]
pub(crate) mod tests;
