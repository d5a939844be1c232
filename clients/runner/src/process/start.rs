//! Starts *process tasks*, those without an image, and releases their cgroups and volumes afterwards.
//!
//! This module translates a service's settings into an [`Isolation`], which the `kernel` package applies.
//! [`command_in_task`] prepares further commands in a running task, for health checks and exec.

use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;
use kernel::{
    cgroup::Cgroup,
    isolation::{Credentials, Isolation, Mount, MountSource, Mounts},
    netns::{Netns, Process, Spawn},
};
use model::{
    EndpointId,
    api::{Assignment, TaskCheck},
    spec::{
        self, Limits, MountKind, RunSpec,
        linux::{self, Namespace},
    },
};

use super::{init, privileges, volumes::Volumes};
use crate::{
    files::Files,
    task::{ProcessEnd, TaskOrder},
};

/// Where commands are looked for when the service's environment has no PATH.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[derive(Debug, clap::Args)]
pub(crate) struct ProcessFlags {
    /// Directory for the volumes of process tasks.
    #[arg(
        long,
        env = "NETD_RUN_VOLUME_DIR",
        default_value = "/var/lib/netd-run/volumes",
        value_name = "DIR"
    )]
    volume_dir: PathBuf,
    /// Delegated cgroup for process tasks with limits, e.g. /system.slice/netd-tasks.service; default: netd-run's own.
    #[arg(long, env = "NETD_RUN_CGROUP", value_name = "PATH")]
    cgroup: Option<String>,
}

/// The back end for tasks without an image.
#[derive(Debug, Clone)]
pub(crate) struct Processes {
    volumes: Volumes,
    parent_cgroup: Option<String>,
    /// The start of this runner's cgroup names. Several runners may share a parent.
    cgroup_prefix: String,
    /// Holds the secrets of all tasks.
    secrets: PathBuf,
}

impl Processes {
    pub(crate) fn new(flags: ProcessFlags, state_dir: &Path, secrets: PathBuf) -> anyhow::Result<Processes> {
        // Create it now, so that it can be hidden even from tasks that start before the first secret.
        std::fs::create_dir_all(&secrets).with_context(|| format!("cannot create {}", secrets.display()))?;
        let state = state_dir.metadata()?;
        Ok(Processes {
            volumes: Volumes(flags.volume_dir),
            parent_cgroup: flags.cgroup,
            cgroup_prefix: format!("netd-{:x}-{:x}-", state.dev(), state.ino()),
            secrets,
        })
    }

    /// Fails if this host lacks a user, a group, a capability or a controller.
    pub(crate) fn check(&self, task: &TaskCheck) -> anyhow::Result<()> {
        privileges::resolve(&task.run)?;
        Ok(self.parent().supports(task.limits)?)
    }

    /// Starts a task's command in a namespace.
    pub(crate) fn start(&self, order: &TaskOrder, netns: &Path, files: &Files, log: &Path) -> anyhow::Result<Process> {
        let task = &order.task;
        let mut words = init::command(task).map(OsString::from);
        let spawn = Spawn {
            program: &words.next().unwrap_or_default(),
            args: &words.collect::<Vec<_>>(),
            env: &environment(order),
            isolation: &self.prepare_isolation(task)?,
            stdout: log,
            stderr: log,
            resolv_conf: Some(&files.resolv_conf),
            hosts: files.hosts.as_deref(),
            hostname: task.hostname.as_deref().map(OsStr::new),
        };
        Ok(spawn.start(&Netns::open(netns)?)?)
    }

    /// Adds "out of memory" to the description of a failure, if the task's cgroup shows that.
    pub(crate) fn note_out_of_memory(&self, id: &EndpointId, mut end: ProcessEnd) -> ProcessEnd {
        if !end.succeeded() && self.cgroup(id.as_str()).ran_out_of_memory() {
            end.description = format!("out of memory: {}", end.description);
        }
        end
    }

    /// Holds a folder for each named volume.
    pub(crate) fn volume_folder(&self) -> PathBuf {
        self.volumes.0.clone()
    }

    /// Makes the anonymous volume of a task's mount number `index` a named one. Returns whether that exists now.
    pub(crate) fn name_volume(&self, task: &EndpointId, index: usize, name: &str) -> anyhow::Result<bool> {
        self.volumes.give_name(task, index, name)
    }

    /// Removes the cgroup and the anonymous volumes of a task that has ended.
    pub(crate) fn release(&self, id: &str) {
        if let Err(e) = self.cgroup(id).remove().and(self.volumes.remove(id)) {
            tracing::warn!("{id}: not cleaned up; the next netd-run tries again: {e}");
        }
    }

