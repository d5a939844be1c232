//! `netd-runc`: makes a container join its task's network namespace, then executes the real runtime.
//!
//! Docker calls it in place of runc, or containerd calls it through the link `containerd-shim-netd-v2`. It waits for
//! nothing and asks no daemon, because dockerd may be blocked until it returns.

use std::{
    env,
    ffi::OsString,
    fs,
    io::{self, Write},
    os::unix::{fs::symlink, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

/// netd-run passes the namespace's path in the container's environment, since engine 20.10 has no annotations.
const NETNS: &str = "NETD_NETNS=";
/// Docker adds interfaces of its own to this container's namespace.
const DOCKER_NETWORKS: &str = "NETD_DOCKER_NETWORKS=1";
/// The folder in a bundle where this program stands in for the shim's `runc`.
const SHIM_PATH: &str = "netd-bin";

fn main() -> ExitCode {
    let mut args = env::args_os();
    let name = PathBuf::from(args.next().unwrap_or_default());
    let args: Vec<OsString> = args.collect();
    let command = match name.file_name().and_then(|name| name.to_str()) {
        Some("containerd-shim-netd-v2") => shim(&args),
        Some("runc") => runc_with_systemd(),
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
        rewrite(option(args, "--bundle").unwrap_or(Path::new(".")))?;
    }
    Ok(Command::new("runc"))
}

fn shim(args: &[OsString]) -> anyhow::Result<Command> {
    let mut command = Command::new("containerd-shim-runc-v2");
    if args.last().is_none_or(|verb| verb != "start") {
        return Ok(command);
    }
    let bundle = env::current_dir()?;
    if uses_systemd(&rewrite(&bundle)?) {
        // Docker passes no options to a shim that is chosen by name, so runc would not learn the cgroup driver.
        let folder = bundle.join(SHIM_PATH);
        fs::create_dir_all(&folder)?;
        match symlink(env::current_exe()?, folder.join("runc")) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            linked => linked?,
        }
        command.env("PATH", env::join_paths([folder].into_iter().chain(search_path()))?);
    }
    Ok(command)
}

fn runc_with_systemd() -> anyhow::Result<Command> {
    let (own, others): (Vec<_>, Vec<_>) = search_path().into_iter().partition(|f| f.ends_with(SHIM_PATH));
    ensure!(!own.is_empty(), "it must not be installed under the name runc");
    let mut command = Command::new("runc");
    command.env("PATH", env::join_paths(others)?).arg("--systemd-cgroup");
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

fn rewrite(bundle: &Path) -> anyhow::Result<Value> {
    let path = bundle.join("config.json");
    let text = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut config = serde_json::from_slice(&text)?;
    join_namespace(&mut config)?;
    fs::write(&path, config.to_string()).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(config)
}

fn join_namespace(config: &mut Value) -> anyhow::Result<()> {
    let env = list(config, "/process/env")?;
    let path = |entry: &Value| Some(entry.as_str()?.strip_prefix(NETNS)?.to_owned());
    let netns = env.iter().find_map(path);
    let netns =
        netns.context("this runtime is only for netd's tasks; try: netctl service create NAME --image IMAGE")?;
    ensure!(
        Path::new(&netns).exists(),
        "Docker sees no network namespace at {netns}"
    );
    let has_docker_networks = env.iter().any(|entry| entry == DOCKER_NETWORKS);
    env.retain(|entry| path(entry).is_none() && entry != DOCKER_NETWORKS);
    let namespaces = list(config, "/linux/namespaces")?;
    namespaces.retain(|namespace| namespace["type"] != "network");
    namespaces.push(json!({"type": "network", "path": netns}));
    // This hook of engine 20.10 would switch IPv6 off in the namespace.
    if let Ok(hooks) = list(config, "/hooks/prestart") {
        hooks.retain(|hook| has_docker_networks || hook["args"][0] != "libnetwork-setkey");
    }
    Ok(())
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
