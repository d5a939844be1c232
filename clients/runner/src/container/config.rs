//! Translates a task into the body of `POST /containers/create`.
//!
//! Docker is told that the container has the network `none`, unless it uses the host's. netd-runc, the wrapper around
//! Docker's runtime, then puts it into the namespace that netd has prepared.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
};

use model::{
    api::Assignment,
    spec::{Mount, MountKind, RunSpec, template::MAX_HOSTNAME},
};
use serde_json::{Value, json};

use super::{
    bind_options, engine::OWNER_LABEL, etc_files::EtcFiles, history::HISTORY_LABEL, kept_volumes, own_files,
    partners::Partners, runtime::EngineInfo,
};
use crate::{docker_volume::KEEP_OPTION, task::TaskOrder};

/// Everything that a container is made from. It has no `Debug`, because it holds credentials.
#[derive(Clone)]
pub(crate) struct ContainerStart {
    pub(crate) order: TaskOrder,
    pub(crate) netns: PathBuf,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) resolv_conf: PathBuf,
    pub(crate) partners: Partners,
    pub(crate) log: PathBuf,
    /// The user and the group of each secret and config, as the container counts them.
    pub(crate) owners: BTreeMap<PathBuf, (u32, u32)>,
    /// Docker's `AuthConfig` for the image's registry, as JSON.
    pub(crate) auth: Option<Vec<u8>>,
}

/// Whether a sysctl belongs to one network device. Docker drops those when it does not manage the network.
pub(super) fn is_device_sysctl(key: &str) -> bool {
    key.starts_with("net.") && key.split('.').nth(3).is_some_and(|device| device.starts_with("eth"))
}

impl ContainerStart {
    /// The host name of the container with this id.
    pub(crate) fn hostname(&self, container_id: &str) -> String {
        self.chosen_hostname().unwrap_or_else(|| format!("{container_id:.12}"))
    }

