//! Renaming a service or a stack never starts a second PostgreSQL on the files of the first.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output, eventually};
use model::api::TaskState;
use serde_json::{Value, json};
use tests::containers::in_task;
use tests::docker_api::{Tool, form_cluster};
use tests::stores::{Client, Store};
use tests::{inspect_service, tasks_of};

const LIMIT: Duration = Duration::from_secs(90);

/// A service and its renamed self exist together, so they take turns on two ports. The client writes to both.
const PORTS: [u16; 2] = [5432, 5433];

/// Takes a second to stop, as a busy database does. A clean stop removes `postmaster.pid`, so a server that finds the
/// file has started too early.
const SERVER: &str = "test -e /data/postmaster.pid && touch /data/overlap
    trap 'sleep 1; kill -INT $$server; wait $$server; exit' TERM
    sh /start & server=$$!; wait";

fn deploy_services(manager: &Host, tool: Tool, stack: &str, services: Value, flags: &str) -> Result<()> {
    let file = json!({"version": "3.8", "services": services, "volumes": {"data": {"name": "pgdata"}}});
    tool.deploy(manager, stack, &file, flags)?.ok().map(drop)
}

#[derive(Debug, Clone, Default)]
struct Database {
    stack: usize,
    service: usize,
}

impl Database {
    fn stack_name(&self) -> String {
        format!("shop{}", self.stack)
    }

    fn service_name(&self) -> String {
        format!("shop{}_db{}", self.stack, self.service)
    }

    /// A new name of the service comes with another tag and another environment.
    fn deploy(&self, manager: &Host, tool: Tool, flags: &str) -> Result<()> {
        let service = json!({
            "image": format!("postgres:{}", self.service % 2),
            "command": ["sh", "-c", SERVER],
            "environment": {"RELEASE": self.service},
            "ports": [format!("{}:5432", PORTS[(self.stack + self.service) % 2])],
            "volumes": ["data:/data"],
            "stop_grace_period": "60s",
            "labels": {"netd.allow-from": "all"},
        });
        deploy_services(
            manager,
            tool,
            &self.stack_name(),
            json!({format!("db{}", self.service): service}),
            flags,
        )
    }
}

#[test]
fn no_rename_loses_a_committed_row() {
    tests::in_lab("renames", 2, rename_in_every_way);
}

fn rename_in_every_way(lab: &Lab) -> Result<()> {
    form_cluster(lab)?;
    for node in lab.nodes() {
        Store::Postgres.import_image(node, "lab:1", "postgres:0", &[])?;
        node.docker("tag postgres:0 postgres:1")?.ok()?;
    }

    let manager = lab.host("n1")?;
    let mut database = Database::default();
    database.deploy(manager, Tool::Netctl, "")?;
    let servers = PORTS.map(|port| manager.at(port));
    let client = Client::start(lab.client()?, Store::Postgres, &servers)?;
    client.check("the first deployment")?;

    for tool in [Tool::Netctl, Tool::Docker] {
        for flags in ["", "--prune"] {
            let step = format!("renaming the service with {tool:?} {flags}");
            database = rename_service(manager, &client, &database, tool, flags).context(step.clone())?;
            check_takeover(manager, &client, &database, &step)?;

            let step = format!("renaming the stack with {tool:?} {flags}");
            database = rename_stack(manager, &client, &database, tool, flags).context(step.clone())?;
            check_takeover(manager, &client, &database, &step)?;
        }
    }
    Ok(())
}

fn rename_service(manager: &Host, client: &Client<'_>, old: &Database, tool: Tool, flags: &str) -> Result<Database> {
    let mut new = old.clone();
    new.service += 1;
    new.deploy(manager, tool, flags)?;

    if flags.is_empty() {
        check_wait(manager, client, old, &new)?;
        tool.run(manager, &format!("service rm {}", old.service_name()))?.ok()?;
    }
    Ok(new)
}

/// `--prune` does not reach into the old stack, so that has to be removed in both cases.
fn rename_stack(manager: &Host, client: &Client<'_>, old: &Database, tool: Tool, flags: &str) -> Result<Database> {
    let mut new = old.clone();
    new.stack += 1;
    new.deploy(manager, tool, flags)?;

    check_wait(manager, client, old, &new)?;
    tool.run(manager, &format!("stack rm {}", old.stack_name()))?.ok()?;
    Ok(new)
}

