//! The program of `cargo xtask demo`: three hosts and a client as namespaces; every promise shown with its command, its
//! output and what was measured. It runs the binaries that lie beside it.
#![allow(clippy::disallowed_methods, reason = "tooling around the daemon: it measures time")]

mod death;
mod leftovers;
mod mesh;
mod names;
mod nodes;
mod overlay;
mod restart;
mod services;
mod show;
mod strace;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::bail;
use clap::Parser;
use lab::{DaemonOptions, Lab, Options};
use xtask::demo::down;
use xtask::ui;

use show::Show;

#[derive(Parser)]
struct Args {
    /// Leave the lab up and say how to enter it.
    #[arg(long)]
    keep: bool,
    /// Record every program that netd executes.
    #[arg(long)]
    strace: bool,
}

type Step = fn(&Lab, &mut Show) -> anyhow::Result<()>;

/// In the order in which they build on one another.
const STEPS: [(&str, Step); 9] = [
    ("Cluster: one command makes it, one joins it", nodes::form),
    ("Overlay: tasks on different nodes talk", overlay::talk),
    ("Services: two tasks, placed and run", services::place),
    ("Names: every task can ask for them", names::ask),
    ("Mesh: port 80 on every node", mesh::publish),
    ("A daemon dies: nothing is withdrawn", death::daemon),
    ("A node dies: its backends are out at once", death::node),
    ("Restart: kill -9 netd under a transfer", restart::adopt),
    ("Status: one screen", nodes::status),
];

fn main() -> ExitCode {
    ui::exit_code(run(&Args::parse()))
}

fn run(args: &Args) -> anyhow::Result<()> {
    let start = Instant::now();
    let before = leftovers::Machine::look()?;
    let options = Options {
        daemon: DaemonOptions {
            strace: args.strace,
            ..DaemonOptions::default()
        },
        ..Options::default()
    };
    let lab = ui::during("three hosts and a client, as namespaces", || Lab::new("demo", options))?;
    let mut show = Show::default();
    for (number, (title, step)) in STEPS.into_iter().enumerate() {
        show.heading(number + 1, title);
        if let Err(error) = step(&lab, &mut show) {
            show.expect("the step", "goes through", format!("{error:#}"), false);
            // Stop here: later steps depend on this one, and their failures would hide it.
            eprintln!("{}", lab.tail(30));
            break;
        }
    }
    if args.strace {
        show.heading(STEPS.len() + 1, "What netd executed");
        strace::nothing(&lab, &mut show);
    }
    if args.keep {
        println!("\nThe lab stays up. To enter a host:");
        for (host, entrance) in lab.entrances() {
            println!("  {host:8} {entrance}");
        }
        println!(
            "  logs     {}\nTo end it: cargo xtask demo --down {}",
            lab.folder().display(),
            down::name(lab.folder())
        );
        lab.keep()?;
    } else {
        let folder = lab.folder().to_owned();
        ui::during("cleaning up", || {
            drop(lab);
            Ok(())
        })?;
        show.heading(STEPS.len() + 2, "Nothing is left");
        before.compare(&folder, &mut show);
    }
    println!("\n{}", show.table());
    println!("{} s in all", start.elapsed().as_secs());
    match show.short() {
        0 => Ok(()),
        n => bail!("{n} expectation(s) fell short"),
    }
}
