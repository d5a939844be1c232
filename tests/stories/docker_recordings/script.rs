//! Reads a file of `recordings`.
//!
//! | line | meaning |
//! |---|---|
//! | `n1 0 COMMAND` | a shell command, with its host and its recorded exit code |
//! | `n1 130 ^C COMMAND` | gets SIGINT once it has the recorded answers |
//! | `n1 130 & COMMAND` | runs beside the following commands, and gets SIGINT after the last |
//! | `n1 - COMMAND` | was not recorded. It prepares or waits, and is repeated until it succeeds |
//! | `cluster` | forms a cluster with n1 as its manager |
//! | `restart n1` | restarts netd |
//! | `GET /nodes/* 200 SET` | an answer to the command above; `fields.txt` has the set of its fields |
//! | `differs: FINDING, ... -- REASON` | a deliberate difference. Before the first command, it holds for all |
//! | `differs on 20: ...` | the same, for one client |
//! | `differs at times: ...` | the same, if the client wins or loses a race |

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result};
use lab::Engine;

use super::fields::{self, Answers, Fields};

pub(crate) const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stories/docker_recordings");

/// Reasons by finding.
pub(crate) type Differences = BTreeMap<String, String>;

#[derive(Default)]
pub(crate) struct Script {
    pub(crate) name: String,
    pub(crate) differences: Differences,
    pub(crate) steps: Vec<Step>,
}

pub(crate) enum Step {
    Cluster,
    Restart(String),
    Prepare { host: String, line: String },
    Recorded(Command),
}

pub(crate) struct Command {
    pub(crate) host: String,
    pub(crate) line: String,
    pub(crate) end: End,
    pub(crate) exit: i32,
    pub(crate) answers: Answers,
    pub(crate) differences: Differences,
    /// Differences that may be absent.
    pub(crate) races: Differences,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum End {
    Itself,
    Interrupted,
    Last,
}

impl Script {
    pub(crate) fn read(name: &str, client: Engine) -> Result<Script> {
        let path = format!("{FOLDER}/recordings/{name}.txt");
        let text = fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
        let sets = fields::named_sets(&fs::read_to_string(format!("{FOLDER}/fields.txt"))?)?;
        let mut script = Script {
            name: name.into(),
            ..Script::default()
        };
        for line in text
            .lines()
            .map(str::trim)
            .filter(|l| !l.is_empty() && !l.starts_with('#'))
        {
            script
                .add(line, client, &sets)
                .with_context(|| format!("{path}: cannot read {line:?}"))?;
        }
        Ok(script)
    }

    fn add(&mut self, line: &str, client: Engine, sets: &BTreeMap<String, Fields>) -> Option<()> {
        match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["cluster"] => self.steps.push(Step::Cluster),
            ["restart", host] => self.steps.push(Step::Restart(host.into())),
            ["differs:" | "differs", ..] => self.add_difference(line, client)?,
            [host, "-", line] => self.steps.push(Step::Prepare {
                host: host.into(),
                line: line.into(),
            }),
            [method, path, rest] if path.starts_with('/') => {
                let (status, fields) = match rest.split_once(' ') {
                    Some((status, set)) => (status, sets.get(set)?.clone()),
                    None => (rest, Fields::new()),
                };
                self.last_command()?
                    .answers
                    .insert(format!("{method} {path} {status}"), fields);
            }
            [host, exit, line] => self.steps.push(Step::Recorded(command(host, exit.parse().ok()?, line))),
            _ => return None,
        }
        Some(())
    }

    fn add_difference(&mut self, line: &str, client: Engine) -> Option<()> {
        let (head, rest) = line.split_once(": ")?;
        let (findings, reason) = rest.split_once(" -- ")?;
        let differences = match self.steps.is_empty() {
            true => &mut self.differences,
            false if head == "differs at times" => &mut self.last_command()?.races,
            false => &mut self.last_command()?.differences,
        };
        if head
            .strip_prefix("differs on ")
            .is_none_or(|name| name == client.name())
        {
            differences.extend(findings.split(", ").map(|finding| (finding.into(), reason.into())));
        }
        Some(())
    }

    fn last_command(&mut self) -> Option<&mut Command> {
        match self.steps.last_mut()? {
            Step::Recorded(command) => Some(command),
            _ => None,
        }
    }
}

fn command(host: &str, exit: i32, line: &str) -> Command {
    let (end, line) = match line.split_once(' ') {
        Some(("^C", line)) => (End::Interrupted, line),
        Some(("&", line)) => (End::Last, line),
        _ => (End::Itself, line),
    };
    Command {
        host: host.into(),
        line: line.into(),
        end,
        exit,
        answers: Answers::new(),
        differences: Differences::new(),
        races: Differences::new(),
    }
}
