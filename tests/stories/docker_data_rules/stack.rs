//! A stack that has each of its services twice, as PostgreSQL and as Redis, with a client for each.
//!
//! In the names and definitions of services, `STORE` stands for `postgres` and `redis`, and `PORT` for that
//! store's port. A string such as `"#PORT#"` becomes a number.

use anyhow::{Context, Result, bail, ensure};
use lab::{Output, eventually, until};
use model::api::ServiceView;
use serde_json::{Value, json};
use tests::docker_api::Tool;
use tests::stores::{Client, RowCounts, Store};

use super::cluster::{BINDS, Cluster, LIMIT, REPORTS_MOUNT};

/// The node on which the stores begin. It then has the most tasks, so only their data can attract another one.
pub(super) const HOME: &str = "n2";

/// A service and its successor exist together, so they publish different ports. The clients write to both.
pub(super) const OLD_PORT: &str = "1PORT:PORT";
pub(super) const NEW_PORT: &str = "2PORT:PORT";

/// Reports a directory that is empty or in use, and takes three seconds to stop, as a busy database does.
pub(super) const SERVER: &str = r#"exec 9<$DATA
    flock -n 9 || echo overlap >/reports/pipe
    test -n "$(ls $DATA)" || echo empty >/reports/pipe
    trap 'sleep 3; kill -INT $server; wait $server; exit' TERM
    sh /start & server=$!; wait"#;

/// A service with the volume `STORE`, in which the keys of `changes` are replaced.
pub(super) fn store_with(changes: Value) -> Value {
    let mut service = json!({
        "image": "STORE:1",
        "command": ["sh", "-c", SERVER.replace('$', "$$")],
        "ports": [OLD_PORT],
        "volumes": ["STORE:/data"],
        "stop_grace_period": "60s",
    });
    for (key, value) in changes.as_object().unwrap() {
        service[key] = value.clone();
    }
    service["volumes"].as_array_mut().unwrap().push(REPORTS_MOUNT.into());
    service
}

pub(super) fn expand(text: &str, store: Store) -> String {
    text.replace("STORE", store.name())
        .replace("PORT", &store.port().to_string())
        .replace("\"#", "")
        .replace("#\"", "")
}

/// A stack file with `services`, which declares the volumes that they mount.
pub(super) fn stack_file(services: &Value) -> Result<Value> {
    let mut file = json!({"version": "3.8", "services": {}, "volumes": {}});
    for store in Store::ALL {
        let expanded: serde_json::Map<String, Value> = serde_json::from_str(&expand(&services.to_string(), store))?;
        for (name, mut service) in expanded {
            // Docker's client could have dropped an address from a database's port, so the leader asks for this.
            service["deploy"]["labels"]["netd.allow-from"] = "0.0.0.0/0,::/0".into();
            for mount in service["volumes"].as_array().unwrap().iter().filter_map(Value::as_str) {
                if let Some((source, _)) = mount.split_once(':').filter(|_| !mount.starts_with('/')) {
                    file["volumes"][source] = match source.rsplit_once('-') {
                        Some((_, plugin @ ("shared" | "local"))) => json!({"driver": format!("{plugin}-plugin")}),
                        _ => json!({}),
                    };
                }
            }
            file["services"][name] = service;
        }
    }
    Ok(file)
}

pub(super) struct Stack<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) name: String,
    pub(super) tool: Tool,
    /// The latest counts, in the order of [`Store::ALL`].
    pub(super) counts: [RowCounts; 2],
    clients: Vec<Client<'a>>,
    /// The number of reports that earlier steps have accounted for.
    known_reports: usize,
    /// The output of the last deployment, if it was refused.
    refusal: Option<String>,
}

