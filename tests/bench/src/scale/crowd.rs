//! Starts and commands the simulated nodes.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::ensure;
use kernel::netns::{self, Netns};
use lab::{Host, Lab};
use xtask::bench::Scale;

/// The longest wait for any step.
pub(super) const PATIENCE: Duration = Duration::from_secs(900);
pub(super) const VNI: u32 = 5000;
const PREFIX: &str = "198.19.128.0/17";
const FIRST_ADDRESS: &str = "198.19.128.1";
const CONTROL_PORT: u16 = 7000;

/// The simulated nodes lie behind a router, because all namespaces of a machine share one table of neighbours.
pub(super) fn add_route(lab: &Lab, host: &Host) -> anyhow::Result<()> {
    host.sh(&format!("ip route add {PREFIX} via {}", lab.client()?.v4()))?
        .ok()
        .map(drop)
}

/// Returns when all have joined and hold address blocks for their tasks.
pub(super) fn join(lab: &Lab, manager: &Host, size: &Scale) -> anyhow::Result<()> {
    let client = lab.client()?;
    client.sh(&format!("ip route add local {PREFIX} dev lo"))?.ok()?;
    let blocks = (size.endpoints / size.simulated + 2).div_ceil(model::intent::BLOCK);
    let line = format!(
        "crowd --token {} --manager {} --nodes {} --control {} --first-address {FIRST_ADDRESS} --vni {VNI} --blocks {blocks}",
        manager.join_token()?,
        manager.at(2377),
        size.simulated,
        client.at(CONTROL_PORT),
    );
    let mut process = client.spawn("crowd", &Vec::from_iter(line.split(' ')))?;
    process.line("all have joined", PATIENCE)?;
    client.keep(process)
}

/// The crowd serves one of these at a time.
pub(super) struct Crowd(BufReader<TcpStream>);

impl Crowd {
    pub(super) fn connect(lab: &Lab, from: &Host) -> anyhow::Result<Crowd> {
        let address = lab.client()?.at(CONTROL_PORT);
        let stream = netns::run_in(&Netns::of_process(from.init_pid())?, || TcpStream::connect(address))??;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        Ok(Crowd(BufReader::new(stream)))
    }

    pub(super) fn ask(&mut self, command: &str) -> anyhow::Result<String> {
        self.0.get_mut().write_all(format!("{command}\n").as_bytes())?;
        let mut answer = String::new();
        ensure!(self.0.read_line(&mut answer)? > 0, "the simulated nodes have ended");
        Ok(answer.trim_end().to_owned())
    }

    pub(super) fn wait_for_all_rows(&mut self, host: &Host) -> anyhow::Result<()> {
        let began = std::time::Instant::now();
        while self.ask(&format!("synced {}", host.name()))? != "true" {
            ensure!(began.elapsed() < PATIENCE, "{} still lacks rows", host.name());
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}
