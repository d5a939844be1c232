//! Keeps the kernel's DNS program in step with the name table and the served namespaces. All methods block.
//!
//! The eBPF program answers queries inside each task's network namespace, from a copy of the name table in a BPF map.
//! So names keep resolving while netd is down. Wherever the program is missing, user space answers. If the map cannot
//! hold all names, it gets only those of services. See `kernel/src/bpf/names/mod.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use dns::{
    NameTable,
    kernel_table::{KernelTable, MAX_NAMES},
};
use kernel::{
    bpf::{
        BpfError,
        names::{self, NameProgram, NamespaceView},
    },
    netns::Netns,
};
use model::{
    Shared, Vni,
    api::{NAMES_REFRESHED_FILE, NamesStatus},
    problem::{Explain, Problem},
};
use netd_config::Config;
use netd_support::sync::watch;

/// Wait after a failure. A retry may load the program and build the whole table.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// While the map holds only the names of services, how often to check whether all names would fit again.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct Namespace {
    pub(super) path: PathBuf,
    /// Compared by pointer: each new listener opens a new handle, and needs the program attached again.
    pub(super) netns: Arc<Netns>,
    pub(super) view: NamespaceView,
}

impl PartialEq for Namespace {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.netns, &other.netns) && self.view == other.view
    }
}

/// Namespaces by their inode numbers. Each change passes all of them on, so they are shared and not copied.
pub(super) type Namespaces = BTreeMap<u64, Shared<Namespace>>;

pub(super) fn networks_of<'n>(namespaces: impl Iterator<Item = &'n Shared<Namespace>>) -> BTreeSet<Vni> {
    namespaces
        .flat_map(|namespace| &namespace.view.networks)
        .copied()
        .collect()
}

struct Loaded {
    program: NameProgram,
    /// What the program's map holds.
    written: KernelTable,
    /// The last check of whether all names fit.
    counted_at: Instant,
    /// Namespaces without the program, and why.
    refused: BTreeMap<u64, String>,
}

impl Loaded {
    /// Brings the map to `table`, or to its services alone if all names do not fit.
    fn write(&mut self, mut table: KernelTable) -> Result<(), BpfError> {
        table.services_only = self.written.services_only;
        let recount_is_due = table.services_only && self.counted_at.elapsed() >= RECOUNT_INTERVAL;
        if recount_is_due || table.networks != self.written.networks {
            table.services_only = is_crowded(&table);
            self.counted_at = Instant::now();
        }

        // Between counts, assume the worst: that each name to write needs a new entry.
        let mut changes = table.changes_since(&self.written);
        let names_to_write = changes.values().flatten();
        if !table.services_only && self.program.name_count() + names_to_write.count() > MAX_NAMES {
            table.services_only = true;
            changes = table.changes_since(&self.written);
        }

        self.program.apply(&changes)?;
        self.written = table;
        Ok(())
    }
}

enum State {
    /// The first namespace loads the program, so a node without tasks spends no memory on it.
    Unloaded,
    Loaded(Box<Loaded>),
    /// The kernel holds nothing, for this reason.
    Unavailable(Problem),
    /// Like `Unavailable`, but reported as a problem: a write failed, or the verifier refused the program.
    Failed(Problem),
}

pub(super) struct KernelNames {
    /// The directory in which the program and its maps are pinned.
    pins: PathBuf,
    /// Its modification time says when the kernel's table was last known to be current.
    refreshed_file: PathBuf,
    /// Why the configuration rules the program out.
    disabled: Option<String>,
    table: watch::Receiver<Arc<NameTable>>,
    namespaces: Namespaces,
    state: State,
    retry_at: Option<Instant>,
}

impl KernelNames {
    pub(super) fn new(config: &Config, table: watch::Receiver<Arc<NameTable>>) -> Self {
        KernelNames {
            pins: config.names_pin_dir(),
            refreshed_file: config.node.run_dir.join(NAMES_REFRESHED_FILE),
            disabled: config.kernel_names_disabled(),
            table,
            namespaces: Namespaces::new(),
            state: State::Unloaded,
            retry_at: None,
        }
    }

