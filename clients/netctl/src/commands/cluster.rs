//! `netctl cluster` and `netctl discover`.
//!
//! The verbs that change this node's membership are implemented here: `init`, `join`, `advertise` and
//! `leave`. The others are dispatched to sibling modules.

use std::{net::SocketAddr, time::Duration};

use clap::Subcommand;
use ipnet::Ipv4Net;
use model::api::{
    AdvertiseAnswer, ClusterAdvertise, ClusterInit, ClusterInitAnswer, ClusterJoin, ClusterJoined, ClusterLeave,
    Discover, Discovered,
};
use model::intent::Availability;
use netd_util::shell::Word;

use crate::{
    CommandResult,
    commands::{backup, datapath, identity, managers, settings, upgrade},
    context::{Context, ListArgs, parse_duration},
    output::{Column, Table, cell, column},
    progress::Progress,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a cluster with this node as its first manager.
    #[command(
        after_help = "Example:\n  netctl cluster init --advertise-addr 198.51.100.1\n\nPrints the command that the other nodes join with. When most managers are lost for good, one that is\nleft goes on alone with all that it knows: netctl cluster init --force-new"
    )]
    Init {
        /// Recover the cluster with this node as its only manager. Use this when the majority of managers is
        /// permanently lost.
        #[arg(long, conflicts_with_all = ["advertise_addr", "default_addr_pool", "default_addr_pool_mask_length", "set"])]
        force_new: bool,
        #[command(flatten)]
        addresses: AddressArgs,
        /// UDP port of the tunnel between nodes; default: 4789.
        #[arg(long, value_name = "PORT")]
        data_path_port: Option<u16>,
        /// Address pool for networks created without --subnet; may be repeated; default: 10.64.0.0/11.
        #[arg(long, value_name = "CIDR", value_delimiter = ',')]
        default_addr_pool: Vec<Ipv4Net>,
        /// Prefix length of the subnets taken from the pool; default: 20.
        #[arg(long, value_name = "LENGTH")]
        default_addr_pool_mask_length: Option<u8>,
        /// Encrypt the managers' keys on disk. A restarted manager then needs the unlock key that this command prints.
        #[arg(long)]
        autolock: bool,
        /// Encrypt even on a VPN's device, or with encrypt = false in the configuration; same as --set encryption=on.
        #[arg(long, conflicts_with = "force_new")]
        encrypt: bool,
        /// Leave the tasks' traffic between nodes unencrypted, which needs no WireGuard; same as --set encryption=off.
        #[arg(long, conflicts_with_all = ["force_new", "encrypt"])]
        no_encryption: bool,
        /// Initial cluster setting, as for netctl cluster update; may be repeated. `format=0.6` admits the previous release.
        #[arg(long, value_name = "KEY=VALUE", value_parser = settings::parse_setting)]
        set: Vec<(String, String)>,
        /// How long to wait for netd.
        #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Join this node to a cluster.
    #[command(
        after_help = "Example:\n  netctl cluster join TOKEN 198.51.100.1:2377\n  netctl cluster join TOKEN --discover etcd://198.51.100.9/production\n\nA manager prints the token: netctl cluster token worker. It pins the cluster's CA:\nnothing secret is sent before the manager has proved that it holds it."
    )]
    Join {
        /// Join token, from netctl cluster token worker; - reads it from standard input.
        token: String,
        /// Address of a manager.
        #[arg(value_name = "HOST[:PORT]", conflicts_with = "discover")]
        addr: Option<String>,
        /// Find the managers in a registry and try each one: nodes://a,10.0.0.[1:9], file:///path, dns://name,
        /// token://host/TOKEN, etcd://host/path, consul://host/path or zk://host/path.
        #[arg(long, value_name = "URL")]
        discover: Option<String>,
        #[command(flatten)]
        addresses: AddressArgs,
        /// Join as a worker without open ports, such as a machine at home. The cluster must be encrypted.
        #[arg(long)]
        behind_nat: bool,
        /// Initial availability: active, pause or drain. A node that the cluster already knows keeps its own.
        #[arg(long, default_value = "active", hide_default_value = true, value_parser = crate::commands::availability::parse_availability)]
        availability: Availability,
        /// How long to wait for the manager.
        #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Give this node another address, and notify the other nodes. Its tasks keep running.
    #[command(
        after_help = "Example:\n  netctl cluster advertise 198.51.100.9\n  netctl cluster advertise eth0     follows the device's address from now on"
    )]
    Advertise {
        /// Address or interface at which other nodes reach this one.
        #[arg(value_name = "ADDR|DEVICE[:PORT]")]
        addr: String,
        /// Listen address for manager RPC; default: as before, unless that was the old address.
        #[arg(long, value_name = "ADDR|DEVICE[:PORT]")]
        listen_addr: Option<String>,
        /// Address at which this node receives VXLAN traffic; default: as before, unless that was the old address.
        #[arg(long, value_name = "ADDR|DEVICE")]
        data_path_addr: Option<String>,
        /// Address of a manager, if the managers have moved too.
        #[arg(long, value_name = "HOST[:PORT]")]
        manager: Option<String>,
        /// How long to wait for netd.
        #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Leave the cluster; this node's tasks are stopped and placed elsewhere.
    #[command(after_help = "Example:\n  netctl cluster leave")]
    Leave {
        /// Leave even if this is the last manager, or the managers are unreachable.
        #[arg(long)]
        force: bool,
        /// How long to wait for netd.
        #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// List the members with their state in gossip and Raft.
    #[command(after_help = "Example:\n  netctl cluster members --filter role=manager")]
    Members(ListArgs),
    /// Print the token that new nodes join with.
    #[command(
        after_help = "Example:\n  netctl cluster token worker\n  netctl cluster token worker -q     the token alone\n  netctl cluster token manager --rotate"
    )]
    Token(identity::Token),
    /// Transfer leadership to another manager.
    #[command(
        after_help = "Example:\n  netctl cluster transfer n2\n\nA manager that is stopped or leaves does so by itself."
    )]
    Transfer(managers::TransferArgs),
    /// Write the cluster's state, including its keys, to an encrypted file.
    #[command(
        after_help = "Example:\n  head -c 32 /dev/urandom > backup.key\n  netctl cluster backup cluster.netd --key-file backup.key"
    )]
    Backup(backup::BackupArgs),
    /// Restore a cluster from a backup, with this node as its only manager; the other nodes reconnect automatically.
    #[command(
        after_help = "Example:\n  netctl cluster restore cluster.netd --key-file backup.key\n\nThis node must be in no cluster, and best has the address of a former manager: there the nodes look for one."
    )]
    Restore(backup::RestoreArgs),
    /// Show the cluster and its settings.
    #[command(
        after_help = "Example:\n  netctl cluster inspect\n  netctl cluster inspect -o wide     ranges and what each setting does"
    )]
    Inspect(ListArgs),
    /// Change cluster settings on all nodes, without a restart.
    #[command(
        after_help = "Example:\n  netctl cluster update cert-expiry=720h node-grace=30s\n\nAll of them are changed, or none. Keys and their ranges: netctl cluster inspect -o wide"
    )]
    Update(settings::Update),
    /// Show or finish the upgrade of the cluster to this release.
    #[command(
        after_help = "Example:\n  netctl cluster upgrade\n  netctl cluster upgrade --finish\n\nUntil you finish it, every node can return to the previous release, and features that need the new format are refused."
    )]
    Upgrade(upgrade::UpgradeArgs),
    /// Show or rotate the cluster's certificate authority (CA).
    #[command(subcommand)]
    Ca(identity::Ca),
    /// Unlock this manager after a restart with autolock on; reads the key from standard input.
    #[command(
        after_help = "Example:\n  netctl cluster unlock              asks for the key\n  netctl cluster unlock < FILE\n\nUntil then what this node forwards and answers goes on as it was last known."
    )]
    Unlock,
    /// Print the key that unlocks managers after a restart.
    #[command(
        after_help = "Example:\n  netctl cluster unlock-key\n  netctl cluster unlock-key --rotate\n\nTo get one: netctl cluster update autolock=true"
    )]
    UnlockKey(identity::UnlockKey),
    /// Renew this node's certificate with a join token, if it was offline too long to renew automatically. Its tasks
    /// keep running.
    #[command(after_help = "Example:\n  netctl cluster renew TOKEN 198.51.100.1:2377")]
    Renew(identity::Renew),
}

