//! One login to a host, which several `ssh` processes share through OpenSSH's multiplexing.
//!
//! A *master*, `ssh -N`, logs in and listens on a *control socket*. Each further `ssh` asks it for a *session*, and logs
//! in by itself if that fails. See `ControlMaster` in ssh_config(5).

use std::{
    collections::BTreeMap,
    env,
    fs::{self, DirBuilder},
    hash::{BuildHasher, RandomState},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::{
    io::AsyncWriteExt,
    process::{ChildStdin, Command},
    sync::watch,
    time::timeout,
};

use super::process::SshProcess;
use crate::{Ssh, target::is_safe_argument};

/// Lends a login to a child process. Its value is `ssh://ADDRESS CONTROL_SOCKET`.
pub(super) const SHARED_LOGIN_ENV: &str = "NETD_SSH_LOGIN";

/// How often to look for the control socket, which appears when the master has logged in.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A socket's path has at most 107 bytes. This leaves room for the names below `TMPDIR`, and for ssh's temporary suffix.
const MAX_TMPDIR_BYTES: usize = 50;

/// Runs `ssh` so that it outlasts Ctrl-C, after which a program may still make requests.
const IGNORE_INTERRUPT: &str = r#"trap '' INT; exec ssh "$@""#;

/// Ends the master and removes the directory `$1` when its input ends, which also happens if this process is killed.
///
/// The last line of the input is the master's process id, or is empty if it has ended. `-O exit` reaches a master that
/// runs below a wrapper, such as sshpass.
const CLEAN_UP: &str = r#"trap '' HUP INT TERM
while read -r line; do master=$line; done
[ -z "$master" ] || kill "$master"
[ ! -S "$1/control" ] || ssh -S "$1/control" -O exit -- "$2"
rm -rf -- "$1""#;

/// The progress of a login.
#[derive(Debug, Clone)]
pub(super) enum State {
    Pending,
    /// Sessions go through this control socket. Without one, ssh's own configuration decides.
    Ready(Option<PathBuf>),
    /// The login has failed or is lost, for this reason.
    Ended(String),
}

/// Logs in, and reports the progress to `state`. Logs out when `state` has no receiver any more.
pub(super) async fn run(ssh: Ssh, state: watch::Sender<State>) {
    if let Some(socket) = inherited_control_socket(&ssh) {
        state.send_replace(State::Ready(Some(socket)));
        return state.closed().await;
    }

    let config = read_config(&ssh).await;
    let is_openssh = config.contains_key("controlmaster");
    if is_openssh
        && !join_configured_master(&ssh, &config, &state).await
        && let Ok(mut directory) = ControlDirectory::create(&ssh)
    {
        let reason = run_master(&ssh, &config, &mut directory, &state).await;
        state.send_replace(State::Ended(
            reason.unwrap_or_else(|e| format!("cannot start ssh: {e}")),
        ));
        // The directory must outlast the sessions, or another user could put a socket in its place.
        return state.closed().await;
    }

    #[expect(clippy::disallowed_methods, reason = "the lock guard ends with the statement")]
    let is_pending = matches!(*state.borrow(), State::Pending);
    if is_pending {
        state.send_replace(State::Ready(None));
    }
    state.closed().await;
}

fn inherited_control_socket(ssh: &Ssh) -> Option<PathBuf> {
    let value = env::var(SHARED_LOGIN_ENV).ok()?;
    let (address, socket) = value.split_once(' ')?;
    (address == ssh.address() && Path::new(socket).exists()).then(|| socket.into())
}

/// Returns the user's settings for this host, by their names in lower case. Empty if `ssh` cannot print them.
async fn read_config(ssh: &Ssh) -> BTreeMap<String, String> {
    let mut command = ssh.command(&["-G"]);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let text = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&text)
        .lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// Returns whether the user has a master that runs already, or wants one that outlasts this program.
///
/// In the latter case it starts that master, since concurrent first sessions would each log in.
async fn join_configured_master(ssh: &Ssh, config: &BTreeMap<String, String>, state: &watch::Sender<State>) -> bool {
    let is_set = |name: &str| config.get(name).is_some_and(|value| value != "no" && value != "false");
    if !is_set("controlpath") {
        return false;
    }

    let mut check = ssh.command(&["-O", "check"]);
    let checked = check.stdin(Stdio::null()).kill_on_drop(true).output().await;
    if checked.is_ok_and(|output| output.status.success()) {
        return true;
    }
    if !is_set("controlmaster") || !is_set("controlpersist") {
        return false;
    }

    let mut empty_session = ssh.dial_command(&[]);
    empty_session.stdin(Stdio::null()).stdout(Stdio::null());
    if let Ok(mut process) = SshProcess::spawn(empty_session.kill_on_drop(true))
        && !process.child.wait().await.is_ok_and(|status| status.success())
    {
        state.send_replace(State::Ended(process.stderr_tail().await));
    }
    true
}

/// Runs a master until it ends, and returns its error output. Returns early if nobody needs the login any more.
async fn run_master(
    ssh: &Ssh,
    config: &BTreeMap<String, String>,
    directory: &mut ControlDirectory,
    state: &watch::Sender<State>,
) -> io::Result<String> {
    let socket = directory.path.join("control");
    let mut command = Command::new("sh");
    command.args(["-c", IGNORE_INTERRUPT, "ssh", "-N", "-S"]).arg(&socket);
    command.args(["-oControlMaster=yes", "-oControlPersist=no", super::NO_FORWARDINGS]);

    // All requests depend on this connection, so it must not hang. Debian's ssh has 300 s as a default for `BatchMode`.
    let setting = |name: &str| config.get(name).map(String::as_str);
    if matches!(setting("serveraliveinterval"), Some("0" | "300")) {
        command.arg("-oServerAliveInterval=5");
    }
    if setting("connecttimeout") == Some("none") {
        command.arg("-oConnectTimeout=20");
    }
    command
        .args(ssh.destination())
        .stdin(Stdio::null())
        .stdout(Stdio::null());

    let mut master = SshProcess::spawn(&mut command)?;
    directory.set_master(master.child.id()).await;

    while !state.is_closed() && !socket.exists() && timeout(POLL_INTERVAL, master.child.wait()).await.is_err() {}
    if socket.exists() {
        state.send_replace(State::Ready(Some(socket)));
    }
    tokio::select! {
        () = state.closed() => Ok(String::new()),
        _ = master.child.wait() => {
            directory.set_master(None).await;
            Ok(master.stderr_tail().await)
        }
    }
}

/// A directory that only this user can enter, for a control socket. Dropping it ends the master too.
struct ControlDirectory {
    path: PathBuf,
    /// The input of [`CLEAN_UP`].
    cleaner: ChildStdin,
}

impl ControlDirectory {
    fn create(ssh: &Ssh) -> io::Result<Self> {
        // ssh would expand `%` and `$` in the path.
        let is_usable =
            |path: &String| path.starts_with('/') && path.len() <= MAX_TMPDIR_BYTES && is_safe_argument(path, "-._/");
        let parent = env::var("TMPDIR").ok().filter(is_usable);
        let name = format!("netd-ssh-{:016x}", RandomState::new().hash_one(std::process::id()));
        let path = Path::new(parent.as_deref().unwrap_or("/tmp")).join(name);
        // This fails if the name exists, so nobody else can have prepared the directory.
        DirBuilder::new().mode(0o700).create(&path)?;

        // In a process group of its own, the cleaner survives a signal to the whole job.
        let mut command = Command::new("sh");
        command.args(["-c", CLEAN_UP, "netd-ssh"]).arg(&path).arg(&ssh.host);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        match command.process_group(0).spawn().ok().and_then(|cleaner| cleaner.stdin) {
            Some(cleaner) => Ok(ControlDirectory { path, cleaner }),
            None => fs::remove_dir(&path).and(Err(io::Error::other("cannot start sh"))),
        }
    }

    /// Tells the cleaner which process to end.
    async fn set_master(&mut self, pid: Option<u32>) {
        let line = pid.map(|pid| pid.to_string()).unwrap_or_default() + "\n";
        // This fails only if somebody has killed the cleaner, which no request needs.
        let _ = self.cleaner.write_all(line.as_bytes()).await;
    }
}
