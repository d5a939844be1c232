//! `netd-run setup-docker`: makes netd-runc known to the engine, without restarting it.
//!
//! netd-runc is the wrapper around Docker's runtime that puts containers into netd's networks. Docker reaches it
//! through a link in containerd's PATH (from release 23 on), or through an entry in daemon.json.
//!
//! The command also turns on Docker's live-restore, which keeps containers running while dockerd restarts.

use std::{
    fs,
    io::{self, Write},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use model::reasons::program_output::DOCKER_DOES_NOT_ANSWER;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Map, Value, json};
use tokio::{
    net::UnixStream,
    time::{Instant, sleep},
};

use super::{
    engine_settings::read_settings,
    runtime::{EngineInfo, RUNTIME, SHIM, SHIM_PROGRAM},
    runtime_trial::reaches_wrapper,
};
use crate::docker::Docker;

/// Time for dockerd to reload its configuration.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, clap::Args)]
pub(crate) struct EngineSetup {
    /// Directory in containerd's PATH that gets a link to netd-runc. If it is read-only, daemon.json names netd-runc.
    #[arg(long, default_value = "/usr/local/bin", value_name = "DIR")]
    bin_dir: PathBuf,
    /// Docker's configuration file. A running engine of release 23 or newer needs no entry there.
    #[arg(long, default_value = "/etc/docker/daemon.json", value_name = "FILE")]
    daemon_json: PathBuf,
    /// Turn live-restore on even if Docker's configuration says false, or Docker is down. Otherwise it is on by
    /// default outside a swarm, so that containers keep running while dockerd restarts.
    #[arg(long)]
    live_restore: bool,
}

impl EngineSetup {
    /// Installs the link, edits daemon.json if necessary, and verifies the result if Docker runs.
    pub(crate) async fn run(&self, socket: &Path) -> anyhow::Result<()> {
        let wrapper = std::env::current_exe()?.with_file_name("netd-runc");
        ensure!(
            wrapper.exists(),
            "{} is missing; hint: install it beside netd-run",
            wrapper.display()
        );

        let docker = Docker::new(socket.to_owned());
        let running = docker.get::<EngineInfo>("/info").await.ok();
        let info = running.clone().unwrap_or_default();
        let linked = match self.install_link(&wrapper) {
            Ok(()) => true,
            Err(e) if e.kind() == io::ErrorKind::ReadOnlyFilesystem => false,
            Err(e) => return Err(e).context(format!("cannot link netd-runc into {}", self.bin_dir.display())),
        };

        // dockerd refuses to start with a setting both in a flag and in the file, so only missing ones are added.
        let register = !can_find_wrapper(&info, linked);
        let pid = dockerd_pid(socket).await;
        let wants_live_restore = info.live_restore_enabled || self.choose_live_restore(&docker, pid).await?;
        let live_restore = wants_live_restore && !info.live_restore_enabled;
        if let Some(pid) = pid {
            check_flags(pid, &[("--add-runtime", register), ("--live-restore", live_restore)])?;
        }
        if register || live_restore {
            let edited = self.edit_daemon_json(register.then_some(&*wrapper), live_restore);
            edited.with_context(|| format!("{} is left unchanged", self.daemon_json.display()))?;
        }

        if running.is_none() {
            println!(
                "Docker {DOCKER_DOES_NOT_ANSWER} at {}; it can run netd's tasks once it starts",
                socket.display()
            );
            return Ok(());
        }
        if register || live_restore {
            kill(
                pid.context("cannot find dockerd's process; try: systemctl reload docker")?,
                Signal::SIGHUP,
            )?;
        }
        self.wait_until_applied(&docker, linked, wants_live_restore).await
    }

    /// Decides whether to turn live-restore on, and prints the reason if not.
    async fn choose_live_restore(&self, docker: &Docker, dockerd: Option<Pid>) -> anyhow::Result<bool> {
        let is_in_swarm = read_settings(docker).await.ok().map(|engine| engine.is_in_swarm);
        let daemon_json = fs::read_to_string(&self.daemon_json).unwrap_or_default();
        let is_declined = declines_live_restore(&daemon_json, &dockerd.map(command_line).unwrap_or_default());

        let obstacle = find_live_restore_obstacle(self.live_restore, is_in_swarm, is_declined)?;
        if let Some(obstacle) = obstacle {
            println!("note: live-restore stays off, so a restart of dockerd stops netd's tasks: {obstacle}");
        }
        Ok(obstacle.is_none())
    }