/// Every command shows why the new task waits, and the old one goes on serving.
fn check_wait(manager: &Host, client: &Client<'_>, old: &Database, new: &Database) -> Result<()> {
    let reason = format!(
        "waits for {}.1, which runs the same program on the volume pgdata",
        old.service_name()
    );
    let way_out = format!("netctl service rm {}", old.service_name());

    for (tool, line) in [
        (Tool::Netctl, format!("service ps {}", new.service_name())),
        (Tool::Netctl, "status".to_owned()),
        (Tool::Docker, format!("service ps --no-trunc {}", new.service_name())),
        (Tool::Docker, format!("stack ps --no-trunc {}", new.stack_name())),
    ] {
        eventually(&format!("{tool:?} {line} to explain the wait"), LIMIT, || {
            let output = tool.run(manager, &line)?.all();
            let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(words.contains(&reason) && words.contains(&way_out), "{output}");
            Ok(true)
        })?;
    }
    client.check("a deployment that waits")
}

fn check_takeover(manager: &Host, client: &Client<'_>, database: &Database, step: &str) -> Result<()> {
    let service = database.service_name();
    wait_until_running(manager, &service)?;
    client.check(step)?;

    let files = in_task(manager, &format!("{service}.1"), "ls /data")?;
    ensure!(!files.contains("overlap"), "two servers ran at once after {step}");
    let tasks = tasks_of(manager, &service)?;
    ensure!(tasks.iter().all(|task| task.restarts == 0), "{step}: {tasks:?}");
    Ok(())
}

fn wait_until_running(manager: &Host, service: &str) -> Result<()> {
    eventually(&format!("{service} to run"), LIMIT, || {
        let tasks = tasks_of(manager, service)?;
        ensure!(
            tasks
                .iter()
                .any(|task| task.desired && task.state == TaskState::Running),
            "{tasks:?}"
        );
        Ok(true)
    })
    .map(drop)
}

fn wait_until_held_back(manager: &Host, service: &str) -> Result<()> {
    wait_for_message(manager, service, "runs the same program")
}

fn wait_for_message(manager: &Host, service: &str, words: &str) -> Result<()> {
    eventually(&format!("{service} to wait"), LIMIT, || {
        let tasks = tasks_of(manager, service)?;
        ensure!(
            tasks.iter().any(|task| task.desired && task.message.contains(words)),
            "{tasks:?}"
        );
        Ok(true)
    })
    .map(drop)
}

/// A service that does nothing with the volume `data`.
fn idler(role: &str) -> Value {
    json!({
        "image": "lab:1",
        "command": ["sleep", "86400"],
        "environment": {"ROLE": role},
        "volumes": ["data:/data"],
        "stop_grace_period": "0s",
    })
}

#[test]
#[ignore = "lane docker"]
fn similar_services_share_a_volume_if_the_file_or_a_flag_says_so() {
    tests::in_lab("renames-sharing", 1, |lab| {
        let n1 = lab.host("n1")?;
        // A restart of dockerd is to stop the containers.
        n1.configure_docker(json!({"live-restore": false}))?;
        form_cluster(lab)?;

        // Docker's client writes services in any order. Each round has a chance to create the new one before it has
        // updated the others, which are then thought to have left the file for a moment.
        let mut services = json!({});
        for role in ["web", "mail", "cron", "backup"] {
            services[role] = idler(role);
            deploy_services(n1, Tool::Docker, "app", services.clone(), "")?;
            wait_until_running(n1, &format!("app_{role}"))?;
        }

        // The copy reaches the same directory through a volume that only Docker can describe.
        let directory = n1
            .docker("volume inspect pgdata --format {{.Mountpoint}}")?
            .ok()?
            .stdout;
        n1.docker(&format!(
            "volume create alias -o type=none -o o=bind -o device={}",
            directory.trim()
        ))?
        .ok()?;
        let copy = "--image lab:1 --env ROLE=web --mount type=volume,source=alias,target=/data -- sleep 86400";
        n1.netctl(&format!("service create copy --detach --stop-grace-period 1s {copy}"))?
            .ok()?;
        wait_until_held_back(n1, "copy")?;

        n1.stop_dockerd()?;
        n1.start_docker()?;
        eventually("app_web to run again", LIMIT, || {
            let tasks = tasks_of(n1, "app_web")?;
            Ok(tasks
                .iter()
                .any(|task| task.restarts > 0 && task.state == TaskState::Running))
        })?;
        wait_until_held_back(n1, "copy")?;
        n1.netctl("service rm copy")?.ok()?;

        services["twin"] = idler("web");
        deploy_services(n1, Tool::Netctl, "app", services.clone(), "")?;
        wait_until_held_back(n1, "app_twin")?;
        deploy_services(n1, Tool::Netctl, "app", services.clone(), "--share-data")?;
        wait_until_running(n1, "app_twin")?;

        // The permission outlasts the flag.
        deploy_services(n1, Tool::Docker, "app", services, "")?;
        n1.netctl("service restart app_twin app_web")?.ok().map(drop)
    });
}

