//! The top level of the command line, which has the form `netctl NOUN VERB`.
//!
//! Each noun's module declares its verbs and flags, and has a function `run`. The doc comments on those
//! types are the text of `--help`.

mod address;
mod availability;
mod backup;
mod batch;
mod cluster;
mod cluster_format;
mod collisions;
pub(crate) mod completion;
mod datapath;
mod dial_stdio;
mod dns_providers;
mod doctor;
mod encryption;
mod endpoint;
mod events;
mod exec;
mod files;
mod flows;
mod forward;
mod https;
mod https_logs;
mod identity;
mod image;
mod import;
mod lab;
mod logs;
mod managers;
mod names;
mod network;
mod node;
mod node_add;
mod policy;
mod recovery;
pub(crate) mod service;
mod settings;
mod setup;
mod stack;
mod status;
mod status_problems;
pub(crate) mod support_bundle;
mod task;
pub(crate) mod top;
mod trace;
mod ui;
mod upgrade;
mod volume;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use model::{ApiError, api::FileKind};

use crate::context::{Common, Context};

const EXAMPLES: &str = "\
Examples:
  netctl setup root@n2 root@n3                         a cluster of this host and two others
  netctl network create app
  netctl service create web --network app --replicas 2 -- nginx -g 'daemon off;'
  netctl service publish 80                            :80 on every node
  netctl status --watch";

/// Each status that [`model::Code::exit`] can return, with its causes. Scripts rely on them.
const EXIT_STATUSES: &str = "\
Exit status:
  0  The command has succeeded.
  1  The command has failed.
  2  The usage or a value is wrong, or a name matches several objects.
  3  The result is incomplete, and netd may still be working on it. For example, a change has not taken effect
     in time, an update has paused or rolled back, a job or a dependency has failed, a port or site that
     you have closed stays open on a node whose netd is stopped, or a node has not listed its volumes.
  4  netd cannot be reached.
  5  The command has worked, but found a problem, such as a published port without a listener.";

/// Networks, names, virtual addresses and published ports over many Linux hosts.
///
/// Commands that change something wait until every live node has applied the change, unless you pass --detach. Tables
/// go to standard output, progress and errors to standard error.
#[derive(Debug, Parser)]
#[command(
    name = "netctl",
    version,
    after_help = format!("{EXAMPLES}\n\n{EXIT_STATUSES}"),
    arg_required_else_help = true
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(subcommand)]
    pub(crate) noun: Noun,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Noun {
    /// Make a cluster from this host and others, or add hosts to it.
    Setup(setup::SetupArgs),
    /// Create, join, leave and manage the cluster.
    #[command(subcommand)]
    Cluster(cluster::Verb),
    /// Manage the nodes of the cluster.
    #[command(subcommand)]
    Node(node::Verb),
    /// Manage overlay networks.
    #[command(subcommand)]
    Network(network::Verb),
    /// Manage the cluster's addresses, which move to another node when theirs dies.
    #[command(subcommand)]
    Address(address::Verb),
    /// Show the volumes of all nodes, and who uses them.
    #[command(subcommand)]
    Volume(volume::Verb),
    /// Copy images to the nodes without a registry.
    #[command(subcommand)]
    Image(image::Verb),
    /// Show the public names that `service publish https://NAME` has made, with their certificates.
    #[command(subcommand)]
    Https(https::Verb),
    /// Say who may talk to whom.
    #[command(subcommand)]
    Policy(policy::Verb),
    /// Attach network namespaces on this node to networks.
    #[command(subcommand)]
    Endpoint(endpoint::Verb),
    /// Manage services: tasks that share a name, a virtual address and published ports.
    #[command(subcommand)]
    Service(service::Verb),
    /// Deploy and manage stacks: the services of a Compose file.
    #[command(subcommand)]
    Stack(stack::Verb),
    /// Manage secrets: files that only the tasks of chosen services can read.
    #[command(subcommand)]
    Secret(files::Verb),
    /// Manage configs: files for tasks, whose content is not secret.
    #[command(subcommand)]
    Config(files::Verb),
    /// List and inspect tasks, and read their logs.
    #[command(subcommand)]
    Task(task::Verb),
    /// Run a command in a task on any node.
    Exec(exec::ExecArgs),
    /// Reach a port of a service from this machine, without publishing it.
    Forward(forward::ForwardArgs),
    /// Check the hosts and the network between them, and name the fix for each fault.
    Doctor(doctor::DoctorArgs),
    /// Follow a connection from a task, a host or outside, hop by hop.
    Trace(trace::TraceArgs),
    /// Show nodes, networks, services and problems on one screen.
    Status(status::StatusArgs),
    /// Follow connections, bytes, retransmissions and drops of all nodes.
    Flows(flows::FlowArgs),
    /// Follow changes of services, networks, nodes, tasks and endpoints.
    Events(events::EventArgs),
    /// Show live traffic by service and backend.
    Top(top::TopArgs),
    /// Serve a read-only web page of the cluster.
    Ui(ui::UiArgs),
    /// Move services here from another orchestrator.
    #[command(subcommand)]
    Import(import::Verb),
    /// Try a cluster on this machine, in namespaces.
    Lab(lab::LabArgs),
    /// Pack this node's state and logs for a bug report, without secrets.
    SupportBundle(support_bundle::BundleArgs),
    /// List the managers in a discovery registry.
    Discover(cluster::Discovery),
    /// Connect standard input and output to netd's socket; --socket ssh:// runs this on the remote host.
    #[command(
        hide = true,
        after_help = "Example:\n  printf 'GET /v1/healthz HTTP/1.1\\r\\nHost: netd\\r\\nConnection: close\\r\\n\\r\\n' | netctl dial-stdio"
    )]
    DialStdio,
    /// Print a completion script for a shell.
    #[command(after_help = "Example:\n  netctl completion bash > /etc/bash_completion.d/netctl")]
    Completion {
        /// Shell to print the script for.
        shell: clap_complete::Shell,
    },
}

