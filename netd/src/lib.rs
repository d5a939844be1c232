//! netd: the daemon of a node.
//!
//! This package is only the program's entry point. It loads the configuration, prepares the process, starts the
//! [`Daemon`] with the API and the leader's controllers, and stops them at a signal.

mod heap;
mod notify;

use std::{path::PathBuf, process::ExitCode};

use anyhow::Context;
use clap::Parser;
use netd_config::{Config, ConfigError, LogFormat};
use netd_dns_server::stand_in::announce_daemon;
use netd_lifecycle::{Daemon, Plugins};
use netd_liveness::watchdog::watch_task;
use tokio::signal::unix::{SignalKind, signal};

// The daemon must never contain the simulator's injected faults.
const _: () = assert!(
    !netd_util::fault_injection::PLANTED,
    "build netd without the feature `mutants` of netd-util"
);

/// The networking daemon of a cluster node: overlay networks, DNS, published ports and task placement.
#[derive(Parser)]
#[command(
    version,
    about,
    after_help = "Every setting of the file can be given as NETD_<SECTION>__<KEY>, e.g. NETD_DATAPATH__PORT=4790.\nSIGTERM stops the daemon and leaves the data path running."
)]
struct Args {
    /// Configuration file (TOML). Without it, netd uses the environment and its defaults.
    #[arg(long, value_name = "FILE", env = "NETD_CONFIG")]
    config: Option<PathBuf>,
    /// Validate the configuration and exit.
    #[arg(long)]
    check: bool,
}

/// Runs the program with the arguments and the environment of this process.
pub fn main() -> ExitCode {
    kernel::nss::avoid_modules_if_static();
    netd_support::startup::man::write_if_requested::<Args>("8");
    // A task's query must not be able to end the daemon. netd reopens the socket whose handler has panicked.
    netd_support::startup::panic::exit_on_panic(&["dns"]);
    let args = Args::parse();
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            netd_support::startup::log::fatal(&format!("netd: {e:#}"));
            ExitCode::FAILURE
        }
    }
}

fn run(args: Args) -> anyhow::Result<()> {
    let config = Config::load(args.config.as_deref(), std::env::vars())?;
    let faults = config.faults();
    if args.check {
        let messages: Vec<String> = faults
            .iter()
            .chain(&config.token_file_error(netd_identity::read_token))
            .map(ToString::to_string)
            .collect();
        anyhow::ensure!(messages.is_empty(), "{}", messages.join("\n"));
        println!("configuration is good");
        return Ok(());
    }

    // A bad `log.level` must not keep the faults from being logged.
    let has_bad_level = faults
        .iter()
        .any(|fault| matches!(fault, ConfigError::Value { key: "log.level", .. }));
    let level = if has_bad_level { "info" } else { &config.log.level };
    init_logging(level, config.log.format)?;
    for fault in faults {
        tracing::warn!("{fault}");
    }

    if !nix::unistd::geteuid().is_root() {
        anyhow::bail!("netd makes namespaces and loads kernel programs: it needs root; try: sudo systemctl start netd");
    }
    netd_reconcile::check_mode(config.datapath.mode)?;
    disable_core_dumps()?;
    raise_open_file_limit();

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .thread_name("netd")
        .build()
        .context("the async runtime cannot start")?;
    heap::release_loaders_memory_at_once();
    runtime.spawn(heap::keep_trimmed());
    runtime.block_on(serve(config))?;
    // Abandon blocking kernel calls that are still running. The next start reconciles what they left.
    runtime.shutdown_timeout(std::time::Duration::from_millis(500));
    Ok(())
}

/// Disables core dumps and other users' debuggers, because this process holds keys.
fn disable_core_dumps() -> anyhow::Result<()> {
    use nix::sys::{
        prctl,
        resource::{Resource, setrlimit},
    };
    prctl::set_dumpable(false).context("switching core files off")?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0).context("switching core files off")
}

/// Raises the limit of open files. A manager has a socket for each node, and systemd's soft limit is 1024.
fn raise_open_file_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard_limit)| setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit));
    if let Err(e) = raised {
        tracing::warn!("cannot raise the limit of open files: {e}");
    }
}

/// How long a graceful stop may take. A hung disk, or the eBPF verifier during a growth of the maps, must not
/// hold up a restart. Ending early is as safe as a crash.
const STOP_LIMIT: std::time::Duration = std::time::Duration::from_secs(5);
/// A hung runtime sees neither SIGTERM nor the end of [`STOP_LIMIT`]. After this long the watchdog ends the process.
const FORCED_STOP_LIMIT: std::time::Duration = std::time::Duration::from_secs(8);
/// How long open connections outlive a fatal error. The request that has met it must still get its response, which
/// tells the user what to do. netd cannot wait for all connections to end, since watches never do.
const LAST_RESPONSE_GRACE: std::time::Duration = std::time::Duration::from_millis(500);

