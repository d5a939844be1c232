//! Deploys random edits with both clients, crashes nodes, wipes their disks, and does what each waiting task asks for.
//!
//! [`Ledger`] finds overlapping writers and lost rows. This module checks that every wait ends by its remedy, that
//! harmless edits and reboots need no remedy, that an unchanged file restarts nothing, and that netd deletes no row.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lab::{Host, Lab};
use stack_edits::{Change, Edit, Mode, Program, Project, Rng, Role, Service, Source};
use tests::containers::crash;
use tests::docker_api::Tool;

use super::cluster::{BINDS, Cluster, LIMIT, RELEASE, REMOVE, REPORTS_MOUNT, VOLUMES, find_command};
use super::ledger::{DATABASE, Ledger, hostname_template};

/// Each history has the next seed and new stacks, so that a failed one can be repeated alone.
const EDITS_PER_HISTORY: u64 = 20;
/// A wait can appear for a moment during a deployment. The user acts only on one that has lasted this long.
const LASTING_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How the hints begin that ask the user to choose among several copies.
const CHOICES: [&str; 2] = ["netctl volume use", "netctl service update"];

const SHARER: &str = "trap exit TERM; touch $DATA_PATH/upload; sleep 86400 & wait";

/// How often each kind of event has happened.
type Totals = BTreeMap<&'static str, usize>;

pub(super) fn run_all(lab: &Lab) -> Result<()> {
    let first_seed = read_number("NETD_LAB_SEED", 1)?;
    let edits = read_number("NETD_LAB_EDITS", 200)?;

    let cluster = Cluster::form(lab)?;
    for node in lab.nodes() {
        node.import_image("database", &["flock"], &["VOLUME /data"])?;
        let tag_all = "for end in 0:0 0:1 1:0 1:1; do
            docker tag database database$end; docker tag lab:1 app$end; docker tag lab:1 helper$end
        done";
        node.script(tag_all, &[])?;
    }

    let mut totals = Totals::new();
    let mut failed_seeds = Vec::new();
    for index in 0..edits.div_ceil(EDITS_PER_HISTORY) {
        let seed = first_seed + index;
        let length = EDITS_PER_HISTORY.min(edits - index * EDITS_PER_HISTORY);
        if let Err(error) = History::new(&cluster, seed, &mut totals)?.run(length) {
            println!("    FAILED: {error:#}");
            failed_seeds.push(seed);
        }
        println!("so far: {totals:?}");
        cluster.reset()?;
    }
    ensure!(failed_seeds.is_empty(), "these seeds failed: {failed_seeds:?}");
    let compared_starts = totals.get("starts on earlier rows").copied().unwrap_or(0);
    ensure!(
        compared_starts > 0,
        "no database has started on earlier rows, so none were compared"
    );
    Ok(())
}

fn read_number(variable: &str, default: u64) -> Result<u64> {
    std::env::var(variable).map_or(Ok(default), |text| {
        text.parse().with_context(|| format!("{variable}={text}"))
    })
}

fn program_of(service: &Service) -> Program {
    let (image, script) = match service.role {
        Role::Database => ("database", DATABASE),
        Role::Web | Role::Worker => ("app", SHARER),
        Role::Sidecar => ("helper", SHARER),
        Role::Backup => ("helper", "ls $DATA_PATH"),
        Role::Import => ("helper", "touch $DATA_PATH/imported"),
    };

    let mut extra_lines = vec![format!("hostname: {:?}", hostname_template(service))];
    if service.source == Source::Image {
        extra_lines.push("volumes: []".to_owned());
    }
    Program {
        image: format!("{image}{}:{}", service.repository, service.tag),
        command: vec!["sh".to_owned(), "-c".to_owned(), script.replace('$', "$$")],
        extra_lines,
    }
}

/// Whether a step may leave tasks waiting for the user.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Waits {
    Allowed,
    /// A database's mount leaves the path of its image's `VOLUME`, which then starts empty. That takes a release,
    /// but the database must keep its rows.
    ForFormerPath,
    Forbidden,
}

