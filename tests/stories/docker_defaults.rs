//! A cluster that was made without flags keeps its data, confines its workers and holds its guards, through either
//! command.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use model::api::TaskState;
use serde_json::{Value, json};
use tests::containers::{crash, in_task};
use tests::docker_api::{self, Tool, docker};
use tests::managers::SETTLED;
use tests::{all_answered, in_lab, tally, tasks_of};

use crate::volumes::scene::prints_on;

/// Holds a lock until a second after its stop signal. It leaves the file `overlap` if another task has the lock.
const DATABASE: &str = "mkdir /data/lock || touch /data/overlap
    trap 'sleep 1; rmdir /data/lock; exit' TERM; sleep 86400 & wait";
/// Prints the release, and the files that the database has besides its lock.
const READ: &str = "echo $RELEASE $(ls /data | grep -v lock)";

#[test]
fn a_cluster_from_netctl_is_safe() {
    in_lab("defaults-netctl", 2, |lab| {
        docker_api::form_cluster(lab)?;
        Shop::open(lab, Tool::Netctl)?.story()
    });
}

#[test]
fn a_cluster_from_docker_is_safe() {
    in_lab("defaults-docker", 2, |lab| {
        docker_api::start_daemons(lab)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        docker(n1, &format!("swarm init --advertise-addr {}", n1.address()))?.ok()?;
        let token = docker(n1, "swarm join-token -q worker")?.ok()?.stdout;
        docker(n2, &format!("swarm join --token {} {}", token.trim(), n1.at(2377)))?.ok()?;
        n1.sees_ready(2, SETTLED)?;
        Shop::open(lab, Tool::Docker)?.story()
    });
}

/// `db` has a named volume, and `store` only its image's. `web` and `spy` have no data.
fn stack_file(release: u32) -> Value {
    let idle = |image: &str| json!({"image": image, "command": ["sleep", "86400"], "stop_signal": "SIGKILL"});
    let mut file = json!({
        "version": "3.8",
        "services": {
            "db": {
                "image": "lab:1",
                "command": ["sh", "-c", DATABASE],
                "volumes": ["rows:/data"],
                "deploy": {"update_config": {"order": "start-first", "monitor": "500ms"}},
            },
            "store": idle("store:1"),
            "spy": idle("lab:1"),
            "web": {
                "image": "lab:1",
                "command": ["lab-tool", "serve"],
                "stop_signal": "SIGKILL",
                "ports": ["8080:80"],
                "deploy": {"labels": {"netd.policy.in": "enforce"}},
            },
        },
        "volumes": {"rows": {}, "renamed": {}},
    });
    for name in ["db", "store"] {
        file["services"][name]["environment"] = json!({"RELEASE": release});
    }
    file
}

struct Shop<'a> {
    lab: &'a Lab,
    manager: &'a Host,
    worker: &'a Host,
    tool: Tool,
}

impl<'a> Shop<'a> {
    /// Starts all services on the worker, and writes a row to each store.
    fn open(lab: &'a Lab, tool: Tool) -> Result<Self> {
        let shop = Shop {
            lab,
            manager: lab.host("n1")?,
            worker: lab.host("n2")?,
            tool,
        };
        for node in lab.nodes() {
            node.import_image("store:1", &[], &["VOLUME /data"])?;
            node.docker("tag lab:1 fork:1")?.ok()?;
        }

        shop.set_availability("n1", "pause")?;
        shop.deploy(&stack_file(1))?;
        for service in ["shop_db", "shop_store"] {
            prints_on(
                shop.manager,
                service,
                "n2",
                &format!("touch /data/row; {READ}"),
                "1 row",
            )?;
        }
        for service in ["shop_web", "shop_spy"] {
            prints_on(shop.manager, service, "n2", "echo runs", "runs")?;
        }
        shop.set_availability("n1", "active")?;
        Ok(shop)
    }

    fn story(&self) -> Result<()> {
        self.a_worker_creates_no_service().context("a worker")?;
        self.the_guards_hold().context("guards")?;
        self.an_update_keeps_the_rows().context("an update")?;
        self.renames_wait().context("renames")?;
        self.the_stores_wait_for_their_node().context("a drain and a reboot")
    }

    fn deploy(&self, file: &Value) -> Result<()> {
        self.tool.deploy(self.manager, "shop", file, "")?.ok().map(drop)
    }

    fn set_availability(&self, node: &str, availability: &str) -> Result<()> {
        let line = match (self.tool, availability) {
            (Tool::Docker, _) => format!("node update --availability {availability} {node}"),
            (Tool::Netctl, "active") => format!("node activate {node}"),
            (Tool::Netctl, "drain") => format!("node drain --detach {node}"),
            (Tool::Netctl, _) => format!("node {availability} {node}"),
        };
        self.tool.run(self.manager, &line)?.ok().map(drop)
    }