    /// Releases what a crash or a reboot left of other tasks than `known`.
    pub(crate) fn sweep<'a>(&self, known: impl Iterator<Item = &'a EndpointId>) {
        let cgroups = self.parent().children();
        let own = cgroups.iter().filter_map(|name| name.strip_prefix(&self.cgroup_prefix));
        let mut orphans: BTreeSet<String> = own.map(str::to_owned).chain(self.volumes.owners()).collect();
        for id in known {
            orphans.remove(id.as_str());
        }
        orphans.iter().for_each(|id| self.release(id));
    }

    fn parent(&self) -> Cgroup {
        let own = || Cgroup::of_process(std::process::id());
        self.parent_cgroup.as_deref().map_or_else(own, Cgroup::at)
    }

    fn cgroup(&self, id: &str) -> Cgroup {
        self.parent().child(&format!("{}{id}", self.cgroup_prefix))
    }

    /// Creates the task's volumes and cgroup, and describes its sandbox.
    fn prepare_isolation(&self, task: &Assignment) -> anyhow::Result<Isolation> {
        let run = &*task.run;
        let privileges = privileges::resolve(run)?;

        // Each start gets empty anonymous volumes, as a new container does.
        self.volumes.remove(task.id.as_str())?;
        let mut list = Vec::new();
        for (index, mount) in crate::unnamed_volumes::named_mounts(task, []).iter().enumerate() {
            list.push(self.prepare_mount(&task.id, index, mount, privileges.credentials.as_ref())?);
        }

        // As with Docker, any user may listen on any port of the task's own namespace.
        let mut all_sysctls = Vec::new();
        if run.user.is_some() || !run.cap_drop.is_empty() {
            all_sysctls.push(("net/ipv4/ip_unprivileged_port_start".into(), "0".into()));
        }
        for kind in [Namespace::Network, Namespace::Ipc, Namespace::Uts] {
            all_sysctls.extend(sysctls(run, kind));
        }

        Ok(Isolation {
            mounts: Mounts {
                list,
                read_only: run.read_only,
                hidden: Some(self.secrets.clone()),
            },
            own_ipc: !sysctls(run, Namespace::Ipc).is_empty(),
            sysctls: all_sysctls,
            cgroup: self
                .parent()
                .create(&format!("{}{}", self.cgroup_prefix, task.id), task.limits)?,
            privileges,
            workdir: run.workdir.as_ref().map(PathBuf::from),
        })
    }

    fn prepare_mount(
        &self,
        id: &EndpointId,
        index: usize,
        mount: &spec::Mount,
        owner: Option<&Credentials>,
    ) -> anyhow::Result<Mount> {
        let source = match mount.kind {
            MountKind::Bind => MountSource::Bind {
                path: PathBuf::from(&mount.source),
                slave: mount.propagation.as_ref().is_some_and(|mode| mode.ends_with("slave")),
            },
            MountKind::Volume => MountSource::Volume(self.volumes.ensure(&mount.source, id, index, owner)?),
            MountKind::Tmpfs => MountSource::Tmpfs {
                size: mount.size,
                mode: mount.mode.unwrap_or(0o1777),
            },
        };
        Ok(Mount {
            source,
            target: PathBuf::from(&mount.target),
            read_only: mount.read_only,
        })
    }
}

/// A command with the task's namespaces, cgroup, privileges, working directory and environment, in a new session.
pub(crate) fn command_in_task(order: &TaskOrder, leader: &Process, words: &[String]) -> anyhow::Result<Command> {
    let (program, args) = words.split_first().context("the command is empty")?;
    let isolation = Isolation {
        cgroup: match order.task.limits == Limits::default() {
            true => Cgroup::default(),
            false => Cgroup::of_process(leader.pid()),
        },
        privileges: privileges::resolve(&order.task.run)?,
        workdir: order.task.run.workdir.as_ref().map(PathBuf::from),
        ..Isolation::default()
    };

    let mut command = leader.command_beside(program.as_ref(), &isolation)?;
    command.args(args).envs(environment(order));
    Ok(command)
}

/// A task's environment, as its command and its health checks have it.
fn environment(order: &TaskOrder) -> Vec<(OsString, OsString)> {
    let task = &order.task;
    let mut env = order.environment();
    env.entry("PATH".into()).or_insert_with(|| DEFAULT_PATH.into());
    if let Some(home) = privileges::home(&task.run) {
        env.entry("HOME".into()).or_insert_with(|| home.display().to_string());
    }
    if task.run.tty {
        env.entry("TERM".into()).or_insert_with(|| "xterm".into());
    }
    env.into_iter().map(|(k, v)| (k.into(), v.into())).collect()
}

/// A task's sysctls of one kind of namespace, with slashes in the keys.
fn sysctls(run: &RunSpec, kind: Namespace) -> Vec<(String, String)> {
    let of_kind = run
        .sysctls
        .iter()
        .filter(|(key, _)| linux::sysctl_namespace(key) == Some(kind));
    of_kind
        .map(|(key, value)| (key.replace('.', "/"), value.clone()))
        .collect()
}
