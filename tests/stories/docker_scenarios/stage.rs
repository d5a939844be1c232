//! A lab with Swarm or with netd, in which scenarios run.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lab::{Engine, Host, Lab};
use serde_json::json;
use tests::containers::crash;
use tests::docker_api;
use tests::swarm::publish_image;

use super::scenario::{self, Needs, Run, Scenario};

/// Ends a script that hangs, also if this process is killed.
const LIMIT_SECONDS: &str = "240";
/// The image `programs:1` holds a whole Debian, and other labs run beside its import.
const IMPORT_LIMIT: Duration = Duration::from_secs(600);
/// Marks a line of a script's output that asks for a step of the lab. steps.bash has the same text.
const REQUEST: &str = "@lab ";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Orchestrator {
    Swarm,
    Netd,
}

pub(super) struct Stage<'a> {
    pub(super) orchestrator: Orchestrator,
    lab: &'a Lab,
    /// What steps.bash and the scripts read.
    variables: Vec<(String, String)>,
}

impl Stage<'_> {
    /// `owner` is the only scenario of this lab, if it has one.
    pub(super) fn prepare<'a>(lab: &'a Lab, orchestrator: Orchestrator, owner: Option<&Scenario>) -> Result<Stage<'a>> {
        for node in lab.nodes() {
            node.install_docker(Engine::V28)?;
            // Swarm forbids it, so a restart of the engine stops the containers there.
            node.configure_docker(json!({"live-restore": false}))?;
            node.configure_docker(owner.and_then(|owner| owner.engine.clone()).unwrap_or(json!({})))?;
        }
        let has_cluster = owner.is_none_or(|owner| owner.needs != Needs::OwnHosts);
        match (orchestrator, has_cluster) {
            (Orchestrator::Swarm, true) => tests::swarm::form_swarm(lab)?,
            (Orchestrator::Swarm, false) => lab.start_docker()?,
            (Orchestrator::Netd, true) => docker_api::form_cluster(lab)?,
            (Orchestrator::Netd, false) => docker_api::start_daemons(lab)?,
        }
        let tagged = publish_image(lab)?;
        let digests = lab.host("n1")?.docker(&format!("image inspect {tagged}"))?;
        let digests: serde_json::Value = digests.json()?;
        let pinned = digests[0]["RepoDigests"][0]
            .as_str()
            .context("the image has no digest")?;
        let (name, socket) = match orchestrator {
            Orchestrator::Swarm => ("swarm", "/var/run/docker.sock"),
            Orchestrator::Netd => ("netd", docker_api::SOCKET),
        };
        let bin = lab.folder().join("scenario-bin");
        fs::create_dir(&bin)?;
        write_program(&bin.join("docker"), r#"exec n1 docker "$@""#)?;
        let mut variables = vec![
            ("IMAGE".to_owned(), pinned.to_owned()),
            ("REGISTRY".to_owned(), lab.client()?.at(5000)),
            ("ORCHESTRATOR".to_owned(), name.to_owned()),
            ("SOCKET".to_owned(), socket.to_owned()),
            (
                "PATH".to_owned(),
                format!("{}:{}", bin.display(), std::env::var("PATH")?),
            ),
        ];
        for host in lab.nodes().iter().chain([lab.client()?, lab.switch()]) {
            write_program(&bin.join(host.name()), &entrance(host)?)?;
            variables.push((host.name().to_uppercase(), host.v4().to_string()));
        }
        Ok(Stage {
            orchestrator,
            lab,
            variables,
        })
    }

    /// Gives every node the image `programs:1`.
    pub(super) fn import_programs(&self) -> Result<()> {
        let made = Command::new(scenario::folder().join("make-image")).output()?;
        ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let archive = String::from_utf8(made.stdout)?;
        for node in self.lab.nodes() {
            let mut import = node.spawn("import", &["docker", "import", archive.trim(), "programs:1"])?;
            import.wait(IMPORT_LIMIT)?.ok()?;
        }
        Ok(())
    }

    pub(super) fn run(&self, scenario: &Scenario) -> Result<Run> {
        let folder = self.lab.folder().join(format!("scenario-{}", scenario.name));
        fs::create_dir(&folder)?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o777))?;
        let stderr = folder.with_extension("stderr");
        let start = Instant::now();
        // The script enters every host, so it runs in none. Its own network namespace has no device.
        let mut script = Command::new("unshare")
            .args(["--net", "timeout", "--kill-after=2", LIMIT_SECONDS])
            .args(["bash", "-c", r#"source "$1"; source "$2""#, "scenario"])
            .args([scenario::folder().join("steps.bash"), scenario.file("sh")])
            .env_clear()
            .envs(self.variables.iter().cloned())
            .env("NAME", &scenario.name)
            .env("DIR", &folder)
            .current_dir(&folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&stderr)?)
            .spawn()
            .context("starting bash")?;
        let mut replies = script.stdin.take().context("the script has no input")?;
        let mut observed = String::new();
        for line in BufReader::new(script.stdout.take().context("the script has no output")?).lines() {
            let line = line?;
            match line.strip_prefix(REQUEST) {
                Some("end") => break,
                Some(request) => {
                    self.serve(request)
                        .with_context(|| format!("{request}, after:\n{observed}"))?;
                    writeln!(replies)?;
                }
                None => observed += &format!("{line}\n"),
            }
        }
        let status = script.wait()?;
        let mut stderr = fs::read_to_string(stderr)?;
        if !status.success() {
            stderr += &format!("the script ended with {status}\n{}", self.lab.tail(10));
        }
        Ok(Run {
            observed,
            stderr,
            succeeded: status.success(),
            took: start.elapsed(),
        })
    }

    fn serve(&self, request: &str) -> Result<()> {
        let words: Vec<&str> = request.split('\t').collect();
        let [verb, host, arguments @ ..] = &words[..] else {
            bail!("the request names no host");
        };
        let host = self.lab.host(host)?;
        match (*verb, arguments) {
            ("crash", []) => crash(host),
            ("boot", []) => self.boot(host),
            ("cut", []) => host.cut(),
            ("heal", []) => host.heal(),
            ("restart_engine", []) => host.stop_dockerd().and_then(|()| host.start_docker()),
            ("import_image", [name, programs, changes @ ..]) => host.import_image(name, &[programs], changes),
            _ => bail!("the lab has no such step"),
        }
    }

    fn boot(&self, host: &Host) -> Result<()> {
        host.heal()?;
        host.start_docker()?;
        if self.orchestrator == Orchestrator::Netd {
            host.start_netd()?;
            host.start_runner()?;
            host.start_docker_driver()?;
            host.start_docker_api()?;
        }
        Ok(())
    }
}

/// A script that runs its arguments on `host`, in the current folder.
fn entrance(host: &Host) -> Result<String> {
    let own = host.script(r#"echo "PATH='$PATH' DOCKER_CONFIG='$DOCKER_CONFIG'""#, &[])?;
    Ok(format!(
        r#"exec nsenter -t {} -m -u -i -n -p -- env -C "$PWD" {} DOCKER_HOST="unix://$SOCKET" "$@""#,
        host.init_pid(),
        own.stdout.trim()
    ))
}

fn write_program(path: &Path, script: &str) -> Result<()> {
    fs::write(path, format!("#!/bin/sh\n{script}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}
