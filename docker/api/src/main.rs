//! netd-docker-api: Docker's Engine API. netd answers Swarm's part, and the local dockerd the rest.
//!
//! The program knows the sockets of these two daemons and stores nothing.
#![allow(clippy::disallowed_methods, reason = "the I/O shell may read the clock")]

mod api;
mod dockerd;
mod event_log;
mod events;
mod http;
mod listen;
mod membership;
mod mirror;
mod networks;
mod nodes;
mod routes;
mod swarm;
mod system;
mod twins;

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
};

use anyhow::ensure;
use clap::Parser;
use netd_client::{Client, DEFAULT_SOCKET, SOCKET_ENV};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::{api::Api, dockerd::Dockerd};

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
    /// The socket for Docker's clients
    #[arg(long, default_value = "/run/netd/docker.sock")]
    listen: PathBuf,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    tracing_subscriber::fmt()
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .init();
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let listener = listen::open(&cli.listen)?;
    ensure!(
        cli.docker_socket.canonicalize().ok() != Some(cli.listen.canonicalize()?),
        "{} is this program's own socket; try: --docker-socket with dockerd's",
        cli.docker_socket.display()
    );
    let api = Api::start(Client::new(cli.socket), Dockerd::new(&cli.docker_socket));
    tokio::spawn(twins::keep_swept(api.dockerd.clone(), api.mirror.clone()));
    tracing::info!("ready on {}", cli.listen.display());
    http::serve(listener, |_| {
        let api = api.clone();
        move |request| {
            let api = api.clone();
            async move { Ok(routes::answer(&api, request).await) }
        }
    })
    .await;
    Ok(())
}
