//! `netctl lab`: a trial cluster on one machine, whose hosts are sets of Linux namespaces.
//!
//! `up` starts the hosts, `init` is PID 1 of each, and `folder` keeps their state under `/run`.

mod folder;
mod init;
mod up;

use std::{
    ffi::OsString,
    os::unix::process::ExitStatusExt,
    process::{Command, ExitCode},
};

use clap::{Args, Subcommand};
use model::{ApiError, Code, Name};
use netd_util::shell::quote_words;
use nix::sys::signal::{SigSet, Signal};

use self::folder::Lab;
pub(crate) use self::folder::ROOT;
use crate::{
    CommandResult,
    context::Context,
    output::{Column, Table, cell, column},
    shell_words::typed_arguments,
};

#[derive(Debug, Args)]
pub(crate) struct LabArgs {
    /// Name of the lab. Labs with different names run side by side.
    #[arg(long, global = true, env = "NETCTL_LAB", default_value = "lab", value_name = "NAME")]
    name: Name,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Start the nodes n1, n2, ... as a cluster, and a host "client" outside it.
    #[command(after_help = "Examples:\n  netctl lab up\n  netctl lab up --name big --nodes 5 --managers 3")]
    Up(up::UpArgs),
    /// Run a command on a host of the lab, and exit with its status.
    #[command(after_help = "Examples:\n  netctl lab exec n1 -- netctl status\n  netctl lab exec client")]
    Exec {
        /// n1, n2, ... or client.
        host: String,
        /// Command and its arguments; default: a shell.
        #[arg(trailing_var_arg = true)]
        command: Vec<OsString>,
    },
    /// List the hosts of all labs.
    #[command(alias = "list", after_help = "Example:\n  netctl lab ls")]
    Ls,
    /// End all processes of the lab and remove its files.
    #[command(after_help = "Example:\n  netctl lab down")]
    Down,
    /// Be PID 1 of a lab's host, and keep these programs running.
    #[command(hide = true, after_help = "Example:\n  netctl lab init netd netd-run")]
    Init { daemons: Vec<String> },
}

pub(crate) async fn run(cx: &Context, args: LabArgs) -> Result<ExitCode, ApiError> {
    if !nix::unistd::geteuid().is_root() {
        let hint = format!("sudo netctl {}", quote_words(typed_arguments()));
        return Err(ApiError::new(
            Code::Forbidden,
            "a lab consists of namespaces, which need root",
            hint,
        ));
    }

    let lab = Lab::named(args.name.as_str());
    match args.verb {
        Verb::Exec { host, command } => return exec_on_host(&lab, &host, &command),
        Verb::Up(args) => up::run(cx, &lab, &args).await?,
        Verb::Ls => list_hosts(cx, &Lab::all())?,
        Verb::Down => remove_lab(cx, &lab)?,
        Verb::Init { daemons } => init::run(&daemons).map_err(|e| ApiError::new(Code::Internal, e.to_string(), ""))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a command, or a shell, in a host's namespaces. Returns its status, or 128 plus the signal that
/// killed it.
fn exec_on_host(lab: &Lab, host: &str, words: &[OsString]) -> Result<ExitCode, ApiError> {
    let init = lab.running_init(host)?;
    let program = words.first().cloned().or_else(|| std::env::var_os("SHELL"));
    let program = program.unwrap_or_else(|| "sh".into());
    let spawn_error = |e: std::io::Error| {
        let message = format!("cannot run {} on {host}: {e}", program.display());
        ApiError::new(
            Code::NotFound,
            message,
            "a lab's hosts have the programs of this machine",
        )
    };

    let mut command = Command::new(&program);
    folder::set_environment(command.args(words.iter().skip(1))).map_err(spawn_error)?;
    let mut child = kernel::lab_host::enter(&init, &mut command).map_err(spawn_error)?;

    // The terminal sends these to the command too, which decides what they mean.
    let keyboard_signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGQUIT]);
    keyboard_signals.thread_block().map_err(|e| spawn_error(e.into()))?;

    let status = child.wait().map_err(spawn_error)?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code
        .and_then(|code| u8::try_from(code).ok())
        .map_or(ExitCode::FAILURE, ExitCode::from))
}

fn list_hosts(cx: &Context, labs: &[Lab]) -> CommandResult {
    const COLUMNS: &[Column] = &[
        column("LAB"),
        column("HOST"),
        column("STATE"),
        column("ADDRESS"),
        column("FOLDER"),
    ];

    let mut table = Table::new(COLUMNS);
    for lab in labs {
        for host in lab.hosts() {
            let state = if host.init_process().is_some() {
                "running"
            } else {
                "ended"
            };
            let address = host.address();
            let folder = host.folder.display().to_string();
            let json = serde_json::json!({
                "lab": lab.name, "host": host.name, "state": state, "address": address, "folder": folder,
            });
            let cells = vec![
                cell(&lab.name),
                cell(&host.name),
                cell(state),
                cell(address),
                cell(folder),
            ];
            table.row(&host.name, cells, &json);
        }
    }
    cx.out.print_table(&table, &[])
}

fn remove_lab(cx: &Context, lab: &Lab) -> CommandResult {
    lab.expect_present()?;
    let _lock = lab.lock()?;
    lab.remove()?;
    cx.out.print_result(
        &format!("lab {} is removed", lab.name),
        &lab.name,
        &serde_json::json!({ "lab": lab.name }),
    )
}
