//! Limits CPU, memory and processes with cgroups: version 2, or version 1 on hosts that mount the controllers there.
//!
//! The task runner creates a child cgroup for each task with limits. In version 1 each controller has a
//! hierarchy of its own, so a [`Cgroup`] is one directory per controller. In version 2 these coincide.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use model::spec::Limits;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const ROOT: &str = "/sys/fs/cgroup";
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// The one hierarchy of version 2 has no name in /proc, and is mounted at [`ROOT`] itself.
const UNIFIED_HIERARCHY: &str = "";
const PROCESSES: &str = "cgroup.procs";
/// The child into which a parent's own processes move. In version 2, a cgroup that passes controllers on
/// must have none.
const LEAF: &str = "netd-main";
/// The kernel's default period of the CPU quota.
const PERIOD_US: u64 = 100_000;
/// How often to try to empty a cgroup whose processes fork or are still exiting.
const EVICTION_ATTEMPTS: usize = 50;
const EVICTION_PAUSE: Duration = Duration::from_millis(10);

/// A cgroup, as a directory for each controller. It need not exist. The default is no cgroup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cgroup {
    dirs: Vec<(&'static str, PathBuf)>,
}

/// Whether the host uses version 2.
fn is_unified() -> bool {
    Path::new(ROOT).join(PROCESSES).exists()
}

impl Cgroup {
    /// The cgroup at a path such as `/system.slice/netd-tasks.service`.
    pub fn at(path: &str) -> Cgroup {
        Cgroup::find(|_, mount| Some(mount.join(path.trim_start_matches('/'))))
    }

    /// The cgroup that a process was started in. It has no directories if the process is gone.
    pub fn of_process(pid: u32) -> Cgroup {
        let memberships = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        Cgroup::find(|hierarchy, mount| locate_below(mount, path_in_hierarchy(&memberships, hierarchy)?))
    }

    /// Calls `locate` for each controller, with the name and the mount point of its hierarchy.
    fn find(locate: impl Fn(&str, &Path) -> Option<PathBuf>) -> Cgroup {
        let mut dirs = Vec::new();
        for controller in CONTROLLERS {
            let hierarchy = if is_unified() { UNIFIED_HIERARCHY } else { controller };
            if let Some(dir) = locate(hierarchy, &Path::new(ROOT).join(hierarchy)) {
                dirs.push((controller, dir));
            }
        }
        Cgroup { dirs }
    }

    pub fn child(&self, name: &str) -> Cgroup {
        let dirs = self.dirs.iter().map(|(controller, dir)| (*controller, dir.join(name)));
        Cgroup { dirs: dirs.collect() }
    }

    /// Returns the names of the child cgroups. Skips what cannot be read.
    pub fn children(&self) -> BTreeSet<String> {
        let entries = self
            .existing_dirs()
            .into_iter()
            .flat_map(fs::read_dir)
            .flatten()
            .flatten();
        let dirs = entries.filter(|entry| entry.path().is_dir());
        dirs.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Fails if a child could not have these limits.
    pub fn supports(&self, limits: Limits) -> io::Result<()> {
        controller_limits(limits).try_for_each(|(controller, _)| self.controller_dir(controller).map(drop))
    }

    /// Kills the processes of the child `name`, and replaces it by a new one with these limits. Creates nothing
    /// without a limit.
    pub fn create(&self, name: &str, limits: Limits) -> io::Result<Cgroup> {
        self.child(name).remove()?;

        let mut dirs = Vec::new();
        for (controller, value) in controller_limits(limits) {
            let parent = self.controller_dir(controller)?;
            if is_unified() {
                enable_controller(parent, controller)?;
            }
            let dir = parent.join(name);
            fs::create_dir_all(&dir).map_err(|e| path_error("create", &dir, &e))?;
            write_limit(&dir, controller, value)?;
            dirs.push((controller, dir));
        }
        Ok(Cgroup { dirs })
    }

    /// Whether the kernel has killed one of its processes for lack of memory.
    pub fn ran_out_of_memory(&self) -> bool {
        let file = if is_unified() {
            "memory.events"
        } else {
            "memory.oom_control"
        };
        let text = self
            .controller_dir("memory")
            .and_then(|dir| fs::read_to_string(dir.join(file)));
        let killed = |line: &str| line.strip_prefix("oom_kill ").is_some_and(|count| count != "0");
        text.is_ok_and(|text| text.lines().any(killed))
    }

    /// Kills its processes and removes it.
    pub fn remove(&self) -> io::Result<()> {
        self.existing_dirs().into_iter().try_for_each(|dir| {
            // The process may have ended.
            evict_processes(dir, |pid| _ = kill(pid, Signal::SIGKILL));
            fs::remove_dir(dir).map_err(|e| path_error("remove", dir, &e))
        })
    }

    /// The files that a process writes to in order to join.
    pub(crate) fn process_lists(&self) -> io::Result<Vec<File>> {
        let dirs: BTreeSet<_> = self.dirs.iter().map(|(_, dir)| dir).collect();
        let open = |dir: &PathBuf| {
            let list = File::options().write(true).open(dir.join(PROCESSES));
            list.map_err(|e| path_error("join", dir, &e))
        };
        dirs.into_iter().map(open).collect()
    }

    fn existing_dirs(&self) -> BTreeSet<&Path> {
        let dirs = self.dirs.iter().map(|(_, dir)| dir.as_path());
        dirs.filter(|dir| dir.exists()).collect()
    }

    /// Returns the directory for `controller`. Fails if the controller is not available there.
    fn controller_dir(&self, controller: &str) -> io::Result<&Path> {
        let found = self.dirs.iter().find(|(name, _)| *name == controller);
        let dir = found.map_or(Path::new(ROOT), |(_, dir)| dir);
        let usable = match fs::read_to_string(dir.join("cgroup.controllers")) {
            Ok(names) => names.split_whitespace().any(|name| name == controller),
            // Version 1 has no such file. There, every cgroup has its hierarchy's controller.
            Err(_) => dir.join(PROCESSES).exists(),
        };
        if usable && found.is_some() {
            return Ok(dir);
        }
        Err(io::Error::other(format!(
            "{} is no cgroup with the {controller} controller; try: systemctl status netd-tasks",
            dir.display()
        )))
    }
}

/// Finds a process's cgroup in the text of `/proc/PID/cgroup`, whose lines are `ID:CONTROLLERS:PATH`.
fn path_in_hierarchy<'a>(memberships: &'a str, hierarchy: &str) -> Option<&'a str> {
    let mut lines = memberships
        .lines()
        .filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, path) = lines.find(|(names, _)| names.split(',').any(|name| name == hierarchy))?;
    Some(path)
}

