//! netd-docker-api serves Docker's Engine API with netd in Swarm's place, so that Docker's tools keep working.
//!
//! It translates Swarm's routes to requests to netd, and forwards all others to the local dockerd. It knows only the
//! sockets of these two daemons, and stores nothing on disk.
//!
//! - `sockets` accepts a request, `access` identifies its caller, `audit` logs it, and `routes` chooses its handler.
//! - `swarm`, `membership`, `nodes`, `services`, `tasks`, `logs`, `files`, `networks`, `events` and `system` are the
//!   handlers. The package `netd-swarm` translates their JSON.
//! - `mirror` keeps the cluster's objects in memory, and serves most reads.
//! - `overlay_twins` represents the cluster's networks in dockerd, and `task_containers` adds what only netd knows to
//!   dockerd's descriptions of containers.
//! - `all_nodes` serves a second socket, which reaches the containers of every node.

mod access;
mod all_nodes;
mod api;
mod audit;
mod config_contents;
mod departed_nodes;
mod dockerd;
mod event_log;
mod events;
mod files;
mod health_files;
pub mod http;
mod last_answer;
mod listen;
mod logs;
mod membership;
mod mirror;
mod networks;
mod nodes;
mod older_engine;
mod orphaned_credentials;
mod overlay_twins;
mod removed_services;
mod rendered_services;
mod routes;
mod services;
mod socket_mounts;
mod sockets;
mod stack_deployments;
mod swarm;
mod system;
mod task_containers;
mod task_label;
mod task_lists;
mod tasks;
mod volume_prune;

use std::path::{PathBuf, absolute};

use anyhow::ensure;
use clap::Parser;
use netd_client::{Client, DEFAULT_SOCKET, SOCKET_ENV};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::{
    all_nodes::AllNodes, api::Api, audit::AuditLog, dockerd::Dockerd, health_files::HealthFiles, sockets::Server,
};

/// Serves Docker's Engine API, with netd in Swarm's place
#[derive(Parser)]
#[command(version)]
struct Cli {
    /// netd's socket
    #[arg(long, env = SOCKET_ENV, default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
    /// dockerd's socket
    #[arg(long, default_value = "/run/docker.sock")]
    docker_socket: PathBuf,
    /// The socket for Docker's clients. If you change it, change it in netd-docker-api.socket too
    #[arg(long, default_value = "/run/netd/docker.sock")]
    listen: PathBuf,
    /// A group that may use the socket of --listen; default: only root. Its members are root on this node
    #[arg(long, value_parser = access::parse_group)]
    group: Option<u32>,
    /// The socket with the containers of all nodes. If you change it, change it in netd-docker-api.socket too
    #[arg(long, default_value = "/run/netd/docker-all.sock")]
    listen_all: PathBuf,
    /// A group that may use the socket of --listen-all; default: only root. Its members are root on all nodes
    #[arg(long, value_parser = access::parse_group)]
    all_group: Option<u32>,
}

/// Runs the program with the arguments and the environment of this process.
pub fn main() -> anyhow::Result<()> {
    kernel::nss::avoid_modules_if_static();
    netd_support::startup::man::write_if_requested::<Cli>("8");
    netd_support::startup::log::init();
    netd_support::startup::panic::exit_on_panic(&[]);
    run(Cli::parse())
}

#[tokio::main(worker_threads = 2)]
async fn run(cli: Cli) -> anyhow::Result<()> {
    // Each of the thousands of allowed connections takes up to three descriptors.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;

    let for_this_node = access::listen(&cli.listen, cli.group)?;
    let for_all_nodes = access::listen(&cli.listen_all, cli.all_group)?;
    let from_nodes = access::listen(&all_nodes::stream_socket(&cli.socket), None)?;
    // If dockerd's path were a link to one of these sockets, forwarded requests would loop.
    for own_socket in [&cli.listen, &cli.listen_all] {
        ensure!(
            cli.docker_socket.canonicalize().ok() != Some(own_socket.canonicalize()?),
            "{} is this program's own socket; try: --docker-socket with dockerd's",
            cli.docker_socket.display()
        );
    }

    let api = Api::start(
        Client::new(&cli.socket),
        Dockerd::new(&cli.docker_socket),
        absolute(&cli.listen)?.into(),
        HealthFiles::beside(&cli.socket),
    );
    task_containers::record_health_events(api.clone());
    netd_support::sync::spawn(events::record_task_networks(api.clone()));
    netd_support::sync::spawn(overlay_twins::keep_swept(api.dockerd.clone(), api.mirror.clone()));
    tracing::info!("ready on {}", cli.listen.display());

    let local = Server {
        audit: AuditLog::start(api.netd.clone()),
        api,
        all_nodes: None,
    };
    let mut all = Server {
        all_nodes: Some(AllNodes::new(&cli.socket)),
        ..local.clone()
    };
    all.api.socket = absolute(&cli.listen_all)?.into();
    tokio::join!(
        local.serve_clients(for_this_node, "docker.sock"),
        all.serve_clients(for_all_nodes, "docker-all.sock"),
        local.serve_nodes(from_nodes),
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn generated_reference_is_current() {
        let text = manual_blocks::describe_program(super::Cli::command());
        manual_blocks::check("commands.md", "netd-docker-api", &text);
    }
}
