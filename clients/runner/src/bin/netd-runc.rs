//! `netd-runc`: makes a container join its task's network namespace, then executes the real runtime.
//!
//! Docker calls it in place of runc, or containerd calls it through the link `containerd-shim-netd-v2`. It waits for
//! nothing and asks no daemon, because dockerd may be blocked until it returns.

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
use serde_json::{Value, json};

/// netd-run passes the namespace's path in the container's environment, since engine 20.10 has no annotations. Further
/// lines are the words of the engine's default runtime, unless that is runc.
const NETNS: &str = "NETD_NETNS=";
/// Docker adds interfaces of its own to this container's namespace.
const DOCKER_NETWORKS: &str = "NETD_DOCKER_NETWORKS=1";
/// The folder in a bundle where this program stands in for the shim's `runc`.
const SHIM_PATH: &str = "netd-bin";
/// The file in a bundle with the runtime's words, a line each. Calls after `create` do not name the bundle.
const RUNTIME_FILE: &str = "netd-runtime";
/// netd-run's file beside the link to the namespace: `writable` or `readonly`, by the target of a bind.
const SUBMOUNTS_FILE: &str = "submounts";

fn main() -> ExitCode {
    let mut args = env::args_os();
    let name = PathBuf::from(args.next().unwrap_or_default());
    let args: Vec<OsString> = args.collect();
    let command = match name.file_name().and_then(|name| name.to_str()) {
        Some("containerd-shim-netd-v2") => shim(&args),
        Some("runc") => runc_for_shim(),
        _ => runc(&args),
    };
    let message = match command {
        Ok(mut command) => {
            let error = command.args(&args).exec();
            format!("netd-runc: cannot execute {}: {error}", command.get_program().display())
        }
        Err(e) => format!("netd-runc: {e:#}"),
    };
    eprintln!("{message}");
    // runc's caller reads the reason only from this file.
    if let Some(Ok(mut log)) =
        option(&args, "--log").map(|path| fs::File::options().append(true).create(true).open(path))
    {
        let _ = writeln!(log, "{}", json!({"level": "error", "msg": message}));
    }
    ExitCode::FAILURE
}

fn option<'a>(args: &'a [OsString], name: &str) -> Option<&'a Path> {
    args.iter().skip_while(|arg| *arg != name).nth(1).map(Path::new)
}

fn runc(args: &[OsString]) -> anyhow::Result<Command> {
    if args.iter().any(|arg| arg == "create") {
        let bundle = option(args, "--bundle").unwrap_or(Path::new("."));
        let (_, words) = rewrite(bundle)?;
        fs::write(bundle.join(RUNTIME_FILE), &words)?;
        return Ok(runtime(&words));
    }
    // The shim keeps the runtime's log in the bundle.
    let file = option(args, "--log").map(|log| log.with_file_name(RUNTIME_FILE));
    let words = file.and_then(|file| fs::read_to_string(file).ok());
    Ok(runtime(&words.unwrap_or_default()))
}

fn runtime(words: &str) -> Command {
    let mut words = words.lines();
    let mut command = Command::new(words.next().unwrap_or("runc"));
    command.args(words);
    command
}

