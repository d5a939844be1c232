//! Builds all test programs at once, then runs them one by one, here or in a guest.
//!
//! cargo resolves features per command and rebuilds when they differ. So one command builds everything, and cargo is
//! not called while tests run.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use lab::Engine;

use crate::{build, tools};

/// In the names of tests that only the stock kernels' lanes can run.
pub(crate) const BOTH_DATA_PATHS: &str = "between_both_data_paths";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TestProgram {
    /// The folder of its package, which it is run in.
    pub(crate) folder: PathBuf,
    /// Its target's name: of a crate, or of a file in `tests/`.
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    /// Set in the lane `docker`.
    pub(crate) engine: Option<Engine>,
    /// Also run the ignored tests, and show the output of all.
    pub(crate) whole: bool,
}

/// A test program's totals.
#[derive(Debug)]
pub(crate) struct Sums {
    pub(crate) name: String,
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) ignored: u64,
}

impl TestProgram {
    /// Its label in a table.
    pub(crate) fn title(&self) -> String {
        let package = self.folder.file_name().unwrap_or_default().to_string_lossy();
        if self.name == package {
            return self.name.clone();
        }
        match self.engine {
            Some(engine) => format!("{} on Docker {}", self.name, engine.name()),
            None => format!("{package}: {}", self.name),
        }
    }

    pub(crate) fn needs_docker(&self) -> bool {
        self.folder.ends_with("tests") && self.name.starts_with("docker_")
    }

    /// The programs that have a test whose full name, `program::test`, contains the filter.
    pub(crate) fn chosen(all: Vec<TestProgram>, filter: Option<&str>) -> anyhow::Result<Vec<TestProgram>> {
        let Some(filter) = filter else { return Ok(all) };
        let mut chosen = Vec::new();
        for program in all {
            if program.name.contains(filter) || !program.list(|test| test.contains(filter))?.is_empty() {
                chosen.push(program);
            }
        }
        Ok(chosen)
    }

    /// Runs the tests that match the filter and forwards their output. Returns whether all passed, and the totals if
    /// the program finished.
    pub(crate) fn run(
        &self,
        filter: Option<&str>,
        options: &[&str],
        programs: &Path,
        show: &mut dyn FnMut(&str),
    ) -> anyhow::Result<(bool, Option<Sums>)> {
        let (read, write) = std::io::pipe().context("making a pipe")?;
        let mut command = Command::new(&self.path);
        command
            .args(filter.filter(|f| !self.name.contains(f)))
            .args(options)
            .current_dir(&self.folder)
            .env("NETD_BIN_DIR", programs)
            .stdin(Stdio::null())
            // One stream keeps both in order.
            .stdout(write.try_clone().context("sharing a pipe")?)
            .stderr(write);
        if self.whole {
            command
                .args(["--include-ignored", "--show-output", "--skip", BOTH_DATA_PATHS])
                .args(tools::skip_missing());
        }
        command.envs(self.engine.map(|engine| (Engine::VARIABLE, engine.name())));
        let mut child = command
            .spawn()
            .with_context(|| format!("running {}", self.path.display()))?;
        // It holds the pipe's other end, which would never close.
        drop(command);
        let mut sums = None;
        for line in BufReader::new(read).split(b'\n') {
            let line = line.context("reading what a test says")?;
            let line = String::from_utf8_lossy(&line);
            show(&line);
            if let Some((passed, failed, ignored)) = sums_of(&line) {
                let name = self.title();
                sums = Some(Sums {
                    name,
                    passed,
                    failed,
                    ignored,
                });
            }
        }
        let status = child.wait().context("waiting for a test program")?;
        if !status.success() {
            show(&format!("{}: {status}", self.title()));
        }
        Ok((status.success() && sums.is_some(), sums))
    }

    /// The full names of its tests that satisfy `keep`.
    pub(crate) fn list(&self, keep: impl Fn(&str) -> bool) -> anyhow::Result<Vec<String>> {
        self.list_with(&[], keep)
    }

    /// The full names of the tests that run only on request.
    pub(crate) fn ignored(&self) -> anyhow::Result<Vec<String>> {
        self.list_with(&["--ignored"], |_| true)
    }

    fn list_with(&self, options: &[&str], keep: impl Fn(&str) -> bool) -> anyhow::Result<Vec<String>> {
        let out = Command::new(&self.path)
            .args(["--list", "--format", "terse"])
            .args(options)
            .output()
            .with_context(|| format!("running {}", self.path.display()))?;
        ensure!(out.status.success(), "{} --list failed", self.path.display());
        Ok(String::from_utf8_lossy(&out.stdout)
            .lines()
            .filter_map(|line| line.strip_suffix(": test"))
            .filter(|name| keep(name))
            .map(str::to_owned)
            .collect())
    }
}

/// Builds the test programs that the `cargo test` arguments `what` select. Fails if there are none.
pub(crate) fn build(what: &[&str]) -> anyhow::Result<Vec<TestProgram>> {
    built("test", &[&["--no-run"], what].concat())
}

/// Builds the stories that run on another kernel.
pub(crate) fn stories_for_guests() -> anyhow::Result<Vec<TestProgram>> {
    let mut stories = build(&["-p", "tests", "--tests"])?;
    stories.retain(|story| !story.needs_docker());
    Ok(stories)
}

/// Builds every test program of the workspace, and the binaries under test.
pub(crate) fn everything() -> anyhow::Result<Vec<TestProgram>> {
    built("build", &["--workspace", "--bins", "--tests"])
}

