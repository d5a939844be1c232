//! `netd-run`: the orchestrator that ships with netd. It uses only netd's Unix socket. It watches this node's
//! assignments, attaches an endpoint for each task, runs the command there, and reports.
//!
//! A pure state machine decides for each task, and the supervisor executes its actions.
//!
//! Tasks outlive both netd-run and netd, which adopt them after a restart.
//!
//! | modules | job |
//! |---|---|
//! | `task`, `supervisor`, `messages` | the state machine, and the event loop that drives it |
//! | `process`, `container`, `docker` | the two ways to run a task, and the meaning of Docker's errors |
//! | `record`, `run`, `files`, `secret_files`, `logs` | what is stored for each task |
//! | `health`, `leases`, `data_guard` | whether a task works, may keep running, and may start on its data |
//! | `netd`, `report`, `vitals` | requests, reports and heartbeats to netd |
//! | `socket`, `check`, `exec`, `data`, `images` | requests from netd |
//! | `dns_stand_in` | outside names while netd is down |

mod check;
mod container;
mod data;
mod data_guard;
mod dns_stand_in;
mod docker;
mod docker_volume;
mod exec;
mod files;
pub mod fuzz;
mod health;
mod image_store;
mod images;
mod leases;
mod listener_handover;
mod logs;
mod messages;
mod netd;
mod pidfd;
mod process;
mod record;
mod reply;
mod report;
mod run;
mod secret_files;
mod socket;
mod stop_request;
mod supervisor;
mod task;
mod unnamed_volumes;
mod vitals;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context as _;
use clap::Parser;
use model::problem::Problem;
use netd_client::{Client, DEFAULT_SOCKET, SOCKET_ENV};
use tokio::signal::unix::{SignalKind, signal};

/// Run the tasks that the netd cluster places on this node.
///
/// Each task is a process or a Docker container in a network namespace that netd creates. Tasks keep running when
/// netd-run or netd stops, and a restarted netd-run adopts them.
#[derive(Debug, Parser)]
#[command(
    name = "netd-run",
    version,
    after_help = "Example:\n  netd-run --log-dir /var/log/netd-run --state-dir /run/netd-run\n\nLog level: RUST_LOG, e.g. RUST_LOG=debug."
)]
struct Cli {
    /// Path of netd's Unix socket.
    #[arg(long, env = SOCKET_ENV, default_value = DEFAULT_SOCKET, value_name = "PATH")]
    socket: PathBuf,
    /// Directory for task output, one file per task.
    #[arg(
        long,
        env = "NETD_RUN_LOG_DIR",
        default_value = "/var/log/netd-run",
        value_name = "DIR"
    )]
    log_dir: PathBuf,
    /// Directory for task records; it must survive a restart of netd-run, but not a reboot.
    #[arg(
        long,
        env = "NETD_RUN_STATE_DIR",
        default_value = "/run/netd-run",
        value_name = "DIR"
    )]
    state_dir: PathBuf,
    /// On SIGTERM, drain and stop the tasks instead of leaving them running.
    #[arg(long)]
    stop_tasks: bool,
    #[command(flatten)]
    processes: process::ProcessFlags,
    /// Path of the Docker engine's Unix socket.
    #[arg(
        long,
        global = true,
        env = "NETD_RUN_DOCKER_SOCKET",
        default_value = "/run/docker.sock",
        value_name = "PATH"
    )]
    docker_socket: PathBuf,
    /// Give up the pull of an image after this long without progress in any of netd-run's pulls.
    #[arg(long, env = "NETD_RUN_PULL_TIMEOUT", default_value = "2m", value_parser = parse_duration, value_name = "TIME")]
    pull_timeout: Duration,
    /// Remove a pushed image when no service has named it for this long.
    #[arg(long, env = "NETD_RUN_KEEP_IMAGES", default_value = "24h", value_parser = parse_duration, value_name = "TIME")]
    keep_images: Duration,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Let this host's Docker engine run netd's tasks. Restarts nothing.
    SetupDocker(container::EngineSetup),
    /// Drain and stop this node's tasks, and end a running netd-run. The next netd-run starts the tasks again.
    ///
    /// netd-shutdown.service runs this when the host shuts down.
    StopTasks,
    /// Resolve tasks' outside names until netd is back. netd-run starts this by itself.
    #[command(hide = true)]
    ForwardNames(dns_stand_in::ForwardNames),
}

fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    let ms = model::units::parse_time(text).filter(|ms| *ms > 0);
    ms.map(Duration::from_millis)
        .with_context(|| format!("{text:?} is not a time; use {}", model::units::TIME_EXAMPLES))
}

/// Runs the program: as the daemon, as one of its subcommands, or as a task's init process.
pub fn main() -> ExitCode {
    if let Some(code) = process::run_as_init() {
        return code;
    }

    kernel::nss::avoid_modules_if_static();
    netd_support::startup::man::write_if_requested::<Cli>("8");
    let cli = Cli::parse();
    netd_support::startup::log::init();
    // One task's query must not end `forward-names` for all others.
    netd_support::startup::panic::exit_on_panic(&["dns"]);

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| anyhow::Error::new(Problem::new(format!("cannot start the runtime: {e}"), "ulimit -n")));
    match runtime.and_then(|runtime| runtime.block_on(run(cli))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            tracing::error!("{}", process::format_error(e.as_ref()));
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli) -> anyhow::Result<()> {
    if let Some(Verb::SetupDocker(setup)) = &cli.verb {
        return setup.run(&cli.docker_socket).await;
    }

    let only_stops = matches!(cli.verb, Some(Verb::StopTasks));
    if only_stops {
        stop_request::send(&cli.socket).await?;
    }

    if let Err(e) = kernel::netns::raise_open_file_limit() {
        tracing::warn!("cannot raise the limit of open files, which bounds the number of tasks: {e}");
    }
    if let Some(Verb::ForwardNames(stand_in)) = &cli.verb {
        return stand_in.run(&cli.socket).await;
    }

    let store = record::RecordStore::open(&cli.state_dir)?;
    let processes = process::Processes::new(cli.processes, &cli.state_dir, cli.state_dir.join(secret_files::FOLDER))?;
    let engine = container::Engine::new(
        docker::Docker::new(cli.docker_socket),
        &cli.state_dir,
        cli.pull_timeout,
        &cli.socket,
        image_store::Archives::new(processes.volume_folder().join(".images")),
    )?;
    let logs = logs::Logs::open(&cli.log_dir)?;
    let checker = check::TaskChecker {
        processes: processes.clone(),
        engine: engine.clone(),
    };
    let client = Client::new(&cli.socket);
    let leases = leases::LeaseFile::beside(&cli.socket);
    let mut supervisor = supervisor::Supervisor::new(client, leases, store.clone(), logs, engine, processes)?;

    if only_stops {
        // Tasks are left if no netd-run ran, or if it died meanwhile.
        supervisor.stop_adopted_tasks().await;
        return Ok(());
    }

    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    let mut stop_request = signal(SignalKind::user_defined1()).context("cannot listen for SIGUSR1")?;

    let vitals = vitals::Vitals::start(&cli.socket, store.clone(), checker.engine.docker().clone());
    dns_stand_in::launch_when_needed(&cli.socket);
    netd_support::sync::spawn(images::remove_unused(
        checker.engine.clone(),
        Client::new(&cli.socket),
        cli.keep_images,
    ));
    let secrets = secret_files::SecretFiles::new(&cli.state_dir, Client::new(&cli.socket));
    netd_support::sync::spawn(socket::serve(cli.socket, checker, store, secrets));

    let stops_tasks = tokio::select! {
        _ = terminate.recv() => cli.stop_tasks,
        _ = interrupt.recv() => cli.stop_tasks,
        _ = stop_request.recv() => true,
        () = supervisor.run() => cli.stop_tasks,
    };
    if stops_tasks {
        tokio::select! {
            () = supervisor.stop_tasks() => {}
            // A second signal exits without waiting.
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    } else {
        tracing::info!("the tasks keep running without netd-run");
    }
    vitals.stop().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn generated_reference_is_current() {
        let text = manual_blocks::describe_program(super::Cli::command());
        manual_blocks::check("commands.md", "netd-run", &text);
    }
}
