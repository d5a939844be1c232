//! Carries the requests of a client and its clones through one ssh [`login`].
//!
//! Each HTTP connection is a session of that login, which runs `netctl dial-stdio`. A connection whose response has
//! been read serves the next request, so that polling starts no remote process.
//!
//! sshd limits the sessions of a login, so further requests wait for their turn. A stream may never end, so the client
//! logs in once more when streams have taken all sessions.

mod login;
mod process;

use std::{
    io,
    path::PathBuf,
    process::Stdio,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    process::Command,
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::Instant,
};

use self::{login::State, process::SshProcess};
use crate::{Connection, Ssh, Target, Usage};

/// sshd's default for `MaxSessions` is 10. One is spare, since sshd may still count a session that has just ended.
const MAX_SESSIONS: usize = 9;
/// netd closes a connection after 5 s without a request. The rest is for the way there and back.
const MAX_IDLE_TIME: Duration = Duration::from_secs(3);
/// The user's forwardings are meant for interactive logins, which may hold their ports.
const NO_FORWARDINGS: &str = "-oClearAllForwardings=yes";

/// Why there is no connection.
pub(crate) enum Error {
    Spawn(io::Error),
    /// The login has failed, with this error output.
    Login(String),
}

/// The logins to one host. They end when this and all their connections are dropped.
#[derive(Debug, Default)]
pub(crate) struct Logins(Mutex<Vec<Arc<Login>>>);

#[derive(Debug)]
struct Login {
    state: watch::Receiver<State>,
    /// A permit for each session that is in use. A session is only opened in place of an idle one, if there is any.
    sessions: Arc<Semaphore>,
    /// A permit for each stream, also while it waits for a session.
    streams: Arc<Semaphore>,
    /// The connections between two requests, each with the time of its last response. The newest is last.
    idle: Mutex<Vec<(Instant, Connection)>>,
}

/// The right to use a session of a login.
#[derive(Debug)]
struct Lease {
    login: Arc<Login>,
    _session: OwnedSemaphorePermit,
    stream: Option<OwnedSemaphorePermit>,
}

/// The `ssh` behind a connection. It ends when the connection's pipes close.
#[derive(Debug)]
pub(crate) struct Session {
    /// `None` only during the drop.
    process: Option<SshProcess>,
    /// `None` while the connection is idle.
    lease: Option<Lease>,
    /// Whether an earlier request has used the connection.
    pub(crate) is_reused: bool,
}

impl Logins {
    /// Returns an idle connection, or opens one. Logs in if necessary.
    pub(crate) async fn connect(&self, ssh: &Ssh, usage: Usage) -> Result<Connection, Error> {
        let (login, stream) = self.choose_login(ssh, usage);
        let control_socket = login.wait_until_ready().await?;
        let session = login.sessions.clone().acquire_owned().await;
        let lease = Lease {
            _session: session.map_err(|e| Error::Login(e.to_string()))?,
            login,
            stream,
        };

        let idle = lock(&lease.login.idle).pop();
        if let Some((since, mut connection)) = idle {
            let is_usable = since.elapsed() < MAX_IDLE_TIME && connection.sender.ready().await.is_ok();
            if is_usable && let Some(session) = &mut connection.session {
                session.lease = Some(lease);
                session.is_reused = true;
                return Ok(connection);
            }

            let process = connection.session.as_mut().and_then(|session| session.process.take());
            drop(connection);
            if let Some(mut process) = process {
                process.wait_for_end().await;
            }
        }
        open_session(ssh, control_socket, lease).await.map_err(Error::Spawn)
    }

    /// Lets the clients in the process of `command` use a login. Returns whether that login has succeeded.
    pub(crate) async fn share(&self, ssh: &Ssh, command: &mut Command) -> bool {
        let (login, _) = self.choose_login(ssh, Usage::Exchange);
        let control_socket = login.wait_until_ready().await;
        if let Ok(Some(socket)) = &control_socket {
            let value = format!("{} {}", ssh.address(), socket.display());
            command.env(login::SHARED_LOGIN_ENV, value);
        }
        control_socket.is_ok()
    }

    /// Returns the first login whose sessions are not all taken by streams, and the permit for a stream.
    fn choose_login(&self, ssh: &Ssh, usage: Usage) -> (Arc<Login>, Option<OwnedSemaphorePermit>) {
        let mut logins = lock(&self.0);
        logins.retain(|login| login.is_alive());

        let with_room = logins.iter().find(|login| login.streams.available_permits() > 0);
        let login = with_room.cloned().unwrap_or_else(|| {
            let login = Arc::new(Login::start(ssh));
            logins.push(login.clone());
            login
        });
        let stream = match usage {
            Usage::Stream => login.streams.clone().try_acquire_owned().ok(),
            Usage::Exchange => None,
        };
        (login, stream)
    }
}

