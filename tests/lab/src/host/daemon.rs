//! netd and netd-run on a host.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::Signal;

use crate::exec::{Output, Process};
use crate::host::Host;

/// A daemon that is not ready after this time has failed.
const READY: Duration = Duration::from_secs(30);

/// Environment variable with the data path, for labs and hosts that set none. The default is `ebpf`, because `auto`
/// would make results depend on the machine.
const DATAPATH: &str = "NETD_LAB_DATAPATH";

/// How daemons are started.
#[derive(Debug, Clone, Default)]
pub struct DaemonOptions {
    /// Record every execve of netd into `netd.strace` in the host's folder.
    pub strace: bool,
    /// More lines for the end of the configuration file.
    pub config: String,
    /// More lines for its section `[cluster]`; `{name}` is the host's name.
    pub cluster: String,
    /// Level of the log; default `info`.
    pub level: Option<String>,
    /// No addresses in the configuration: netd finds its own.
    pub no_addresses: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Daemons {
    netd: Option<Process>,
    runner: Option<Process>,
}

impl Daemons {
    pub(crate) fn detach(&mut self) {
        self.netd.iter_mut().chain(&mut self.runner).for_each(Process::detach);
    }
}

impl Host {
    /// Starts netd, waits up to 30 s for its READY=1, and returns the time taken. Fails if it already runs. Errors
    /// include its log.
    pub fn start_netd(&self) -> anyhow::Result<Duration> {
        let start = Instant::now();
        let socket = self.launch()?;
        let mut buffer = [0; 4096];
        loop {
            if let Ok(n) = socket.recv(&mut buffer)
                && String::from_utf8_lossy(buffer.get(..n).unwrap_or_default())
                    .lines()
                    .any(|l| l == "READY=1")
            {
                return Ok(start.elapsed());
            }
            let mut daemons = self.daemons()?;
            let netd = daemons.netd.as_mut().context("netd was ended by another step")?;
            let ended = netd.ended();
            if ended.is_none() && start.elapsed() <= READY {
                continue;
            }
            let said = netd.output().trim_end().to_owned();
            // Dropping the handle kills a hung daemon.
            daemons.netd = None;
            match ended {
                Some(code) => bail!("netd on {} ended with {code}: {said}", self.name()),
                None => bail!("netd on {} was not ready in {} s: {said}", self.name(), READY.as_secs()),
            }
        }
    }

    /// Starts netd without waiting, for tests that interrupt its startup. Fails if it already runs.
    pub fn begin_netd(&self) -> anyhow::Result<()> {
        self.launch().map(drop)
    }

    /// Starts netd and returns its sd_notify socket.
    fn launch(&self) -> anyhow::Result<UnixDatagram> {
        let config = self.write_config()?;
        let notify = self.folder().join("notify.sock");
        let _ = fs::remove_file(&notify);
        let socket = UnixDatagram::bind(&notify).context("making the notification socket")?;
        socket
            .set_read_timeout(Some(Duration::from_millis(50)))
            .context("setting a time limit")?;
        let mut daemons = self.daemons()?;
        if daemons.netd.as_mut().is_some_and(|p| p.ended().is_none()) {
            bail!("netd runs already on {}", self.name());
        }
        let trace = self.folder().join("netd.strace").display().to_string();
        let config = config.display().to_string();
        let mut argv = vec!["netd", "--config", &config];
        if self.daemon_options.strace {
            let strace = ["strace", "-f", "-A", "-o", &trace, "-e", "trace=execve,execveat", "--"];
            argv.splice(0..0, strace);
        }
        let notify_path = notify.display().to_string();
        daemons.netd = Some(self.entry.spawn("netd", &argv, &[("NOTIFY_SOCKET", &notify_path)])?);
        Ok(socket)
    }

    /// Starts netd-run.
    pub fn start_runner(&self) -> anyhow::Result<()> {
        // Hosts share this machine's files: each has its own logs and volumes.
        let logs = self.folder().join("log").display().to_string();
        let volumes = self.folder().join("volumes").display().to_string();
        let env = [("NETD_RUN_VOLUME_DIR", &*volumes)];
        let runner = self.entry.spawn("netd-run", &["netd-run", "--log-dir", &logs], &env)?;
        self.daemons()?.runner = Some(runner);
        Ok(())
    }

    /// Sends SIGKILL to netd-run only; netd and the tasks keep running.
    pub fn kill_runner(&self) -> anyhow::Result<()> {
        self.take_runner()?.kill();
        Ok(())
    }

    /// Sends SIGTERM to netd-run, waits up to 10 s, and returns its exit code. The tasks keep running.
    pub fn stop_runner(&self) -> anyhow::Result<i32> {
        let mut runner = self.take_runner()?;
        runner.signal(Signal::SIGTERM)?;
        Ok(runner.wait(Duration::from_secs(10))?.code)
    }

    fn take_runner(&self) -> anyhow::Result<Process> {
        let runner = self.daemons()?.runner.take();
        runner.with_context(|| format!("no netd-run on {}", self.name()))
    }