struct History<'a> {
    cluster: &'a Cluster<'a>,
    totals: &'a mut Totals,
    seed: u64,
    rng: Rng,
    project: Project,
    /// The last deployed definition of each service, by its full name.
    deployed: BTreeMap<String, Service>,
    ledger: Ledger,
    judged_reports: usize,
    has_wiped_disk: bool,
    /// The commands that take back the constraints of hints, which the stack files lack.
    constraint_removals: Vec<String>,
}

impl<'a> History<'a> {
    fn new(cluster: &'a Cluster<'a>, seed: u64, totals: &'a mut Totals) -> Result<Self> {
        let mut rng = Rng::new(seed);
        Ok(History {
            cluster,
            totals,
            seed,
            project: Project::random(&mut rng),
            rng,
            deployed: BTreeMap::new(),
            ledger: Ledger::default(),
            judged_reports: cluster.reports()?.len(),
            has_wiped_disk: false,
            constraint_removals: Vec::new(),
        })
    }

    fn run(&mut self, edits: u64) -> Result<()> {
        println!("seed {} begins with {:?}", self.seed, self.project.files);
        for stack in self.project.files.clone().keys() {
            self.deploy(stack, "", Waits::Forbidden)?;
        }
        self.settle(Waits::Forbidden)?;

        for _ in 0..edits {
            self.make_edit()?;
            self.check_disks()?;
            self.count("edits", 1);
        }
        self.count("starts of databases", self.ledger.starts);
        self.count("starts on earlier rows", self.ledger.continuations);
        Ok(())
    }

    fn count(&mut self, event: &'static str, times: usize) {
        *self.totals.entry(event).or_default() += times;
    }

    fn stack_name(&self, stack: &str) -> String {
        format!("{stack}{}", self.seed)
    }

    fn make_edit(&mut self) -> Result<()> {
        let edit = Edit::random(&mut self.rng, &self.project);
        println!("seed {}, {edit}", self.seed);
        let waits = self.expected_waits(&edit)?;
        self.project.apply(&edit);

        let flags = *self.rng.pick(&["", "--prune"]);
        let node = self.rng.pick(self.cluster.lab.nodes());
        self.deploy(&edit.stack, flags, waits)?;
        if self.rng.percent(5) {
            self.crash(node, "crashes during a deployment")?;
            self.cluster.boot(node)?;
        }
        self.settle(waits)?;
        while let Some(command) = self.constraint_removals.pop() {
            self.cluster.manager.script(&command, &[])?;
            self.settle(Waits::Forbidden)?;
        }

        match self.rng.below(100) {
            0..5 => self.reboot(node),
            5..10 => self.wipe(node),
            10..30 => self.deploy_again(&edit.stack),
            _ => Ok(()),
        }
    }

    fn expected_waits(&self, edit: &Edit) -> Result<Waits> {
        let in_files: usize = self.project.files.values().map(|file| file.services.len()).sum();
        let has_leftovers = self.cluster.services()?.len() > in_files;

        Ok(match edit.change {
            Change::Nothing
            | Change::Variable
            | Change::Tag
            | Change::Repository
            | Change::UpdateOrder
            | Change::Remove => Waits::Forbidden,
            Change::Add(role) if role != Role::Database && !has_leftovers && !self.has_wiped_disk => Waits::Forbidden,
            Change::Path | Change::Rename { path: true, .. } => Waits::ForFormerPath,
            _ => Waits::Allowed,
        })
    }