    /// Creates or atomically replaces the link under which containerd finds `wrapper`.
    fn install_link(&self, wrapper: &Path) -> io::Result<()> {
        let link = self.bin_dir.join(SHIM_PROGRAM);
        let new = link.with_extension(std::process::id().to_string());
        fs::create_dir_all(&self.bin_dir)?;
        symlink(wrapper, &new)?;
        fs::rename(new, link)
    }

    /// Replaces daemon.json atomically. Keeps its permissions, and a symbolic link to it.
    fn edit_daemon_json(&self, wrapper: Option<&Path>, live_restore: bool) -> anyhow::Result<()> {
        let path = fs::canonicalize(&self.daemon_json).unwrap_or_else(|_| self.daemon_json.clone());
        let old = match fs::read_to_string(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let Some(text) = merge_settings(&old, wrapper, live_restore)? else {
            return Ok(());
        };

        path.parent().map(fs::create_dir_all).transpose()?;
        let new = path.with_extension("netd-new");
        let mut file = fs::File::create(&new)?;
        if let Ok(old) = fs::metadata(&path) {
            file.set_permissions(old.permissions())?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(new, &path)?;
        println!("updated {}", path.display());
        Ok(())
    }

    /// Fails with a hint unless a trial container reaches netd-runc through `runtime`.
    async fn try_runtime(&self, docker: &Docker, runtime: &str) -> anyhow::Result<()> {
        let reached = reaches_wrapper(docker, runtime).await;
        match reached.context("netd's runtime is installed, but Docker cannot start a container to try it")? {
            true => Ok(()),
            false if runtime == SHIM => bail!(
                "containerd does not find {SHIM_PROGRAM}, because its PATH lacks {}; try: netd-run setup-docker --bin-dir /usr/bin",
                self.bin_dir.display()
            ),
            false => bail!(
                "Docker's runtime {RUNTIME} does not lead to netd-runc; hint: remove it from {}, reload dockerd, and repeat this",
                self.daemon_json.display()
            ),
        }
    }

    /// Waits until dockerd shows the new settings, and then tries the runtime.
    async fn wait_until_applied(&self, docker: &Docker, linked: bool, live_restore: bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + RELOAD_TIMEOUT;
        while Instant::now() < deadline {
            let info: EngineInfo = docker.get("/info").await?;
            if can_find_wrapper(&info, linked) && (info.live_restore_enabled || !live_restore) {
                self.try_runtime(docker, info.wrapper_runtime().map_err(anyhow::Error::msg)?)
                    .await?;
                println!("Docker can run netd's tasks");
                return Ok(());
            }
            sleep(Duration::from_millis(100)).await;
        }
        bail!(
            "dockerd has not applied {}; hint: read its log, or name its file with --daemon-json",
            self.daemon_json.display()
        )
    }
}

/// Whether the engine has a way to netd-runc: the link, or an entry in daemon.json.
fn can_find_wrapper(info: &EngineInfo, linked: bool) -> bool {
    (linked && info.finds_shims()) || info.lists_runtime()
}

/// Finds the dockerd behind `socket`. With socket activation the peer is systemd, so the pid file is tried next.
pub(super) async fn dockerd_pid(socket: &Path) -> Option<Pid> {
    let peer = UnixStream::connect(socket).await.ok()?.peer_cred().ok()?.pid();
    let pid_file = fs::read_to_string(socket.with_extension("pid")).ok();
    let mut pids = peer
        .into_iter()
        .chain(pid_file.and_then(|text| text.trim().parse().ok()));
    let is_dockerd = |pid: &i32| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"dockerd\n");
    pids.find(is_dockerd).map(Pid::from_raw)
}

fn command_line(process: Pid) -> String {
    fs::read_to_string(format!("/proc/{process}/cmdline")).unwrap_or_default()
}

/// Whether the operator has turned live-restore off, in the text of daemon.json or on dockerd's command line.
fn declines_live_restore(daemon_json: &str, command_line: &str) -> bool {
    let settings: Value = serde_json::from_str(daemon_json).unwrap_or_default();
    settings["live-restore"] == false || command_line.contains("--live-restore=false")
}

/// Returns why live-restore must stay off, or `None` if it is to be turned on.
///
/// `is_demanded` is the flag `--live-restore`. `is_in_swarm` is `None` while Docker is down. The setting could then keep
/// dockerd from starting, because a swarm or a flag of dockerd conflicts with it.
fn find_live_restore_obstacle(
    is_demanded: bool,
    is_in_swarm: Option<bool>,
    is_declined: bool,
) -> anyhow::Result<Option<&'static str>> {
    Ok(match is_in_swarm {
        Some(true) if is_demanded => bail!("swarm mode forbids live-restore; try: netd-run setup-docker"),
        Some(true) => Some("swarm mode forbids it; repeat this command once the host has left the swarm"),
        _ if is_demanded => None,
        _ if is_declined => Some("Docker's configuration says so; try: netd-run setup-docker --live-restore"),
        None => Some("Docker is down, and may be in a swarm; repeat this command once it runs"),
        Some(false) => None,
    })
}