    /// Makes the program answer in exactly these namespaces.
    pub(super) fn serve(&mut self, namespaces: Namespaces) {
        let before = std::mem::replace(&mut self.namespaces, namespaces);
        let changed: Vec<u64> = self
            .namespaces
            .iter()
            .filter(|(inode, namespace)| before.get(inode) != Some(namespace))
            .map(|(inode, _)| *inode)
            .collect();

        match self.state {
            State::Unloaded => self.load(),
            _ if before == self.namespaces => {}
            State::Loaded(_) => {
                detach(before.iter().filter(|(inode, _)| !self.namespaces.contains_key(inode)));
                self.follow_table();
                self.attach(&changed);
            }
            // A namespace may still have the program of an earlier netd.
            State::Unavailable(_) | State::Failed(_) => {
                detach(self.namespaces.iter().filter(|(inode, _)| changed.contains(inode)))
            }
        }
    }

    /// Writes the changes of the name table to the kernel.
    pub(super) fn follow_table(&mut self) {
        let table = self.wanted_table();
        let State::Loaded(loaded) = &mut self.state else { return };
        if let Err(e) = loaded.write(table) {
            self.fail(&e);
        }
    }

    /// Retries what failed, and records that the table is current.
    pub(super) fn tick(&mut self) {
        if self.retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            match &self.state {
                State::Loaded(loaded) => self.attach(&Vec::from_iter(loaded.refused.keys().copied())),
                _ => self.load(),
            }
        }
        if matches!(&self.state, State::Loaded(loaded) if loaded.written.services_only) {
            self.follow_table();
        }
        self.record_refresh();
    }

    /// Removes everything from the kernel, for good.
    pub(super) fn unload(&mut self) -> Result<(), BpfError> {
        self.state = State::Unavailable("this node has left its cluster".to_owned().into());
        self.retry_at = None;
        self.record_refresh();
        names::remove(&self.pins)
    }

    pub(super) fn status(&self) -> NamesStatus {
        let mut status = NamesStatus::default();
        match &self.state {
            State::Unloaded => {}
            State::Unavailable(reason) | State::Failed(reason) => status.reason = Some(reason.to_string()),
            State::Loaded(loaded) => {
                status.kernel_namespaces = self.attached_count() as u64;
                status.kernel_names = loaded.program.name_count() as u64;
                status.kernel_answers = loaded.program.answers().unwrap_or_default();
                status.reason = loaded.refused.values().next().cloned();
                if loaded.written.services_only {
                    status.reason.get_or_insert_with(|| {
                        format!("the kernel has room for {MAX_NAMES} names, so netd answers those of single tasks")
                    });
                }
            }
        }
        status
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let State::Failed(failure) = &self.state else {
            return None;
        };
        Some(
            failure
                .clone()
                .context("the kernel answers no names, so they pause while netd is down"),
        )
    }

    /// The networks of the namespaces without the program.
    pub(super) fn networks_without_program(&self) -> BTreeSet<Vni> {
        match &self.state {
            State::Loaded(loaded) => networks_of(loaded.refused.keys().filter_map(|inode| self.namespaces.get(inode))),
            _ => networks_of(self.namespaces.values()),
        }
    }

    fn attached_count(&self) -> usize {
        match &self.state {
            State::Loaded(loaded) => self.namespaces.len().saturating_sub(loaded.refused.len()),
            _ => 0,
        }
    }

    fn wanted_table(&self) -> KernelTable {
        KernelTable {
            names: self.table.borrow().clone(),
            networks: networks_of(self.namespaces.values()),
            services_only: false,
        }
    }

    /// Loads or adopts the program, writes the whole table, and attaches the program to all namespaces.
    fn load(&mut self) {
        if let Some(reason) = self.disabled.clone() {
            return self.withdraw(State::Unavailable(reason.into()));
        }
        if self.namespaces.is_empty() && !self.pins.exists() {
            self.state = State::Unloaded;
            return;
        }

        let mut program = match NameProgram::open(&self.pins) {
            Ok(program) => program,
            Err(e) => return self.load_failed(&e),
        };
        let mut written = self.wanted_table();
        written.services_only = is_crowded(&written);
        if let Err(e) = program.replace(written.changes_since(&KernelTable::default())) {
            return self.fail(&e);
        }

        self.state = State::Loaded(Box::new(Loaded {
            program,
            written,
            refused: BTreeMap::new(),
            counted_at: Instant::now(),
        }));
        self.attach(&Vec::from_iter(self.namespaces.keys().copied()));
    }

    /// Attaches the program to these namespaces, and deletes the views of those that are gone.
    fn attach(&mut self, inodes: &[u64]) {
        let State::Loaded(loaded) = &mut self.state else { return };
        if let Err(e) = loaded
            .program
            .retain_views(|inode| self.namespaces.contains_key(&inode))
        {
            return self.fail(&e);
        }

        loaded
            .refused
            .retain(|inode, _| self.namespaces.contains_key(inode) && !inodes.contains(inode));
        for (inode, namespace) in inodes.iter().filter_map(|inode| self.namespaces.get_key_value(inode)) {
            if let Err(e) = loaded.program.attach(&namespace.netns, &namespace.view) {
                detach([(inode, namespace)]);
                loaded
                    .refused
                    .insert(*inode, format!("{}: {}", namespace.path.display(), e.explain()));
                self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
            }
        }
        self.record_refresh();
    }

    /// Withdraws the program. Schedules a retry unless the kernel has refused the program or lacks a feature.
    fn load_failed(&mut self, error: &BpfError) {
        if !matches!(self.state, State::Unavailable(_)) {
            tracing::info!("netd answers all names itself: {error}");
        }
        let state = match error {
            BpfError::Program { .. } => {
                let remedy = "report that with netd's log, and set dns.kernel = \"off\"";
                State::Failed(Problem::new("its verifier refused netd's program", remedy))
            }
            BpfError::Missing { .. } => State::Unavailable(error.explain()),
            _ => {
                self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
                State::Unavailable(error.explain())
            }
        };
        self.withdraw(state);
    }

    /// Withdraws the program after a failed write, because an incomplete table might answer from the wrong network.
    fn fail(&mut self, error: &BpfError) {
        tracing::warn!("netd answers all names itself: {}", error.explain());
        self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
        self.withdraw(State::Failed(error.explain()));
    }

    /// Removes the program from the kernel and from all namespaces, and enters `state`.
    fn withdraw(&mut self, state: State) {
        self.state = state;
        if let Err(e) = names::remove(&self.pins) {
            self.state = State::Failed(e.explain());
            self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
        }
        detach(&self.namespaces);
        self.record_refresh();
    }

    /// Updates `refreshed_file`. Only `netctl status` reads it, so a failure is ignored.
    fn record_refresh(&self) {
        let _ = match self.attached_count() {
            0 => fs::remove_file(&self.refreshed_file),
            _ => fs::File::create(&self.refreshed_file).and_then(|file| file.set_modified(SystemTime::now())),
        };
    }
}

/// Whether all names would leave less than an eighth of the map free to grow.
fn is_crowded(table: &KernelTable) -> bool {
    table.most_entries() > MAX_NAMES / 8 * 7
}

fn detach<'a>(namespaces: impl IntoIterator<Item = (&'a u64, &'a Shared<Namespace>)>) {
    for (_, namespace) in namespaces {
        if let Err(e) = names::detach(&namespace.netns) {
            tracing::debug!(netns = %namespace.path.display(), "cannot detach the DNS program: {}", e.explain());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_program_is_a_problem() {
        let mut names = KernelNames::new(&Config::default(), watch::Sender::default().subscribe());
        names.pins = std::env::temp_dir().join(format!("netd-no-pins-{}", std::process::id()));
        names.refreshed_file = names.pins.join("refreshed");
        names.load_failed(&BpfError::Program {
            program: "names",
            reason: "invalid access".into(),
        });
        assert!(names.problem().unwrap().message.contains("verifier refused"));
    }
}