fn shim(args: &[OsString]) -> anyhow::Result<Command> {
    let mut command = Command::new("containerd-shim-runc-v2");
    let bundle = env::current_dir().unwrap_or_default();
    let folder = bundle.join(SHIM_PATH);
    if args.last().is_some_and(|verb| verb == "start") {
        // Docker passes no options to a shim that is chosen by name: neither the runtime nor the cgroup driver.
        let (config, mut words) = rewrite(&bundle)?;
        if uses_systemd(&config) {
            words += "\n--systemd-cgroup";
        }
        if words != "runc" {
            fs::create_dir_all(&folder)?;
            fs::write(bundle.join(RUNTIME_FILE), words)?;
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

fn runc_for_shim() -> anyhow::Result<Command> {
    let (own, others): (Vec<_>, Vec<_>) = search_path().into_iter().partition(|f| f.ends_with(SHIM_PATH));
    let folder = own.first().context("it must not be installed under the name runc")?;
    let words = match fs::read_to_string(folder.with_file_name(RUNTIME_FILE)) {
        // Release 0.2 stood in for this reason only.
        Err(e) if e.kind() == io::ErrorKind::NotFound => "runc\n--systemd-cgroup".to_owned(),
        words => words?,
    };
    let mut command = runtime(&words);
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

/// Returns the new configuration, and the words of the runtime.
fn rewrite(bundle: &Path) -> anyhow::Result<(Value, String)> {
    let path = bundle.join("config.json");
    let text = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut config = serde_json::from_slice(&text)?;
    let (netns, words) = join_namespace(&mut config)?;
    let chosen = match fs::read(netns.with_file_name(SUBMOUNTS_FILE)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
        text => serde_json::from_slice(&text?)?,
    };
    protect_submounts(&mut config, &chosen, || knows_rro(&words))?;
    fs::write(&path, config.to_string()).with_context(|| format!("cannot write {}", path.display()))?;
    Ok((config, words))
}

/// Makes read-only binds read-only throughout. dockerd does so only from release 25 on, and only for runtimes that its
/// configuration lists.
fn protect_submounts(
    config: &mut Value,
    chosen: &BTreeMap<PathBuf, String>,
    knows_rro: impl FnOnce() -> bool,
) -> anyhow::Result<()> {
    let choice = |mount: &Value| {
        chosen
            .get(Path::new(mount["destination"].as_str()?))
            .map(String::as_str)
    };
    let is_exposed = |mount: &&mut Value| {
        let has = |option: &str| {
            mount["options"]
                .as_array()
                .is_some_and(|all| all.iter().any(|o| o == option))
        };
        has("rbind")
            && has("ro")
            && choice(mount) != Some("writable")
            && mount["source"]
                .as_str()
                .is_some_and(|source| Path::new(source).is_dir())
    };
    let exposed: Vec<_> = list(config, "/mounts")
        .into_iter()
        .flatten()
        .filter(is_exposed)
        .collect();
    if !exposed.is_empty() && knows_rro() {
        let options = exposed.into_iter().filter_map(|mount| mount["options"].as_array_mut());
        options.for_each(|options| options.push("rro".into()));
    } else if let Some(mount) = exposed.iter().find(|mount| choice(mount) == Some("readonly")) {
        bail!(
            "the runtime cannot make the mounts below {} read-only; hint: upgrade to runc 1.1",
            mount["destination"]
        );
    }
    Ok(())
}

/// runc has the mount option `rro` from release 1.1 on.
fn knows_rro(words: &str) -> bool {
    let output = runtime(words).arg("features").output().map(|output| output.stdout);
    let features: Value = serde_json::from_slice(&output.unwrap_or_default()).unwrap_or_default();
    features["mountOptions"]
        .as_array()
        .is_some_and(|all| all.iter().any(|option| option == "rro"))
}

/// Returns the namespace's path, and the words of the runtime.
fn join_namespace(config: &mut Value) -> anyhow::Result<(PathBuf, String)> {
    let env = list(config, "/process/env")?;
    let path = |entry: &Value| Some(entry.as_str()?.strip_prefix(NETNS)?.to_owned());
    let netns = env.iter().find_map(path);
    let netns =
        netns.context("this runtime is only for netd's tasks; try: netctl service create NAME --image IMAGE")?;
    let (netns, words) = netns.split_once('\n').unwrap_or((&netns, "runc"));
    ensure!(
        Path::new(netns).exists(),
        "Docker sees no network namespace at {netns}; hint: if the task has ended, its container cannot start again"
    );
    let has_docker_networks = env.iter().any(|entry| entry == DOCKER_NETWORKS);
    env.retain(|entry| path(entry).is_none() && entry != DOCKER_NETWORKS);
    let namespaces = list(config, "/linux/namespaces")?;
    namespaces.retain(|namespace| namespace["type"] != "network");
    namespaces.push(json!({"type": "network", "path": netns}));
    if let Some(user) = namespaces.iter_mut().find(|namespace| namespace["type"] == "user") {
        let owner = fs::canonicalize(netns)?.with_extension("userns");
        ensure!(
            owner.exists(),
            "the task was attached before Docker ran with userns-remap; hint: await its next try"
        );
        user["path"] = json!(owner.to_string_lossy());
    }
    // This hook of engine 20.10 would switch IPv6 off in the namespace.
    if let Ok(hooks) = list(config, "/hooks/prestart") {
        hooks.retain(|hook| has_docker_networks || hook["args"][0] != "libnetwork-setkey");
    }
    Ok((netns.into(), words.to_owned()))
}

fn list<'a>(config: &'a mut Value, pointer: &str) -> anyhow::Result<&'a mut Vec<Value>> {
    let list = config.pointer_mut(pointer).and_then(Value::as_array_mut);
    list.with_context(|| format!("config.json has no {pointer}"))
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
            "linux": {"namespaces": [{"type": "pid"}, {"type": "network", "path": "/proc/self/ns/net"}]},
        });
        assert_eq!(config, expected);
    }

    #[test]
    fn no_container_starts_without_its_namespace() {
        for (variable, why) in [("B=2", "only for netd's tasks"), ("NETD_NETNS=/gone", "at /gone")] {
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
