//! `netd-runc`: gives a container its task's network namespace and files, then executes the real runtime.
//!
//! Docker calls it in place of runc, or containerd calls it through the link `containerd-shim-netd-v2`. It waits for
//! nothing and asks no daemon, because dockerd may be blocked until it returns.
//!
//! The *bundle* is the container's directory, with its OCI `config.json`. The real runtime's `argv` is passed
//! around and stored as text, with one argument on each line.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    fs,
    io::{self, Write},
    os::unix::{fs::symlink, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context as _, bail, ensure};
use rustix::{
    fs::{XattrFlags, setxattr},
    io::Errno,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// netd-run passes the namespace's path in the container's environment, since engine 20.10 has no annotations. Further
/// lines are the words of the engine's default runtime, unless that is runc.
const NETNS_VARIABLE: &str = "NETD_NETNS=";
/// Docker adds interfaces of its own to this container's namespace.
const DOCKER_NETWORKS_VARIABLE: &str = "NETD_DOCKER_NETWORKS=1";
/// The folder in a bundle where this program stands in for the shim's `runc`.
const SHIM_PATH: &str = "netd-bin";
/// The file in a bundle with the runtime's words, a line each. Calls after `create` do not name the bundle.
const RUNTIME_FILE: &str = "netd-runtime";
/// netd-run's file beside the link to the namespace: `writable` or `readonly`, by the target of a bind.
const SUBMOUNTS_FILE: &str = "submounts";
/// netd-run's file beside the link to the namespace: the binds of the task's secrets, configs and files in `/etc`.
const BINDS_FILE: &str = "binds";
/// The runtime's `argv` for a container without a [`RUNTIME_FILE`]. Containers outlive upgrades, and such a one has
/// netd-runc in its shim's PATH only to get this flag.
const ARGV_WITHOUT_RUNTIME_FILE: &str = "runc\n--systemd-cgroup";

fn main() -> ExitCode {
    let mut args = env::args_os();
    let name = PathBuf::from(args.next().unwrap_or_default());
    let args: Vec<OsString> = args.collect();
    let command = match name.file_name().and_then(|name| name.to_str()) {
        Some("containerd-shim-netd-v2") => prepare_as_shim(&args),
        Some("runc") => runc_for_shim(),
        _ => prepare_as_runtime(&args),
    };

    let message = match command {
        Ok(mut command) => {
            let error = command.args(&args).exec();
            format!("netd-runc: cannot execute {}: {error}", command.get_program().display())
        }
        Err(e) => format!("netd-runc: {e:#}"),
    };
    eprintln!("{message}");

    // runc's caller reads the reason only from the file of `--log`. If that cannot be written, stderr must do.
    if let Some(Ok(mut log)) =
        path_option(&args, "--log").map(|path| fs::File::options().append(true).create(true).open(path))
    {
        let _ = writeln!(log, "{}", json!({"level": "error", "msg": message}));
    }
    ExitCode::FAILURE
}

/// Returns the argument that follows the option `name`.
fn path_option<'a>(args: &'a [OsString], name: &str) -> Option<&'a Path> {
    args.iter().skip_while(|arg| *arg != name).nth(1).map(Path::new)
}

/// Handles a call in place of runc. Returns the real runtime's command.
fn prepare_as_runtime(args: &[OsString]) -> anyhow::Result<Command> {
    if args.iter().any(|arg| arg == "create") {
        let bundle = path_option(args, "--bundle").unwrap_or(Path::new("."));
        let (_, argv) = rewrite_config(bundle)?;
        fs::write(bundle.join(RUNTIME_FILE), &argv)?;
        return Ok(runtime_command(&argv));
    }

    // Later calls do not name the bundle, but their log is in it. Without a stored `argv`, plain runc is used.
    let file = path_option(args, "--log").map(|log| log.with_file_name(RUNTIME_FILE));
    let argv = file.and_then(|file| fs::read_to_string(file).ok());
    Ok(runtime_command(&argv.unwrap_or_default()))
}

fn runtime_command(argv: &str) -> Command {
    let mut argv = argv.lines();
    let mut command = Command::new(argv.next().unwrap_or("runc"));
    command.args(argv);
    command
}