/// Address options of init and join.
#[derive(Debug, clap::Args)]
pub(crate) struct AddressArgs {
    /// Address or interface at which other nodes reach this one; required if the host has several. Behind NAT, give the
    /// external address. By default the node follows changes of the host's address.
    #[arg(long, value_name = "ADDR|DEVICE[:PORT]")]
    advertise_addr: Option<String>,
    /// Listen address for manager RPC; default: 0.0.0.0:2377, or [cluster] listen.
    #[arg(long, value_name = "ADDR|DEVICE[:PORT]")]
    listen_addr: Option<String>,
    /// Address at which this node receives VXLAN traffic; default: the advertised
    /// address.
    #[arg(long, value_name = "ADDR|DEVICE")]
    data_path_addr: Option<String>,
    /// TCP and UDP port of gossip; default: 7946, or [cluster] gossip_port.
    #[arg(long, value_name = "PORT")]
    gossip_port: Option<u16>,
    /// Announce this node in a registry while it is a manager: etcd://, consul:// or zk://, optionally with ?ttl=30s.
    /// An entry lasts that long without renewal: 3s to 24h, by default 180s.
    #[arg(long, value_name = "URL")]
    announce: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  netctl discover etcd://198.51.100.9/production\n  netctl discover nodes://10.0.0.[1:9]:2377"
)]
pub(crate) struct Discovery {
    /// Registry URL, as for netctl cluster join --discover.
    url: String,
    #[command(flatten)]
    list: ListArgs,
}

