//! Compares netd-compose with Docker's client 28: bodies, notices and refusals.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use lab::{Engine, Lab};
use netd_compose::{Options, Requests, StackFile, Variables};
use serde_json::{Value, json};

use super::adapt::{self, Stack};
use super::recorder::Recorder;

const TESTDATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/docker/compose/testdata");

pub(crate) fn story(lab: &Lab) -> Result<()> {
    let folder = lab.folder();
    let mut judge = Judge {
        recorder: Recorder::start(&folder.join("recorder.sock"))?,
        folder,
        differences: Vec::new(),
    };
    for file in fs::read_dir(TESTDATA)?.flatten() {
        fs::copy(file.path(), folder.join(file.file_name()))?;
    }
    every_key(&mut judge)?;
    every_refusal(&mut judge)?;
    for file in adapt::files()? {
        let stack = Stack::adapt(&file, folder)?;
        let taken = judge.compare(std::slice::from_ref(&stack.original), &stack.variables)?;
        println!("{}: {} as it is", stack.name, if taken { "taken" } else { "refused" });
        ensure!(
            judge.compare(&[stack.write("image")?], &stack.variables)?,
            "{} is refused",
            stack.name
        );
    }
    ensure!(judge.differences.is_empty(), "{}", judge.differences.join("\n"));
    Ok(())
}

fn every_key(judge: &mut Judge) -> Result<()> {
    let variables = [("SET", "value"), ("EMPTY", ""), ("HOME", "/home/a")];
    let variables = variables.map(|(name, value)| (name.into(), value.into())).into();
    let mut files = ["every-key.yml", "override.yml"].map(|name| judge.folder.join(name));
    let mut taken = judge.compare(&files[..1], &variables)? & judge.compare(&files, &variables)?;
    files.reverse();
    taken &= judge.compare(&files, &variables)?;
    ensure!(taken, "every-key.yml is refused: {:#?}", judge.differences);
    Ok(())
}

fn every_refusal(judge: &mut Judge) -> Result<()> {
    for case in fs::read_to_string(judge.folder.join("refusals.txt"))?
        .lines()
        .skip(1)
        .step_by(2)
    {
        let mut files = Vec::new();
        for (index, content) in case.split(" + ").enumerate() {
            files.push(judge.folder.join(format!("{index}.yml")));
            fs::write(&files[index], content)?;
        }
        ensure!(!judge.compare(&files, &Variables::new())?, "Docker takes {case}");
    }
    Ok(())
}

struct Judge<'a> {
    recorder: Recorder,
    folder: &'a Path,
    differences: Vec<String>,
}

impl Judge<'_> {
    /// Returns whether Docker takes the files.
    fn compare(&mut self, files: &[PathBuf], variables: &Variables) -> Result<bool> {
        let output = Command::new(Engine::V28.programs()?.join("docker"))
            .env_clear()
            .envs(variables)
            .env("DOCKER_CONFIG", self.folder)
            .env("DOCKER_HOST", format!("unix://{}/recorder.sock", self.folder.display()))
            .args(["stack", "deploy", "--detach", "--resolve-image=never", "s"])
            .args(files.iter().flat_map(|file| [Path::new("-c"), file]))
            .output()?;
        let sent = Some(self.recorder.take()).filter(|_| output.status.success());
        let dockers = outcome(sent, &String::from_utf8_lossy(&output.stderr));
        self.diff(&format!("{files:?} "), &dockers, &read(files, variables));
        Ok(output.status.success())
    }

    fn diff(&mut self, path: &str, dockers: &Value, ours: &Value) {
        match (dockers, ours) {
            (Value::Object(a), Value::Object(b)) if a.keys().eq(b.keys()) => {
                for (key, value) in a {
                    self.diff(&format!("{path}/{key}"), value, &b[key]);
                }
            }
            _ if dockers == ours => {}
            _ => self
                .differences
                .push(format!("{path}\n  docker: {dockers}\n  netd:   {ours}")),
        }
    }
}

fn read(files: &[PathBuf], variables: &Variables) -> Value {
    let options = Options {
        variables: variables.clone(),
        ..Options::default()
    };
    let mut words = Vec::new();
    let requests = StackFile::load(files, &options).and_then(|file| {
        words.extend(file.notices());
        file.requests("s")
    });
    words.extend(requests.as_ref().err().map(ToString::to_string));
    outcome(requests.ok(), &words.join("\n"))
}

fn outcome(requests: Option<Requests>, words: &str) -> Value {
    let by_name =
        |bodies: Vec<Value>| Value::from_iter(bodies.into_iter().map(|body| (body["Name"].to_string(), body)));
    let requests = requests.map(|requests| {
        json!({
            "external": requests.external_networks,
            "networks": by_name(requests.networks),
            "secrets": by_name(requests.secrets),
            "configs": by_name(requests.configs),
            "services": by_name(requests.services),
        })
    });
    json!({"requests": requests, "words": words.trim().lines().map(stable_part).collect::<Value>()})
}

fn stable_part(line: &str) -> &str {
    match line.split_once(" level=warning msg=") {
        Some((_time, message)) => message.trim_matches('"'),
        // Docker names one of several such services at random.
        None if line.ends_with(": no image specified") => "no image specified",
        None => line,
    }
}