    /// Returns a valid host name for the task. `None` leaves it to Docker, which takes the container's short id.
    fn chosen_hostname(&self) -> Option<String> {
        let task = &self.order.task;
        let name = match &task.hostname {
            Some(name) => name.clone(),
            None if task.swarm_containers => return None,
            // 52 characters leave room for the hyphen and any slot number in a DNS label of 63.
            None => format!("{:.52}-{}", task.service.as_str(), task.slot),
        };
        let name = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c), "-");
        Some(name.chars().take(MAX_HOSTNAME).collect())
    }

    /// The text of its `/etc/hosts`.
    pub(super) fn hosts_text(&self, container_id: &str) -> String {
        let hostname = self.hostname(container_id);
        let own = match hostname.split_once('.') {
            Some((short, _)) => format!("{hostname} {short}"),
            None => hostname,
        };
        let mut text = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".to_owned();
        for (name, addresses) in self.order.task.run.hosts.iter().chain([(&own, &self.addresses)]) {
            text.extend(addresses.iter().map(|address| format!("{address}\t{name}\n")));
        }
        text
    }

    /// Returns the container's environment as `NAME=VALUE` entries.
    fn environment(&self, info: &EngineInfo, folder: &Path) -> Vec<String> {
        let task = &self.order.task;
        let mut env = self.order.environment();
        // netd-runc reads and removes this variable. Its first line is the namespace, and further lines are the
        // runtime's command. A separate variable for the command would be unsafe: where netd-run did not set
        // it, an image could supply it, and choose a program for the host to execute.
        let netns = own_files::netns_link(folder).display().to_string();
        let runtime = info.command_of(task.details.host_access.runtime.as_deref());
        let lines = [vec![netns.as_str()], runtime.unwrap_or_default()].concat();
        env.insert("NETD_NETNS".into(), lines.join("\n"));

        // Docker takes a name without `=` as an order to unset it.
        let unset = task
            .details
            .unset_env
            .iter()
            .filter(|name| !env.contains_key(*name))
            .cloned();
        env.iter()
            .map(|(name, value)| format!("{name}={value}"))
            .chain(unset)
            .collect()
    }

    fn labels(&self, owner: &str) -> BTreeMap<String, String> {
        let task = &self.order.task;
        let mut labels = task.run.container_labels.clone();
        labels.insert(OWNER_LABEL.into(), owner.into());
        labels.insert("netd.service".into(), task.service.to_string());
        labels.insert("netd.task".into(), task.id.to_string());
        // This label keeps an ended container for inspection. The service's own labels must not decide that.
        labels.remove(HISTORY_LABEL);
        if task.swarm_containers {
            labels.insert(HISTORY_LABEL.into(), String::new());
        }
        labels
    }

    /// Builds the request's body. `owner` is the value of [`OWNER_LABEL`], and `folder` holds the container's files.
    pub(super) fn create_body(&self, info: &EngineInfo, owner: &str, folder: &Path) -> Value {
        let task = &self.order.task;
        let run = &task.run;
        // One empty word clears the image's entry point.
        let cleared = vec![String::new()];

        let mut config = json!({
            "Image": run.image,
            "Entrypoint": run.entrypoint.as_ref().map(|words| if words.is_empty() { &cleared } else { words }),
            "Cmd": (!task.command.is_empty()).then_some(&task.command),
            "Env": self.environment(info, folder),
            "Hostname": self.chosen_hostname(),
            "Labels": self.labels(owner),
            "User": run.user,
            "WorkingDir": run.workdir,
            "Tty": run.tty,
            "OpenStdin": run.open_stdin,
            "StopSignal": run.stop_signal,
            "StopTimeout": task.stop_grace_ms.div_ceil(1000),
            // netd-run probes by itself. Docker would wait a whole interval before its first probe.
            "Healthcheck": {"Test": ["NONE"]},
            "HostConfig": self.host_config(info, EtcFiles(folder)),
        });

        if run.host_network {
            self.use_host_network(&mut config);
        }
        super::host_access::add_to_host_config(&task.details.host_access, info, &mut config["HostConfig"]);
        self.partners
            .add_to_host_config(&task.details.joins, &mut config["HostConfig"]);
        super::docker_networks::add_first_network(&mut config, task);
        config
    }

    /// Switches `config` to the host's network. Docker then supplies copies of the host's name and files.
    fn use_host_network(&self, config: &mut Value) {
        let task = &self.order.task;
        let run = &task.run;
        // Only an explicit host name replaces the host's; the default `SERVICE-SLOT` does not.
        config["Hostname"] = json!(task.hostname.as_ref().and(self.chosen_hostname()));
        let hosts = run
            .hosts
            .iter()
            .flat_map(|(name, all)| all.iter().map(move |address| format!("{name}:{address}")));
        let config = &mut config["HostConfig"];
        config["NetworkMode"] = json!("host");
        config["ExtraHosts"] = hosts.collect();
        config["Dns"] = json!(run.dns);
        config["DnsSearch"] = json!(run.dns_search);
        config["DnsOptions"] = json!(run.dns_options);
    }

    fn host_config(&self, info: &EngineInfo, etc: EtcFiles<'_>) -> Value {
        let limits = self.order.task.limits;
        let run = &self.order.task.run;
        let ulimits = run.ulimits.iter();
        let ulimits = ulimits.map(|(name, limit)| json!({"Name": name, "Soft": limit.soft, "Hard": limit.hard}));
        let sysctls: BTreeMap<_, _> = run.sysctls.iter().filter(|(key, _)| !is_device_sysctl(key)).collect();
        let security = run.security_options.iter().map(String::as_str);
        let security: Vec<_> = security
            .chain(run.no_new_privileges.then_some("no-new-privileges"))
            .collect();
        let tmpfs: BTreeMap<_, _> = run
            .mounts
            .iter()
            .filter_map(|mount| Some((&mount.target, self.tmpfs_options(mount)?)))
            .collect();

        json!({
            "NetworkMode": "none",
            "Runtime": info.wrapper_runtime().ok(),
            "RestartPolicy": {"Name": "no"},
            "LogConfig": log_config(run, info),
            "Tmpfs": tmpfs,
            "OomScoreAdj": run.oom_score_adj,
            "Mounts": self.mounts(etc),
            "ReadonlyRootfs": run.read_only,
            "GroupAdd": run.groups,
            "CapAdd": run.cap_add,
            "CapDrop": run.cap_drop,
            "SecurityOpt": security,
            "Init": run.init.then_some(true),
            "Ulimits": ulimits.collect::<Vec<_>>(),
            "Sysctls": sysctls,
            "NanoCpus": info.cpu_limit_milli(limits.cpu_milli).saturating_mul(1_000_000),
            "Memory": limits.memory,
            "PidsLimit": (limits.pids > 0).then_some(limits.pids),
        })
    }

    /// Returns the options for `HostConfig.Tmpfs`, or `None` if the mount belongs in `HostConfig.Mounts`.
    /// Only the former takes an owner, and `exec` before engine 27.
    fn tmpfs_options(&self, mount: &Mount) -> Option<String> {
        let owner = self.order.task.details.tmpfs_owners.get(&mount.target);
        if !mount.exec && owner.is_none() {
            return None;
        }
        let size = match mount.size {
            0 => "50%".to_owned(),
            size => size.to_string(),
        };
        let exec = if mount.exec { "exec" } else { "noexec" };
        let access = if mount.read_only { "ro" } else { "rw" };
        let owner = owner
            .map(|[uid, gid]| format!(",uid={uid},gid={gid}"))
            .unwrap_or_default();
        Some(format!(
            "{exec},{access},size={size},mode={:o}{owner}",
            mount.mode.unwrap_or(0o1777)
        ))
    }

    /// Returns the file to bind at `/etc/resolv.conf`.
    ///
    /// Containers in one network namespace share it, since a VPN client among them may rewrite it. With SELinux
    /// only one container can have a file, so the others get copies.
    pub(super) fn bound_resolv_conf(&self, info: &EngineInfo) -> &Path {
        match &self.partners.network {
            Some(network) if !info.has_selinux() => &network.resolv_conf,
            _ => &self.resolv_conf,
        }
    }

    /// Builds `HostConfig.Mounts`: the service's mounts, and the files in `/etc` that it does not mount itself.
    fn mounts(&self, etc: EtcFiles<'_>) -> Vec<Value> {
        let run = &self.order.task.run;
        let mut mounts: Vec<Value> = run
            .mounts
            .iter()
            .filter(|mount| self.tmpfs_options(mount).is_none())
            .map(|mount| translate_mount(&self.order.task, mount))
            .collect();
        bind_options::add_to_mounts(&self.order.task, &mut mounts);

        // On the host's network, Docker supplies these files.
        if run.host_network {
            return mounts;
        }

        let read_only = run.read_only;
        let files = [
            (etc.resolv_conf(), "/etc/resolv.conf"),
            (etc.hostname(), "/etc/hostname"),
            (etc.hosts(), "/etc/hosts"),
        ];
        for (source, target) in files {
            let is_mounted = run
                .mounts
                .iter()
                .any(|mount| Path::new(&mount.target) == Path::new(target));
            if !is_mounted {
                let source = source.to_string_lossy();
                mounts.push(json!({"Type": "bind", "Source": source, "Target": target, "ReadOnly": read_only}));
            }
        }
        mounts
    }
}