impl<'a> Stack<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>, name: String, tool: Tool) -> Result<Self> {
        Ok(Stack {
            cluster,
            name,
            tool,
            counts: Default::default(),
            clients: Vec::new(),
            known_reports: cluster.reports()?.len(),
            refusal: None,
        })
    }

    /// The full names of a service or volume, one for each store.
    pub(super) fn names(&self, name: &str) -> [String; 2] {
        Store::ALL.map(|store| format!("{}_{}", self.name, expand(name, store)))
    }

    /// Creates an empty directory for each store on each node, and returns the entry that mounts it.
    pub(super) fn create_bind(&self, suffix: &str) -> Result<String> {
        let source = format!("{BINDS}/{}-STORE{suffix}", self.name);
        for node in self.cluster.lab.nodes() {
            for store in Store::ALL {
                node.script("install -d -m 700 -o 1000 -g 1000 $1", &[&expand(&source, store)])?;
            }
        }
        Ok(format!("{source}:/data"))
    }

    fn run_deployment(&self, services: &Value, flags: &str) -> Result<Output> {
        self.tool
            .deploy(self.cluster.manager, &self.name, &stack_file(services)?, flags)
    }

    pub(super) fn deploy(&mut self, services: &Value, flags: &str) -> Result<()> {
        self.refusal = None;
        self.run_deployment(services, flags)?.ok().map(drop)
    }

    /// Deploys a file that endangers data. netctl may refuse it, where Docker's client leaves a waiting task.
    pub(super) fn deploy_dangerous(&mut self, services: &Value, flags: &str) -> Result<()> {
        let output = self.run_deployment(services, flags)?;
        ensure!(output.success() || self.tool == Tool::Netctl, "{output:?}");
        self.refusal = (!output.success()).then_some(output.stderr);
        Ok(())
    }

    /// Deploys a file that the leader must refuse to either client, with `remedy` in its message.
    pub(super) fn expect_refusal(&self, services: &Value, remedy: &str) -> Result<()> {
        let output = self.run_deployment(services, "")?;
        ensure!(!output.success() && output.stderr.contains(remedy), "{output:?}");
        ensure!(
            self.tool != Tool::Netctl || !output.stdout.contains("is updated"),
            "netctl has changed a service before the refusal: {output:?}"
        );
        println!("    refused: {}", output.stderr.trim());
        Ok(())
    }

    /// Creates `service` for each store, outside any stack.
    pub(super) fn create_by_script(&self, service: &str, image: &str, flags: &str) -> Result<()> {
        let name = format!("{}_{service}", self.name);
        let flags = format!("--detach {flags} --mount type=bind,source=/run/reports,target=/reports,readonly");
        let line = match self.tool {
            Tool::Netctl => format!("netctl service create {name} {flags} --image {image} --"),
            Tool::Docker => format!(
                "docker -H unix://{} service create --name {name} {flags} --no-resolve-image {image}",
                tests::docker_api::SOCKET
            ),
        };

        for store in Store::ALL {
            let script = format!(r#"{} sh -c "$1""#, expand(&line, store));
            self.cluster.manager.script(&script, &[SERVER])?;
        }
        Ok(())
    }

    /// Starts the service `STORE` on [`HOME`], and has rows written to it.
    pub(super) fn begin(&mut self, service: &Value) -> Result<()> {
        self.cluster.netctl("node pause n1 n3")?;
        self.deploy(&json!({"STORE": service}), "")?;
        self.wait_until_running_on("STORE", &[HOME])?;
        self.cluster.netctl("node activate n1 n3")?;
        self.expect_empty_starts(1)?;
        self.start_clients(HOME)
    }

    /// Starts to write to new databases through the published ports of `node`.
    pub(super) fn start_clients(&mut self, node: &str) -> Result<()> {
        self.clients.clear();
        for store in Store::ALL {
            self.clients.push(Client::start(
                self.cluster.lab.client()?,
                store,
                &self.servers(node, store)?,
            )?);
        }
        self.check_rows()
    }

    pub(super) fn stop_clients(&mut self) {
        self.clients.clear();
    }

    fn servers(&self, node: &str, store: Store) -> Result<[String; 2]> {
        let node = self.cluster.lab.host(node)?;
        Ok([10_000, 20_000].map(|offset| node.at(offset + store.port())))
    }

    pub(super) fn wait_until_running_on(&self, service: &str, nodes: &[&str]) -> Result<()> {
        self.names(service)
            .iter()
            .try_for_each(|name| self.cluster.wait_until_running_on(name, nodes))
    }

    /// Waits until all tasks of `service` run its newest specification.
    pub(super) fn wait_until_updated(&self, service: &str) -> Result<()> {
        for name in self.names(service) {
            eventually(&format!("{name} to be updated"), LIMIT, || {
                let view: ServiceView = self.cluster.get(&format!("/v1/services/{name}"))?;
                self.cluster.updated_tasks(&view).map(|_| true)
            })?;
        }
        Ok(())
    }

    /// Waits until both stores of `service` are held back with `remedy` in their messages, and returns those.
    pub(super) fn expect_wait(&mut self, service: &str, remedy: &str) -> Result<Vec<String>> {
        if let Some(refusal) = &self.refusal {
            println!("    refused: {}", refusal.trim());
            ensure!(refusal.contains(remedy), "the refusal lacks {remedy:?}");
            return Ok(vec![refusal.clone()]);
        }

        let mut messages = Vec::new();
        for name in self.names(service) {
            let (message, _) = until(&format!("{name} to wait with {remedy:?}"), LIMIT, || {
                if !self.new_reports()?.is_empty() {
                    return Ok(Some(None));
                }
                let waits = self.cluster.all_waits()?;
                let (_, message) = waits
                    .into_iter()
                    .find(|(service, _)| *service == name)
                    .context("it does not wait")?;
                ensure!(message.contains(remedy), "{message}");
                Ok(Some(Some(message)))
            })?;
            let Some(message) = message else {
                self.check_rows()?;
                bail!("{name} did not wait");
            };
            println!("    {name}: {message}");
            messages.push(message);
        }

        self.cluster.wait_for_status(remedy)?;
        Ok(messages)
    }

    pub(super) fn follow_hints(&self, messages: &[String], start: &str) -> Result<()> {
        messages
            .iter()
            .try_for_each(|message| self.cluster.follow_hint(message, start))
    }

    fn new_reports(&self) -> Result<Vec<String>> {
        Ok(self.cluster.reports()?.split_off(self.known_reports))
    }

    /// Waits until both stores have started `count` new databases, as the last step has asked them to.
    pub(super) fn expect_empty_starts(&mut self, count: usize) -> Result<()> {
        let expected = count * Store::ALL.len();
        eventually("new databases to start", LIMIT, || {
            Ok(self.new_reports()?.len() >= expected)
        })?;

        let reports = self.new_reports()?;
        ensure!(reports == vec!["empty"; expected], "the servers report {reports:?}");
        self.known_reports += expected;
        Ok(())
    }

    fn count_rows(&mut self) -> Result<()> {
        for (client, counts) in self.clients.iter().zip(&mut self.counts) {
            *counts = client.count_rows()?;
        }
        Ok(())
    }

    /// Both stores take new rows and return all earlier ones. No server has found its directory empty or in use.
    pub(super) fn check_rows(&mut self) -> Result<()> {
        self.count_rows()?;
        let reports = self.new_reports()?;
        ensure!(reports.is_empty(), "the servers report {reports:?}");
        ensure!(self.counts.iter().all(|counts| counts.lost == 0), "rows are lost");
        Ok(())
    }
}
