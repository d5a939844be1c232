//! netd-docker-driver connects plain Docker containers to netd's networks. It is a remote network and IPAM driver for
//! dockerd, and a client of netd's socket.
//!
//! The driver gives Docker addresses, but no device. netd attaches the container's namespace like any other, and so
//! also repairs it.
//!
//! `plugin` dispatches dockerd's calls to `ipam` and `network`, which keep their records in `store`. `attach` and
//! `sandbox` connect a starting container. The loops `docker_sync` and `netd_sync` reconcile the records with both
//! daemons. Only the former uses Docker's API: no call may depend on it, because it is closed while dockerd starts
//! containers at boot. `Join` waits for the container's name, but only briefly, and succeeds without it.

mod attach;
mod docker_sync;
mod driver;
mod ipam;
mod netd_sync;
mod network;
mod plugin;
mod sandbox;
mod store;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context;
use clap::Parser;
use netd_client::{Client, DEFAULT_SOCKET, SOCKET_ENV};
use nix::sys::stat::{Mode, umask};
use tokio::net::UnixListener;

use crate::{driver::Driver, store::Store};

/// Connects Docker's containers to netd's networks
#[derive(Parser)]
#[command(version)]
struct Cli {
    /// netd's socket
    #[arg(long, env = SOCKET_ENV, default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
    /// Docker's socket, for the names of containers
    #[arg(long, default_value = "/run/docker.sock")]
    docker_socket: PathBuf,
    /// Where dockerd finds the driver
    #[arg(long, default_value = "/run/docker/plugins/netd.sock")]
    listen: PathBuf,
    /// Folder for records that must survive the driver, but no reboot
    #[arg(long, default_value = "/run/netd-docker-driver")]
    state_dir: PathBuf,
}

/// Runs the program with the arguments and the environment of this process.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> anyhow::Result<()> {
    netd_support::startup::man::write_if_requested::<Cli>("8");
    let cli = Cli::parse();
    netd_support::startup::log::init();
    netd_support::startup::panic::exit_on_panic(&[]);

    // Only root may connect: a caller can attach any namespace.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let store = Store::open(&cli.state_dir)?;
    let driver = Arc::new(Driver::new(Client::new(cli.socket), cli.docker_socket, store));
    let listener = listen(&cli.listen).with_context(|| format!("cannot listen on {}", cli.listen.display()))?;
    tracing::info!("ready on {}", cli.listen.display());

    attach::resume(&driver);
    tokio::select! {
        served = axum::serve(listener, plugin::router(driver.clone())) => served.context("cannot serve dockerd"),
        () = netd_sync::run(&driver) => Ok(()),
        () = docker_sync::run(&driver) => Ok(()),
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    use std::os::unix::{fs::FileTypeExt, net::UnixStream};

    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    // Remove the socket of an earlier run, but not one on which a process still listens.
    if fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket()) && UnixStream::connect(path).is_err() {
        fs::remove_file(path)?;
    }
    UnixListener::bind(path)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn generated_reference_is_current() {
        let text = manual_blocks::describe_program(super::Cli::command());
        manual_blocks::check("commands.md", "netd-docker-driver", &text);
    }
}
