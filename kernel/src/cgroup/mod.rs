//! Limits CPU, memory and processes with cgroups: version 2, or version 1 on hosts that mount the controllers there.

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
const PROCESSES: &str = "cgroup.procs";
/// Takes a parent's own processes. In version 2, a cgroup that passes controllers on must have none.
const LEAF: &str = "netd-main";
/// The kernel's default period of the CPU quota.
const PERIOD_US: u64 = 100_000;
/// Tries to empty a cgroup whose processes fork or are still exiting, and the pause between two.
const TRIES: usize = 50;
const PAUSE: Duration = Duration::from_millis(10);

/// A cgroup's folder for each controller. It need not exist. The default is no cgroup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cgroup {
    folders: Vec<(&'static str, PathBuf)>,
}

fn is_unified() -> bool {
    Path::new(ROOT).join(PROCESSES).exists()
}

impl Cgroup {
    /// The cgroup at a path such as `/system.slice/netd-tasks.service`.
    pub fn at(path: &str) -> Cgroup {
        Cgroup::find(|_, mount| Some(mount.join(path.trim_start_matches('/'))))
    }

    /// The cgroup that a process was started in.
    pub fn of_process(pid: u32) -> Cgroup {
        let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        Cgroup::find(|hierarchy, mount| {
            let mut lines = text.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
            let (_, path) = lines.find(|(names, _)| names.split(',').any(|name| name == hierarchy))?;
            let parts: Vec<&str> = path
                .split('/')
                .filter(|part| !["", "..", LEAF].contains(part))
                .collect();
            // In a container the mount shows only a subtree.
            let mut tails = (0..=parts.len()).map(|from| mount.join(parts[from..].join("/")));
            tails.find(|folder| folder.is_dir())
        })
    }

    fn find(folder: impl Fn(&str, &Path) -> Option<PathBuf>) -> Cgroup {
        let folders = CONTROLLERS.into_iter().filter_map(|controller| {
            let hierarchy = if is_unified() { "" } else { controller };
            Some((controller, folder(hierarchy, &Path::new(ROOT).join(hierarchy))?))
        });
        Cgroup {
            folders: folders.collect(),
        }
    }

    pub fn child(&self, name: &str) -> Cgroup {
        let folders = self
            .folders
            .iter()
            .map(|(controller, folder)| (*controller, folder.join(name)));
        Cgroup {
            folders: folders.collect(),
        }
    }

    pub fn children(&self) -> BTreeSet<String> {
        let entries = self.existing().into_iter().flat_map(fs::read_dir).flatten().flatten();
        let folders = entries.filter(|entry| entry.path().is_dir());
        folders
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    }

    /// Fails if a child could not have these limits.
    pub fn supports(&self, limits: Limits) -> io::Result<()> {
        wanted(limits).try_for_each(|(controller, _)| self.folder(controller).map(drop))
    }

    /// Replaces the child `name` by a new one with these limits. Creates nothing without a limit.
    pub fn create(&self, name: &str, limits: Limits) -> io::Result<Cgroup> {
        self.child(name).remove()?;
        let mut folders = Vec::new();
        for (controller, value) in wanted(limits) {
            let parent = self.folder(controller)?;
            if is_unified() {
                enable(parent, controller)?;
            }
            let folder = parent.join(name);
            fs::create_dir_all(&folder).map_err(|e| failed("create", &folder, &e))?;
            limit(&folder, controller, value)?;
            folders.push((controller, folder));
        }
        Ok(Cgroup { folders })
    }

    /// Whether the kernel has killed one of its processes for lack of memory.
    pub fn ran_out_of_memory(&self) -> bool {
        let file = if is_unified() {
            "memory.events"
        } else {
            "memory.oom_control"
        };
        let text = self
            .folder("memory")
            .and_then(|folder| fs::read_to_string(folder.join(file)));
        let killed = |line: &str| line.strip_prefix("oom_kill ").is_some_and(|count| count != "0");
        text.is_ok_and(|text| text.lines().any(killed))
    }

