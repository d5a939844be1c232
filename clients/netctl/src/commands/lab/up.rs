//! `netctl lab up`: starts the hosts and forms their cluster. A failure removes everything again.
//!
//! Host 0, the *client*, stays outside the cluster. It has the bridge that connects the nodes, and is their
//! gateway and DNS resolver.

use std::{
    error::Error,
    fs::{self, File, Permissions},
    io::Write,
    os::unix::fs::PermissionsExt,
    process::{ChildStdin, Command, Stdio},
    time::Duration,
};

use clap::Args;
use ipnet::IpNet;
use kernel::{
    lab_host,
    netns::{Netns, Process},
};
use model::{ApiError, Code, api::Status};
use netd_client::Client;
use netd_util::shell::Word;
use serde_json::{Value, json};

use super::folder::{self, Host, Lab, MAX_NODES};
use crate::{
    CommandResult, context::Context, interrupt::cancel_on_ctrl_c, output::stderr, progress::Progress, wait::Poller,
};

/// The time that each node gets for each step of the start.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of lines that an error quotes from the end of each log.
const QUOTED_LOG_LINES: usize = 5;

#[derive(Debug, Args)]
pub(super) struct UpArgs {
    /// Number of nodes, at most 64.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_NODES)))]
    nodes: u8,
    /// How many of the nodes are managers.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    managers: u8,
    /// Data path of the nodes.
    #[arg(long, default_value = "auto", value_parser = ["auto", "ebpf", "ipvs"], ignore_case = true)]
    datapath: String,
}

pub(super) async fn run(cx: &Context, lab: &Lab, args: &UpArgs) -> CommandResult {
    let name = &lab.name;
    if args.managers > args.nodes {
        let message = format!("{} nodes cannot have {} managers", args.nodes, args.managers);
        return Err(ApiError::new(
            Code::Invalid,
            message,
            format!("--nodes {}", args.managers),
        ));
    }

    let _lock = lab.lock()?;
    if lab.hosts().any(|host| host.init_process().is_some()) {
        let hint = format!("--name other\nnetctl lab down --name {}", Word(&name));
        return Err(ApiError::new(Code::Conflict, format!("lab {name} is up already"), hint));
    }

    // An interrupted start leaves its files.
    lab.remove_hosts()?;
    let is_encrypted = match cancel_on_ctrl_c(start_lab(lab, args, &mut Progress::new(cx.out))).await {
        Ok(is_encrypted) => is_encrypted,
        Err(e) => {
            lab.remove()?;
            return Err(e);
        }
    };
    if !is_encrypted {
        stderr("note: this kernel lacks WireGuard, so the lab's cluster has encryption=off\n");
    }

    let hosts: Vec<String> = lab.hosts().map(|host| host.name).collect();
    // The suggested commands need no flag for the default name.
    let flag = if name == "lab" {
        String::new()
    } else {
        format!(" --name {name}")
    };
    let verb = format!("lab{flag}");
    let next: String = ["exec n1 -- netctl status", "down"]
        .map(|rest| ["\n  netctl", &verb, rest].join(" "))
        .concat();
    let sentence = format!("lab {name} is up, with the hosts {}{next}", hosts.join(", "));
    cx.out
        .print_result(&sentence, name, &json!({ "lab": name, "hosts": hosts }))
}

/// Starts the hosts and their cluster. Returns whether that is encrypted.
async fn start_lab(lab: &Lab, args: &UpArgs, progress: &mut Progress) -> Result<bool, ApiError> {
    let hosts: Vec<Host> = (0..=args.nodes).map(|number| lab.host(number)).collect();
    progress.set_status("starting the hosts");
    let mut init_pipes = Vec::new();
    for host in &hosts {
        let started = write_files(host, &hosts, args).and_then(|()| start_host(host, &lab.host(0)));
        init_pipes.push(started.map_err(|e| start_error(host, &kernel::explain(&*e).to_string()))?);
    }

    let first = await_netd(&lab.host(1)).await?;
    let (cluster, is_encrypted) = create_cluster(&first).await?;
    join_nodes(lab, args, &first, &cluster, progress).await?;

    // This second line tells each PID 1 that the lab is complete. Without it, a host ends when its pipe
    // closes.
    for (host, mut init_pipe) in hosts.iter().zip(init_pipes) {
        writeln!(init_pipe).map_err(|_| start_error(host, "it has ended"))?;
    }
    Ok(is_encrypted)
}

/// Creates a host's directory, with its `hosts`, `resolv.conf` and netd configuration.
fn write_files(host: &Host, hosts: &[Host], args: &UpArgs) -> Result<(), Box<dyn Error>> {
    let names = hosts.iter().map(|host| format!("{} {}\n", host.address(), host.name));
    let names = format!("127.0.0.1 localhost\n::1 localhost\n{}", names.collect::<String>());
    let client = hosts.first().ok_or("the lab has no client")?;
    let resolver = format!("nameserver {}\n", client.address());
    let address = host.address();
    let mode = args.datapath.to_lowercase();
    let config = format!("[cluster]\nadvertise = \"{address}\"\n\n[datapath]\nmode = \"{mode}\"\n");

    // Tasks of any user read these, whatever the caller's umask.
    fs::create_dir(&host.folder)?;
    fs::set_permissions(&host.folder, Permissions::from_mode(0o755))?;
    for (name, text) in [
        ("hosts", &*names),
        ("resolv.conf", &resolver),
        (folder::CONFIG, &config),
    ] {
        fs::write(host.folder.join(name), text)?;
        fs::set_permissions(host.folder.join(name), Permissions::from_mode(0o644))?;
    }
    Ok(())
}

