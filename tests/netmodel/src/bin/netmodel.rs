//! Holds a real cluster against the model of netd's network. `cargo xtask model` builds and starts it.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use netmodel::check::{Options, table, walk};

#[derive(Parser)]
#[command(
    name = "cargo xtask model",
    about = "Holds a real cluster against the model of netd's network"
)]
struct Cli {
    #[command(subcommand)]
    mode: Mode,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Mode {
    /// A fixed table of clusters, which has every valid pair of features.
    Table(table::Args),
    /// Random changes, rollbacks, drains and stops of netd, under open flows.
    Walk(walk::Args),
    /// A short, fixed walk through an unready task, a host's ban, both kinds of rollback, and a stopped netd.
    Tour(walk::TourArgs),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let result = match &cli.mode {
        Mode::Table(args) => table::run(args, &cli.options),
        Mode::Walk(args) => walk::run(args, &cli.options),
        Mode::Tour(args) => walk::run_tour(args, &cli.options),
    };
    match result {
        Ok(()) => {
            println!("netd agrees with the model, and its kernels are clean");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
