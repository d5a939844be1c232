//! Programs built with each release's own client and types read and change a cluster that uses every feature.
//!
//! `cargo xtask test` builds them from `reader.rs`.
//!
//! xtask unpacks each release's commit for these readers, so the story fails if the clone lacks one. The routes and
//! their types come from that release's reference of the API. Each reader must decode every read route and every watch,
//! find the objects that its release can name, and replace each such service without changing the fields that it cannot
//! see.
//!
//! The story fails until `every_feature.rs` uses each field of `ServiceFields` and `NetworkFields`. It does not notice
//! a new value of an enum by itself, so use that there too. Release 0.1 had no `netd-client`; the unit tests of
//! `older_client` cover the responses for its netctl.

pub(crate) mod every_feature;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use every_feature::{NETWORKS, NETWORKS_SINCE_0_3, SERVICES, SERVICES_SINCE_0_3, service};
use lab::{Host, Process, eventually};
use serde_json::json;
use tests::in_lab;

const LIMIT: Duration = Duration::from_secs(30);
/// A worker answers these from its own view or through a manager.
const WORKER_PATHS: [&str; 5] = [
    "/v1/status",
    "/v1/services",
    "/v1/networks",
    "/v1/tasks",
    "/v1/watch/services",
];

#[test]
fn each_release_reads_every_answer_and_its_updates_keep_newer_fields() {
    let readers = Reader::all().unwrap();
    assert!(!readers.is_empty(), "xtask has built no released client");
    in_lab("released", 2, |lab| {
        let manager = lab.host("n1")?;
        let worker = lab.host("n2")?;
        manager.start_netd()?;
        manager.init_cluster()?;
        // These watches get each object as a change. The later ones get it in their snapshots.
        let mut watches = Vec::new();
        for reader in &readers {
            watches.push(reader.open_watches(manager)?);
        }
        every_feature::fill(manager, worker)?;

        // All read before any writes, because an update starts a job again.
        let reads = readers.iter().map(|reader| reader.read_everything(manager, worker));
        let reads = reads.collect::<anyhow::Result<Vec<_>>>()?;
        let mut failures = Vec::new();
        for ((reader, watches), mut results) in readers.iter().zip(watches).zip(reads) {
            for name in reader.services() {
                results.extend([manager, worker].map(|host| reader.replace(host, manager, name)));
            }
            results.extend(
                watches
                    .into_iter()
                    .map(|(path, watch)| reader.check_watch(&path, watch)),
            );
            let errors = results.into_iter().filter_map(Result::err);
            failures.extend(errors.map(|error| format!("{}: {error:#}", reader.name)));
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    });
}

/// The program of one release.
struct Reader {
    name: String,
    program: PathBuf,
}

impl Reader {
    fn all() -> anyhow::Result<Vec<Reader>> {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("released-types");
        let names = fs::read_to_string(folder.join("readers"))
            .context("the released clients are not built; try: cargo xtask test --e2e released_clients")?;
        let reader = |name: &str| Reader {
            name: name.to_owned(),
            program: folder.join("target/debug").join(name),
        };
        Ok(names.lines().map(reader).collect())
    }

    fn services(&self) -> Vec<&'static str> {
        self.visible(SERVICES, SERVICES_SINCE_0_3)
    }

    fn networks(&self) -> Vec<&'static str> {
        self.visible(NETWORKS, NETWORKS_SINCE_0_3)
    }

    fn visible(&self, always: &[&'static str], since_0_3: &[&'static str]) -> Vec<&'static str> {
        let is_0_2 = self.name.split('-').any(|part| part == "0_2");
        [always, if is_0_2 { &[] } else { since_0_3 }].concat()
    }

    /// The read routes of its release, such as `GET /v1/nodes/{id}`.
    fn routes(&self) -> anyhow::Result<Vec<String>> {
        let listed = String::from_utf8(Command::new(&self.program).arg("routes").output()?.stdout)?;
        ensure!(
            listed.contains("GET /v1/watch/services"),
            "{} lacks routes: {listed}",
            self.name
        );
        Ok(listed.lines().map(str::to_owned).collect())
    }

    /// The requests to make for a route.
    fn paths(&self, route: &str, manager: &Host) -> anyhow::Result<Vec<String>> {
        let (_method, path) = route.split_once(' ').context("a route without a method")?;
        let with_queries = |queries: &[&str]| Ok(queries.iter().map(|query| format!("{path}?{query}")).collect());
        match path {
            "/v1/cluster/token" => return with_queries(&["role=worker"]),
            // It answers only while a volume moves.
            "/v1/volumes/{name}/move" => return Ok(Vec::new()),
            "/v1/convergence" => return with_queries(&["revision=1"]),
            "/v1/watch" => {
                return with_queries(&[
                    "resource=nodes",
                    "resource=endpoints",
                    "runner=mine&resource=assignments",
                ]);
            }
            "/v1/tasks/{id}/files" => {
                let job = service(manager, "job")?;
                return Ok(vec![format!("/v1/tasks/job.2/files?generation={}", job["generation"])]);
            }
            _ => {}
        }
        let [list, _parameter, rest] = path.split(['{', '}']).collect::<Vec<_>>()[..] else {
            return Ok(vec![path.to_owned()]);
        };
        let objects = self.objects(list.trim_end_matches('/'));
        ensure!(!objects.is_empty(), "no object for {route}; name one in {}", file!());
        Ok(objects.iter().map(|name| format!("{list}{name}{rest}")).collect())
    }

    /// Objects that the list or the watch at `path` must show to this release.
    fn objects(&self, path: &str) -> Vec<&'static str> {
        match path.trim_start_matches("/v1/").trim_start_matches("watch/") {
            "services" | "status" | "events" => self.services(),
            "networks" => self.networks(),
            "nodes" => vec!["n1", "n2"],
            "tasks" | "endpoints" | "watch?resource=endpoints" => {
                self.visible(&["web.1", "container.1"], &["tasks.1", "inner.1"])
            }
            "task-history" | "watch?runner=mine&resource=assignments" => {
                self.visible(&["container.1"], &["tasks.1", "inner.1"])
            }
            "jobs" => self.visible(&["job"], &["7"]),
            "secrets" => vec!["key"],
            "configs" => vec!["note", "page"],
            "addresses" => vec!["198.18.0.84", "203.0.113.7"],
            "attachments" => vec!["box"],
            _ => Vec::new(),
        }
    }

    /// An empty list would decode too.
    fn ensure_complete(&self, path: &str, output: &str) -> anyhow::Result<()> {
        let mut missing = self.objects(path);
        missing.retain(|name| !output.contains(&format!(":{name:?}")));
        ensure!(missing.is_empty(), "the answer lacks {missing:?}");
        Ok(())
    }

    fn run(&self, host: &Host, arguments: [&str; 3]) -> anyhow::Result<String> {
        let program = self.program.display().to_string();
        let output = host.run(&[&[program.as_str()], &arguments[..]].concat())?;
        ensure!(output.success(), "{}", output.stderr.trim());
        Ok(output.stdout)
    }

    fn read(&self, host: &Host, route: &str, path: &str) -> anyhow::Result<()> {
        let checked = self.run(host, ["read", route, path]).and_then(|output| match path {
            // Events have no snapshot.
            "/v1/watch/events" => Ok(()),
            _ => self.ensure_complete(path, &output),
        });
        checked.with_context(|| format!("{path} on {}", host.name()))
    }

    /// Returns the result of each request.
    fn read_everything(&self, manager: &Host, worker: &Host) -> anyhow::Result<Vec<anyhow::Result<()>>> {
        let mut results = Vec::new();
        for route in self.routes()? {
            for path in self.paths(&route, manager)? {
                results.push(self.read(manager, &route, &path));
            }
        }
        results.extend(WORKER_PATHS.map(|path| self.read(worker, &format!("GET {path}"), path)));
        Ok(results)
    }

    /// Returns each watch with its path, once it has its first line.
    fn open_watches(&self, host: &Host) -> anyhow::Result<Vec<(String, Process)>> {
        let program = self.program.display().to_string();
        let mut watches = Vec::new();
        for route in self.routes()?.iter().filter(|route| route.contains("/watch")) {
            for path in self.paths(route, host)? {
                let log = format!("{}-watch-{}", self.name, watches.len());
                let mut watch = host.spawn(&log, &[&program, "follow", route, &path])?;
                watch.line("{", LIMIT)?;
                watches.push((path, watch));
            }
        }
        Ok(watches)
    }

    /// A reader ends at the first line that it cannot decode.
    fn check_watch(&self, path: &str, mut watch: Process) -> anyhow::Result<()> {
        if watch.ended().is_some() {
            bail!(
                "following {path}: {}",
                watch.output().lines().last().unwrap_or_default()
            );
        }
        self.ensure_complete(path, &watch.output())
            .with_context(|| format!("following {path}"))
    }

    /// Reads a service on `host`, adds a label, and writes the whole specification back. Nothing else may change.
    fn replace(&self, host: &Host, manager: &Host, name: &str) -> anyhow::Result<()> {
        let before = service(manager, name)?;
        eventually("the node to know the last change", LIMIT, || {
            Ok(service(host, name)?["changed"] == before["changed"])
        })?;
        let writer = format!("{}-{}", self.name, host.name());
        let action = format!("replacing {name} on {}", host.name());
        self.run(host, ["label", name, &writer]).context(action.clone())?;
        let mut expected = before["spec"].clone();
        expected["labels"]["writer"] = json!(writer);
        let after = service(manager, name)?["spec"].take();
        ensure!(after == expected, "{action} gave {after}, not {expected}");
        Ok(())
    }
}