/// Starts a host and connects it to the bridge, so `client` must start first.
///
/// Returns the standard input of the host's PID 1.
fn start_host(host: &Host, client: &Host) -> Result<ChildStdin, Box<dyn Error>> {
    let daemons: &[&str] = if host.is_node() { &["netd", "netd-run"] } else { &[] };
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["lab", "init"])
        .args(daemons)
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(File::create(host.folder.join("init.log"))?);
    folder::set_environment(&mut command)?;
    let init = lab_host::start(command, &host.name, &host.folder, &["hosts", "resolv.conf"])?;
    host.record(&Process::open(init.id())?.ok_or("it has ended")?)?;

    let netns = Netns::of_process(init.id())?;
    if host.is_node() {
        let switch = Netns::of_process(client.init_process().ok_or("the client has ended")?.pid())?;
        let gateways: Vec<_> = client.prefixes().iter().map(IpNet::addr).collect();
        lab_host::connect(&switch, &host.name, &netns, &host.prefixes(), &gateways)?;
    } else {
        lab_host::make_switch(&netns, &host.prefixes())?;
    }

    // The first line tells PID 1 that its network is ready.
    let mut init_pipe = init.stdin.ok_or("it has no standard input")?;
    writeln!(init_pipe)?;
    Ok(init_pipe)
}

/// Creates the default cluster, and returns netd's response and whether the cluster is encrypted.
///
/// A lab's traffic never leaves the machine, so a lab declines encryption if netd cannot provide it.
async fn create_cluster(first: &Client) -> Result<(Value, bool), ApiError> {
    const INIT: &str = "/v1/cluster/init";
    match first.post(INIT, &json!({})).await {
        Err(e) if e.code == Code::Unsupported => {
            let unencrypted = json!({ "settings": { "encryption": "off" } });
            Ok((first.post(INIT, &unencrypted).await?, false))
        }
        created => Ok((created?, true)),
    }
}

/// Joins the other nodes to the cluster of `first`, and waits until each node sees all as ready.
async fn join_nodes(
    lab: &Lab,
    args: &UpArgs,
    first: &Client,
    cluster: &Value,
    progress: &mut Progress,
) -> CommandResult {
    for number in 2..=args.nodes {
        progress.set_status(&format!("joining node {number} of {}", args.nodes));
        let role = if number <= args.managers { "manager" } else { "worker" };
        let answer: Value = first.get(&format!("/v1/cluster/token?role={role}")).await?;
        let join = json!({ "token": answer["token"], "addr": cluster["addr"] });
        let node = await_netd(&lab.host(number)).await?;
        node.post::<Value>("/v1/cluster/join", &join).await?;
    }

    let all_ready = |status: &Status| {
        let ready = status
            .nodes
            .iter()
            .filter(|node| node.health == model::api::NodeHealth::Ready);
        ready.count() == usize::from(args.nodes)
    };
    for number in 1..=args.nodes {
        await_status(&lab.host(number), all_ready).await?;
    }
    Ok(())
}

/// Waits until a node's netd answers, and returns a client for it.
async fn await_netd(host: &Host) -> Result<Client, ApiError> {
    await_status(host, |_| true).await
}

/// Polls a node until its status is as expected, and returns a client for it.
async fn await_status(host: &Host, is_expected: impl Fn(&Status) -> bool) -> Result<Client, ApiError> {
    let client = Client::new(host.socket()).with_timeout(STEP_TIMEOUT);
    let mut poller = Poller::new(STEP_TIMEOUT);
    while !client.get("/v1/status").await.is_ok_and(|status| is_expected(&status)) {
        if host.init_process().is_none() {
            return Err(start_error(host, "it has ended"));
        }
        if !poller.wait().await {
            return Err(start_error(
                host,
                &format!("it is not ready after {} s", STEP_TIMEOUT.as_secs()),
            ));
        }
    }
    Ok(client)
}

/// Builds an error that quotes the host's logs, because they are removed with the failed lab.
fn start_error(host: &Host, why: &str) -> ApiError {
    let mut message = format!("cannot start host {}: {why}", host.name);
    for log in ["netd.log", "netd-run.log", "init.log"] {
        let text = fs::read_to_string(host.folder.join(log)).unwrap_or_default();
        let last = text.lines().skip(text.lines().count().saturating_sub(QUOTED_LOG_LINES));
        message.extend(last.map(|line| format!("\n  {log}: {line}")));
    }
    ApiError::new(
        Code::Unsupported,
        message,
        "a lab needs Linux 5.15 with namespaces, veth, bridge and VXLAN",
    )
}