/// Returns the service's log driver, or else the engine's default. Only a default of `none` is replaced:
/// drivers that send the output elsewhere still keep a readable copy.
pub(super) fn log_driver<'a>(run: &'a RunSpec, info: &'a EngineInfo) -> &'a str {
    run.log_driver.as_deref().unwrap_or(match info.logging_driver.as_str() {
        "none" => "json-file",
        default => default,
    })
}

/// Builds the `LogConfig`. Docker adds its own `log-opts` where this sets nothing.
fn log_config(run: &RunSpec, info: &EngineInfo) -> Value {
    let driver = log_driver(run, info);
    let mut options = run.log_options.clone();
    let engine_sets = |key| {
        info.json_file_options
            .get()
            .is_some_and(|options| options.get(key).is_some())
    };

    if driver == "json-file" && !engine_sets("max-size") {
        // By default it grows without bound. With one file, a rotation drops lines that are not copied yet.
        options.entry("max-size".into()).or_insert_with(|| "16m".into());
        if !engine_sets("max-file") {
            options.entry("max-file".into()).or_insert_with(|| "2".into());
        }
    }
    json!({"Type": driver, "Config": options})
}

fn translate_mount(task: &Assignment, mount: &Mount) -> Value {
    let (key, options) = match mount.kind {
        MountKind::Bind => (
            "BindOptions",
            json!({"Propagation": mount.propagation, "NonRecursive": mount.non_recursive}),
        ),
        MountKind::Tmpfs => ("TmpfsOptions", json!({"SizeBytes": mount.size, "Mode": mount.mode})),
        MountKind::Volume => {
            let mut driver = json!({"Name": mount.driver, "Options": mount.driver_options});
            if kept_volumes::is_kept(task, mount) {
                driver["Options"] = json!(BTreeMap::from([KEEP_OPTION]));
            }
            (
                "VolumeOptions",
                json!({"NoCopy": mount.no_copy, "Labels": mount.labels, "DriverConfig": driver, "Subpath": mount.subpath}),
            )
        }
    };
    json!({"Type": mount.kind, "Source": mount.source, "Target": mount.target, "ReadOnly": mount.read_only, key: options})
}
