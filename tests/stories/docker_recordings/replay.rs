//! Runs the steps of one recording, and judges each command.

use std::{
    collections::BTreeSet,
    fmt,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use lab::{Engine, Lab, Process, eventually};
use tests::docker_api::{SOCKET, start_daemons};

use super::{
    fields::{self, Answers},
    script::{Command, End, FOLDER, Script, Step},
    tap::Tap,
};

const LIMIT: Duration = Duration::from_secs(150);
/// Tasks get their fields as they start. For this long after a change, a command that only reads may be repeated.
const SETTLING: Duration = Duration::from_secs(45);
const POLL: Duration = Duration::from_millis(400);

pub(crate) struct Row {
    command: String,
    pub(crate) verdict: Verdict,
}

pub(crate) enum Verdict {
    Same,
    Differs(String),
    Failed(String),
}

impl Row {
    pub(crate) fn failure(text: String) -> Row {
        Row {
            command: String::new(),
            verdict: Verdict::Failed(text),
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  {:<80.80}  ", self.command)?;
        match &self.verdict {
            Verdict::Same => write!(f, "same"),
            Verdict::Differs(why) => write!(f, "{why}"),
            Verdict::Failed(why) => write!(f, "FAILED: {why}"),
        }
    }
}

struct Replay<'a> {
    lab: &'a Lab,
    script: &'a Script,
    client: Engine,
    last_change: Instant,
    /// Every finding so far.
    found: BTreeSet<String>,
}

struct Running<'a> {
    command: &'a Command,
    process: Process,
    tap: Tap,
}

pub(crate) fn run(lab: &Lab, script: &Script, client: Engine, rows: &mut Vec<Row>) -> Result<()> {
    let mut replay = Replay {
        lab,
        script,
        client,
        last_change: Instant::now(),
        found: BTreeSet::new(),
    };
    replay.start_hosts()?;
    let mut beside = Vec::new();
    for step in &script.steps {
        match step {
            Step::Cluster => replay.form_cluster()?,
            Step::Restart(host) => {
                lab.host(host)?.stop_netd()?;
                lab.host(host)?.start_netd()?;
            }
            Step::Prepare { host, line } => replay.prepare(host, line)?,
            Step::Recorded(command) if command.end == End::Last => {
                let running = replay.start(command)?;
                // The first answer is the ping's.
                eventually(&command.line, LIMIT, || Ok(running.tap.answers().len() > 1))?;
                beside.push(running);
            }
            Step::Recorded(command) => rows.push(replay.finish(replay.start(command)?)?),
        }
    }
    for running in beside {
        rows.push(replay.finish(running)?);
    }
    let outdated = script
        .differences
        .keys()
        .filter(|listed| !replay.found.contains(*listed));
    rows.extend(outdated.map(|listed| Row::failure(format!("outdated: {listed}"))));
    Ok(())
}

impl<'a> Replay<'a> {
    fn start_hosts(&mut self) -> Result<()> {
        let nodes = self.lab.nodes();
        nodes.iter().try_for_each(|node| node.install_docker(Engine::V28))?;
        start_daemons(self.lab)?;
        let folder = self.lab.folder().to_string_lossy();
        nodes[0].run(&["cp", "-r", &format!("{FOLDER}/files"), &folder])?.ok()?;
        nodes
            .iter()
            .try_for_each(|node| self.prepare(node.name(), "import_images"))
    }

    fn form_cluster(&mut self) -> Result<()> {
        self.prepare("n1", "docker swarm init --advertise-addr $N1")?;
        self.prepare("n1", "docker swarm join-token -q worker > worker")?;
        for worker in ["n2", "n3"] {
            self.prepare(worker, "docker swarm join --token $(cat worker) $N1")?;
        }
        self.prepare("n1", "prints 3 Ready docker node ls")
    }

    fn shell_script(&self, socket: &str, line: &str) -> Result<String> {
        let (folder, programs) = (self.lab.folder().display(), self.client.programs()?);
        let programs = programs.display();
        Ok(format!(
            "cd '{folder}/files'; PATH='{programs}':$PATH SOCK={socket}; . ./steps.sh; {line}"
        ))
    }

    fn prepare(&mut self, host: &str, line: &str) -> Result<()> {
        let (host, script) = (self.lab.host(host)?, self.shell_script(SOCKET, line)?);
        eventually(line, LIMIT, || {
            host.run(&["sh", "-c", &script])?.ok().inspect_err(|_| sleep(POLL))?;
            Ok(true)
        })?;
        self.last_change = Instant::now();
        Ok(())
    }