    fn deploy(&mut self, stack: &str, flags: &str, waits: Waits) -> Result<()> {
        let manager = self.cluster.manager;
        let tool = *self.rng.pick(&[Tool::Netctl, Tool::Docker]);
        let stack_name = self.stack_name(stack);
        let file = &self.project.files[stack];
        for (name, service) in &file.services {
            let name = format!("{stack_name}_{name}");
            let earlier = self.deployed.insert(name.clone(), service.clone());
            if earlier.is_some_and(|earlier| (earlier.mode == Mode::Global) != (service.mode == Mode::Global)) {
                tool.run(manager, &format!("service rm {name}"))?.ok()?;
            }
        }
        self.create_binds()?;

        let yaml = file
            .to_yaml(&format!("{BINDS}/{}", self.seed), program_of)
            .replace("volumes: [", &format!("volumes: [{REPORTS_MOUNT:?}, "));
        let yaml = format!("version: '3.8'\n{yaml}");
        println!("    {tool:?} deploys {flags}");
        let output = tool.deploy(manager, &stack_name, &yaml, flags)?;
        if output.success() || tool == Tool::Docker || waits == Waits::Forbidden {
            return output.ok().map(drop);
        }

        // The cluster must be as safe without netctl's own checks.
        println!("    Docker deploys what netctl refuses: {}", output.stderr.trim());
        self.count("refusals", 1);
        Tool::Docker.deploy(manager, &stack_name, &yaml, flags)?.ok().map(drop)
    }

    fn create_binds(&self) -> Result<()> {
        for service in self.deployed.values() {
            let Source::Bind(directory) = &service.source else {
                continue;
            };
            for node in self.cluster.lab.nodes() {
                std::fs::create_dir_all(node.path_from_outside(&format!("{BINDS}/{}/{directory}", self.seed)))?;
            }
        }
        Ok(())
    }

    fn deploy_again(&mut self, stack: &str) -> Result<()> {
        if !self.project.files.contains_key(stack) {
            return Ok(());
        }

        let starts = self.ledger.starts;
        self.deploy(stack, "", Waits::Forbidden)?;
        self.settle(Waits::Forbidden)?;
        ensure!(
            self.ledger.starts == starts,
            "the unchanged file has restarted a database"
        );
        self.count("repeated deployments", 1);
        Ok(())
    }

    fn crash(&mut self, node: &Host, event: &'static str) -> Result<()> {
        println!("    {}: {event}", node.name());
        self.count(event, 1);
        crash(node)?;
        self.judge_reports()?;
        self.ledger.record_crash(node.name());
        Ok(())
    }

    /// If `node` is the manager, it also replays its log.
    fn reboot(&mut self, node: &Host) -> Result<()> {
        let before = self.ledger.running();
        self.crash(node, "reboots")?;
        self.cluster.boot(node)?;
        self.settle(Waits::Forbidden)?;

        let after = self.ledger.running();
        ensure!(after == before, "the databases have moved from {before:?} to {after:?}");
        Ok(())
    }

    fn wipe(&mut self, node: &Host) -> Result<()> {
        self.crash(node, "wiped disks")?;
        node.script("find $1 $2 -mindepth 1 -delete", &[VOLUMES, BINDS])?;
        self.ledger.rows_on_disk.remove(node.name());
        self.has_wiped_disk = true;

        self.create_binds()?;
        self.cluster.boot(node)?;
        self.settle(Waits::Allowed)
    }

    fn judge_reports(&mut self) -> Result<()> {
        for report in self.cluster.reports()?.split_off(self.judged_reports) {
            println!("    {}", report.split(' ').take(3).collect::<Vec<_>>().join(" "));
            self.judged_reports += 1;
            self.ledger.judge(&report)?;
        }
        Ok(())
    }

