//! `cargo xtask`: the one entry for whoever works on netd. CI runs the same verbs.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use xtask::{
    bench, demo, deny, ebpf, engines, fuzz, lint_scripts, model, package, packages, python, release, sim, storm, test,
    ui,
};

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
    /// Unit and property tests, the simulator, and the main stories. With --long, the other tests.
    Test(test::Args),
    /// Benchmark netd against alternatives.
    Bench(bench::Args),
    /// Managers, agents and clients in one thread, with faults by seed and an oracle.
    Sim(sim::Args),
    /// Hold a real cluster against the model of the network: a table of all pairs of features, or a random walk.
    Model(model::Args),
    /// Five real nodes with containers, under faults by seed.
    Storm(storm::Args),
    /// Fuzz every reader of bytes from a wire or a disk.
    Fuzz(fuzz::Args),
    /// Build the eBPF objects, or check that they are what the sources say.
    Ebpf {
        /// Change nothing; fail when a committed object is stale.
        #[arg(long)]
        check: bool,
    },
    /// Check the dependencies' licences and bans, and their security advisories.
    Deny(deny::Args),
    /// Lint the Python of the tests and examples, and check its types.
    Python,
    /// Lint GitHub's workflows and a release's install.sh.
    LintScripts,
    /// Build the .deb, the .rpm and the tarball.
    Package(package::Args),
    /// Build a folder for a web server: signed apt and rpm repositories, tarballs, an image of netctl, and install.sh.
    Release(release::Args),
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
        Verb::Model(args) => model::run(&args),
        Verb::Storm(args) => storm::run(&args),
        Verb::Fuzz(args) => fuzz::run(&args),
        Verb::Ebpf { check } => ebpf::run(check),
        Verb::Deny(args) => deny::run(&args),
        Verb::Python => python::run(),
        Verb::LintScripts => lint_scripts::run(),
        Verb::Package(args) => package::run(&args),
        Verb::Release(args) => release::run(&args),
        Verb::Packages { docker } => install(docker),
    };
    ui::exit_code(done)
}

fn install(docker: bool) -> anyhow::Result<()> {
    packages::ensure(&[packages::STORIES, packages::REGISTRIES].concat())?;
    if docker {
        engines::ensure(&lab::Engine::ALL)?;
        engines::ensure_podman(&lab::Podman::ALL)?;
    }
    Ok(())
}
