//! `lab-tool echo`: the least that a DNS server in user space can do. It makes two system calls for each query.

use std::net::{SocketAddr, UdpSocket};

use anyhow::Context;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long)]
    listen: SocketAddr,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let socket = UdpSocket::bind(args.listen).with_context(|| format!("listening on {}", args.listen))?;
    println!("ready: echo on {}", args.listen);
    let mut buffer = [0; 512];
    loop {
        let (len, client) = socket.recv_from(&mut buffer)?;
        // The header's number of answers, which `lab-tool queries` checks.
        buffer[7] = 1;
        socket.send_to(&buffer[..len], client)?;
    }
}
