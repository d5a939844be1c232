//! `netctl address`: manages floating addresses.
//!
//! A floating address is an IP address in the nodes' subnet that one node, its *holder*, has at a time.
//! *Standbys* are the nodes that could take it over. In a *handover*, a living holder passes it to a
//! standby. In a cloud, a job tells the provider which node that is.

use std::{net::IpAddr, time::Duration};

use clap::{Args, Subcommand};
use model::{
    ApiError, Code, Name,
    api::{AddressHandover, AddressRequest, AddressState, AddressView, ChangeAnswer, NodeView, Status},
    floating::AddressMover,
};

use super::managers::node_path_segment;
use crate::{
    CommandResult,
    bad_argument::BadArgument,
    commands::batch,
    context::{Context, ListArgs, WaitArgs, parse_duration},
    output::{self, Cell, Column, Table, Tone, cell, column},
    progress::Progress,
    wait::{self, Poller},
};

/// The most standbys that a row of the table lists by name.
const MAX_LISTED_STANDBYS: usize = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Add an address that one living node holds, or replace its settings.
    #[command(
        visible_alias = "create",
        after_help = "Examples:\n  netctl address add 192.0.2.80\n  netctl address add 2001:db8::80 --constraint node.labels.edge==true\n  netctl address add 203.0.113.7 --moved-by move-ip"
    )]
    Add {
        /// A free IPv4 or IPv6 address in the subnet of the nodes, or with --moved-by one of your provider.
        #[arg(value_parser = parse_new_address)]
        address: IpAddr,
        /// Only nodes that meet it hold the address; may be repeated.
        #[arg(long, value_name = "EXPR")]
        constraint: Vec<String>,
        #[command(flatten)]
        mover: MoverArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List the addresses and their holders.
    #[command(visible_alias = "list", after_help = "Example:\n  netctl address ls")]
    Ls(ListArgs),
    /// Show an address as JSON, with the state of each node that could hold it.
    #[command(after_help = "Example:\n  netctl address inspect 192.0.2.80")]
    Inspect {
        /// Address.
        #[arg(value_parser = parse_address)]
        address: IpAddr,
    },
    /// Remove addresses.
    #[command(visible_alias = "remove", after_help = "Example:\n  netctl address rm 192.0.2.80")]
    Rm {
        /// Addresses.
        #[arg(required = true, value_name = "ADDRESS", value_parser = parse_address)]
        addresses: Vec<IpAddr>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Pass the addresses that this node holds to other nodes.
    #[command(after_help = "Example:\n  netctl address handover")]
    Handover,
}

/// The options for an address that only its provider can move.
#[derive(Debug, Args)]
pub(crate) struct MoverArgs {
    /// Run this job on a manager to tell the provider which node holds the address. The job must have 0 replicas.
    #[arg(long, value_name = "JOB")]
    moved_by: Option<Name>,
    /// The provider translates the address to the holder's own, as AWS does, instead of routing it there.
    #[arg(long, requires = "moved_by")]
    translated: bool,
    /// Stop a run of the job after this long, and try again; 5s to 1h, including the pull of its image [default: 1m].
    #[arg(long, requires = "moved_by", value_parser = parse_duration, value_name = "TIME")]
    job_timeout: Option<Duration>,
}

impl MoverArgs {
    fn into_mover(self) -> Option<AddressMover> {
        let mut mover = AddressMover::new(self.moved_by?);
        mover.translated = self.translated;
        if let Some(timeout) = self.job_timeout {
            mover.timeout_ms = timeout.as_millis() as u64;
        }
        Some(mover)
    }
}

/// Parses an IP address. Also accepts brackets, and keepalived's form with a prefix length.
pub(super) fn parse_address(text: &str) -> Result<IpAddr, BadArgument> {
    let text = text.trim();
    let with_length = text.parse::<ipnet::IpNet>().map(|net| net.addr());
    let address = with_length.or_else(|_| text.trim_matches(['[', ']']).parse());
    address
        .map(|a| a.to_canonical())
        .map_err(|_| BadArgument::new(text, "is not an IP address such as 192.0.2.80"))
}

/// Like [`parse_address`], but refuses a whole subnet, such as the /64 that a provider assigns.
fn parse_new_address(text: &str) -> Result<IpAddr, BadArgument> {
    // Both addresses of a /31 or /127 belong to hosts (RFC 3021, RFC 6164).
    if let Ok(net) = text.trim().parse::<ipnet::IpNet>()
        && net.addr() == net.network()
        && net.prefix_len() + 1 < net.max_prefix_len()
    {
        return Err(BadArgument::SubnetForAddress(net));
    }
    parse_address(text)
}

fn address_path(address: IpAddr) -> String {
    format!("/v1/addresses/{address}")
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Add {
            address,
            constraint,
            mover,
            wait,
        } => {
            let request = AddressRequest {
                constraints: constraint,
                moved_by: mover.into_mover(),
            };
            add(cx, address, &request, &wait).await
        }
        Verb::Ls(list) => {
            let addresses: Vec<AddressView> = cx.client.get("/v1/addresses").await?;
            cx.out.print_table(&table(&addresses), &list.filter)
        }
        Verb::Inspect { address } => {
            let view: AddressView = cx.client.get(&address_path(address)).await?;
            cx.out.print_object(&address.to_string(), &view)
        }
        Verb::Rm { addresses, wait } => {
            batch::remove_until_refused(&addresses, async |address| remove(cx, *address, &wait).await).await
        }
        Verb::Handover => hand_over(cx).await,
    }
}

