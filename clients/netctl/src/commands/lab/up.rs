//! `netctl lab up`: starts the hosts and forms their cluster. A failure removes everything again.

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
use serde_json::{Value, json};

use super::folder::{self, Host, Lab, MAX_NODES};
use crate::{Run, context::Context, progress::Progress, wait::Poller};

/// For each step of each node.
const PATIENCE: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub(super) struct UpArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_NODES)))]
    nodes: u8,
    /// How many of the nodes are managers.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    managers: u8,
    /// Data path of the nodes.
    #[arg(long, default_value = "auto", value_parser = ["auto", "ebpf", "ipvs"], ignore_case = true)]
    datapath: String,
}

pub(super) async fn run(cx: &Context, lab: &Lab, args: &UpArgs) -> Run {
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
    if lab.hosts().any(|host| host.init().is_some()) {
        let hint = format!("--name other\nnetctl lab down --name {name}");
        return Err(ApiError::new(Code::Conflict, format!("lab {name} is up already"), hint));
    }
    // An interrupted start leaves its files.
    lab.remove_hosts()?;
    if let Err(e) = build(lab, args, &mut Progress::new(cx.out)).await {
        lab.remove()?;
        return Err(e);
    }
    let hosts: Vec<String> = lab.hosts().map(|host| host.name).collect();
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
    cx.out.done(&sentence, name, &json!({ "lab": name, "hosts": hosts }))
}

async fn build(lab: &Lab, args: &UpArgs, progress: &mut Progress) -> Run {
    let hosts: Vec<Host> = (0..=args.nodes).map(|number| lab.host(number)).collect();
    progress.say("starting the hosts");
    let mut lifelines = Vec::new();
    for host in &hosts {
        let started = write_files(host, &hosts, args).and_then(|()| start(host, &lab.host(0)));
        lifelines.push(started.map_err(|e| failed(host, &model::error::chain(&*e)))?);
    }
    form_cluster(lab, args, progress).await?;
    for (host, mut lifeline) in hosts.iter().zip(lifelines) {
        writeln!(lifeline).map_err(|_| failed(host, "it has ended"))?;
    }
    Ok(())
}

fn write_files(host: &Host, all: &[Host], args: &UpArgs) -> Result<(), Box<dyn Error>> {
    let names = all.iter().map(|host| format!("{} {}\n", host.address(), host.name));
    let names = format!("127.0.0.1 localhost\n::1 localhost\n{}", names.collect::<String>());
    let client = all.first().ok_or("the lab has no client")?;
    let resolver = format!("nameserver {}\n", client.address());
    let (address, mode) = (host.address(), args.datapath.to_lowercase());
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

/// Returns the standard input of the host's PID 1. The client must start first: it has the switch.
fn start(host: &Host, client: &Host) -> Result<ChildStdin, Box<dyn Error>> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["lab", "init"])
        .args(["netd", "netd-run"].iter().filter(|_| host.is_node()))
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(File::create(host.folder.join("init.log"))?);
    folder::set_environment(&mut command)?;
    let init = lab_host::start(command, &host.name, &host.folder, &["hosts", "resolv.conf"])?;
    host.record(&Process::open(init.id())?.ok_or("it has ended")?)?;

    let netns = Netns::of_process(init.id())?;
    if host.is_node() {
        let switch = Netns::of_process(client.init().ok_or("the client has ended")?.pid())?;
        let gateways: Vec<_> = client.prefixes().iter().map(IpNet::addr).collect();
        lab_host::connect(&switch, &host.name, &netns, &host.prefixes(), &gateways)?;
    } else {
        lab_host::make_switch(&netns, &host.prefixes())?;
    }
    let mut lifeline = init.stdin.ok_or("it has no standard input")?;
    writeln!(lifeline)?;
    Ok(lifeline)
}

async fn form_cluster(lab: &Lab, args: &UpArgs, progress: &mut Progress) -> Run {
    let first = await_status(&lab.host(1), |_| true).await?;
    let init = json!({ "settings": { "worker-access": "read" } });
    let cluster: Value = first.post("/v1/cluster/init", &init).await?;
    for number in 2..=args.nodes {
        progress.say(&format!("joining node {number} of {}", args.nodes));
        let role = if number <= args.managers { "manager" } else { "worker" };
        let answer: Value = first.get(&format!("/v1/cluster/token?role={role}")).await?;
        let join = json!({ "token": answer["token"], "addr": cluster["addr"] });
        let node = await_status(&lab.host(number), |_| true).await?;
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

async fn await_status(host: &Host, wanted: impl Fn(&Status) -> bool) -> Result<Client, ApiError> {
    let client = Client::new(host.socket()).with_timeout(PATIENCE);
    let mut poller = Poller::new(PATIENCE);
    while !client.get("/v1/status").await.is_ok_and(|status| wanted(&status)) {
        if host.init().is_none() {
            return Err(failed(host, "it has ended"));
        }
        if !poller.wait().await {
            return Err(failed(host, &format!("it is not ready after {} s", PATIENCE.as_secs())));
        }
    }
    Ok(client)
}

/// Quotes the host's logs, which go with the lab.
fn failed(host: &Host, why: &str) -> ApiError {
    let mut message = format!("cannot start host {}: {why}", host.name);
    for log in ["netd.log", "netd-run.log", "init.log"] {
        let text = fs::read_to_string(host.folder.join(log)).unwrap_or_default();
        let last = text.lines().skip(text.lines().count().saturating_sub(5));
        message.extend(last.map(|line| format!("\n  {log}: {line}")));
    }
    ApiError::new(
        Code::Unsupported,
        message,
        "a lab needs Linux 5.15 with namespaces, veth, bridge and VXLAN",
    )
}