/// Runs the daemon until a signal or a fatal error, and then stops it.
async fn serve(config: Config) -> anyhow::Result<()> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigint = signal(SignalKind::interrupt())?;
    netd_liveness::watchdog::start(&tokio::runtime::Handle::current(), FORCED_STOP_LIMIT)
        .context("the watchdog cannot start")?;

    // This precedes the socket, or the previous release's stand-in for DNS would end too early.
    let presence = announce_daemon(&config.node.run_dir);
    let socket = config.socket();
    let roles = config.socket.roles();
    let listener = netd_api::listen(&socket, !roles.is_empty())
        .await
        .with_context(|| format!("socket {}", socket.display()))?;
    // A killed netd may have kept the lock for as long as its socket.
    let _presence = presence.or_else(|_| announce_daemon(&config.node.run_dir));

    let plugins = Plugins {
        open_datapath: netd_reconcile::open,
        router: netd_api::router,
        query: |router, node, query| Box::pin(netd_api::query(router, node, query)),
    };
    let (daemon, mut fatal) = Daemon::start(config, plugins).await?;

    let api = netd_support::sync::spawn(watch_task(
        "the API's socket",
        netd_api::serve(listener, netd_api::router(daemon.clone()), roles),
    ));
    let feeds = netd_support::sync::spawn(watch_task("the feeds of watches", netd_api::run_feeds(daemon.clone())));
    let metrics = netd_support::sync::spawn(watch_task("the metrics", netd_api::run_metrics(daemon.clone())));
    let streams = netd_support::sync::spawn(watch_task(
        "the streams between nodes",
        netd_api::serve_streams(daemon.clone()),
    ));
    let volumes = netd_support::sync::spawn(watch_task(
        "the register of volumes",
        netd_leader::volumes::controller::run(daemon.clone()),
    ));
    let https = netd_support::sync::spawn(watch_task(
        "the HTTPS controller",
        netd_leader::https::controller::run(daemon.clone()),
    ));
    let https_requests = netd_support::sync::spawn(watch_task(
        "the access log of HTTPS",
        netd_api::run_https_traffic(daemon.clone()),
    ));
    let https_figures = netd_support::sync::spawn(watch_task(
        "the figures of HTTPS routes",
        netd_leader::https::traffic::run(daemon.clone()),
    ));
    let images = netd_support::sync::spawn(watch_task(
        "the image controller",
        netd_leader::images::controller::run(daemon.clone()),
    ));
    let addresses = netd_support::sync::spawn(watch_task(
        "the moves of addresses",
        netd_leader::addresses::run(daemon.clone()),
    ));
    let stacks = netd_support::sync::spawn(watch_task(
        "the deployments of stacks",
        netd_leader::stacks::run(daemon.clone()),
    ));
    let ready = {
        let daemon = daemon.clone();
        netd_support::sync::spawn(async move {
            daemon.wait_ready().await;
            tracing::info!("ready: the first plan is applied");
            notify::ready();
            // Reading the problems takes the daemon's locks, so a deadlock there stops the pings.
            notify::feed_watchdog(|| drop(daemon.problems())).await;
        })
    };

    let stop_reason = tokio::select! {
        _ = sigterm.recv() => Ok("SIGTERM"),
        _ = sigint.recv() => Ok("SIGINT"),
        Some(why) = fatal.recv() => Err(anyhow::anyhow!(why)),
    };

    notify::stopping();
    ready.abort();
    feeds.abort();
    metrics.abort();
    volumes.abort();
    https.abort();
    https_requests.abort();
    https_figures.abort();
    images.abort();
    addresses.abort();
    stacks.abort();
    streams.abort();
    api.abort();
    if tokio::time::timeout(STOP_LIMIT, daemon.stop()).await.is_err() {
        tracing::warn!(
            "netd ends with work left after {} s; its next start takes that up",
            STOP_LIMIT.as_secs()
        );
    }

    // The file is ours alone: a second daemon would have refused to start.
    let _ = std::fs::remove_file(&socket);
    if stop_reason.is_err() {
        tokio::time::sleep(LAST_RESPONSE_GRACE).await;
    }

    let why = stop_reason?;
    tracing::info!("{why}: stopped; the data path keeps running");
    Ok(())
}

fn init_logging(level: &str, format: LogFormat) -> anyhow::Result<()> {
    let filter = netd_support::startup::log::adjustable(level, |level| tracing_subscriber::EnvFilter::try_new(level))?;
    match format {
        LogFormat::Json => netd_support::startup::log::init_json(filter),
        LogFormat::Text => netd_support::startup::log::init_text(filter),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn generated_reference_is_current() {
        let text = manual_blocks::describe_program(super::Args::command());
        manual_blocks::check("commands.md", "netd", &text);
    }
}