    /// Sends SIGKILL to netd only; netd-run and the tasks keep running.
    pub fn kill_netd(&self) -> anyhow::Result<()> {
        let mut netd = self
            .daemons()?
            .netd
            .take()
            .with_context(|| format!("no netd on {}", self.name()))?;
        netd.kill();
        Ok(())
    }

    /// Sends SIGSTOP to netd.
    pub fn pause_netd(&self) -> anyhow::Result<()> {
        self.daemons()?
            .netd
            .as_ref()
            .context("netd does not run")?
            .signal(Signal::SIGSTOP)
    }

    /// Undoes [`Host::pause_netd`].
    pub fn resume_netd(&self) -> anyhow::Result<()> {
        self.daemons()?
            .netd
            .as_ref()
            .map(Process::resume)
            .context("netd does not run")
    }

    /// Sends SIGTERM to netd, waits up to 10 s, and returns its exit code.
    pub fn stop_netd(&self) -> anyhow::Result<i32> {
        let mut netd = self
            .daemons()?
            .netd
            .take()
            .with_context(|| format!("no netd on {}", self.name()))?;
        netd.signal(Signal::SIGTERM)?;
        Ok(netd.wait(Duration::from_secs(10))?.code)
    }

    /// Waits up to `limit` for netd to end by itself, and returns its exit code and its log.
    pub fn wait_for_netd(&self, limit: Duration) -> anyhow::Result<Output> {
        let netd = self.daemons()?.netd.take();
        netd.with_context(|| format!("no netd on {}", self.name()))?.wait(limit)
    }

    /// Simulates a power cut: disconnects the host and kills all its processes, including tasks, which have their own
    /// process trees.
    pub fn power_cut(&self) -> anyhow::Result<()> {
        self.cut()?;
        self.kill_processes()
    }

    /// Kills all processes of the host, and leaves its kernel on the network.
    pub fn kill_processes(&self) -> anyhow::Result<()> {
        let mut guard = self.daemons()?;
        let daemons = &mut *guard;
        for process in daemons.netd.iter_mut().chain(&mut daemons.runner) {
            process.kill();
        }
        daemons.netd = None;
        daemons.runner = None;
        // Every process that the host can see, except PID 1 and the one that asks.
        self.run(&["sh", "-c", "kill -9 -1"])?;
        Ok(())
    }

    /// Ends a [`Host::power_cut`]: restores the cable, then starts netd and netd-run.
    pub fn power_on(&self) -> anyhow::Result<()> {
        self.heal()?;
        self.start_netd()?;
        self.start_runner()
    }

    /// The path of netd's socket, as seen from outside the host.
    pub fn socket(&self) -> PathBuf {
        format!("/proc/{}/root/run/netd/netd.sock", self.init_pid()).into()
    }

    /// The running netd's log since its start.
    pub fn netd_log(&self) -> anyhow::Result<String> {
        let daemons = self.daemons()?;
        Ok(daemons
            .netd
            .as_ref()
            .with_context(|| format!("no netd on {}", self.name()))?
            .output())
    }

    /// netd's pid in the lab owner's namespace.
    pub fn netd_pid(&self) -> anyhow::Result<u32> {
        self.daemons()?
            .netd
            .as_ref()
            .with_context(|| format!("no netd on {}", self.name()))?
            .pid()
    }

    /// netd-run's pid in the lab owner's namespace.
    pub fn runner_pid(&self) -> anyhow::Result<u32> {
        let daemons = self.daemons()?;
        let runner = daemons.runner.as_ref();
        runner.with_context(|| format!("no netd-run on {}", self.name()))?.pid()
    }

    /// The other programs that netd has executed; normally none. Needs [`DaemonOptions::strace`].
    pub fn executed_by_netd(&self) -> anyhow::Result<Vec<String>> {
        let path = self.folder().join("netd.strace");
        let text = fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
        let calls: Vec<&str> = text.lines().filter(|l| l.contains("execve")).collect();
        if calls.is_empty() {
            bail!("{} records no execve, not even netd's own", path.display());
        }
        Ok(calls
            .into_iter()
            .filter(|l| !l.contains("/netd\", [\"netd\""))
            .map(str::to_owned)
            .collect())
    }

    fn daemons(&self) -> anyhow::Result<std::sync::MutexGuard<'_, Daemons>> {
        self.daemons
            .lock()
            .map_err(|_| anyhow::anyhow!("another step of this lab panicked"))
    }

    /// Sets lines for the end of this host's configuration file. They apply from the next start.
    pub fn configure(&self, lines: &str) -> anyhow::Result<()> {
        *self
            .more_config
            .lock()
            .map_err(|_| anyhow::anyhow!("another step of this lab panicked"))? = lines.to_owned();
        Ok(())
    }

    /// Overrides `[datapath] mode` for this host from the next start.
    pub fn use_data_path(&self, mode: &str) -> anyhow::Result<()> {
        let own = self.data_path.lock();
        *own.map_err(|_| anyhow::anyhow!("another step of this lab panicked"))? = Some(mode.to_owned());
        Ok(())
    }