/// Lists the managers that a discovery registry knows.
pub(crate) async fn discover(cx: &Context, args: Discovery) -> CommandResult {
    let body = Discover { url: args.url };
    let found: Discovered = cx.client.post("/v1/discover", &body).await?;
    let mut table = Table::new(ADDRESSES);
    for address in &found.addresses {
        table.row(address, vec![cell(address)], address);
    }
    cx.out.print_table(&table, &args.list.filter)
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Init {
            force_new: true,
            timeout,
            ..
        } => backup::force_new(cx, timeout).await,
        Verb::Init {
            force_new: false,
            addresses,
            data_path_port,
            default_addr_pool,
            default_addr_pool_mask_length,
            autolock,
            encrypt,
            no_encryption,
            mut set,
            timeout,
        } => {
            // These flags are shorthands for `--set KEY=VALUE`.
            if !default_addr_pool.is_empty() {
                let pools: Vec<String> = default_addr_pool.iter().map(Ipv4Net::to_string).collect();
                set.push(("default-addr-pool".into(), pools.join(",")));
            }
            if let Some(length) = default_addr_pool_mask_length {
                set.push(("default-addr-pool-mask-length".into(), length.to_string()));
            }
            if let Some(port) = data_path_port {
                set.push(("data-path-port".into(), port.to_string()));
            }
            if autolock {
                set.push(("autolock".into(), "true".into()));
            }
            if encrypt {
                set.push(("encryption".into(), "on".into()));
            }
            if no_encryption {
                set.push(("encryption".into(), "off".into()));
            }

            let body = ClusterInit {
                announce: addresses.announce,
                advertise_addr: addresses.advertise_addr,
                listen_addr: addresses.listen_addr,
                data_path_addr: addresses.data_path_addr,
                gossip_port: addresses.gossip_port,
                settings: settings::prepare_settings(set)?,
            };
            init_cluster(cx, &body, timeout).await
        }
        Verb::Join {
            token,
            addr,
            discover,
            addresses,
            behind_nat,
            availability,
            timeout,
        } => {
            let (token, addr) = identity::token_and_address(identity::resolve_token(token)?, addr);
            let addr = match (addr, &discover) {
                (Some(addr), _) => addr,
                (None, Some(_)) => String::new(),
                (None, None) => {
                    return Err(model::ApiError::new(
                        model::Code::Invalid,
                        "no manager's address is given",
                        "netctl cluster join TOKEN 198.51.100.1:2377",
                    ));
                }
            };

            let body = ClusterJoin {
                token,
                addr,
                discover,
                announce: addresses.announce,
                advertise_addr: addresses.advertise_addr,
                listen_addr: addresses.listen_addr,
                data_path_addr: addresses.data_path_addr,
                gossip_port: addresses.gossip_port,
                availability,
            };
            join_cluster(cx, &body, behind_nat, timeout).await
        }
        Verb::Advertise {
            addr,
            listen_addr,
            data_path_addr,
            manager,
            timeout,
        } => {
            let body = ClusterAdvertise {
                advertise_addr: addr,
                listen_addr,
                data_path_addr,
                manager,
            };
            let answer: AdvertiseAnswer =
                post_with_progress(cx, timeout, "moving", "/v1/cluster/advertise", &body).await?;
            let mut sentence = format!("this node advertises {}", answer.addr);
            if !answer.unreached.is_empty() {
                sentence.push_str(&format!(
                    "\nnot reached yet: {}\non a node that has moved too, run:\n  netctl cluster advertise ADDR --manager MANAGER",
                    answer.unreached.join(", ")
                ));
            }
            cx.out.print_result(&sentence, &answer.addr, &answer)
        }
        Verb::Leave { force, timeout } => {
            let body = ClusterLeave { force };
            let answer: serde_json::Value =
                post_with_progress(cx, timeout, "leaving", "/v1/cluster/leave", &body).await?;
            cx.out.print_result("this node has left its cluster", "", &answer)
        }
        Verb::Members(list) => managers::members(cx, &list).await,
        Verb::Token(args) => identity::token(cx, args).await,
        Verb::Ca(verb) => identity::ca(cx, verb).await,
        Verb::Unlock => identity::unlock(cx).await,
        Verb::UnlockKey(args) => identity::unlock_key(cx, args).await,
        Verb::Renew(args) => identity::renew(cx, args).await,
        Verb::Transfer(args) => managers::transfer(cx, args).await,
        Verb::Backup(args) => backup::backup(cx, args).await,
        Verb::Restore(args) => backup::restore(cx, args).await,
        Verb::Inspect(list) => settings::inspect(cx, list).await,
        Verb::Upgrade(args) => upgrade::run(cx, args).await,
        Verb::Update(args) => settings::update(cx, args).await,
    }
}