/// Stores the address, and waits until a node holds it.
async fn add(cx: &Context, address: IpAddr, request: &AddressRequest, args: &WaitArgs) -> CommandResult {
    let changed = store(cx, address, request).await?;
    if args.detach {
        return cx.out.print_result(&changed.message, &address.to_string(), &changed);
    }

    let sentence = wait_for_holder(cx, address, changed.revision, args).await?;
    cx.out.print_result(&sentence, &address.to_string(), &changed)
}

pub(super) async fn store(cx: &Context, address: IpAddr, request: &AddressRequest) -> Result<ChangeAnswer, ApiError> {
    cx.client.put(&address_path(address), request).await
}

/// Waits until a node holds the address that was stored at `revision`. Returns a sentence that names the node.
pub(super) async fn wait_for_holder(
    cx: &Context,
    address: IpAddr,
    revision: u64,
    args: &WaitArgs,
) -> Result<String, ApiError> {
    wait::until_applied(cx, args, revision, &mut Progress::new(cx.out)).await?;

    let mut poller = Poller::new(args.timeout);
    loop {
        let view: AddressView = cx.client.get(&address_path(address)).await?;
        if let Some(holder) = view
            .holder
            .as_ref()
            .filter(|holder| holder.state == AddressState::Holding && view.moving_to().is_none())
        {
            return Ok(format!("address {address} is held by {}", holder.hostname));
        }
        if has_failing_job(&view) || !poller.wait().await {
            return Err(not_settled_error(&view));
        }
    }
}

fn has_failing_job(view: &AddressView) -> bool {
    view.moving_to().is_some() && view.moved_by.as_ref().is_some_and(|mover| mover.failures > 0)
}

async fn remove(cx: &Context, address: IpAddr, args: &WaitArgs) -> CommandResult {
    // The route succeeds for an unknown address, which would hide a typing error.
    cx.client.get::<AddressView>(&address_path(address)).await?;
    let changed: ChangeAnswer = cx.client.delete(&address_path(address)).await?;
    if !args.detach {
        wait::until_applied(cx, args, changed.revision, &mut Progress::new(cx.out)).await?;
    }
    cx.out.print_result(&changed.message, &address.to_string(), &changed)
}

async fn hand_over(cx: &Context) -> CommandResult {
    let mut answer: AddressHandover = cx.client.post("/v1/addresses/handover", &model::api::Done {}).await?;
    for address in std::mem::take(&mut answer.kept) {
        if wait_for_job(cx, address).await? {
            answer.moved.push(address);
        } else {
            answer.kept.push(address);
        }
    }
    if let Some(address) = answer.kept.first() {
        return Err(ApiError::new(
            Code::Conflict,
            format!("this node keeps {address}, because no other node took it"),
            format!("netctl address inspect {address}"),
        ));
    }

    let moved = Vec::from_iter(answer.moved.iter().map(IpAddr::to_string));
    let sentence = if moved.is_empty() {
        "this node holds no address".to_owned()
    } else {
        format!("handed over {}", moved.join(", "))
    };
    cx.out.print_result(&sentence, &moved.join("\n"), &answer)
}

