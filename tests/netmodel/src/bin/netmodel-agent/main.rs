//! The server and client that runs in each task and on each machine of the model's lab.
//!
//! It follows the orders of the rig, and reports every request that it hears. It has one thread, because guests with
//! one slow CPU run a few dozen agents.

mod client;
mod dns;
mod interfaces;
mod payload;
mod server;
mod wire;

use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use netmodel::protocol::{CONTROL_SOCKET, Hello, Order, Report};
use netmodel::spec::{Family, Listener, ServiceId};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use client::Client;
use server::Server;
use wire::WireWatch;

#[derive(Parser)]
struct Args {
    /// The name of a machine's agent. Default: the id of the task.
    #[arg(long)]
    machine: Option<String>,
    /// Ports on `[::]`, for TCP and UDP.
    #[arg(long, value_delimiter = ',')]
    listen: Vec<u16>,
    /// Ports on `0.0.0.0`, for TCP and UDP.
    #[arg(long, value_delimiter = ',')]
    listen_v4: Vec<u16>,
    /// Masquerade what is forwarded to the outside, and take the address of the office of this service's number.
    #[arg(long)]
    gateway: Option<u8>,
    /// Be the nodes' resolver.
    #[arg(long)]
    resolver: bool,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let dual_stack = args.listen.iter().map(|&port| Listener { port, ipv6: true });
    let ipv4_only = args.listen_v4.iter().map(|&port| Listener { port, ipv6: false });
    let mut listeners = Vec::from_iter(dual_stack.chain(ipv4_only));
    listeners.sort_by_key(|listener| listener.port);

    if let Some(number) = args.gateway {
        become_gateway(ServiceId(number))?;
    }
    let mut server = match args.machine {
        Some(_) => Server::of_machine(&listeners)?,
        None => Server::of_task(&listeners)?,
    };
    if args.resolver {
        server.add_resolver()?;
    }

    let name = match args.machine {
        Some(name) => name,
        None => std::env::var("NETD_TASK").context("reading NETD_TASK; outside a task, pass --machine")?,
    };
    let hello = Hello {
        name,
        addresses: interfaces::list()?.into_iter().map(|own| own.address).collect(),
        listeners: listeners.clone(),
        gateway: args.gateway.is_some(),
    };
    let control = UnixStream::connect(CONTROL_SOCKET).with_context(|| format!("connecting to {CONTROL_SOCKET}"))?;
    let agent = Agent {
        control,
        unread: Vec::new(),
        reports: vec![Report::Hello(hello)],
        server,
        listeners,
        client: Client::default(),
        wire: None,
    };
    agent.run()
}

fn become_gateway(service: ServiceId) -> Result<()> {
    let (office4, office6) = (service.office(Family::V4), service.office(Family::V6));
    for line in [
        "iptables-legacy -w -t nat -A POSTROUTING -d 198.18.0.0/15 -j MASQUERADE".to_owned(),
        "ip6tables-legacy -w -t nat -A POSTROUTING -d fd18::/64,fd19::/64,fd00:ec2::254 -j MASQUERADE".to_owned(),
        format!("ip address replace {office4} dev lo"),
        format!("ip address replace {office6} dev lo nodad"),
        // The kernel adds the address's own route from a work queue, which takes minutes in a busy guest.
        format!("ip route replace local {office6} dev lo table local metric 1024"),
    ] {
        let status = Command::new("sh").args(["-c", &line]).status()?;
        ensure!(status.success(), "`{line}` ended with {status}");
    }
    Ok(())
}

struct Agent {
    control: UnixStream,
    /// The beginning of an order whose end has not arrived yet.
    unread: Vec<u8>,
    /// Reports that wait to be sent.
    reports: Vec<Report>,
    server: Server,
    listeners: Vec<Listener>,
    client: Client,
    wire: Option<WireWatch>,
}

impl Agent {
    /// Returns when the rig has closed its socket.
    fn run(mut self) -> Result<()> {
        loop {
            self.send_reports()?;

            let mut sockets = vec![PollFd::new(self.control.as_fd(), PollFlags::POLLIN)];
            sockets.extend(self.server.sockets());
            let first_of_client = sockets.len();
            sockets.extend(self.client.sockets());
            poll(&mut sockets, PollTimeout::NONE).context("waiting for sockets")?;
            let ready = Vec::from_iter(sockets.iter().map(|socket| socket.any().unwrap_or(true)));

            // Packets come before orders, so that the end of a round follows all that has arrived.
            self.server.serve(&ready[1..first_of_client], &mut self.reports);
            self.client.advance(&ready[first_of_client..], &mut self.reports);
            if ready[0] && !self.follow_orders()? {
                return Ok(());
            }
        }
    }

    fn send_reports(&mut self) -> Result<()> {
        let mut lines = Vec::new();
        for report in self.reports.drain(..) {
            serde_json::to_writer(&mut lines, &report)?;
            lines.push(b'\n');
        }
        self.control.write_all(&lines).context("reporting to the rig")
    }

    /// Returns false if the rig has gone.
    fn follow_orders(&mut self) -> Result<bool> {
        let mut buffer = [0; 8192];
        let length = self.control.read(&mut buffer).context("reading orders")?;
        self.unread.extend_from_slice(&buffer[..length]);

        while let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
            let order = serde_json::from_slice(&self.unread[..end]).context("parsing an order")?;
            self.unread.drain(..=end);
            self.follow(order)?;
        }
        Ok(length > 0)
    }

    fn follow(&mut self, order: Order) -> Result<()> {
        let reports = &mut self.reports;
        match order {
            Order::Connect {
                id,
                from,
                to,
                protocol,
                keep,
            } => reports.extend(self.client.connect(id, from, to, protocol, keep)),
            Order::Repeat { id, flow } => reports.extend(self.client.repeat(id, flow)),
            Order::Close { flow } => self.client.close(flow),
            Order::Lookup { id, name, family } => reports.extend(self.client.look_up(id, &name, family)),
            Order::Multicast { id, from, to } => reports.push(client::send_to_group(id, from, to)),
            Order::Listen(true) => self.server.open_listeners_of_task(&self.listeners)?,
            Order::Listen(false) => self.server.close_listeners(),
            Order::WatchWire => self.wire = Some(WireWatch::start()?),
            Order::Confirm => reports.push(Report::Confirmed),
            Order::EndRound => {
                self.client.give_up();
                let plain_tunnel_packets = self.wire.take().map_or(0, WireWatch::count_tunnel_packets);
                reports.push(Report::RoundEnded { plain_tunnel_packets });
            }
        }
        Ok(())
    }
}