/// Runs a parsed command. Only `exec` and `lab` choose an exit code, which is that of the program they ran.
pub(crate) async fn run(cli: Cli) -> Result<ExitCode, ApiError> {
    let context = Context::new(&cli.common);
    let result = match cli.noun {
        Noun::Exec(args) => return exec::run(&context, args).await,
        Noun::Lab(args) => return lab::run(&context, args).await,
        Noun::SupportBundle(args) => support_bundle::run(&context, args).await,
        Noun::Setup(args) => setup::run(&context, args).await,
        Noun::Cluster(verb) => cluster::run(&context, verb).await,
        Noun::Node(verb) => node::run(&context, verb).await,
        Noun::Network(verb) => network::run(&context, verb).await,
        Noun::Address(verb) => address::run(&context, verb).await,
        Noun::Image(verb) => image::run(&context, verb).await,
        Noun::Https(verb) => https::run(&context, verb).await,
        Noun::Policy(verb) => policy::run(&context, verb).await,
        Noun::Volume(verb) => volume::run(&context, verb).await,
        Noun::Endpoint(verb) => endpoint::run(&context, verb).await,
        Noun::Service(verb) => service::run(&context, verb).await,
        Noun::Stack(verb) => stack::run(&context, verb).await,
        Noun::Secret(verb) => files::run(&context, FileKind::Secret, verb).await,
        Noun::Config(verb) => files::run(&context, FileKind::Config, verb).await,
        Noun::Task(verb) => task::run(&context, verb).await,
        Noun::Trace(args) => trace::run(&context, args).await,
        Noun::Import(verb) => import::run(&context, verb).await,
        Noun::Discover(args) => cluster::discover(&context, args).await,
        Noun::Flows(args) => flows::run(&context, args).await,
        Noun::Forward(args) => forward::run(&context, args).await,
        Noun::Events(args) => crate::output::while_stdout_is_read(events::run(&context, args)).await,
        Noun::Doctor(args) => doctor::run(&context, args).await,
        Noun::DialStdio => dial_stdio::run(&context).await,
        Noun::Status(args) => status::run(&context, args).await,
        Noun::Top(args) => top::run(&context, args).await,
        Noun::Ui(args) => ui::run(&context, args).await,
        Noun::Completion { shell } => completion::print_script(shell),
    };
    result.map(|()| ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn generated_reference_is_current() {
        // The page has a section of its own for the exit statuses.
        let statuses = EXIT_STATUSES.trim_start_matches("Exit status:\n");
        manual_blocks::check("commands.md", "exit statuses", &format!("```\n{statuses}\n```"));

        let text = manual_blocks::describe_program(Cli::command().after_help(EXAMPLES));
        manual_blocks::check("commands.md", "netctl", &text);
    }
}
