//! `cargo xtask`: the one entry for whoever works on netd. CI runs the same verbs.
#![allow(clippy::disallowed_methods, reason = "tooling around the daemon: it measures time")]

mod bench;
mod build;
mod demo;
mod ebpf;
mod engines;
mod fuzz;
mod old_release;
mod package;
mod packages;
mod sim;
mod stories;
mod test;
mod test_docker;
mod test_kernels;
mod test_long;
mod test_programs;
mod tools;
mod ui;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Builds, shows, tests and measures netd")]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Three hosts and a client on this machine: the whole job, shown and measured.
    Demo(demo::Args),
    /// Unit, property and end-to-end tests.
    Test(test::Args),
    /// Benchmark netd against alternatives.
    Bench(bench::Args),
    /// Managers, agents and clients in one thread, with faults by seed and an oracle.
    Sim(sim::Args),
    /// Fuzz every reader of bytes from a wire or a disk.
    Fuzz(fuzz::Args),
    /// Build the eBPF object, or check that it is what the sources say.
    Ebpf {
        /// Change nothing; fail when the committed object is stale.
        #[arg(long)]
        check: bool,
    },
    /// Build the .deb, the .rpm and the tarball.
    Package(package::Args),
    /// Install the Debian packages that the demo and the tests need.
    Packages {
        /// Also unpack both Docker engines for the lab's hosts.
        #[arg(long)]
        docker: bool,
    },
}

fn main() -> ExitCode {
    let done = match Cli::parse().verb {
        Verb::Demo(args) => demo::run(&args),
        Verb::Test(args) => test::run(&args),
        Verb::Bench(args) => bench::run(&args),
        Verb::Sim(args) => sim::run(&args),
        Verb::Fuzz(args) => fuzz::run(&args),
        Verb::Ebpf { check } => ebpf::run(check),
        Verb::Package(args) => package::run(&args),
        Verb::Packages { docker: false } => packages::ensure(packages::ALL),
        Verb::Packages { docker: true } => {
            packages::ensure(packages::ALL).and_then(|()| engines::ensure(&lab::Engine::ALL))
        }
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