impl Login {
    /// The login has a task of its own, so that a cancelled request does not interrupt it.
    fn start(ssh: &Ssh) -> Login {
        let (sender, state) = watch::channel(State::Pending);
        tokio::spawn(login::run(ssh.clone(), sender));
        Login {
            state,
            sessions: Arc::new(Semaphore::new(MAX_SESSIONS)),
            streams: Arc::new(Semaphore::new(MAX_SESSIONS)),
            idle: Mutex::default(),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the lock guard ends with the copy")]
    fn state(&self) -> State {
        self.state.borrow().clone()
    }

    fn is_alive(&self) -> bool {
        // The task ends with its runtime, which a client may outlive.
        let has_task = self.state.has_changed().is_ok();
        match self.state() {
            State::Pending | State::Ready(None) => has_task,
            State::Ready(Some(socket)) => has_task && socket.exists(),
            State::Ended(_) => false,
        }
    }

    /// Returns the control socket, if the sessions need one.
    async fn wait_until_ready(&self) -> Result<Option<PathBuf>, Error> {
        let mut state = self.state.clone();
        while matches!(self.state(), State::Pending) && state.changed().await.is_ok() {}
        match self.state() {
            State::Ready(socket) => Ok(socket),
            State::Ended(reason) if !reason.is_empty() => Err(Error::Login(reason)),
            State::Ended(_) | State::Pending => Err(Error::Login("ssh has ended without a message".to_owned())),
        }
    }
}

async fn open_session(ssh: &Ssh, control_socket: Option<PathBuf>, lease: Lease) -> io::Result<Connection> {
    let mut command = match control_socket {
        Some(socket) => ssh.dial_command(&["-S", &socket.to_string_lossy(), "-oControlMaster=no", NO_FORWARDINGS]),
        None => ssh.dial_command(&[]),
    };
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);

    let mut process = SshProcess::spawn(&mut command)?;
    let pipes = process.child.stdout.take().zip(process.child.stdin.take());
    let (stdout, stdin) = pipes.ok_or_else(|| io::Error::other("ssh has no pipes"))?;
    let session = Session {
        process: Some(process),
        lease: Some(lease),
        is_reused: false,
    };
    Connection::open(Box::new(tokio::io::join(stdout, stdin)), Some(session)).await
}

/// Keeps a connection for the next request, if it runs through ssh. Its response must have been read completely.
pub(crate) fn keep_idle(mut connection: Connection) {
    if let Some(lease) = connection.session.as_mut().and_then(|session| session.lease.take()) {
        lock(&lease.login.idle).push((Instant::now(), connection));
    }
}

impl Session {
    /// Explains why the connection has closed. Empty if `ssh` has reported nothing.
    pub(crate) async fn failure(&mut self) -> String {
        let stderr = match &mut self.process {
            Some(process) => process.stderr_tail().await,
            None => String::new(),
        };
        match self.lease.as_ref().map(|lease| lease.login.state()) {
            Some(State::Ended(reason)) if stderr.is_empty() => reason,
            _ => stderr,
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // sshd counts the session until its remote command has ended.
        if let (Some(mut process), Some(mut lease)) = (self.process.take(), self.lease.take())
            && let Ok(runtime) = Handle::try_current()
        {
            lease.stream.take();
            runtime.spawn(async move {
                process.wait_for_end().await;
                drop(lease);
            });
        }
    }
}

impl Ssh {
    fn address(&self) -> String {
        Target::Ssh(self.clone()).to_string()
    }

    /// The arguments of `ssh` that name the user, the port and the host.
    fn destination(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if let Some(user) = &self.user {
            arguments.extend(["-l".to_owned(), user.clone()]);
        }
        if let Some(port) = self.port {
            arguments.extend(["-p".to_owned(), port.to_string()]);
        }
        arguments.extend(["--".to_owned(), self.host.clone()]);
        arguments
    }

    fn command(&self, options: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        command.args(options).arg("-T").args(self.destination());
        command
    }

    /// Builds the `ssh` command whose standard input and output lead to the remote socket.
    pub(crate) fn dial_command(&self, options: &[&str]) -> Command {
        let mut command = self.command(options);
        command.arg("netctl");
        if let Some(path) = &self.path {
            command.args(["--socket", path]);
        }
        command.arg("dial-stdio");
        command
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