/// Finds the directory of the cgroup `path` in the hierarchy that is mounted at `mount`.
fn locate_below(mount: &Path, path: &str) -> Option<PathBuf> {
    // `..` appears for a cgroup outside the reader's cgroup namespace. A process in `LEAF` was started in the
    // parent, and moved by `enable_controller`.
    let parts: Vec<&str> = path
        .split('/')
        .filter(|part| !["", "..", LEAF].contains(part))
        .collect();

    // In a container the mount shows only a subtree, so take the longest tail of the path that exists.
    let mut tails = (0..=parts.len()).map(|from| mount.join(parts[from..].join("/")));
    tails.find(|dir| dir.is_dir())
}

/// Returns each controller that `limits` needs, with its value. A limit of 0 means none.
fn controller_limits(limits: Limits) -> impl Iterator<Item = (&'static str, u64)> {
    let quota = limits.cpu_milli.saturating_mul(PERIOD_US / 1000);
    let values = CONTROLLERS.into_iter().zip([quota, limits.memory, limits.pids]);
    values.filter(|(_, value)| *value > 0)
}

fn write_limit(dir: &Path, controller: &str, value: u64) -> io::Result<()> {
    // As with Docker, a task may use as much swap as memory. Version 1 limits the sum of both.
    let (file, swap) = match (controller, is_unified()) {
        ("cpu", true) => ("cpu.max", None),
        ("cpu", false) => ("cpu.cfs_quota_us", None),
        ("memory", true) => ("memory.max", Some(("memory.swap.max", value))),
        ("memory", false) => (
            "memory.limit_in_bytes",
            Some(("memory.memsw.limit_in_bytes", value.saturating_mul(2))),
        ),
        _ => ("pids.max", None),
    };

    write(&dir.join(file), &value.to_string())?;
    // A kernel that does not account for swap lacks the file.
    match swap.filter(|(file, _)| dir.join(file).exists()) {
        Some((file, value)) => write(&dir.join(file), &value.to_string()),
        None => Ok(()),
    }
}

/// Makes `controller` available to the children of `parent` (version 2).
fn enable_controller(parent: &Path, controller: &str) -> io::Result<()> {
    // Only the machine's root cgroup has no type. It may keep its processes.
    if parent.join("cgroup.type").exists() {
        let leaf = parent.join(LEAF);
        fs::create_dir_all(&leaf).map_err(|e| path_error("create", &leaf, &e))?;
        // If a process stays, a later step fails.
        evict_processes(parent, |pid| drop(write(&leaf.join(PROCESSES), &pid.to_string())));
    }
    write(&parent.join("cgroup.subtree_control"), &format!("+{controller}"))
}

/// Calls `evict` for the cgroup's processes until none is left, or the tries are used up.
fn evict_processes(dir: &Path, evict: impl Fn(Pid)) {
    for _ in 0..EVICTION_ATTEMPTS {
        let text = fs::read_to_string(dir.join(PROCESSES)).unwrap_or_default();
        if text.is_empty() {
            return;
        }
        // Processes of other PID namespaces appear as 0.
        let pids = text.lines().flat_map(str::parse::<i32>).filter(|pid| *pid > 0);
        pids.map(Pid::from_raw).for_each(&evict);
        std::thread::sleep(EVICTION_PAUSE);
    }
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    let written = File::options()
        .write(true)
        .open(path)
        .and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|e| path_error(&format!("write {text} to"), path, &e))
}

fn path_error(action: &str, path: &Path, e: &io::Error) -> io::Error {
    io::Error::new(e.kind(), format!("cannot {action} {}: {e}", path.display()))
}
