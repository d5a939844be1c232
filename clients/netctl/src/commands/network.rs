//! `netctl network`: creates, lists, changes and removes overlay networks.
//!
//! An overlay network connects tasks on all nodes through VXLAN. Each node gives its tasks addresses from
//! its *blocks*, the parts of the network's subnets that are assigned to it.

use std::net::IpAddr;

use clap::{Args, Subcommand};
use ipnet::{IpNet, Ipv6Net};
use model::{
    ApiError, Code, Name, NetworkSpec, Vni,
    api::{AddSubnets, ChangeAnswer, NetworkView, PolicyModes},
    spec::{Ipam, PolicyMode},
};
use netd_util::shell::Word;

use super::service::Pair;
use crate::{
    CommandResult,
    bad_argument::BadArgument,
    commands::batch,
    context::{Context, ListArgs, WaitArgs},
    output::{Column, Table, cell, column, optional_cell, wide},
    progress::Progress,
    wait,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create an overlay network.
    #[command(
        after_help = "Examples:\n  netctl network create app\n  netctl network create app --subnet 10.77.0.0/16 --ipv6"
    )]
    Create(Create),
    /// List the networks.
    #[command(visible_alias = "list", after_help = "Example:\n  netctl network ls -o wide")]
    Ls(ListArgs),
    /// Show the details of a network, as JSON.
    #[command(after_help = "Example:\n  netctl network inspect app")]
    Inspect {
        /// Name.
        name: Name,
    },
    /// Give a network more addresses, or set its policy. Its tasks keep running.
    #[command(
        after_help = "Examples:\n  netctl network update app --subnet-add 10.78.0.0/24\n  netctl network update app --policy-in audit"
    )]
    Update {
        /// Name.
        name: Name,
        /// IPv4 subnet to add, down to /29; may be repeated. It stays until the network is removed.
        #[arg(long, required_unless_present_any = ["policy_in", "policy_out"], value_name = "CIDR", value_delimiter = ',', value_parser = parse_subnet)]
        subnet_add: Vec<IpNet>,
        #[command(flatten)]
        modes: ModeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove networks that nothing is attached to.
    #[command(visible_alias = "remove", after_help = "Example:\n  netctl network rm app")]
    Rm {
        /// Names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<Name>,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Network name; must be a DNS label.
    name: Name,
    /// Subnet, /8 to /29 for IPv4; may be repeated; default: a free one of the cluster's pool.
    #[arg(long, value_name = "CIDR", value_delimiter = ',', value_parser = parse_subnet)]
    subnet: Vec<IpNet>,
    /// Give tasks IPv6 addresses too.
    #[arg(long)]
    ipv6: bool,
    /// IPv6 subnet, /48 to /104; implies --ipv6; default: a free /64 of the cluster's ULA prefix.
    #[arg(long, value_name = "CIDR")]
    subnet6: Option<Ipv6Net>,
    /// Part of the IPv4 subnet that netd chooses addresses from; the rest is left for fixed ones; may be repeated.
    #[arg(long, value_name = "CIDR")]
    ip_range: Vec<String>,
    /// Address that no task or service gets; may be repeated.
    #[arg(long, value_name = "[NAME=]ADDRESS")]
    aux_address: Vec<String>,
    /// Address that is kept free as the subnet's gateway; tasks still route through their node.
    #[arg(long, value_name = "ADDRESS")]
    gateway: Vec<String>,
    /// Isolate the network: tasks cannot reach the outside or resolve external names.
    #[arg(long)]
    internal: bool,
    /// Require encryption between nodes; this turns it on for the whole cluster.
    #[arg(long)]
    encrypted: bool,
    /// MTU of the network in bytes; default: the underlay's MTU minus 50.
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u16>,
    /// VXLAN network identifier, 1 to 16777215; default: a free one.
    #[arg(long, value_parser = parse_vni, value_name = "NUMBER")]
    vni: Option<Vni>,
    /// Label to set; may be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    label: Vec<Pair>,
    #[command(flatten)]
    modes: ModeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ModeArgs {
    /// Whether connections to its tasks need a rule of netctl policy: off, audit or enforce.
    #[arg(long, value_name = "MODE")]
    policy_in: Option<PolicyMode>,
    /// The same for its tasks' own connections.
    #[arg(long, value_name = "MODE")]
    policy_out: Option<PolicyMode>,
}

fn parse_subnet(text: &str) -> Result<IpNet, BadArgument> {
    text.trim()
        .parse()
        .map_err(|_| BadArgument::with_advice(text, "is not a subnet", "write it as 10.78.0.0/24"))
}

fn parse_vni(text: &str) -> Result<Vni, BadArgument> {
    let number: u32 = text
        .parse()
        .map_err(|_| BadArgument::with_advice(text, "is not a number", "use --vni 4100"))?;
    Ok(Vni::try_from(number)?)
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Create(args) => create(cx, args).await,
        Verb::Ls(list) => {
            let networks: Vec<NetworkView> = cx.client.get("/v1/networks").await?;
            cx.out.print_table(&table(&networks), &list.filter)
        }
        Verb::Inspect { name } => {
            let view: NetworkView = cx.client.get(&format!("/v1/networks/{name}")).await?;
            cx.out.print_object(
                view.name.as_str(),
                &super::encryption::with_requirement(cx, &view).await,
            )
        }
        Verb::Update {
            name,
            subnet_add,
            modes,
            wait,
        } => update(cx, &name, subnet_add, &modes, &wait).await,
        Verb::Rm { names, wait } => {
            batch::remove_each(&names, async |name| {
                let changed: ChangeAnswer = batch::delete_existing(cx, "network", name).await?;
                wait_unless_detached(cx, &wait, &changed).await?;
                cx.out.print_result(&changed.message, name.as_str(), &changed)
            })
            .await
        }
    }
}

/// Adds subnets, and then sets the policy modes. Each is a request of its own, with its own line of output.
async fn update(cx: &Context, name: &Name, subnets: Vec<IpNet>, modes: &ModeArgs, wait: &WaitArgs) -> CommandResult {
    if !subnets.is_empty() {
        let changed: ChangeAnswer = cx
            .client
            .post(&format!("/v1/networks/{name}/subnets"), &AddSubnets { subnets })
            .await?;
        wait_unless_detached(cx, wait, &changed).await?;
        cx.out.print_result(&changed.message, name.as_str(), &changed)?;
    }

    let modes = PolicyModes {
        policy_in: modes.policy_in,
        policy_out: modes.policy_out,
    };
    if modes == PolicyModes::default() {
        return Ok(());
    }

    let changed: ChangeAnswer = cx.client.post(&format!("/v1/networks/{name}/policy"), &modes).await?;
    wait::until_enforced(
        cx,
        wait,
        changed.revision,
        &[model::api::GuardOwner::Network(name.clone())],
    )
    .await?;
    if !wait.detach {
        super::policy::warn_after_mode_change(cx, name).await;
    }
    cx.out.print_result(&changed.message, name.as_str(), &changed)
}

async fn create(cx: &Context, args: Create) -> CommandResult {
    let path = format!("/v1/networks/{}", args.name);
    let spec = build_spec(&args)?;
    if args.modes.policy_in.or(args.modes.policy_out).is_some() {
        // The modes travel as labels, which must not be stored without effect.
        super::cluster_format::require_supported(&cx.client).await?;
    }

    let changed: ChangeAnswer = cx.client.with_header("if-none-match", "*").put(&path, &spec).await?;
    wait_unless_detached(cx, &args.wait, &changed).await?;
    if args.encrypted && !args.wait.detach {
        super::encryption::wait_until_settled(cx, &args.wait, changed.revision).await?;
    }
    cx.out.print_result(&changed.message, args.name.as_str(), &changed)
}

/// Converts the flags to a spec. Rejects a subnet with host bits set, rather than guessing which was meant.
fn build_spec(args: &Create) -> Result<NetworkSpec, ApiError> {
    let host_bits_error = |flag: &str, given: String, meant: String| {
        ApiError::new(
            Code::Invalid,
            format!("{flag} {given} has host bits set"),
            format!(
                "netctl network create {} {flag} {meant}",
                args.name,
                meant = Word(&meant)
            ),
        )
    };
    if let Some(subnet) = args.subnet.iter().find(|subnet| subnet.trunc() != **subnet) {
        return Err(host_bits_error(
            "--subnet",
            subnet.to_string(),
            subnet.trunc().to_string(),
        ));
    }
    if let Some(subnet) = args.subnet6.filter(|subnet| subnet.trunc() != *subnet) {
        return Err(host_bits_error(
            "--subnet6",
            subnet.to_string(),
            subnet.trunc().to_string(),
        ));
    }

    let mut ipam = Ipam::default();
    ipam.add_ranges(&args.ip_range.join(","))?;
    ipam.add_aux_addresses(&args.aux_address.join(","))?;
    ipam.add_gateways(&args.gateway.join(","))?;
    let mut spec = NetworkSpec {
        ipam,
        ipv6: args.ipv6 || args.subnet6.is_some(),
        subnet6: args.subnet6,
        internal: args.internal,
        encrypted: args.encrypted,
        mtu: args.mtu,
        vni: args.vni,
        labels: args
            .label
            .iter()
            .cloned()
            .map(|Pair(key, value)| (key, value))
            .collect(),
        ..NetworkSpec::default()
    };

    for (key, mode) in [
        (policy::labels::IN, args.modes.policy_in),
        (policy::labels::OUT, args.modes.policy_out),
    ] {
        spec.labels.extend(mode.map(|mode| (key.to_owned(), mode.to_string())));
    }
    for subnet in &args.subnet {
        spec.add_subnet(*subnet);
    }
    Ok(spec)
}

async fn wait_unless_detached(cx: &Context, wait: &WaitArgs, changed: &ChangeAnswer) -> CommandResult {
    if !wait.detach {
        let mut progress = Progress::new(cx.out);
        wait::until_applied(cx, wait, changed.revision, &mut progress).await?;
    }
    Ok(())
}

const COLUMNS: &[Column] = &[
    column("NAME"),
    column("VNI"),
    column("SUBNET"),
    column("SUBNET6"),
    column("SERVICES"),
    column("ENDPOINTS"),
    wide("INTERNAL"),
    wide("MTU"),
    wide("BLOCKS"),
];

fn format_subnets(view: &NetworkView, is_of_family: fn(&IpAddr) -> bool) -> String {
    let subnets = view.network.subnets().filter(|subnet| is_of_family(&subnet.addr()));
    Vec::from_iter(subnets.map(|subnet| subnet.to_string())).join(",")
}

/// The table of networks, also on the status screen.
pub(crate) fn table(networks: &[NetworkView]) -> Table {
    let mut table = Table::new(COLUMNS);
    for view in networks {
        let services: Vec<&str> = view.services.iter().map(Name::as_str).collect();
        let blocks: Vec<String> = view
            .blocks
            .iter()
            .map(|(node, prefixes)| format!("{node}:{}", prefixes.join(",")))
            .collect();
        let cells = vec![
            cell(&view.name),
            cell(view.network.vni),
            cell(format_subnets(view, IpAddr::is_ipv4)),
            optional_cell(view.network.subnet6.map(|_| format_subnets(view, IpAddr::is_ipv6))),
            cell(services.join(",")),
            cell(view.endpoints),
            cell(if view.network.internal { "yes" } else { "no" }),
            optional_cell(view.network.mtu),
            cell(blocks.join(" ")),
        ];
        table.row(&view.name, cells, view);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn networks() {
        insta::assert_snapshot!(fixture::show(&table(&fixture::networks())));
    }

    #[test]
    fn numbers_on_the_wire() {
        assert_eq!(parse_vni("4100").unwrap().get(), 4100);
        assert!(parse_vni("0").is_err() && parse_vni("16777216").is_err() && parse_vni("x").is_err());
    }
}
