//! Decides the steps that make each host a node, from the observed state and without any I/O.
//!
//! A host that cannot be added is [`Blocked`].

mod ports;
mod source;
mod step;
#[cfg(test)]
mod tests;

use std::fmt;

use model::{ApiError, Code, NodeId, hint, intent::Role};
use serde::Serialize;

pub(crate) use self::source::OwnFiles;
pub use self::step::{NewCluster, Step};
use crate::provision::{
    cluster::{Cluster, Encryption, Node},
    host::{Docker, Host, Status},
    options::Options,
    package::Format,
    release::Release,
};

/// netd needs the features of Linux 5.15, but RHEL 9 has them in a kernel that is numbered 5.14.
const OLDEST_KERNEL: Release = Release(5, 14, 0);

/// Why a host cannot be added, and what the user can do about it.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{}", hint::inline(reason, remedy))]
pub(crate) struct Blocked {
    reason: String,
    remedy: String,
}

impl Blocked {
    pub(crate) fn new(reason: impl Into<String>, remedy: impl Into<String>) -> Self {
        Blocked {
            reason: reason.into(),
            remedy: remedy.into(),
        }
    }
}

/// The plans of all hosts. Its `Display` is what the user sees before anything changes.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct Plan {
    pub hosts: Vec<HostPlan>,
    pub notes: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct HostPlan {
    pub host: String,
    /// Its id, if it is a member already.
    pub node: Option<NodeId>,
    pub steps: Vec<Step>,
    pub notes: Vec<String>,
    /// The reason why it cannot be added, with a hint.
    pub blocked: Option<String>,
}

impl HostPlan {
    /// Withdraws the steps, because the host cannot be added for `reason`.
    pub(crate) fn block(&mut self, reason: String) {
        self.steps.clear();
        self.notes.clear();
        self.blocked = Some(reason);
    }

    /// Adds the step that sets up Docker, if the host has netd, and a Docker without netd's runtime.
    pub(crate) fn add_missing_docker_setup(&mut self, host: &Host) {
        if let Some(netd) = host.netd.as_ref().filter(|_| host.lacks_docker_setup()) {
            self.add_docker_setup(host, &netd.bin);
        }
    }

    /// Adds the step that sets up Docker. It turns live-restore on, unless a note says why not.
    fn add_docker_setup(&mut self, host: &Host, bin: &str) {
        let obstacle = if host.is_in_swarm {
            Some("because swarm mode forbids it")
        } else if host.refuses_live_restore {
            Some("as /etc/docker/daemon.json says")
        } else {
            None
        };
        self.notes
            .extend(obstacle.map(|reason| format!("Docker's live-restore stays off, {reason}")));
        self.steps.push(Step::SetUpDocker {
            bin: bin.to_owned(),
            live_restore: obstacle.is_none(),
        });
    }
}

/// Returns an error that names the blocked hosts, if there are any. `action` is a verb, such as `add`.
pub(crate) fn refusal(hosts: &[HostPlan], action: &str) -> Option<ApiError> {
    let blocked = hosts.iter().filter(|host| host.blocked.is_some());
    let names = Vec::from_iter(blocked.map(|host| host.host.as_str())).join(", ");
    if names.is_empty() {
        return None;
    }

    let message = format!("cannot {action} {names}, so no host was changed");
    let hint = "follow the hints in the plan, or name only the other hosts";
    Some(ApiError::new(Code::Conflict, message, hint))
}

/// A host as the user named it, with its state or the reason why that is unknown.
pub(crate) type Observed = (String, Result<Host, Blocked>);

pub(crate) struct Planner<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) options: &'a Options,
    pub(crate) own_files: &'a OwnFiles,
    /// The names of hosts that become managers by a later step, and so need a manager's port.
    pub(crate) future_managers: &'a [String],
}