/// Handles a call in place of containerd's shim. Returns the real shim's command.
///
/// That shim always executes `runc`. If the container needs another command, a link to this program goes
/// first in the shim's PATH.
fn prepare_as_shim(args: &[OsString]) -> anyhow::Result<Command> {
    let mut command = Command::new("containerd-shim-runc-v2");
    let bundle = env::current_dir().unwrap_or_default();
    let folder = bundle.join(SHIM_PATH);
    if args.last().is_some_and(|verb| verb == "start") {
        // Docker passes no options to a shim that is chosen by name: neither the runtime nor the cgroup driver.
        let (config, mut argv) = rewrite_config(&bundle)?;
        if uses_systemd(&config) {
            argv += "\n--systemd-cgroup";
        }
        if argv != "runc" {
            fs::create_dir_all(&folder)?;
            fs::write(bundle.join(RUNTIME_FILE), argv)?;
            match symlink(env::current_exe()?, folder.join("runc")) {
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                linked => linked?,
            }
        }
    }

    if folder.is_absolute() && folder.exists() {
        command.env("PATH", env::join_paths([folder].into_iter().chain(search_path()))?);
    }
    Ok(command)
}

/// Handles a call through the link of [`prepare_as_shim`]. Returns the real runtime's command.
fn runc_for_shim() -> anyhow::Result<Command> {
    let (own, others): (Vec<_>, Vec<_>) = search_path().into_iter().partition(|f| f.ends_with(SHIM_PATH));
    let folder = own.first().context("it must not be installed under the name runc")?;
    let argv = match fs::read_to_string(folder.with_file_name(RUNTIME_FILE)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => ARGV_WITHOUT_RUNTIME_FILE.to_owned(),
        argv => argv?,
    };

    let mut command = runtime_command(&argv);
    command.env("PATH", env::join_paths(others)?);
    Ok(command)
}

fn search_path() -> Vec<PathBuf> {
    env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect()
}

/// With systemd's driver the cgroup has the form `slice:prefix:name`.
fn uses_systemd(config: &Value) -> bool {
    let cgroup = config["linux"]["cgroupsPath"].as_str().unwrap_or_default();
    !cgroup.starts_with('/') && cgroup.split(':').count() == 3
}

/// Rewrites the bundle's `config.json`. Returns the new configuration, and the real runtime's `argv`.
fn rewrite_config(bundle: &Path) -> anyhow::Result<(Value, String)> {
    let path = bundle.join("config.json");
    let text = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut config = serde_json::from_slice(&text)?;
    let (netns, argv) = join_namespace(&mut config)?;

    add_binds(&mut config, read_or_default(&netns.with_file_name(BINDS_FILE))?)?;
    let chosen = read_or_default(&netns.with_file_name(SUBMOUNTS_FILE))?;
    protect_submounts(&mut config, &chosen, || supports_rro(&argv))?;

    fs::write(&path, config.to_string()).with_context(|| format!("cannot write {}", path.display()))?;
    Ok((config, argv))
}

fn read_or_default<T: DeserializeOwned + Default>(path: &Path) -> anyhow::Result<T> {
    match fs::read(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        text => Ok(serde_json::from_slice(&text?)?),
    }
}

/// Adds binds of files, in place of Docker's at the same paths. With SELinux, the files get the container's label.
fn add_binds(config: &mut Value, binds: Vec<Value>) -> anyhow::Result<()> {
    if let Some(label) = config["linux"]["mountLabel"].as_str().filter(|label| !label.is_empty()) {
        for source in binds.iter().filter_map(|bind| bind["source"].as_str()) {
            match setxattr(source, "security.selinux", label.as_bytes(), XattrFlags::empty()) {
                Ok(()) | Err(Errno::NOTSUP) => {}
                Err(e) => bail!("cannot label {source} for SELinux: {e}"),
            }
        }
    }

    let mounts = array_at(config, "/mounts")?;
    mounts.retain(|mount| binds.iter().all(|bind| bind["destination"] != mount["destination"]));
    // They come last, so that no directory covers them.
    mounts.extend(binds);
    Ok(())
}