/// Fails if dockerd runs with a flag whose setting must go into daemon.json, as the `bool` beside it says.
fn check_flags(dockerd: Pid, settings: &[(&str, bool)]) -> anyhow::Result<()> {
    let line = command_line(dockerd);
    match settings.iter().find(|(flag, needed)| *needed && line.contains(flag)) {
        Some((flag, _)) => {
            bail!("dockerd runs with {flag}, which excludes that setting from daemon.json; hint: move it there")
        }
        None => Ok(()),
    }
}

/// Returns the new text of daemon.json, or `None` if it has the settings already.
fn merge_settings(text: &str, wrapper: Option<&Path>, live_restore: bool) -> anyhow::Result<Option<String>> {
    let text = if text.trim().is_empty() { "{}" } else { text };
    let old: Map<String, Value> = serde_json::from_str(text).context("it is not a JSON object")?;
    let mut new = old.clone();
    if let Some(wrapper) = wrapper {
        let runtimes = new.entry("runtimes").or_insert_with(|| json!({})).as_object_mut();
        let runtimes = runtimes.context("its runtimes are not a JSON object")?;
        runtimes.insert(RUNTIME.into(), json!({"path": wrapper.to_string_lossy()}));
    }
    if live_restore {
        new.insert("live-restore".into(), true.into());
    }
    Ok((new != old).then(|| format!("{:#}\n", Value::Object(new))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_restore_is_turned_on_outside_a_swarm_unless_it_is_declined() {
        const DECLINED: &str = r#"{"live-restore": false}"#;
        for (is_demanded, is_in_swarm, daemon_json, flags, turns_on) in [
            (false, Some(false), "", "", Some(true)),
            (false, Some(false), r#"{"mtu": 1400}"#, "", Some(true)),
            (false, Some(false), DECLINED, "", Some(false)),
            (false, Some(false), "", "dockerd\0--live-restore=false", Some(false)),
            (false, Some(true), "", "", Some(false)),
            (false, None, "", "", Some(false)),
            (true, Some(false), DECLINED, "", Some(true)),
            (true, None, "", "", Some(true)),
            (true, Some(true), "", "", None),
        ] {
            let is_declined = declines_live_restore(daemon_json, flags);
            let obstacle = find_live_restore_obstacle(is_demanded, is_in_swarm, is_declined);
            assert_eq!(
                obstacle.ok().map(|obstacle| obstacle.is_none()),
                turns_on,
                "{is_demanded} {is_in_swarm:?} {daemon_json} {flags}"
            );
        }
    }

    #[test]
    fn other_settings_stay_and_a_broken_file_is_refused() {
        let add = |text: &str| merge_settings(text, Some(Path::new("/w")), false);
        let text = add(r#"{"mtu":1400,"runtimes":{"gpu":{"path":"/g"}}}"#)
            .unwrap()
            .unwrap();
        let expected = json!({"mtu": 1400, "runtimes": {"gpu": {"path": "/g"}, "netd": {"path": "/w"}}});
        assert_eq!(text.parse::<Value>().unwrap(), expected);
        assert_eq!(add(&text).unwrap(), None);
        assert!(add("\n").unwrap().is_some());
        for broken in ["{", "[]", r#"{"runtimes":3}"#] {
            assert!(add(broken).is_err(), "{broken}");
        }
    }
}