impl Planner<'_> {
    /// Plans each host, and keeps their order.
    pub(crate) fn plan(&self, hosts: &[Observed]) -> Plan {
        let mut plan = Plan::default();
        for (index, (name, host)) in hosts.iter().enumerate() {
            let host = host.as_ref().map_err(Blocked::clone);
            let planned = host.and_then(|host| match self.find_member(host)? {
                Some(node) => Ok(self.plan_member(host, node)),
                None => self.plan_new_node(host, &hosts[..index]),
            });
            let mut planned = planned.unwrap_or_else(|reason| HostPlan {
                blocked: Some(reason.to_string()),
                ..HostPlan::default()
            });
            planned.host.clone_from(name);
            plan.hosts.push(planned);
        }

        for package in &self.options.packages {
            let mut steps = plan.hosts.iter().flat_map(|host| &host.steps);
            if !steps.any(|step| matches!(step, Step::Install { package: Some(used), .. } if used == package)) {
                plan.notes.push(format!("no host gets {}", package.path.display()));
            }
        }
        plan
    }

    /// Returns the host's node in this cluster, or `None` if it is in no cluster. Any other state blocks the host.
    fn find_member(&self, host: &Host) -> Result<Option<&Node>, Blocked> {
        // Starting such a netd would bring back the tasks of an unknown cluster.
        if host.has_identity && host.status.is_none() {
            return Err(Blocked::new(
                "/var/lib/netd belongs to a cluster, and netd does not answer",
                "start or unlock netd there, or delete that folder to give the membership up",
            ));
        }
        let Some(Status { me: Some(id), cluster }) = &host.status else {
            return Ok(None);
        };

        if *cluster != self.cluster.id {
            return Err(Blocked::new(
                format!("it is in another cluster, {cluster}"),
                "if that cluster no longer needs it, run `netctl cluster leave` there",
            ));
        }

        let node = self.cluster.nodes.iter().find(|node| node.id == *id);
        node.map(Some).ok_or_else(|| {
            Blocked::new(
                format!("it was removed as node {id}"),
                "run `netctl cluster leave --force` there",
            )
        })
    }

    fn plan_member(&self, host: &Host, node: &Node) -> HostPlan {
        let mut plan = HostPlan {
            node: Some(node.id),
            ..HostPlan::default()
        };
        if !self.options.no_docker {
            plan.add_missing_docker_setup(host);
        }
        if self.options.manager && node.role != Role::Manager {
            plan.steps.push(Step::Promote(node.id));
        }

        plan.notes.extend(self.other_release_note(host));
        let flags = self.options.join_flags().join(" ");
        if !flags.is_empty() {
            plan.notes
                .push(format!("it is a member already, so {flags} changes nothing"));
        }
        plan
    }

    /// Plans a host that is in no cluster. `earlier` are the hosts before it on the command line.
    fn plan_new_node(&self, host: &Host, earlier: &[Observed]) -> Result<HostPlan, Blocked> {
        let Planner { cluster, options, .. } = *self;
        check_system(host)?;
        self.check_name(&host.name, earlier)?;
        self.check_encryption(host)?;
        let is_manager = options.manager || self.future_managers.contains(&host.name);
        // An installed netd may have other ports in its settings, and checks them when it joins.
        if host.netd.is_none() {
            ports::check_free(host, cluster, options, is_manager)?;
        }

        let mut plan = HostPlan::default();
        let bin = self.provide_netd(host, &mut plan)?;
        match host.docker {
            _ if options.no_docker => {}
            Docker::Absent if cluster.has_docker => {
                return Err(Blocked::new(
                    "Docker does not run there, so it could start no container",
                    "install and start Docker there, or use --no-docker",
                ));
            }
            Docker::Absent => plan
                .notes
                .push("Docker does not run there, so its tasks must be processes".into()),
            // A host on which an earlier setup has failed also looks like `SetUp`. The step tests the runtime, so it
            // runs in both cases.
            Docker::Plain | Docker::SetUp => plan.add_docker_setup(host, &bin),
        }

        plan.steps.push(Step::Join {
            bin,
            manager: options.manager,
            flags: [options.join_flags(), ports::inherited_flags(cluster, options)].concat(),
        });

        if host.is_in_swarm {
            plan.notes.push("it stays in its swarm too".into());
        }
        plan.notes
            .extend(ports::firewall_note(host, cluster, options, is_manager));
        Ok(plan)
    }

    /// Adds the steps that get netd running on the host, and returns the directory of its programs.
    ///
    /// An installed netd stays if it is at least as new as the manager's. One of an unknown release is replaced.
    fn provide_netd(&self, host: &Host, plan: &mut HostPlan) -> Result<String, Blocked> {
        let release = self.cluster.release;
        if let Some(netd) = host.netd.as_ref().filter(|netd| netd.release >= Some(release)) {
            if netd.has_idle_units {
                plan.steps.push(Step::Start);
            } else if host.status.is_none() {
                return Err(Blocked::new(
                    format!("netd in {} does not answer", netd.bin),
                    "run `netctl doctor` there",
                ));
            }
            plan.notes.extend(self.other_release_note(host));
            return Ok(netd.bin.clone());
        }

        let (package, prefix) = source::choose(host, release, &self.options.packages, self.own_files)?;
        let bin = format!("{prefix}/bin");
        let is_tarball = package.as_ref().is_none_or(|package| package.format == Format::Tarball);
        if is_tarball && !host.has_archiver {
            let package_manager = host.package_manager.clone().ok_or_else(source::lacks_tar)?;
            plan.steps.push(Step::InstallArchiver { package_manager });
        }

        let install = Step::Install {
            package,
            prefix,
            package_manager: host.package_manager.clone(),
        };
        plan.steps.extend([install, Step::Start]);
        if let Some(old) = host.netd.as_ref().and_then(|netd| netd.release) {
            plan.notes.push(format!("this replaces its netd {old}"));
        }
        Ok(bin)
    }

    fn other_release_note(&self, host: &Host) -> Option<String> {
        let theirs = host.netd.as_ref()?.release?;
        let ours = self.cluster.release;
        (theirs != ours).then(|| format!("it keeps netd {theirs}, while the manager runs {ours}"))
    }

    /// Refuses a host that cannot protect its tunnel in the way that the cluster does.
    fn check_encryption(&self, host: &Host) -> Result<(), Blocked> {
        let Planner { cluster, options, .. } = *self;
        let is_founder = cluster.nodes.is_empty() && host.name == cluster.manager_name;
        let is_on_vpn = host.names_vpn(options.data_path_addr.as_deref(), options.advertise_addr.as_deref());

        let (reason, remedy) = match cluster.encryption {
            Encryption::On { .. } if !host.has_wireguard => (
                "it has neither WireGuard's module nor wireguard-go, which an encrypted cluster needs",
                "load the module wireguard, run `wireguard-go nw0` as a service",
            ),
            Encryption::Waived if !is_on_vpn && !is_founder => (
                "it names no VPN device, and the cluster relies on a VPN to encrypt",
                "name its VPN's device with --data-path-addr",
            ),
            _ => return Ok(()),
        };
        Err(Blocked::new(
            reason,
            format!("{remedy}, or accept plain traffic with {}", self.opt_out()),
        ))
    }

    /// Returns what the user must type to decline encryption.
    fn opt_out(&self) -> &'static str {
        match self.cluster.encryption {
            _ if self.cluster.nodes.is_empty() => {
                "--no-encryption, or with `encrypt = false` under [cluster] in the first host's /etc/netd/config.toml \
                 and a restart of its netd"
            }
            // During the switch, each tunnel needs a port of its own.
            Encryption::On { port } if port == self.cluster.data_path_port => {
                "`netctl cluster update encryption=off encryption-port=7947`"
            }
            _ => "`netctl cluster update encryption=off`",
        }
    }

    /// Refuses a hostname that is already taken, because commands, constraints and volumes find a node by its name.
    fn check_name(&self, name: &str, earlier: &[Observed]) -> Result<(), Blocked> {
        let rename = "rename the host with hostnamectl";
        if let Some(Node { id, .. }) = self.cluster.nodes.iter().find(|node| node.name == name) {
            return Err(Blocked::new(
                format!("node {id} is named {name} too"),
                format!("{rename}, or run `netctl node rm {id}` if that node is gone"),
            ));
        }
        match earlier
            .iter()
            .find(|(_, host)| host.as_ref().is_ok_and(|host| host.name == name))
        {
            Some((other, _)) => Err(Blocked::new(
                format!("{other} is named {name} too"),
                format!("list each host once, or {rename}"),
            )),
            None => Ok(()),
        }
    }
}

fn check_system(host: &Host) -> Result<(), Blocked> {
    let Host { system, kernel, .. } = host;
    let is_too_old = Release::parse(kernel).is_some_and(|kernel| kernel < OLDEST_KERNEL);
    if system != "Linux" || is_too_old {
        return Err(Blocked::new(
            format!("it runs {system} {kernel}"),
            "use Linux 5.15 or newer",
        ));
    }
    Ok(())
}

impl fmt::Display for HostPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Plan for {}:", self.host)?;
        match &self.blocked {
            Some(reason) => writeln!(f, "  blocked: {reason}")?,
            None if self.steps.is_empty() => writeln!(f, "  nothing to do")?,
            None => self.steps.iter().try_for_each(|step| writeln!(f, "  {step}"))?,
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "  note: {note}"))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.hosts.iter().try_for_each(|host| write!(f, "{host}"))?;
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))
    }
}
