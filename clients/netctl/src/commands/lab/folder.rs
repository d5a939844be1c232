//! The state of a lab on disk. A lab is a trial cluster whose *hosts* are sets of namespaces on this
//! machine.
//!
//! Each host has a directory `ROOT/LAB/HOST`, which it sees as `/run`. Host 0 is the *client*, which stays
//! outside the cluster; the others are its nodes.

use std::{
    fs::{self, DirBuilder, File},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use ipnet::IpNet;
use kernel::netns::Process;
use model::{ApiError, Code};
use netd_util::shell::Word;
use nix::sys::signal::Signal;

use crate::CommandResult;

pub(crate) const ROOT: &str = "/run/netctl-lab";
pub(super) const MAX_NODES: u8 = 64;
pub(super) const CONFIG: &str = "netd.toml";
/// Holds the pid and the start time of a host's PID 1.
const INIT_PID_FILE: &str = "init.pid";
/// How long a killed host may take to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Lab {
    pub(super) name: String,
    folder: PathBuf,
}

pub(super) struct Host {
    /// 0 for the client.
    number: u8,
    pub(super) name: String,
    pub(super) folder: PathBuf,
}

impl Lab {
    pub(super) fn named(name: &str) -> Lab {
        Lab {
            name: name.to_owned(),
            folder: Path::new(ROOT).join(name),
        }
    }

    /// Lists the labs by name. [`ROOT`] is absent until the first lab starts, so a failure to read it gives none.
    pub(super) fn all() -> Vec<Lab> {
        let entries = fs::read_dir(ROOT).into_iter().flatten().flatten();
        let mut labs: Vec<Lab> = entries
            .map(|entry| Lab::named(&entry.file_name().to_string_lossy()))
            .collect();
        labs.sort_by(|a, b| a.name.cmp(&b.name));
        labs
    }

    pub(super) fn host(&self, number: u8) -> Host {
        let name = match number {
            0 => "client".to_owned(),
            _ => format!("n{number}"),
        };
        Host {
            number,
            folder: self.folder.join(&name),
            name,
        }
    }

    /// The hosts that have a folder.
    pub(super) fn hosts(&self) -> impl Iterator<Item = Host> {
        (0..=MAX_NODES)
            .map(|number| self.host(number))
            .filter(|host| host.folder.exists())
    }

    pub(super) fn expect_present(&self) -> CommandResult {
        if self.folder.exists() {
            Ok(())
        } else {
            Err(ApiError::new(
                Code::NotFound,
                format!("there is no lab named {}", self.name),
                format!("netctl lab ls\nnetctl lab up --name {}", Word(&self.name)),
            ))
        }
    }

    /// Returns PID 1 of the host with this name. Fails if the host does not run.
    pub(super) fn running_init(&self, name: &str) -> Result<Process, ApiError> {
        self.expect_present()?;
        let host = self.hosts().find(|host| host.name.eq_ignore_ascii_case(name));
        host.and_then(|host| host.init_process()).ok_or_else(|| {
            let message = format!("lab {} has no running host {name:?}", self.name);
            ApiError::new(Code::NotFound, message, "netctl lab ls")
        })
    }

    /// Creates the lab's directory, and keeps a second `up` or `down` out until the result is dropped.
    pub(super) fn lock(&self) -> Result<File, ApiError> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.folder);
        let folder = created.and_then(|()| File::open(&self.folder));
        let folder = folder.map_err(|e| file_error("create", &self.folder, &e))?;
        folder.try_lock().map(|()| folder).map_err(|_| {
            let message = format!("another command is starting or removing lab {}", self.name);
            ApiError::new(Code::Conflict, message, "netctl lab ls")
        })
    }

    pub(super) fn remove_hosts(&self) -> CommandResult {
        self.hosts().try_for_each(|host| host.remove())
    }

    pub(super) fn remove(&self) -> CommandResult {
        self.remove_hosts()?;
        fs::remove_dir_all(&self.folder).map_err(|e| file_error("remove", &self.folder, &e))
    }
}

impl Host {
    pub(super) fn is_node(&self) -> bool {
        self.number > 0
    }

    /// Returns the host's address, from the range for benchmarks (RFC 2544). Labs are not connected to each
    /// other, so all use the same addresses.
    pub(super) fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, 0, if self.is_node() { self.number } else { 254 })
    }

    /// Returns the addresses of the host's interface, including an IPv6 one if the kernel supports that.
    pub(super) fn prefixes(&self) -> Vec<IpNet> {
        let mut prefixes = vec![IpNet::new_assert(IpAddr::V4(self.address()), 24)];
        if Path::new("/proc/sys/net/ipv6").exists() {
            let [.., host_part] = self.address().octets();
            let ipv6 = Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, host_part.into());
            prefixes.push(IpNet::new_assert(ipv6.into(), 64));
        }
        prefixes
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.folder.join("netd/netd.sock")
    }

    /// Saves which process is the host's PID 1. The start time guards against a reused pid.
    pub(super) fn record(&self, init: &Process) -> io::Result<()> {
        fs::write(
            self.folder.join(INIT_PID_FILE),
            format!("{} {}", init.pid(), init.start()),
        )
    }

    /// Returns the host's PID 1, or `None` if it has ended.
    pub(super) fn init_process(&self) -> Option<Process> {
        let text = fs::read_to_string(self.folder.join(INIT_PID_FILE)).ok()?;
        let (pid, start) = text.split_once(' ')?;
        Process::find(pid.parse().ok()?, start.parse().ok()?).ok()?
    }

    /// Kills the host's processes, and deletes its directory.
    fn remove(&self) -> CommandResult {
        if let Some(init) = self.init_process() {
            // When a PID 1 is killed, the kernel ends all other processes of its namespace before it.
            let ended = init.signal(Signal::SIGKILL).and_then(|_| init.ended(KILL_TIMEOUT));
            if !ended.unwrap_or(false) {
                let message = format!(
                    "host {} (process {}) has not ended after {} s",
                    self.name,
                    init.pid(),
                    KILL_TIMEOUT.as_secs()
                );
                return Err(ApiError::new(
                    Code::Conflict,
                    message,
                    "resume or end suspended commands of the lab",
                ));
            }
        }
        fs::remove_dir_all(&self.folder).map_err(|e| file_error("remove", &self.folder, &e))
    }
}

fn file_error(action: &str, path: &Path, e: &io::Error) -> ApiError {
    ApiError::new(
        Code::Internal,
        format!("cannot {action} {}: {e}", path.display()),
        "df -h /run",
    )
}

/// Keeps a command of a lab's host away from the settings and files of a netd that the machine itself may run.
pub(super) fn set_environment(command: &mut Command) -> io::Result<()> {
    for (key, _) in std::env::vars_os() {
        let machine_prefixes = ["NETD_", "DOCKER_", "NOTIFY_SOCKET", "WATCHDOG_", "JOURNAL_STREAM"];
        if machine_prefixes
            .iter()
            .any(|prefix| key.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(key);
        }
    }

    // The programs beside this netctl come first, so that a lab has one version.
    let mut path = std::env::current_exe()?.with_file_name("").into_os_string();
    path.push(":");
    path.push(std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into()));
    path.push(":/usr/sbin:/sbin");

    command
        .env("PATH", path)
        .env("NETD_CONFIG", Path::new("/run").join(CONFIG))
        .env("NETD_NODE__STATE_DIR", "/run/state")
        .env("NETD_RUN_LOG_DIR", "/run/task-logs")
        .env("NETD_RUN_VOLUME_DIR", "/run/volumes");
    Ok(())
}
