//! `netctl address ...`

use std::net::IpAddr;

use clap::Subcommand;
use model::{
    ApiError, Code,
    api::{AddressHandover, AddressSpec, AddressState, AddressView, ChangeAnswer, NodeView},
};

use super::managers::in_path;
use crate::{
    Run,
    context::{Context, ListArgs, WaitArgs},
    output::{self, Cell, Column, Table, Tone, cell, column},
    progress::Progress,
    wait::{self, Poller},
};

/// Standbys that a row of the table names.
const MAX_NAMED: usize = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Add an address that one living node holds, or replace its constraints.
    #[command(
        visible_alias = "create",
        after_help = "Examples:\n  netctl address add 192.0.2.80\n  netctl address add 2001:db8::80 --constraint node.labels.edge==true"
    )]
    Add {
        /// A free IPv4 or IPv6 address in the subnet of the nodes.
        #[arg(value_parser = parse)]
        address: IpAddr,
        /// Only nodes that meet it hold the address; may be repeated.
        #[arg(long, value_name = "EXPR")]
        constraint: Vec<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List the addresses and their holders.
    #[command(visible_alias = "list", after_help = "Example:\n  netctl address ls")]
    Ls(ListArgs),
    /// Show an address as JSON, with the state of each node on its link.
    #[command(after_help = "Example:\n  netctl address inspect 192.0.2.80")]
    Inspect {
        /// Address.
        #[arg(value_parser = parse)]
        address: IpAddr,
    },
    /// Remove addresses.
    #[command(visible_alias = "remove", after_help = "Example:\n  netctl address rm 192.0.2.80")]
    Rm {
        /// Addresses.
        #[arg(required = true, value_name = "ADDRESS", value_parser = parse)]
        addresses: Vec<IpAddr>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Pass the addresses that this node holds to other nodes.
    #[command(after_help = "Example:\n  netctl address handover")]
    Handover,
}

/// Also takes brackets, and keepalived's form with the length of the link's prefix.
fn parse(text: &str) -> Result<IpAddr, String> {
    let text = text.trim();
    let with_length = text.parse::<ipnet::IpNet>().map(|net| net.addr());
    let address = with_length.or_else(|_| text.trim_matches(['[', ']']).parse());
    address
        .map(|a| a.to_canonical())
        .map_err(|_| format!("{text:?} is not an IP address such as 192.0.2.80"))
}

fn path(address: IpAddr) -> String {
    format!("/v1/addresses/{address}")
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> Run {
    match verb {
        Verb::Add {
            address,
            constraint,
            wait,
        } => {
            add(
                cx,
                address,
                AddressSpec {
                    constraints: constraint,
                },
                &wait,
            )
            .await
        }
        Verb::Ls(list) => {
            let all: Vec<AddressView> = cx.client.get("/v1/addresses").await?;
            cx.out.table(&table(&all), &list.filter)
        }
        Verb::Inspect { address } => {
            let view: AddressView = cx.client.get(&path(address)).await?;
            cx.out.one(&address.to_string(), &view)
        }
        Verb::Rm { addresses, wait } => {
            for address in addresses {
                remove(cx, address, &wait).await?;
            }
            Ok(())
        }
        Verb::Handover => hand_over(cx).await,
    }
}

async fn add(cx: &Context, address: IpAddr, spec: AddressSpec, args: &WaitArgs) -> Run {
    let changed: ChangeAnswer = cx.client.put(&path(address), &spec).await?;
    if args.detach {
        return cx.out.done(&changed.message, &address.to_string(), &changed);
    }
    wait::everywhere(cx, args, changed.revision, &mut Progress::new(cx.out)).await?;
    let mut poller = Poller::new(args.timeout);
    loop {
        let view: AddressView = cx.client.get(&path(address)).await?;
        if let Some(holder) = view
            .holder
            .as_ref()
            .filter(|holder| holder.state == AddressState::Holding)
        {
            let sentence = format!("address {address} is held by {}", holder.hostname);
            return cx.out.done(&sentence, &address.to_string(), &changed);
        }
        if !poller.wait().await {
            return Err(unsettled(&view));
        }
    }
}

async fn remove(cx: &Context, address: IpAddr, args: &WaitArgs) -> Run {
    // The route succeeds for an unknown address, which would hide a typing error.
    cx.client.get::<AddressView>(&path(address)).await?;
    let changed: ChangeAnswer = cx.client.delete(&path(address)).await?;
    if !args.detach {
        wait::everywhere(cx, args, changed.revision, &mut Progress::new(cx.out)).await?;
    }
    cx.out.done(&changed.message, &address.to_string(), &changed)
}

async fn hand_over(cx: &Context) -> Run {
    let answer: AddressHandover = cx.client.post("/v1/addresses/handover", &model::api::Done {}).await?;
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
    cx.out.done(&sentence, &moved.join("\n"), &answer)
}

/// The cluster's addresses; none if netd is in no cluster.
pub(super) async fn list(cx: &Context) -> Result<Vec<AddressView>, ApiError> {
    match cx.client.get("/v1/addresses").await {
        Err(e) if e.code == Code::NoCluster => Ok(Vec::new()),
        answer => answer,
    }
}

/// Waits until drained nodes have handed their addresses over. Warns of those that must stay.
pub(super) async fn wait_for_handover(cx: &Context, nodes: &[String], args: &WaitArgs) -> Run {
    if list(cx).await?.is_empty() {
        return Ok(());
    }
    let mut poller = Poller::new(args.timeout);
    for name in nodes {
        let node: NodeView = cx.client.get(&format!("/v1/nodes/{}", in_path(name)?)).await?;
        let held = loop {
            let mut held = list(cx).await?;
            held.retain(|view| view.is_held_by(node.id));
            let Some(moving) = held.iter().find(|view| view.standbys().next().is_some()) else {
                break held;
            };
            if !poller.wait().await {
                return Err(unsettled(moving));
            }
        };
        for view in held {
            output::stderr(&format!(
                "warning: {name} keeps {}, because no other node can take it\n",
                view.address
            ));
        }
    }
    Ok(())
}

fn unsettled(view: &AddressView) -> ApiError {
    let address = view.address;
    let message = match &view.holder {
        Some(holder) => format!(
            "{} still holds {address}: {}",
            holder.hostname,
            holder.why.as_deref().unwrap_or("it waits for a successor")
        ),
        None => model::hint::split(view.problem.as_deref().unwrap_or_default())
            .0
            .to_owned(),
    };
    ApiError::new(Code::NotConverged, message, format!("netctl address inspect {address}"))
}

const COLUMNS: &[Column] = &[
    column("ADDRESS"),
    column("HOLDER"),
    column("STANDBY"),
    column("CONSTRAINTS"),
];

pub(super) fn table(addresses: &[AddressView]) -> Table {
    let mut table = Table::new(COLUMNS);
    for view in addresses {
        let mut standbys = Vec::from_iter(view.standbys().take(MAX_NAMED).map(|node| node.hostname.clone()));
        let more = view.standbys().count() - standbys.len();
        standbys.extend((more > 0).then(|| format!("+{more}")));
        let holder = view.holder.as_ref().map(|holder| cell(&holder.hostname));
        let cells = vec![
            cell(view.address),
            holder.unwrap_or_else(|| Cell::toned("none", Tone::Bad)),
            cell(standbys.join(",")),
            cell(view.constraints.join(",")),
        ];
        table.row(view.address, cells, view);
    }
    table
}