/// Makes read-only binds read-only throughout. dockerd does so only from release 25 on, and only for runtimes that its
/// configuration lists.
///
/// If the runtime cannot do that, the submounts stay writable. That is an error only for a bind whose service has
/// explicitly `chosen` read-only submounts.
fn protect_submounts(
    config: &mut Value,
    chosen: &BTreeMap<PathBuf, String>,
    supports_rro: impl FnOnce() -> bool,
) -> anyhow::Result<()> {
    let mounts = array_at(config, "/mounts").into_iter().flatten();
    let exposed: Vec<_> = mounts
        .filter(|mount| {
            is_read_only_tree(mount) && chosen_access(mount, chosen) != Some("writable") && binds_directory(mount)
        })
        .collect();

    if !exposed.is_empty() && supports_rro() {
        for options in exposed.into_iter().filter_map(|mount| mount["options"].as_array_mut()) {
            options.push("rro".into());
        }
    } else if let Some(mount) = exposed
        .iter()
        .find(|mount| chosen_access(mount, chosen) == Some("readonly"))
    {
        bail!(
            "the runtime cannot make the mounts below {} read-only; hint: upgrade to runc 1.1",
            mount["destination"]
        );
    }
    Ok(())
}

/// Returns the entry of [`SUBMOUNTS_FILE`] for `mount`, if the service has made a choice.
fn chosen_access<'a>(mount: &Value, chosen: &'a BTreeMap<PathBuf, String>) -> Option<&'a str> {
    chosen
        .get(Path::new(mount["destination"].as_str()?))
        .map(String::as_str)
}

fn is_read_only_tree(mount: &Value) -> bool {
    array_contains(&mount["options"], "rbind") && array_contains(&mount["options"], "ro")
}

fn binds_directory(mount: &Value) -> bool {
    mount["source"]
        .as_str()
        .is_some_and(|source| Path::new(source).is_dir())
}

fn array_contains(array: &Value, wanted: &str) -> bool {
    array
        .as_array()
        .is_some_and(|items| items.iter().any(|item| item == wanted))
}

/// Asks the runtime whether it has the mount option `rro` (recursively read-only), as runc does from 1.1 on.
fn supports_rro(argv: &str) -> bool {
    let output = runtime_command(argv)
        .arg("features")
        .output()
        .map(|output| output.stdout);
    let features: Value = serde_json::from_slice(&output.unwrap_or_default()).unwrap_or_default();
    array_contains(&features["mountOptions"], "rro")
}

/// Points `config` at the task's namespaces, and removes netd-run's variables from its environment.
///
/// Returns the network namespace's path, and the real runtime's `argv`.
fn join_namespace(config: &mut Value) -> anyhow::Result<(PathBuf, String)> {
    let env = array_at(config, "/process/env")?;
    let path = |entry: &Value| Some(entry.as_str()?.strip_prefix(NETNS_VARIABLE)?.to_owned());
    let netns = env.iter().find_map(path);
    let netns =
        netns.context("this runtime is only for netd's tasks; try: netctl service create NAME --image IMAGE")?;
    let (netns, argv) = netns.split_once('\n').unwrap_or((&netns, "runc"));
    ensure!(
        Path::new(netns).exists(),
        "Docker sees no network namespace at {netns}; hint: if the task has ended, its container cannot start again"
    );

    let has_docker_networks = env.iter().any(|entry| entry == DOCKER_NETWORKS_VARIABLE);
    env.retain(|entry| path(entry).is_none() && entry != DOCKER_NETWORKS_VARIABLE);

    set_namespace_paths(config, netns)?;

    // Engine 20.10 sets up its networks in this hook, which would also switch IPv6 off in the namespace. So it runs
    // only for a container that has such networks.
    if !has_docker_networks && let Ok(hooks) = array_at(config, "/hooks/prestart") {
        hooks.retain(|hook| hook["args"][0] != "libnetwork-setkey");
    }
    Ok((netns.into(), argv.to_owned()))
}