    /// Follows the remedies of lasting waits, each once, until all tasks run their newest specifications.
    fn settle(&mut self, waits: Waits) -> Result<()> {
        let mut deadline = Instant::now() + LIMIT;
        let mut first_seen = BTreeMap::new();
        let mut followed = BTreeSet::new();
        loop {
            self.judge_reports()?;
            let Err(unsettled) = self.check_settled() else {
                return Ok(());
            };
            if Instant::now() > deadline {
                bail!("{unsettled:#}\nthe status: {}", self.cluster.status()?);
            }

            // A manager that has just booted does not answer yet.
            let present = self.cluster.all_waits().unwrap_or_default();
            first_seen.retain(|wait, _| present.contains(wait));
            for wait in present {
                let since = *first_seen.entry(wait.clone()).or_insert_with(Instant::now);
                let is_due = waits != Waits::Forbidden && since.elapsed() > LASTING_WAIT;
                if is_due && followed.insert(wait.clone()) && self.follow_remedy(&wait.0, &wait.1, waits)? {
                    // One remedy may end several waits.
                    first_seen.clear();
                    deadline = Instant::now() + LIMIT;
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn check_settled(&self) -> Result<()> {
        let mut databases = BTreeSet::new();
        for view in self.cluster.services()? {
            let name = view.name.to_string();
            let tasks = self.cluster.updated_tasks(&view)?;
            if self.deployed[&name].role == Role::Database {
                databases.extend(tasks.into_iter().map(|task| (name.clone(), task.hostname)));
            }
        }

        let running = self.ledger.running();
        ensure!(running == databases, "netd lists {databases:?}, but {running:?} run");
        Ok(())
    }

    /// Returns `false` for a wait without a remedy, which must end by itself.
    fn follow_remedy(&mut self, waiter: &str, message: &str, waits: Waits) -> Result<bool> {
        println!("    {waiter}: {message}");
        if let Some(command) = CHOICES.into_iter().find_map(|start| find_command(message, start))
            && command.ends_with("NODE")
        {
            return self.choose_copy(message, command).map(|()| true);
        }

        // A successor is offered both. The user has just deployed it, and so wants it to run.
        let Some(command) = [RELEASE, REMOVE]
            .into_iter()
            .find_map(|start| find_command(message, start))
        else {
            return Ok(false);
        };

        self.judge_reports()?;
        match command.split_whitespace().collect::<Vec<_>>()[..] {
            [_, "service", "rm", service] => {
                self.remove_from_files(service);
                self.count("removals by hint", 1);
            }
            [_, "volume", "release", service, _, "--node", node, "--source", _] => {
                if waits != Waits::ForFormerPath {
                    self.ledger.record_release(service, node);
                }
                self.count("releases by hint", 1);
            }
            _ => bail!("the hint `{command}` has an unknown form"),
        }
        self.cluster.follow_hint(message, command)?;
        Ok(true)
    }

    /// Runs `command` with the first node that `message` offers.
    fn choose_copy(&mut self, message: &str, command: &str) -> Result<()> {
        let mut words = message.split([' ', ',', ';']);
        let node = words
            .find(|word| self.cluster.lab.host(word).is_ok())
            .context("the hint offers no node")?;
        let command = command
            .replace("NODE", node)
            .replace("service update", "service update --detach");
        self.cluster.follow_hint(&command, &command)?;

        if command.contains("--constraint-add") {
            self.constraint_removals
                .push(command.replace("--constraint-add", "--constraint-rm"));
        }
        self.count("choices by hint", 1);
        Ok(())
    }

    /// Keeps the next deployment from creating a removed service again.
    fn remove_from_files(&mut self, service: &str) {
        for (stack, file) in &mut self.project.files {
            file.services
                .retain(|name, _| format!("{stack}{}_{name}", self.seed) != service);
        }
        self.project.files.retain(|_, file| !file.services.is_empty());
    }

    /// Every acknowledged row is still on its node, also in the copies that no service uses any more.
    fn check_disks(&self) -> Result<()> {
        for (node, rows) in &self.ledger.rows_on_disk {
            let node = self.cluster.lab.host(node)?;
            let stored = node
                .script("find $1 $2 -name rows -exec cat {} +", &[VOLUMES, BINDS])?
                .stdout;
            let deleted = Vec::from_iter(rows.iter().filter(|row| !stored.contains(*row)));
            ensure!(deleted.is_empty(), "{} has lost the rows {deleted:?}", node.name());
        }
        Ok(())
    }
}
