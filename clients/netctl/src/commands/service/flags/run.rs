//! Flags for how a task runs, as a process or a container. They have Docker's names.

use std::net::IpAddr;

use clap::Args;
use model::{
    ServiceSpec,
    spec::{Mount, RunSpec, Ulimit, linux},
};

use super::{
    placement::{parse_cpus, parse_size},
    run_values::{self, HostEntry},
    task::Pair,
};

#[derive(Debug, Args)]
#[command(next_help_heading = "Running a task")]
pub(super) struct RunFlags {
    /// User of the tasks, by name or number; default: the image's, else root.
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Supplementary group, by name or number; may be repeated.
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Working directory; default: the image's, else /.
    #[arg(short, long, value_name = "PATH")]
    workdir: Option<String>,
    /// CPUs that each task may use, e.g. 0.5; 0: no limit.
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    limit_cpu: Option<u64>,
    /// Memory that each task may use, e.g. 512M; 0: no limit.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    limit_memory: Option<u64>,
    /// Processes and threads that each task may have; 0: no limit.
    #[arg(long, value_name = "N")]
    limit_pids: Option<u64>,
    /// Bind mount, volume or tmpfs, e.g. type=bind,source=/srv,target=/data,readonly; may be repeated.
    ///
    /// Some options are only for containers. volume-subpath=PATH mounts one directory of a volume, and needs Docker
    /// Engine 26. bind-nonrecursive leaves out the mounts below a bind's source. tmpfs-exec lets programs run from a
    /// tmpfs. bind-propagation=shared and rshared, volume-nocopy, volume-driver, volume-opt and volume-label need an
    /// image too.
    #[arg(long, value_name = "MOUNT", value_parser = run_values::parse_mount)]
    mount: Vec<Mount>,
    /// Forbid writes outside of the mounts, /dev and /proc.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_only: Option<bool>,
    /// Capability to add, e.g. NET_ADMIN, or ALL; may be repeated; RESET clears the list.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    cap_add: Vec<String>,
    /// Capability to remove, or ALL; may be repeated; RESET clears the list.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    cap_drop: Vec<String>,
    /// Keep setuid programs from gaining privileges.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    no_new_privileges: Option<bool>,
    /// Resource limit, e.g. nofile=1024:4096; -1: no limit; may be repeated.
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = run_values::parse_ulimit)]
    ulimit: Vec<(String, Ulimit)>,
    /// Kernel parameter of the task's namespaces, e.g. net.core.somaxconn=1024; may be repeated.
    ///
    /// The keys net.*, fs.mqueue.*, kernel.msg*, kernel.sem, kernel.shm* and kernel.domainname are allowed.
    #[arg(long, value_name = "KEY=VALUE")]
    sysctl: Vec<Pair>,
    /// Signal that asks a task to stop; default: the image's, else SIGTERM.
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Run the command below an init process that forwards signals and reaps orphans.
    ///
    /// If the signal N kills the command, the task's exit status is 128 + N.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    init: Option<bool>,
    /// Give each task a terminal, whose output goes to the task's log.
    #[arg(short, long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tty: Option<bool>,
    /// Entry for the tasks' /etc/hosts; the address host-gateway stands for their host; may be repeated.
    ///
    /// In a container, host-gateway is Docker's host-gateway-ip or the address of its bridge. For a process it is the
    /// node's address.
    #[arg(long = "host", value_name = "NAME:ADDRESS", value_parser = run_values::parse_host)]
    hosts: Vec<HostEntry>,
    /// DNS server for names outside the cluster; may be repeated; default: the host's.
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<IpAddr>,
    /// DNS search domain, or . for none; may be repeated; default: the host's.
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Option for the tasks' /etc/resolv.conf, e.g. ndots:2; may be repeated.
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,
}

impl RunFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        let limits = &mut spec.limits;
        limits.cpu_milli = self.limit_cpu.unwrap_or(limits.cpu_milli);
        limits.memory = self.limit_memory.unwrap_or(limits.memory);
        limits.pids = self.limit_pids.unwrap_or(limits.pids);
        add_hosts(spec, &self.hosts);

        let run = spec.run_mut();
        self.set_values(run);
        self.extend_lists(run);
        self.change_capabilities(run);

        // `run_mut` has created the section if it was absent. Do not store an empty one.
        spec.run.take_if(|run| **run == RunSpec::default());
    }

    /// Sets the single values. An empty string restores the default.
    fn set_values(&self, run: &mut RunSpec) {
        for (given, stored) in [
            (&self.user, &mut run.user),
            (&self.workdir, &mut run.workdir),
            (&self.stop_signal, &mut run.stop_signal),
        ] {
            if given.is_some() {
                *stored = given.clone().filter(|text| !text.is_empty());
            }
        }

        run.read_only = self.read_only.unwrap_or(run.read_only);
        run.no_new_privileges = self.no_new_privileges.unwrap_or(run.no_new_privileges);
        run.init = self.init.unwrap_or(run.init);
        run.tty = self.tty.unwrap_or(run.tty);
    }

    fn extend_lists(&self, run: &mut RunSpec) {
        add_missing(&mut run.groups, &self.group);
        add_missing(&mut run.dns, &self.dns);
        add_missing(&mut run.dns_search, &self.dns_search);
        add_missing(&mut run.dns_options, &self.dns_option);
        add_mounts(run, &self.mount);
        run.ulimits.extend(self.ulimit.iter().cloned());
        run.sysctls.extend(self.sysctl.iter().cloned().map(|Pair(k, v)| (k, v)));
    }

    /// Applies `--cap-drop` and `--cap-add`. Each takes a capability out of the other's list, and adding wins.
    fn change_capabilities(&self, run: &mut RunSpec) {
        let change = |given: &[String], list: &mut Vec<String>, opposite: &mut Vec<String>| {
            for name in given.iter().map(|name| linux::capability_name(name)) {
                opposite.retain(|other| linux::capability_name(other) != name);
                match name.as_str() {
                    "CAP_RESET" => list.clear(),
                    _ => add_missing(list, &[name]),
                }
            }
        };
        change(&self.cap_drop, &mut run.cap_drop, &mut run.cap_add);
        change(&self.cap_add, &mut run.cap_add, &mut run.cap_drop);
    }
}

fn add_missing<T: PartialEq + Clone>(list: &mut Vec<T>, values: &[T]) {
    for value in values {
        if !list.contains(value) {
            list.push(value.clone());
        }
    }
}

/// Replaces older mounts of the same targets. An equal one keeps its place, so that no task restarts.
pub(crate) fn add_mounts(run: &mut RunSpec, mounts: &[Mount]) {
    run.mounts
        .retain(|old| mounts.iter().all(|new| new == old || new.target != old.target));
    add_missing(&mut run.mounts, mounts);
}

/// Adds entries for `/etc/hosts`. Those for `host-gateway` are stored apart, without an address.
pub(crate) fn add_hosts(spec: &mut ServiceSpec, hosts: &[HostEntry]) {
    for (name, address) in hosts {
        match address {
            Some(address) => add_missing(spec.run_mut().hosts.entry(name.clone()).or_default(), &[*address]),
            None => drop(spec.gateway_hosts.insert(name.clone())),
        }
    }
}
