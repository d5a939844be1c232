//! The daemon's lifecycle: start, init, join and leave.
//!
//! The API talks to `Daemon`. While this node is a member, that holds a `ClusterMember`, which owns all running
//! subsystems. Leaving drops it.
//!
//! - Entering a cluster: `init`, `join`, `autojoin` and `backup`, with their shared steps in `entry`. [`discover`]
//!   finds the managers.
//! - Being a member: `member` starts the subsystems, `role` follows promotions, and `address_watch` addresses.
//! - Repairs and special states: `advertise`, `renew`, `recover`, `locked`, `unlock` and `duplicate`.
//! - Leaving: `leave` and `wipe`.
//! - Files: `log_dir` (the Raft log), `intent_file` and `intent_saver` (the last known configuration) and `audit_log`.
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod address_watch;
mod advertise;
mod audit_log;
mod autojoin;
mod backup;
pub mod discover;
mod duplicate;
mod entry;
mod init;
mod intent_file;
mod intent_saver;
mod join;
mod leave;
mod locked;
mod log_dir;
mod member;
mod membership;
mod reachability;
mod recover;
mod renew;
mod resolve;
mod restart;
mod role;
mod survivors;
mod unlock;
mod wipe;

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use locked::LockedManager;
use member::MemberStart;
use model::{
    ApiError, Code,
    problem::{Cause, Problem},
};
use netd_agent::{assignments::AssignmentWatch, datapath::OpenDatapath, runner_presence::Runners};
use netd_config::{Config, ConfigError};
use netd_identity::{Credentials, IdentityError, TokenLimiter, Vault};
use netd_support::{problems::Reporter, sync::watch};
use nix::fcntl::{Flock, FlockArg};
use tokio::sync::mpsc;

pub use audit_log::{AuditFile, AuditLog};
pub use backup::{backup, preview_backup};
pub use member::ClusterMember;
pub use membership::MemberLocal;

/// The directory with the access log of HTTPS, below the state directory.
pub const HTTPS_LOG_DIR: &str = "https-log";

/// Entry points of the packages that this one does not depend on. The program supplies them.
#[derive(Clone, Copy)]
pub struct Plugins {
    pub open_datapath: OpenDatapath,
    /// The socket's API. It also answers the requests that other managers pass on.
    pub router: fn(Arc<Daemon>) -> axum::Router,
    pub query: netd_manager::QueryHandler,
}

/// The state of a running netd, in a cluster or not.
pub struct Daemon {
    pub config: Config,
    /// Display name.
    pub hostname: String,
    pub audit: AuditLog,
    plugins: Plugins,
    cluster: watch::Sender<Option<Arc<ClusterMember>>>,
    /// Set before shutdown drops the cluster, so that its absence is not mistaken for leaving.
    stopping: AtomicBool,
    /// Set while the cluster's subsystems are being restarted.
    restarting: AtomicBool,
    /// The newest assignments that a runner on this node has read.
    pub assigned: AssignmentWatch,
    /// The runners that watch the assignments.
    pub runners: Runners,
    vault: Arc<Vault>,
    locked: tokio::sync::Mutex<Option<LockedManager>>,
    /// The first pass of a locked manager is over.
    locked_ready: watch::Sender<bool>,
    /// The managers' refusal, if this host is a copy of a running node.
    duplicate: watch::Sender<Option<ApiError>>,
    unlock_limiter: Mutex<TokenLimiter>,
    /// Serialises init, join and leave.
    membership_lock: tokio::sync::Mutex<()>,
    /// Reports what is wrong with the settings, and why this node stays outside a cluster.
    reporter: Reporter,
    fatal: mpsc::Sender<String>,
    /// Keeps a second daemon from using the same state directory.
    _lock: Flock<std::fs::File>,
}

fn no_cluster() -> ApiError {
    ApiError::new(
        Code::NoCluster,
        "this node is in no cluster",
        "netctl setup\nnetctl cluster join TOKEN ADDR",
    )
}

/// Creates the daemon's directories, and locks the state directory against a second netd.
fn lock_state_dir(config: &Config) -> anyhow::Result<Flock<std::fs::File>> {
    use std::os::unix::fs::DirBuilderExt;

    let state = &config.node.state_dir;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(state)?;
    std::fs::create_dir_all(&config.node.run_dir)?;

    let file = std::fs::File::create(state.join("lock"))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, e)| {
        anyhow::anyhow!(
            "{} is in use by another netd ({e}); hint: use another node.state_dir for a second one: systemctl status netd",
            state.display()
        )
    })
}