/// Waits for a job that takes longer than netd waits in a handover. Returns whether another node holds the address then.
///
/// The job may have ended already, while the caller was waiting for that of another address.
async fn wait_for_job(cx: &Context, address: IpAddr) -> Result<bool, ApiError> {
    let mut view: AddressView = cx.client.get(&address_path(address)).await?;
    let Some(mover) = &view.moved_by else {
        return Ok(false);
    };

    let mut poller = Poller::new(Duration::from_millis(mover.timeout_ms));
    while view.moving_to().is_some() {
        if has_failing_job(&view) || !poller.wait().await {
            return Err(not_settled_error(&view));
        }
        view = cx.client.get(&address_path(address)).await?;
    }

    let status: Status = cx.client.get("/v1/status").await?;
    Ok(view.holder.is_some() && !status.me.is_some_and(|me| view.is_held_by(me)))
}

/// The cluster's addresses; none if netd is in no cluster.
pub(super) async fn fetch_addresses(cx: &Context) -> Result<Vec<AddressView>, ApiError> {
    match cx.client.get("/v1/addresses").await {
        Err(e) if e.code == Code::NoCluster => Ok(Vec::new()),
        answer => answer,
    }
}

/// Waits until drained nodes have handed their addresses over. Warns of those that must stay.
pub(super) async fn wait_for_handover(cx: &Context, nodes: &[String], args: &WaitArgs) -> CommandResult {
    if fetch_addresses(cx).await?.is_empty() {
        return Ok(());
    }

    let mut poller = Poller::new(args.timeout);
    for name in nodes {
        let node: NodeView = cx
            .client
            .get(&format!("/v1/nodes/{}", node_path_segment(name)?))
            .await?;
        let remaining = loop {
            let mut remaining = fetch_addresses(cx).await?;
            remaining.retain(|view| view.is_held_by(node.id));
            let Some(moving) = remaining.iter().find(|view| view.standbys().next().is_some()) else {
                break remaining;
            };
            if !poller.wait().await {
                return Err(not_settled_error(moving));
            }
        };

        for view in remaining {
            output::stderr(&format!(
                "warning: {name} keeps {}, because no other node can take it\n",
                view.address
            ));
        }
    }
    Ok(())
}

/// Builds the timeout error for an address that has found no holder, or has not left its old one.
fn not_settled_error(view: &AddressView) -> ApiError {
    let address = view.address;
    if let Some(problem) = view.problem.clone().filter(|_| has_failing_job(view)) {
        return problem.into_error(Code::NotConverged);
    }

    let message = match (&view.holder, view.moving_to()) {
        (Some(_), Some(target)) => format!("the job is still moving {address} to {target}"),
        (Some(holder), None) => format!(
            "{} still holds {address}: {}",
            holder.hostname,
            holder.why.as_deref().unwrap_or("it waits for a successor")
        ),
        (None, _) => match &view.problem {
            Some(problem) => problem.message.clone(),
            None => format!("no node holds the address {address}"),
        },
    };
    ApiError::new(Code::NotConverged, message, format!("netctl address inspect {address}"))
}

const COLUMNS: &[Column] = &[
    column("ADDRESS"),
    column("HOLDER"),
    column("STANDBY"),
    column("CONSTRAINTS"),
];

const COLUMNS_WITH_JOBS: &[Column] = &[
    column("ADDRESS"),
    column("HOLDER"),
    column("STANDBY"),
    column("CONSTRAINTS"),
    column("JOB"),
];

pub(super) fn table(addresses: &[AddressView]) -> Table {
    let has_jobs = addresses.iter().any(|view| view.moved_by.is_some());
    let mut table = Table::new(if has_jobs { COLUMNS_WITH_JOBS } else { COLUMNS });
    for view in addresses {
        let mut standbys = Vec::from_iter(
            view.standbys()
                .take(MAX_LISTED_STANDBYS)
                .map(|node| node.hostname.clone()),
        );
        let more = view.standbys().count() - standbys.len();
        if more > 0 {
            standbys.push(format!("+{more}"));
        }

        let holder = view.holder.as_ref().map(|holder| cell(&holder.hostname));
        let mut cells = vec![
            cell(view.address),
            holder.unwrap_or_else(|| Cell::toned("none", Tone::Bad)),
            cell(standbys.join(",")),
            cell(view.constraints.join(",")),
        ];
        cells.extend(has_jobs.then(|| job_cell(view)));
        table.row(view.address, cells, view);
    }
    table
}

fn job_cell(view: &AddressView) -> Cell {
    let Some(mover) = &view.moved_by else {
        return cell("");
    };
    let job = &mover.job;
    match &mover.moving_to {
        Some(target) if mover.failures > 0 => Cell::toned(format!("{job} (fails to move it to {target})"), Tone::Bad),
        Some(target) => cell(format!("{job} (moving it to {target})")),
        None if mover.translated => cell(format!("{job} (translated)")),
        None => cell(job),
    }
}