/// Runs the doctests and returns whether all passed.
pub(crate) fn examples() -> anyhow::Result<bool> {
    let status = build::cargo()
        .args(["test", "--quiet", "--locked", "--workspace", "--doc"])
        .stdout(Stdio::null())
        .status()
        .context("running cargo test --doc")?;
    Ok(status.success())
}

fn built(verb: &str, words: &[&str]) -> anyhow::Result<Vec<TestProgram>> {
    let said = format!("cargo {verb} {}", words.join(" "));
    let out = build::cargo()
        .args([verb, "--locked"])
        .args(words)
        .arg("--message-format=json-render-diagnostics")
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("running {said}"))?;
    ensure!(
        out.status.success(),
        "{said} failed ({}); see the output above",
        out.status
    );
    let programs = executables(&String::from_utf8_lossy(&out.stdout));
    ensure!(!programs.is_empty(), "{said} named no test program");
    Ok(programs)
}

/// Finds a crate's unit tests among `all`.
pub(crate) fn of(krate: &str, all: Vec<TestProgram>) -> anyhow::Result<TestProgram> {
    all.into_iter()
        .find(|p| p.name == krate)
        .with_context(|| format!("cargo named no test program of `{krate}`"))
}

/// The test programs in cargo's messages, by name.
fn executables(messages: &str) -> Vec<TestProgram> {
    let mut found: Vec<TestProgram> = messages
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter(|m| m["profile"]["test"] == true)
        .filter_map(|m| {
            Some(TestProgram {
                folder: Path::new(m["manifest_path"].as_str()?).parent()?.to_owned(),
                name: m["target"]["name"].as_str()?.to_owned(),
                path: Path::new(m["executable"].as_str()?).to_owned(),
                engine: None,
                whole: false,
            })
        })
        .collect();
    found.sort_by(|a, b| (&a.folder, &a.name).cmp(&(&b.folder, &b.name)));
    found
}

/// Passed, failed and ignored of `test result: ok. 7 passed; 0 failed; 3 ignored; 0 measured; ...`
pub(crate) fn sums_of(line: &str) -> Option<(u64, u64, u64)> {
    let rest = line.strip_prefix("test result: ")?;
    let count = |word: &str| -> Option<u64> {
        rest.split([';', '.'])
            .find_map(|part| part.trim().strip_suffix(word)?.trim().parse().ok())
    };
    Some((count("passed")?, count("failed")?, count("ignored")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_programs_are_found_in_cargos_messages() {
        let messages = r#"{"reason":"compiler-artifact","manifest_path":"/w/kernel/Cargo.toml","target":{"name":"kernel"},"profile":{"test":false},"executable":null}
{"reason":"compiler-artifact","manifest_path":"/w/model/Cargo.toml","target":{"name":"model"},"profile":{"test":true},"executable":"/t/model-1"}
{"reason":"compiler-artifact","manifest_path":"/w/kernel/Cargo.toml","target":{"name":"load"},"profile":{"test":true},"executable":"/t/load-1"}
{"reason":"compiler-artifact","manifest_path":"/w/netd/Cargo.toml","target":{"name":"netd"},"profile":{"test":false},"executable":"/t/netd"}
{"reason":"build-finished","success":true}"#;
        let found: Vec<(String, PathBuf)> = executables(messages).into_iter().map(|p| (p.title(), p.path)).collect();
        let wanted = [("kernel: load", "/t/load-1"), ("model", "/t/model-1")];
        assert_eq!(found, wanted.map(|(name, path)| (name.to_owned(), path.into())));
        assert!(executables("noise").is_empty());
    }

    fn own() -> TestProgram {
        TestProgram {
            folder: build::root().join("xtask"),
            name: "own".to_owned(),
            path: std::env::current_exe().unwrap(),
            engine: None,
            whole: false,
        }
    }

    #[test]
    fn a_program_lists_its_tests() {
        let found = own().list(|name| name.ends_with("a_program_lists_its_tests")).unwrap();
        assert_eq!(found, ["test_programs::tests::a_program_lists_its_tests"]);
    }

    #[test]
    fn a_program_is_run_and_its_end_is_read() {
        let run = |filter: &str| {
            let mut lines = Vec::new();
            let show = &mut |line: &str| lines.push(line.to_owned());
            let (well, sums) = own().run(Some(filter), &[], Path::new("/"), show).unwrap();
            (well, sums.map(|s| (s.name, s.passed, s.failed)), lines)
        };
        let (well, sums, lines) = run("the_sums_of_a_program_are_read");
        assert_eq!((well, sums), (true, Some(("xtask: own".to_owned(), 1, 0))), "{lines:?}");
        let chosen = |filter: &str| TestProgram::chosen(vec![own()], Some(filter)).unwrap().len();
        assert_eq!(
            (chosen("no_test_is_called_so"), chosen("its_end_is_read"), chosen("own")),
            (0, 1, 1)
        );
        let ends = TestProgram {
            path: "/bin/false".into(),
            ..own()
        };
        let (well, sums) = ends.run(None, &[], Path::new("/"), &mut |_| ()).unwrap();
        assert!(!well && sums.is_none(), "a program that dies has not passed");
    }

    #[test]
    fn the_sums_of_a_program_are_read() {
        assert_eq!(
            sums_of(
                "test result: FAILED. 7 passed; 1 failed; 3 ignored; 0 measured; 0 filtered out; finished in 3.54s"
            ),
            Some((7, 1, 3))
        );
        assert_eq!(sums_of("running 3 tests"), None);
    }
}
