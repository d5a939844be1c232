//! A cheap database that reports what it reads and writes, and the judge of those reports.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use stack_edits::{Mode, Service};

/// Locks its directory, and appends a row when it starts and another when it stops, which takes a second.
/// Each report has the event, the host name, the new row, and at a start all rows of the directory.
pub(super) const DATABASE: &str = r#"
write_row() { row=$(head -c 8 /proc/sys/kernel/random/uuid); echo $row >>rows; }
trap 'is_stopped=1' TERM
cd $DATA_PATH; exec 9<.
flock -n 9 || echo overlap $HOSTNAME - >/reports/pipe
write_row; echo start $HOSTNAME $row $(cat rows) >/reports/pipe
test -n "$is_stopped" || { sleep 86400 & wait; }
sleep 1
write_row; echo stop $HOSTNAME $row >/reports/pipe"#;

/// The template of the host name by which a database says who it is.
pub(super) fn hostname_template(service: &Service) -> String {
    let slot = if service.mode == Mode::Global {
        "global"
    } else {
        "{{.Task.Slot}}"
    };
    [
        &service.dataset.to_string(),
        "{{.Service.Name}}",
        slot,
        "{{.Node.Hostname}}",
    ]
    .join(".")
}

/// What a replica of a dataset has last written. It outlasts renames and removals of its service.
#[derive(Debug)]
struct Replica {
    dataset: u32,
    service: String,
    /// `None` for the task of a global service.
    slot: Option<u32>,
    node: String,
    /// A renamed service may start empty after a release, while its former self runs on. From then on each has rows of
    /// its own, and the new one has the next number.
    branch: u32,
    last_row: String,
    is_running: bool,
    is_released: bool,
}

impl Replica {
    fn parse(hostname: &str, row: &str) -> Result<Replica> {
        let [dataset, service, slot, node] = hostname.split('.').collect::<Vec<_>>()[..] else {
            bail!("{hostname} does not name a replica");
        };
        Ok(Replica {
            dataset: dataset.parse()?,
            service: service.to_owned(),
            slot: slot.parse().ok(),
            node: node.to_owned(),
            branch: 0,
            last_row: row.to_owned(),
            is_running: true,
            is_released: false,
        })
    }

    fn succeeds(&self, earlier: &Replica) -> bool {
        let is_same_replica = match (self.slot, earlier.slot) {
            (Some(slot), Some(earlier_slot)) => slot == earlier_slot,
            _ => self.node == earlier.node,
        };
        self.dataset == earlier.dataset && is_same_replica
    }
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    replicas: Vec<Replica>,
    /// The acknowledged rows of each node since its disk was last wiped.
    pub(super) rows_on_disk: BTreeMap<String, BTreeSet<String>>,
    pub(super) starts: usize,
    /// The starts that had to find an earlier row, and did.
    pub(super) continuations: usize,
}

impl Ledger {
    /// Fails if the report shows two databases on one directory, or a replica without its last row.
    pub(super) fn judge(&mut self, report: &str) -> Result<()> {
        let words: Vec<&str> = report.split(' ').collect();
        let [event, hostname, row, found_rows @ ..] = &words[..] else {
            bail!("the report {report:?} is incomplete");
        };
        ensure!(
            *event != "overlap",
            "{hostname} has started on a directory that another database uses"
        );

        let reporter = Replica::parse(hostname, row)?;
        self.rows_on_disk
            .entry(reporter.node.clone())
            .or_default()
            .insert(reporter.last_row.clone());
        if *event == "start" {
            return self.judge_start(reporter, found_rows);
        }

        for replica in &mut self.replicas {
            if replica.is_running && replica.service == reporter.service && replica.node == reporter.node {
                replica.last_row.clone_from(&reporter.last_row);
                replica.is_running = false;
            }
        }
        Ok(())
    }

    fn judge_start(&mut self, mut started: Replica, found_rows: &[&str]) -> Result<()> {
        let mut predecessors = Vec::from_iter(self.replicas.iter().filter(|earlier| started.succeeds(earlier)));

        // A service continues its own branch, and a new service the newest one.
        let own_branch = predecessors
            .iter()
            .rfind(|earlier| earlier.service == started.service)
            .map(|earlier| earlier.branch);
        let newest_branch = predecessors.iter().map(|earlier| earlier.branch).max();
        started.branch = own_branch.or(newest_branch).unwrap_or(0);
        predecessors.retain(|earlier| earlier.branch == started.branch);

        let mut leaves_running_predecessor = false;
        for earlier in predecessors {
            let has_last_row = found_rows.contains(&earlier.last_row.as_str());
            if earlier.is_released {
                leaves_running_predecessor |= earlier.is_running && !has_last_row;
            } else {
                ensure!(has_last_row, "{started:?} lacks the last row of {earlier:?}");
                self.continuations += 1;
            }
        }
        if leaves_running_predecessor && own_branch.is_none() {
            started.branch += 1;
        }

        self.replicas
            .retain(|earlier| earlier.is_running || earlier.branch != started.branch || !started.succeeds(earlier));
        self.replicas.push(started);
        self.starts += 1;
        Ok(())
    }

    /// The service and node of each running database.
    pub(super) fn running(&self) -> BTreeSet<(String, String)> {
        let running = self.replicas.iter().filter(|replica| replica.is_running);
        running
            .map(|replica| (replica.service.clone(), replica.node.clone()))
            .collect()
    }

    pub(super) fn record_crash(&mut self, node: &str) {
        for replica in self.replicas.iter_mut().filter(|replica| replica.node == node) {
            replica.is_running = false;
        }
    }

    /// The user has given up the files of `service` on `node`.
    pub(super) fn record_release(&mut self, service: &str, node: &str) {
        // A service inherits the files of its dataset, also those that a predecessor was the last to write.
        let latest = self.replicas.iter().rfind(|replica| replica.service == service);
        let dataset = latest.map(|replica| replica.dataset);

        for replica in self.replicas.iter_mut().filter(|replica| replica.node == node) {
            replica.is_released |= replica.service == service || Some(replica.dataset) == dataset;
        }
    }
}
