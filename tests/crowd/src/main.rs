//! The simulated nodes of `cargo xtask bench scale`.
//!
//! Each has its own key, certificate, address, stream to the leader and signed rows. They share one intent and one
//! table, and send nothing to each other. A real node gets as much gossip from them as from real peers.

#![allow(clippy::disallowed_methods, reason = "tooling around the daemon: it measures time")]

mod changes;
mod comparison;
mod control;
mod node;
mod probes;
mod session;
mod swim;
mod world;

use std::net::{Ipv4Addr, SocketAddr};

use clap::Parser;
use futures_util::{StreamExt, TryStreamExt, stream};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::TcpListener;

const JOINS_AT_ONCE: usize = 128;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    entry: node::Entry,
    #[arg(long)]
    nodes: u32,
    /// The first node's address. All must be local to this host.
    #[arg(long)]
    first_address: Ipv4Addr,
    /// Where to listen for commands, once all have joined.
    #[arg(long)]
    control: SocketAddr,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    anyhow::ensure!(
        most > u64::from(args.nodes) + 512,
        "{most} open files are too few for {} nodes; try: ulimit -n 65536",
        args.nodes
    );
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let addresses = (args.first_address..).take(args.nodes as usize);
    let joins = stream::iter(addresses).map(|address| node::Node::join(&args.entry, address));
    let nodes = joins.buffer_unordered(JOINS_AT_ONCE).try_collect().await?;
    let listener = TcpListener::bind(args.control).await?;
    println!("all have joined");
    control::serve(listener, &args.entry, nodes).await
}
