//! Traffic tools for a lab: a server that reports its name and the client's address, counting clients, and load
//! generators.
//!
//! The `lab` library defines the protocol and the reports.
#![allow(clippy::disallowed_methods, reason = "a tool that measures time")]

mod answer;
mod attempt;
mod crowd;
mod echo;
mod guests;
mod hold;
mod load;
mod names;
mod ports;
mod queries;
mod sctp;
mod serve;
mod steady;
mod tally;
mod transfer;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "lab-tool", about = "Servers, clients and load for a lab")]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Answer on TCP and UDP, IPv4 and IPv6, with `host/task client-address`.
    Serve(serve::Args),
    /// Make connections and count who answered.
    Tally(tally::Args),
    /// Receive a stream and report lost bytes.
    Fetch(transfer::FetchArgs),
    /// Send raw datagrams from one socket.
    Send(transfer::SendArgs),
    /// Hold connections open with periodic requests, and report failures.
    Hold(hold::Args),
    /// Load for a benchmark.
    Load(load::Args),
    /// A resolver that answers every A and AAAA question with one address.
    Names(names::Args),
    /// Send DNS queries and count the answers.
    Queries(queries::Args),
    /// Return each DNS query to its sender, counted as answered.
    Echo(echo::Args),
}

fn main() -> ExitCode {
    let done = match Cli::parse().verb {
        Verb::Serve(args) => serve::run(&args),
        Verb::Tally(args) => tally::run(&args),
        Verb::Fetch(args) => transfer::fetch(&args),
        Verb::Send(args) => transfer::send(&args),
        Verb::Hold(args) => hold::run(&args),
        Verb::Load(args) => load::run(&args),
        Verb::Echo(args) => echo::run(&args),
        Verb::Names(args) => names::run(&args),
        Verb::Queries(args) => queries::run(&args).and_then(|queries| report(&queries)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lab-tool: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Prints a report as one line of JSON.
fn report(value: &impl serde::Serialize) -> anyhow::Result<()> {
    println!("{}", serde_json::to_string(value)?);
    Ok(())
}