    /// Kills its processes and removes it.
    pub fn remove(&self) -> io::Result<()> {
        self.existing().into_iter().try_for_each(|folder| {
            // The process may have ended.
            empty(folder, |pid| _ = kill(pid, Signal::SIGKILL));
            fs::remove_dir(folder).map_err(|e| failed("remove", folder, &e))
        })
    }

    /// The files that a process writes to in order to join.
    pub(crate) fn process_lists(&self) -> io::Result<Vec<File>> {
        let folders: BTreeSet<_> = self.folders.iter().map(|(_, folder)| folder).collect();
        let open = |folder: &PathBuf| {
            let list = File::options().write(true).open(folder.join(PROCESSES));
            list.map_err(|e| failed("join", folder, &e))
        };
        folders.into_iter().map(open).collect()
    }

    fn existing(&self) -> BTreeSet<&Path> {
        let folders = self.folders.iter().map(|(_, folder)| folder.as_path());
        folders.filter(|folder| folder.exists()).collect()
    }

    fn folder(&self, controller: &str) -> io::Result<&Path> {
        let found = self.folders.iter().find(|(name, _)| *name == controller);
        let folder = found.map_or(Path::new(ROOT), |(_, folder)| folder);
        let usable = match fs::read_to_string(folder.join("cgroup.controllers")) {
            Ok(names) => names.split_whitespace().any(|name| name == controller),
            Err(_) => folder.join(PROCESSES).exists(),
        };
        match usable && found.is_some() {
            true => Ok(folder),
            false => Err(io::Error::other(format!(
                "{} is no cgroup with the {controller} controller; try: systemctl status netd-tasks",
                folder.display()
            ))),
        }
    }
}

fn wanted(limits: Limits) -> impl Iterator<Item = (&'static str, u64)> {
    let quota = limits.cpu_milli.saturating_mul(PERIOD_US / 1000);
    let values = CONTROLLERS.into_iter().zip([quota, limits.memory, limits.pids]);
    values.filter(|(_, value)| *value > 0)
}

fn limit(folder: &Path, controller: &str, value: u64) -> io::Result<()> {
    // As with Docker, as much again may be in swap.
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
    write(&folder.join(file), &value.to_string())?;
    match swap.filter(|(file, _)| folder.join(file).exists()) {
        Some((file, value)) => write(&folder.join(file), &value.to_string()),
        None => Ok(()),
    }
}

fn enable(parent: &Path, controller: &str) -> io::Result<()> {
    // Only the machine's root cgroup has no type. It may keep its processes.
    if parent.join("cgroup.type").exists() {
        let leaf = parent.join(LEAF);
        fs::create_dir_all(&leaf).map_err(|e| failed("create", &leaf, &e))?;
        // If a process stays, a later step fails.
        empty(parent, |pid| drop(write(&leaf.join(PROCESSES), &pid.to_string())));
    }
    write(&parent.join("cgroup.subtree_control"), &format!("+{controller}"))
}

/// Calls `evict` for the cgroup's processes until none is left, or the tries are used up.
fn empty(folder: &Path, evict: impl Fn(Pid)) {
    for _ in 0..TRIES {
        let text = fs::read_to_string(folder.join(PROCESSES)).unwrap_or_default();
        if text.is_empty() {
            return;
        }
        // Processes of other PID namespaces appear as 0.
        let pids = text.lines().flat_map(str::parse::<i32>).filter(|pid| *pid > 0);
        pids.map(Pid::from_raw).for_each(&evict);
        std::thread::sleep(PAUSE);
    }
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    let written = File::options()
        .write(true)
        .open(path)
        .and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|e| failed(&format!("write {text} to"), path, &e))
}

fn failed(doing: &str, path: &Path, e: &io::Error) -> io::Error {
    io::Error::new(e.kind(), format!("cannot {doing} {}: {e}", path.display()))
}