/// Holds a lock until two seconds after its stop signal. It leaves the file `overlap` if another task has the lock.
const LOCKER: &str = "mkdir /data/lock || touch /data/overlap
    trap 'sleep 2; rmdir /data/lock; exit' TERM; sleep 86400 & wait";

/// A stack of [`LOCKER`]s, whose commands differ so that none resembles another.
struct Lockers<'a> {
    manager: &'a Host,
    tool: Tool,
    stack: &'a str,
    /// The type that its volumes claim. All are directories of the lab, which every node reaches.
    file_system: &'a str,
}

impl Lockers<'_> {
    /// Each service is given as its name, its volume and its node.
    fn deploy(&self, services: &[[&str; 3]], flags: &str) -> Result<Output> {
        let mut file = json!({"version": "3.8"});
        for [name, volume, node] in services {
            let directory = self.manager.folder().join(self.stack).join(volume);
            std::fs::create_dir_all(&directory)?;
            file["volumes"][volume] =
                json!({"driver_opts": {"type": self.file_system, "o": "bind", "device": directory}});
            file["services"][name] = json!({
                "image": "lab:1",
                "command": ["sh", "-c", LOCKER, name],
                "volumes": [format!("{volume}:/data")],
                "deploy": {"placement": {"constraints": [format!("node.hostname=={node}")]}},
            });
        }
        self.tool.deploy(self.manager, self.stack, &file, flags)
    }

    /// Passes the volume `v16` from service to service, between n1 and `other_node`.
    fn hand_over(&self, other_node: &str) -> Result<()> {
        let Lockers { manager, stack, .. } = *self;
        let [db, pg, old, last] = ["db", "pg", "old", "last"].map(|name| format!("{stack}_{name}"));
        self.deploy(&[["db", "v16", "n1"]], "")?.ok()?;
        wait_until_running(manager, &db)?;

        let renamed = [["pg", "v16", other_node]];
        if self.tool == Tool::Netctl {
            let refusal = self.deploy(&renamed, "--only pg")?;
            ensure!(
                !refusal.success() && refusal.all().contains("the file hands"),
                "{}",
                refusal.all()
            );
        }
        self.deploy(&renamed, "")?.ok()?;
        wait_for_message(manager, &pg, &format!("`netctl service rm {db}`"))?;
        manager.netctl(&format!("service rm {db} --detach"))?.ok()?;
        wait_until_running(manager, &pg)?;

        // A major upgrade, and its rollback to files that now have another writer.
        self.deploy(&[["pg", "v17", other_node], ["old", "v16", "n1"]], "")?
            .ok()?;
        wait_until_running(manager, &old)?;
        wait_until_running(manager, &pg)?;
        eventually("the upgrade to end", LIMIT, || {
            let rollout = inspect_service(manager, &pg)?.service.rollout;
            Ok(rollout.is_none_or(|rollout| !rollout.is_open()))
        })?;
        manager.netctl(&format!("service rollback {pg} --detach"))?.ok()?;
        if self.file_system == "nfs" {
            wait_for_message(manager, &pg, &format!("waits for {old}.1, which still writes"))?;
        } else {
            // With files on its own node, the present task goes on meanwhile.
            wait_for_message(manager, &pg, &format!("waits for {old}, which has {stack}_v16"))?;
            in_task(manager, &format!("{pg}.1"), "true")?;
        }

        manager.netctl(&format!("service rm {pg} --detach"))?.ok()?;
        self.deploy(&[["last", "v16", other_node]], "--prune")?.ok()?;
        wait_until_running(manager, &last)?;

        let overlap = manager.folder().join(stack).join("v16/overlap");
        ensure!(!overlap.exists(), "two tasks have written at once");
        Ok(())
    }
}

#[test]
#[ignore = "lane docker"]
fn files_are_handed_over_on_one_node_and_on_shared_storage() {
    tests::in_lab("renames-handover", 2, |lab| {
        form_cluster(lab)?;
        let manager = lab.host("n1")?;

        for (tool, stack, file_system, other_node) in [
            (Tool::Netctl, "local", "none", "n1"),
            (Tool::Docker, "shared", "nfs", "n2"),
        ] {
            let lockers = Lockers {
                manager,
                tool,
                stack,
                file_system,
            };
            lockers.hand_over(other_node).context(stack)?;
        }
        Ok(())
    });
}
