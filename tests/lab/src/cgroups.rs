//! The cgroups of a lab: `netd-lab-<run>/<host>` in each hierarchy of the machine.
//!
//! Cgroups outlive their processes and namespaces, so they are removed with the run's directory.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

/// A line of `/proc/mounts`.
pub(crate) struct Hierarchy {
    pub(crate) path: String,
    pub(crate) filesystem: String,
    pub(crate) options: String,
}

pub(crate) fn hierarchies() -> Vec<Hierarchy> {
    let parse = |line: &str| match line.split(' ').collect::<Vec<_>>()[..] {
        [_, path, filesystem @ ("cgroup" | "cgroup2"), options, ..] if path.starts_with("/sys/fs/cgroup") => {
            Some(Hierarchy {
                path: path.to_owned(),
                filesystem: filesystem.to_owned(),
                options: options.to_owned(),
            })
        }
        _ => None,
    };
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    mounts.lines().filter_map(parse).collect()
}

impl Hierarchy {
    /// Creates a host's cgroup and returns its path within the hierarchy.
    pub(crate) fn create(&self, run: &Path, host: &str) -> anyhow::Result<PathBuf> {
        let root = Path::new(&self.path);
        let (of_run, of_host) = (name(run), name(run).join(host));
        for cgroup in [root.join(&of_run), root.join(&of_host)] {
            fs::create_dir_all(&cgroup).with_context(|| format!("making {}", cgroup.display()))?;
            // Version 1 admits no process to a cpuset until both files are set.
            for file in ["cpuset.cpus", "cpuset.mems"] {
                if let Ok(all) = fs::read(root.join(file)) {
                    fs::write(cgroup.join(file), all).with_context(|| format!("setting {file}"))?;
                }
            }
        }
        let parent = root.join(of_run);
        let controllers = fs::read_to_string(parent.join("cgroup.controllers")).unwrap_or_default();
        for controller in controllers.split_whitespace() {
            fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}"))
                .with_context(|| format!("enabling {controller} in {}", parent.display()))?;
        }
        Ok(of_host)
    }
}

fn name(run: &Path) -> PathBuf {
    format!("netd-lab-{}", run.file_name().unwrap_or_default().display()).into()
}

/// Removes a run's cgroups. Fails while one has a process.
pub(crate) fn remove(run: &Path) -> std::io::Result<()> {
    hierarchies()
        .iter()
        .try_for_each(|hierarchy| remove_tree(&Path::new(&hierarchy.path).join(name(run))))
}

fn remove_tree(cgroup: &Path) -> std::io::Result<()> {
    let Ok(entries) = fs::read_dir(cgroup) else {
        return Ok(());
    };
    for child in entries.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
        remove_tree(&child)?;
    }
    fs::remove_dir(cgroup)
}