    /// Leaves `encrypt = false` out of this host's configuration from the next start, so that it needs WireGuard to
    /// create a cluster.
    pub fn use_default_encryption(&self) -> anyhow::Result<()> {
        self.has_default_encryption.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Whether this host's netd is older than 0.7, and so refuses the key `encrypt`.
    fn runs_netd_before_0_7(&self) -> anyhow::Result<bool> {
        let netd = self.entry.own_bin_dir().join("netd");
        if !netd.exists() {
            return Ok(false);
        }
        let version = self.sh("netd --version")?.ok()?.stdout;
        Ok((1..7).any(|minor| version.contains(&format!(" 0.{minor}."))))
    }

    /// From their next start on, takes netd, netctl and netd-run from an absolute `folder`. `None` restores the lab's.
    pub fn use_programs(&self, folder: Option<&Path>) -> anyhow::Result<()> {
        let own = self.entry.own_bin_dir();
        fs::create_dir_all(&own).with_context(|| format!("making {}", own.display()))?;
        for name in ["netd", "netctl", "netd-run"] {
            let program = folder.unwrap_or(&self.entry.bin_dir).join(name);
            anyhow::ensure!(program.is_file(), "{} is missing", program.display());
            let _ = fs::remove_file(own.join(name));
            std::os::unix::fs::symlink(program, own.join(name)).with_context(|| format!("linking {name}"))?;
        }
        Ok(())
    }

    /// The mode in its configuration.
    pub fn data_path(&self) -> anyhow::Result<String> {
        let own = self.data_path.lock();
        let own = own.map_err(|_| anyhow::anyhow!("another step of this lab panicked"))?;
        let said = own.clone().or_else(|| std::env::var(DATAPATH).ok());
        Ok(said.unwrap_or_else(|| "ebpf".to_owned()))
    }

    fn more_config(&self) -> anyhow::Result<String> {
        let more = self.more_config.lock();
        Ok(more
            .map_err(|_| anyhow::anyhow!("another step of this lab panicked"))?
            .clone())
    }

    fn write_config(&self) -> anyhow::Result<PathBuf> {
        let path = self.folder().join("netd.toml");
        let state = self.folder().join("state");
        fs::create_dir_all(&state).with_context(|| format!("making {}", state.display()))?;
        let level = self.daemon_options.level.as_deref().unwrap_or("info");
        let (own, listen) = (self.address(), self.at(2377));
        let cluster = self.daemon_options.cluster.replace("{name}", self.name());
        let more = self.more_config()?;
        // A section may stand only once.
        let (cluster, datapath, more) = match more.split_once('\n') {
            Some(("[cluster]", lines)) if !self.daemon_options.no_addresses => (format!("{cluster}\n{lines}"), "", ""),
            Some(("[datapath]", lines)) if !self.daemon_options.no_addresses => (cluster, lines, ""),
            _ => (cluster, "", more.as_str()),
        };
        let addresses = match self.daemon_options.no_addresses {
            true => String::new(),
            false => {
                format!("[cluster]\nlisten = \"{listen}\"\n{cluster}\n[datapath]\naddress = \"{own}\"\n{datapath}\n")
            }
        };
        let mut text = format!(
            "[node]\nname = \"{name}\"\nstate_dir = \"{state}\"\n\n{addresses}\
             [log]\nlevel = \"{level}\"\n{more}",
            name = self.name(),
            state = state.display(),
            more = format_args!("{}\n{}", self.daemon_options.config, more),
        );
        // Most machines that run labs have no WireGuard.
        if !self.has_default_encryption.load(Ordering::Relaxed) && !self.runs_netd_before_0_7()? {
            text = with_setting(&text, "[cluster]\n", "encrypt = false\n");
        }
        fs::write(&path, with_data_path(&text, &self.data_path()?))
            .with_context(|| format!("writing {}", path.display()))?;
        Ok(path)
    }
}

/// Adds the data path to a configuration that has none.
fn with_data_path(text: &str, mode: &str) -> String {
    // No other section has a setting of this name.
    if text.lines().any(|line| line.trim_start().starts_with("mode")) {
        return text.to_owned();
    }
    with_setting(text, "[datapath]\n", &format!("mode = \"{mode}\"\n"))
}

/// Adds the line `setting` below the line `section`, which is appended if the configuration lacks it.
fn with_setting(text: &str, section: &str, setting: &str) -> String {
    match text.split_once(section) {
        Some((before, after)) => format!("{before}{section}{setting}{after}"),
        None => format!("{text}\n{section}{setting}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_path_is_said_once() {
        let said = "[datapath]\naddress = \"198.18.0.11\"\nmode = \"ebpf\"\n";
        assert_eq!(with_data_path(said, "ipvs"), said);
        assert_eq!(
            with_data_path("[datapath]\nport = 1\n[log]\n", "ipvs"),
            "[datapath]\nmode = \"ipvs\"\nport = 1\n[log]\n"
        );
        assert_eq!(
            with_data_path("[log]\n", "ipvs"),
            "[log]\n\n[datapath]\nmode = \"ipvs\"\n"
        );
    }
}