    fn wait_for_message(&self, service: &str, words: &str) -> Result<()> {
        let flag = if self.tool == Tool::Docker { "--no-trunc" } else { "" };
        eventually(&format!("{service} to say {words:?}"), SETTLED * 2, || {
            let said = self
                .tool
                .run(self.manager, &format!("service ps {flag} {service}"))?
                .all();
            ensure!(
                Vec::from_iter(said.split_whitespace()).join(" ").contains(words),
                "{said}"
            );
            Ok(true)
        })
        .map(drop)
    }

    fn a_worker_creates_no_service(&self) -> Result<()> {
        let create = "service create rogue --detach --constraint node.role==manager -- sleep 86400";
        let refusal = self.worker.netctl(create)?;
        ensure!(!refusal.success() && refusal.stderr.contains("manager"), "{refusal:?}");

        let create = "service create --name rogue --detach --constraint node.role==manager lab:1 sleep 86400";
        let refusal = docker(self.worker, create)?;
        ensure!(!refusal.success() && refusal.stderr.contains("manager"), "{refusal:?}");

        let services = self.manager.netctl("service ls -q")?.ok()?.stdout;
        ensure!(!services.contains("rogue"), "{services}");
        Ok(())
    }

    fn the_guards_hold(&self) -> Result<()> {
        let client = self.lab.client()?;
        let to = self.manager.at(8080);
        eventually("the port to answer", SETTLED, || {
            all_answered(client, None, &format!("--to {to} -n 2")).map(|_| true)
        })?;

        // No rule lets `spy` reach `web`, and the other node's port is no way around that.
        let call = format!("lab-tool tally --to {to} -n 2 --timeout-ms 300");
        let seen: lab::traffic::Tally = serde_json::from_str(&in_task(self.manager, "shop_spy.1", &call)?)?;
        ensure!(seen.tried == 2 && seen.ok() == 0, "{seen}");

        let rule = format!("DOCKER-USER -s {} -j DROP", client.v4());
        self.manager.script(&format!("iptables -I {rule}"), &[])?;
        eventually("the rule to close the port", SETTLED, || {
            Ok(tally(client, None, &format!("--to {to} -n 2 --timeout-ms 300"))?.ok() == 0)
        })?;
        self.manager.script(&format!("iptables -D {rule}"), &[]).map(drop)
    }

    /// `db` asks for start-first, which would make two writers.
    fn an_update_keeps_the_rows(&self) -> Result<()> {
        self.deploy(&stack_file(2))?;
        ["shop_db", "shop_store"]
            .iter()
            .try_for_each(|service| prints_on(self.manager, service, "n2", READ, "2 row"))
    }

    fn renames_wait(&self) -> Result<()> {
        let mut file = stack_file(2);
        file["services"]["db"]["volumes"] = json!(["renamed:/data"]);
        self.deploy(&file)?;
        self.wait_for_message("shop_db", "would start without the files in shop_rows")?;
        ensure!(in_task(self.manager, "shop_db.1", READ)? == "2 row");
        self.deploy(&stack_file(3))?;
        prints_on(self.manager, "shop_db", "n2", READ, "3 row")?;

        let mut file = stack_file(3);
        let services = file["services"].as_object_mut().context("no services")?;
        let mut renamed = services.remove("db").context("no db")?;
        renamed["image"] = "fork:1".into();
        services.insert("pg".into(), renamed);
        self.deploy(&file)?;
        self.wait_for_message("shop_pg", "waits for shop_db.1")?;
        self.tool.run(self.manager, "service rm shop_db")?.ok()?;
        prints_on(self.manager, "shop_pg", "n2", READ, "3 row")
    }

    fn the_stores_wait_for_their_node(&self) -> Result<()> {
        self.set_availability("n2", "drain")?;
        self.check_that_only_the_stores_wait()?;
        self.set_availability("n2", "active")?;
        self.check_rows()?;

        // `spy` returns to n2, and later shows that the leader has given that node up.
        self.set_availability("n1", "drain")?;
        prints_on(self.manager, "shop_spy", "n2", "echo runs", "runs")?;
        self.set_availability("n1", "active")?;
        self.manager.netctl("cluster update node-grace=1s")?.ok()?;

        // The crash will leave the lock behind.
        in_task(self.manager, "shop_pg.1", "rmdir /data/lock")?;
        crash(self.worker)?;
        self.check_that_only_the_stores_wait()?;
        self.worker.start_docker()?;
        self.worker.power_on()?;
        self.check_rows()
    }

    fn check_that_only_the_stores_wait(&self) -> Result<()> {
        prints_on(self.manager, "shop_spy", "n1", "echo runs", "runs")?;
        for service in ["shop_pg", "shop_store"] {
            self.wait_for_message(service, "waits for n2")?;
            let tasks = tasks_of(self.manager, service)?;
            let has_left = tasks
                .iter()
                .any(|task| task.hostname == "n1" && task.state == TaskState::Running);
            ensure!(!has_left, "{tasks:?}");
        }
        Ok(())
    }

    fn check_rows(&self) -> Result<()> {
        ["shop_pg", "shop_store"]
            .iter()
            .try_for_each(|service| prints_on(self.manager, service, "n2", READ, "3 row"))
    }
}