impl Daemon {
    /// Starts the daemon and resumes its membership, if any. The receiver yields fatal errors.
    pub async fn start(config: Config, plugins: Plugins) -> anyhow::Result<(Arc<Daemon>, mpsc::Receiver<String>)> {
        let lock = lock_state_dir(&config)?;
        let hostname = match &config.node.name {
            Some(name) => name.clone(),
            None => nix::unistd::gethostname()?.to_string_lossy().into_owned(),
        };
        let vault = Arc::new(Vault::open(&config.node.state_dir)?);
        let (fatal, fatal_errors) = mpsc::channel(4);
        let assigned = AssignmentWatch::open(&config.node.run_dir);
        let daemon = Arc::new(Daemon {
            audit: AuditLog::start(&config)?,
            config,
            hostname,
            plugins,
            cluster: watch::Sender::new(None),
            stopping: AtomicBool::new(false),
            restarting: AtomicBool::new(false),
            assigned,
            runners: Runners::default(),
            vault,
            locked: tokio::sync::Mutex::new(None),
            locked_ready: watch::Sender::new(false),
            duplicate: watch::Sender::new(None),
            unlock_limiter: Mutex::default(),
            membership_lock: tokio::sync::Mutex::new(()),
            reporter: Reporter::new(Cause::Configuration),
            fatal,
            _lock: lock,
        });

        for fault in daemon.config.faults() {
            if let ConfigError::Value { key, .. } = &fault {
                daemon.reporter.set_for(key, Some(fault.to_string().into()));
            }
        }

        if let Some(locked_node) = daemon.vault.locked() {
            daemon.start_locked(&locked_node).await?;
        } else if let Some(credentials) = Credentials::load(&daemon.vault)? {
            tracing::info!(node = %credentials.node, cluster = %credentials.cluster, "resuming cluster membership");
            let _guard = daemon.membership_lock.lock().await;
            daemon
                .start_member(credentials, MemberStart::FromDisk)
                .await
                .map_err(|e| anyhow::anyhow!(model::hint::inline(&e.message, &e.hint)))?;
        }

        if !daemon.config.cluster.join.is_empty() {
            netd_support::sync::spawn(autojoin::run(Arc::downgrade(&daemon)));
        }
        Ok((daemon, fatal_errors))
    }

    /// The cluster, or why there is none.
    pub fn cluster(&self) -> Result<Arc<ClusterMember>, ApiError> {
        self.cluster_now().ok_or_else(|| self.no_cluster_error())
    }

    /// Whether this is a manager that waits for its unlock key.
    fn is_locked(&self) -> bool {
        self.vault.locked().is_some()
    }

    /// Whether this node is a member whose subsystems are not running: locked, or about to start. Call this after
    /// [`Daemon::cluster_now`], then check that again, since they may have started meanwhile.
    pub fn is_suspended(&self) -> bool {
        self.is_locked() || self.restarting.load(Ordering::Acquire)
    }

    /// Whether the daemon is shutting down. Check it after [`Daemon::cluster_now`] returns `None`, because a stopping
    /// node is still a member.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    fn no_cluster_error(&self) -> ApiError {
        if self.is_stopping() {
            return ApiError::new(
                Code::Unavailable,
                "netd is stopping",
                "the same again when netd has started",
            );
        }
        match self.vault.locked() {
            Some(_) => IdentityError::Locked.into(),
            None if self.restarting.load(Ordering::Acquire) => ApiError::new(
                Code::Unavailable,
                "netd is restarting",
                "the same again when netd has started",
            ),
            None => no_cluster(),
        }
    }

    /// The running member. `None` outside a cluster, and while locked, restarting or stopping.
    pub fn cluster_now(&self) -> Option<Arc<ClusterMember>> {
        self.cluster.borrow().clone()
    }

    /// Changes when this node enters or leaves a cluster.
    pub fn cluster_changes(&self) -> watch::Receiver<Option<Arc<ClusterMember>>> {
        self.cluster.subscribe()
    }

    /// Whether the first plan is applied. Without a cluster, and on hold, the plan is empty.
    pub fn is_ready(&self) -> bool {
        match self.cluster_now() {
            Some(member) => member.reconciled().is_ready(),
            None => !self.is_locked() || *self.locked_ready.borrow(),
        }
    }

    /// Waits for [`Daemon::is_ready`].
    pub async fn wait_ready(&self) {
        if let Some(member) = self.cluster_now() {
            let mut status = member.reconcile_changes();
            let _ = status.wait_for(|status| status.is_ready()).await;
        } else if self.is_locked() {
            let _ = self.locked_ready.subscribe().wait_for(|ready| *ready).await;
        }
    }

    /// Returns this node's problems and warnings, whether or not it is in a cluster.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = match self.cluster_now() {
            Some(member) => {
                let of_manager = member.manager_now().map(|manager| manager.startup_problems());
                [member.problems(), of_manager.unwrap_or_default()].concat()
            }
            None => netd_support::problems::current(),
        };
        problems.extend(self.audit.problem());
        problems
    }

    /// The folder with the journals of the API's watches.
    pub fn watch_dir(&self) -> std::path::PathBuf {
        self.config.node.run_dir.join("watch")
    }

    pub fn discover_context(&self) -> discover::DiscoverContext {
        discover::DiscoverContext {
            resolv_conf: self.config.dns.resolv_conf.clone(),
        }
    }

    /// Stops all subsystems and leaves the kernel state in place.
    pub async fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        if let Some(member) = self.cluster.send_replace(None) {
            member.stop().await;
        }
        if let Some(locked) = self.locked.lock().await.take() {
            locked.stop().await;
        }
    }

    /// Starts the member's subsystems and publishes it.
    ///
    /// If the managers refuse this host as the copy of a running node, the member is stopped instead of published.
    /// That is no error here: the refusal shows in [`Daemon::problems`].
    async fn start_member(
        self: &Arc<Self>,
        credentials: Credentials,
        start: MemberStart,
    ) -> Result<Arc<ClusterMember>, ApiError> {
        let member = ClusterMember::start(
            &self.config,
            &self.hostname,
            credentials,
            start,
            member::MemberParts {
                vault: self.vault.clone(),
                open_datapath: self.plugins.open_datapath,
                runners: self.runners.clone(),
                router: (self.plugins.router)(self.clone()),
                query: self.plugins.query,
                fatal: self.fatal.clone(),
            },
        )
        .await?;

        if !self.stand_down_if_copy(&member).await {
            self.cluster.send_replace(Some(member.clone()));
            self.watch_for_original(&member);
        }
        self.restarting.store(false, Ordering::Release);
        Ok(member)
    }
}