/// Makes the container join the network namespace at `netns`, instead of getting a new one.
fn set_namespace_paths(config: &mut Value, netns: &str) -> anyhow::Result<()> {
    let namespaces = array_at(config, "/linux/namespaces")?;
    let is_new_network = |namespace: &&mut Value| namespace["type"] == "network" && namespace["path"].is_null();
    // Docker asks for no new one if the container uses the host's network.
    let Some(network) = namespaces.iter_mut().find(is_new_network) else {
        return Ok(());
    };
    network["path"] = json!(netns);

    // With `userns-remap`, a container has rights only in a network namespace that its user namespace owns.
    // netd-run has created that owner beside the network namespace.
    if let Some(user) = namespaces.iter_mut().find(|namespace| namespace["type"] == "user") {
        let owner = fs::canonicalize(netns)?.with_extension("userns");
        ensure!(
            owner.exists(),
            "the task was attached before Docker ran with userns-remap; hint: await its next try"
        );
        user["path"] = json!(owner.to_string_lossy());
    }
    Ok(())
}

fn array_at<'a>(config: &'a mut Value, pointer: &str) -> anyhow::Result<&'a mut Vec<Value>> {
    let array = config.pointer_mut(pointer).and_then(Value::as_array_mut);
    array.with_context(|| format!("config.json has no {pointer}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(variable: &str) -> Value {
        json!({
            "process": {"env": ["A=1", variable], "rlimits": [{"hard": u64::MAX}]},
            "hooks": {"prestart": [{"args": ["libnetwork-setkey", "x"]}, {"args": ["gpu"]}]},
            "linux": {"namespaces": [{"type": "network"}, {"type": "pid"}]},
        })
    }

    #[test]
    fn only_the_network_changes() {
        let mut config = config("NETD_NETNS=/proc/self/ns/net");
        join_namespace(&mut config).unwrap();
        let expected = json!({
            "process": {"env": ["A=1"], "rlimits": [{"hard": u64::MAX}]},
            "hooks": {"prestart": [{"args": ["gpu"]}]},
            "linux": {"namespaces": [{"type": "network", "path": "/proc/self/ns/net"}, {"type": "pid"}]},
        });
        assert_eq!(config, expected);
    }

    #[test]
    fn a_container_on_the_hosts_network_stays_there() {
        for namespaces in [
            json!([]),
            json!([{"type": "network", "path": "/run/docker/netns/default"}]),
        ] {
            let mut config = json!({"linux": {"namespaces": namespaces}});
            set_namespace_paths(&mut config, "/task").unwrap();
            assert_eq!(config["linux"]["namespaces"], namespaces);
        }
    }

    #[test]
    fn the_tasks_files_replace_dockers_and_follow_all_directories() {
        let mount = |source, destination| json!({"source": source, "destination": destination});
        let mut config = json!({"mounts": [mount("docker", "/etc/hosts"), mount("tmpfs", "/run")]});
        let (hosts, secret) = (mount("own", "/etc/hosts"), mount("own", "/run/secrets/a"));
        add_binds(&mut config, vec![hosts.clone(), secret.clone()]).unwrap();
        assert_eq!(config["mounts"], json!([mount("tmpfs", "/run"), hosts, secret]));
    }

    #[test]
    fn no_container_starts_without_its_namespace() {
        // netd-run recognizes the refusal by these words, since dockerd passes on nothing else.
        const ONLY_FOR_TASKS: &str = "only for netd's tasks";

        for (variable, why) in [("B=2", ONLY_FOR_TASKS), ("NETD_NETNS=/gone", "at /gone")] {
            let error = join_namespace(&mut config(variable)).unwrap_err();
            assert!(error.to_string().contains(why), "{error}");
        }
    }

    #[test]
    fn an_old_runtime_starts_no_container_that_insists_on_read_only_submounts() {
        let mut config = json!({"mounts": [{"source": "/", "destination": "/host", "options": ["rbind", "ro"]}]});
        assert!(protect_submounts(&mut config, &BTreeMap::new(), || false).is_ok());
        let chosen = BTreeMap::from([("/host/".into(), "readonly".into())]);
        assert!(protect_submounts(&mut config, &chosen, || false).is_err());
    }

    #[test]
    fn the_cgroup_path_shows_the_driver() {
        for (path, systemd) in [
            ("system.slice:docker:1f", true),
            ("/docker/1f", false),
            ("/a:b:c", false),
        ] {
            assert_eq!(uses_systemd(&json!({"linux": {"cgroupsPath": path}})), systemd);
        }
    }
}