    fn start(&self, command: &'a Command) -> Result<Running<'a>> {
        let host = self.lab.host(&command.host)?;
        let tap = Tap::open(host)?;
        let line = match command.end {
            End::Itself => command.line.clone(),
            // A shell starts a background command with SIGINT ignored.
            End::Interrupted | End::Last => format!(
                "env --default-signal=INT {} & echo $! > $SOCK.pid; wait $!",
                command.line
            ),
        };
        let log = if command.end == End::Last { "beside" } else { "commands" };
        let process = host.spawn(log, &["sh", "-c", &self.shell_script(&tap.socket, &line)?])?;
        Ok(Running { command, process, tap })
    }

    fn finish(&mut self, mut running: Running<'a>) -> Result<Row> {
        let command = running.command;
        if command.end != End::Itself {
            self.interrupt(&mut running)?;
        }
        let output = running.process.wait(LIMIT).with_context(|| running.process.output())?;
        let answers = running.tap.answers();
        let findings = findings(command, output.code, &answers);
        let mut verdict = self.judge(command, &findings);
        let changes = answers
            .keys()
            .any(|request| !request.starts_with("GET") && !request.starts_with("HEAD"));
        if changes {
            self.last_change = Instant::now();
        }
        if let Verdict::Failed(why) = &mut verdict {
            let repeatable = !changes && command.end == End::Itself && output.code == command.exit;
            if repeatable && self.last_change.elapsed() < SETTLING {
                sleep(POLL);
                return self.finish(self.start(command)?);
            }
            let other: Vec<_> = answers
                .keys()
                .filter(|key| !command.answers.contains_key(*key))
                .collect();
            let last_lines: Vec<_> = output.stdout.trim().lines().rev().take(3).collect();
            *why += &format!("\n      other answers: {other:?}; last lines: {last_lines:?}");
        }
        self.found.extend(findings);
        let command = format!("{} {}", command.host, command.line);
        Ok(Row { command, verdict })
    }

    fn interrupt(&self, running: &mut Running) -> Result<()> {
        let (command, began) = (running.command, Instant::now());
        while running.process.ended().is_none() {
            let missing = fields::missing(&command.answers, &running.tap.answers());
            if began.elapsed() > SETTLING || missing.iter().all(|finding| self.reason(command, finding).is_some()) {
                // The command may have ended by itself.
                let kill = format!("kill -INT $(cat {}.pid)", running.tap.socket);
                self.lab.host(&command.host)?.run(&["sh", "-c", &kill])?;
                break;
            }
            sleep(POLL);
        }
        Ok(())
    }

    fn reason(&self, command: &'a Command, finding: &str) -> Option<&'a str> {
        let listed = command
            .differences
            .get(finding)
            .or(command.races.get(finding))
            .or(self.script.differences.get(finding));
        listed.map(String::as_str)
    }

    fn judge(&self, command: &'a Command, findings: &BTreeSet<String>) -> Verdict {
        let unlisted = findings
            .iter()
            .filter(|finding| self.reason(command, finding).is_none());
        let outdated = command.differences.keys().filter(|listed| !findings.contains(*listed));
        let faults: Vec<_> = unlisted
            .cloned()
            .chain(outdated.map(|listed| format!("outdated: {listed}")))
            .collect();
        if !faults.is_empty() {
            return Verdict::Failed(faults.join(", "));
        }
        if findings.is_empty() {
            return Verdict::Same;
        }
        let reasons: BTreeSet<_> = findings
            .iter()
            .filter_map(|finding| self.reason(command, finding))
            .collect();
        let findings = Vec::from_iter(findings.iter().cloned()).join(", ");
        Verdict::Differs(format!("{findings}: {}", Vec::from_iter(reasons).join("; ")))
    }
}

/// If only one of the two runs succeeded, their answers cannot be compared.
fn findings(command: &Command, exit: i32, answers: &Answers) -> BTreeSet<String> {
    // While it shows progress, client 28 ends with 0 or 130, depending on which of its handlers sees SIGINT first.
    let exit = if command.end == End::Interrupted && exit == 130 {
        command.exit
    } else {
        exit
    };
    let mut findings = BTreeSet::from_iter((exit != command.exit).then(|| format!("exit {exit}")));
    if (exit == 0) == (command.exit == 0) {
        findings.extend(fields::missing(&command.answers, answers));
    }
    findings
}
