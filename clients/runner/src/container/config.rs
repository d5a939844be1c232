//! Translates a task into the body of `POST /containers/create`.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
};

use model::spec::{Mount, MountKind, RunSpec, template::MAX_HOSTNAME};
use serde_json::{Value, json};

use super::{
    bind_options, engine::OWNER_LABEL, etc_files::EtcFiles, history::HISTORY_LABEL, own_files, partners::Partners,
    runtime::EngineInfo,
};
use crate::task::TaskOrder;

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

    /// `None` leaves it to Docker, which takes the container's short id.
    fn chosen_hostname(&self) -> Option<String> {
        let task = &self.order.task;
        let default = || format!("{:.52}-{}", task.service.as_str(), task.slot);
        let fit = |c: char| {
            if c.is_ascii_alphanumeric() || "._".contains(c) {
                c
            } else {
                '-'
            }
        };
        let name = task
            .hostname
            .clone()
            .or_else(|| (!task.swarm_containers).then(default))?;
        Some(name.chars().map(fit).take(MAX_HOSTNAME).collect())
    }

    /// The text of its `/etc/hosts`.
    pub(super) fn hosts(&self, container_id: &str) -> String {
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

    pub(super) fn config(&self, info: &EngineInfo, owner: &str, folder: &Path) -> Value {
        let (task, run) = (&self.order.task, &self.order.task.run);
        let mut env = self.order.environment();
        if !run.host_network {
            // netd-runc reads and removes it. A second variable could come from an image, if a release did not set it.
            let netns = own_files::netns_link(folder).display().to_string();
            let runtime = info.command_of(task.details.host_access.runtime.as_deref());
            let lines = [vec![netns.as_str()], runtime.unwrap_or_default()].concat();
            env.insert("NETD_NETNS".into(), lines.join("\n"));
        }
        let mut labels = run.container_labels.clone();
        labels.insert(OWNER_LABEL.into(), owner.into());
        labels.insert("netd.service".into(), task.service.to_string());
        labels.insert("netd.task".into(), task.id.to_string());
        labels.remove(HISTORY_LABEL);
        labels.extend(task.swarm_containers.then(|| (HISTORY_LABEL.into(), String::new())));
        // One empty word clears the image's entry point.
        let cleared = vec![String::new()];
        // Docker takes a name without `=` as an order to unset it.
        let unset = task
            .details
            .unset_env
            .iter()
            .filter(|name| !env.contains_key(*name))
            .cloned();
        let mut config = json!({
            "Image": run.image,
            "Entrypoint": run.entrypoint.as_ref().map(|words| if words.is_empty() { &cleared } else { words }),
            "Cmd": (!task.command.is_empty()).then_some(&task.command),
            "Env": env.iter().map(|(name, value)| format!("{name}={value}")).chain(unset).collect::<Vec<_>>(),
            "Hostname": self.chosen_hostname(),
            "Labels": labels,
            "User": run.user,
            "WorkingDir": run.workdir,
            "Tty": run.tty,
            "OpenStdin": run.open_stdin,
            "StopSignal": run.stop_signal,
            "StopTimeout": task.stop_grace_ms.div_ceil(1000),
            // netd-run probes by itself. Docker would wait a whole interval before its first probe.
            "Healthcheck": {"Test": ["NONE"]},
            // Spares Docker the setup of a network sandbox.
            "NetworkDisabled": true,
            "HostConfig": self.host_config(info, EtcFiles(folder)),
        });
        if run.host_network {
            self.use_host_network(&mut config);
        }
        super::host_access::tell_docker(&task.details.host_access, info, &mut config["HostConfig"]);
        self.partners
            .tell_docker(&task.details.joins, &mut config["HostConfig"]);
        super::docker_networks::join_first(&mut config, task);
        config
    }

    /// Docker's own runtime then starts it, with copies of the host's name and files.
    fn use_host_network(&self, config: &mut Value) {
        let (task, run) = (&self.order.task, &self.order.task.run);
        config["NetworkDisabled"] = json!(false);
        config["Hostname"] = json!(task.hostname.as_ref().and(self.chosen_hostname()));
        let hosts = run
            .hosts
            .iter()
            .flat_map(|(name, all)| all.iter().map(move |address| format!("{name}:{address}")));
        let config = &mut config["HostConfig"];
        config["NetworkMode"] = json!("host");
        config["Runtime"] = json!(task.details.host_access.runtime);
        config["ExtraHosts"] = hosts.collect();
        config["Dns"] = json!(run.dns);
        config["DnsSearch"] = json!(run.dns_search);
        config["DnsOptions"] = json!(run.dns_options);
    }

    fn host_config(&self, info: &EngineInfo, etc: EtcFiles<'_>) -> Value {
        let (limits, run) = (self.order.task.limits, &self.order.task.run);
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
            .filter_map(|m| Some((&m.target, self.tmpfs_options(m)?)))
            .collect();
        json!({
            "NetworkMode": "none",
            "Runtime": info.runtime().ok(),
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

    /// `None` unless the mount needs the older form of a tmpfs. Only that takes an owner, and `exec` before engine 27.
    fn tmpfs_options(&self, m: &Mount) -> Option<String> {
        let owner = self.order.task.details.tmpfs_owners.get(&m.target);
        if !m.exec && owner.is_none() {
            return None;
        }
        let size = match m.size {
            0 => "50%".to_owned(),
            size => size.to_string(),
        };
        let exec = if m.exec { "exec" } else { "noexec" };
        let access = if m.read_only { "ro" } else { "rw" };
        let owner = owner
            .map(|[uid, gid]| format!(",uid={uid},gid={gid}"))
            .unwrap_or_default();
        Some(format!(
            "{exec},{access},size={size},mode={:o}{owner}",
            m.mode.unwrap_or(0o1777)
        ))
    }

    /// A VPN client may rewrite the file. With SELinux only one container can have it, and the others get copies.
    pub(super) fn bound_resolv_conf(&self, info: &EngineInfo) -> &Path {
        let shared = self.partners.network.as_ref().filter(|_| !info.has_selinux());
        shared.map_or(&self.resolv_conf, |network| &network.resolv_conf)
    }

    fn mounts(&self, etc: EtcFiles<'_>) -> Vec<Value> {
        let run = &self.order.task.run;
        let mut mounts: Vec<Value> = run
            .mounts
            .iter()
            .filter(|m| self.tmpfs_options(m).is_none())
            .map(mount)
            .collect();
        bind_options::tell_docker(&self.order.task, &mut mounts);
        let read_only = run.read_only;
        let files = [
            (etc.resolv_conf(), "/etc/resolv.conf"),
            (etc.hostname(), "/etc/hostname"),
            (etc.hosts(), "/etc/hosts"),
        ];
        for (source, target) in files {
            if !run.host_network && !run.mounts.iter().any(|m| Path::new(&m.target) == Path::new(target)) {
                let source = source.to_string_lossy();
                mounts.push(json!({"Type": "bind", "Source": source, "Target": target, "ReadOnly": read_only}));
            }
        }
        mounts
    }
}

/// Drivers that send the output elsewhere keep a readable copy.
pub(super) fn log_driver<'a>(run: &'a RunSpec, info: &'a EngineInfo) -> &'a str {
    run.log_driver.as_deref().unwrap_or(match info.logging_driver.as_str() {
        "none" => "json-file",
        default => default,
    })
}

/// Docker adds its own `log-opts` where these set nothing.
fn log_config(run: &RunSpec, info: &EngineInfo) -> Value {
    let (driver, mut options) = (log_driver(run, info), run.log_options.clone());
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

fn mount(m: &Mount) -> Value {
    let (key, options) = match m.kind {
        MountKind::Bind => (
            "BindOptions",
            json!({"Propagation": m.propagation, "NonRecursive": m.non_recursive}),
        ),
        MountKind::Tmpfs => ("TmpfsOptions", json!({"SizeBytes": m.size, "Mode": m.mode})),
        MountKind::Volume => {
            let driver = json!({"Name": m.driver, "Options": m.driver_options});
            (
                "VolumeOptions",
                json!({"NoCopy": m.no_copy, "Labels": m.labels, "DriverConfig": driver, "Subpath": m.subpath}),
            )
        }
    };
    json!({"Type": m.kind, "Source": m.source, "Target": m.target, "ReadOnly": m.read_only, key: options})
}