/// Creates the cluster, and prints how to add nodes to it.
async fn init_cluster(cx: &Context, body: &ClusterInit, timeout: Duration) -> CommandResult {
    let answer: ClusterInitAnswer =
        post_with_progress(cx, timeout, "making the cluster", "/v1/cluster/init", body).await?;
    datapath::print_choice(cx).await;

    let is_loopback = answer
        .addr
        .parse()
        .is_ok_and(|address: SocketAddr| address.ip().is_loopback());
    let role = if is_loopback { "only node" } else { "manager" };
    let mut sentence = format!(
        "cluster {} is made; this node is {}, its {role}",
        answer.cluster, answer.node
    );
    if is_loopback {
        sentence.push_str(
            "\nbefore you add a node, give this one an address that others reach:\n  netctl cluster advertise ADDR",
        );
    } else {
        sentence.push_str(&format!(
            "\nto add a node, run on it:\n  netctl cluster join {} {}",
            Word(&answer.worker_token),
            Word(&answer.addr)
        ));
    }
    if let Some(key) = &answer.unlock_key {
        sentence.push_str(&format!(
            "\nafter a restart, unlock this manager with: netctl cluster unlock\nstore this key away from the managers' disks:\n  {key}"
        ));
    }
    cx.out.print_result(&sentence, &answer.cluster, &answer)
}

async fn join_cluster(cx: &Context, body: &ClusterJoin, behind_nat: bool, timeout: Duration) -> CommandResult {
    let status = format!("joining at {}", body.discover.as_deref().unwrap_or(&body.addr));
    let path = if behind_nat {
        "/v1/cluster/join?behind_nat=true"
    } else {
        "/v1/cluster/join"
    };
    let joined: ClusterJoined = post_with_progress(cx, timeout, &status, path, body).await?;

    datapath::print_choice(cx).await;
    for warning in joined.warning.iter().chain(&joined.peer_warning) {
        crate::output::stderr(&format!("warning: {}\nhint: {}\n", warning.message, warning.hint()));
    }

    let member = &joined.member;
    let sentence = format!(
        "this node is {}, a {} of cluster {}",
        member.node,
        crate::words::role_word(member.role),
        member.cluster
    );
    cx.out.print_result(&sentence, &member.node.to_string(), &joined)
}

/// Sends a request that takes netd a while, and shows `status` meanwhile.
async fn post_with_progress<T: serde::de::DeserializeOwned>(
    cx: &Context,
    timeout: Duration,
    status: &str,
    path: &str,
    body: &(impl serde::Serialize + Sync),
) -> Result<T, model::ApiError> {
    let mut progress = Progress::new(cx.out);
    progress.set_status(status);
    let client = cx.client.clone().with_timeout(timeout);
    client.post(path, body).await
}

const ADDRESSES: &[Column] = &[column("ADDRESS")];
