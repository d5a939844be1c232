//! Adds accept rules to other programs' chains.
//!
//! A packet that netd's table accepts must still pass every other chain at that hook. Docker and ufw drop forwarded
//! packets by policy; firewalld and ufw's input chain refuse unknown traffic.
//!
//! netd inserts its rules just before such a catch-all, so the administrator's explicit rules take precedence. Their
//! comments begin with [`MARK`]. netd removes them once they are not needed.
//!
//! `nft` and `legacy` read and edit the two kinds of tables. `condition` parses their rules, and
//! `chain_effect`, `admission`, `client_filters` and `concerned_ports` analyse them. `user_chain` extends the rules
//! for Swarm's tasks to those of netd.

mod admission;
mod chain_effect;
mod client_filters;
mod concerned_ports;
mod condition;
mod firewalld;
mod legacy;
mod nft;
mod redirects;
mod user_chain;

use std::{collections::BTreeSet, error::Error};

use mesh::{Family, filtered_ports::ConcernedPorts, rules::TableName};
use model::{
    api::PortGuard,
    problem::{Cause, Problem},
};
use netd_util::shell::Word;
use nix::errno::Errno;

use super::{FirewallError, nft::read::BaseChain};
use crate::netlink::NetlinkError;

pub use redirects::Redirect;
pub use user_chain::FinalDrop;

/// Comment prefix of netd's rules in foreign chains.
pub const MARK: &str = "netd: ";

/// The chain that Docker leaves to the administrator.
const USER_CHAIN: &str = "DOCKER-USER";

/// `NF_INET_PRE_ROUTING`, `NF_INET_LOCAL_IN`, `NF_INET_FORWARD`.
const PREROUTING: u32 = 0;
const INPUT: u32 = 1;
const FORWARD: u32 = 2;

/// Traffic that foreign chains must accept.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequiredTraffic {
    /// Name prefixes of the devices whose traffic must pass in both directions.
    pub devices: Vec<String>,
    /// Outer family and UDP port of the plain tunnel, the encrypted one, or both.
    pub tunnels: Vec<(Family, u16)>,
    /// The device of the tunnel's packets.
    pub uplink: String,
    /// Whether netd's rules stay behind `DOCKER-USER` even if that chain ends by refusing everything. It is false
    /// only until the upgrade is finished, so that a node's restart alone cuts no task off.
    pub yields_to_user_chain: bool,
}

/// The traffic that one rule accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
enum AllowedTraffic {
    From(String),
    To(String),
    Tunnel(u16),
}

impl RequiredTraffic {
    /// The rules needed at `hook`. A `family` of `None` means both.
    fn required_at(&self, hook: u32, family: Option<Family>) -> Vec<AllowedTraffic> {
        match hook {
            FORWARD => {
                let both = |prefix: &String| [AllowedTraffic::From(prefix.clone()), AllowedTraffic::To(prefix.clone())];
                self.devices.iter().flat_map(both).collect()
            }
            INPUT => {
                let tunnels = self
                    .tunnels
                    .iter()
                    .filter(|(outer, _)| family.is_none_or(|family| family == *outer));
                tunnels.map(|(_, port)| AllowedTraffic::Tunnel(*port)).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl AllowedTraffic {
    /// The rule's comment, which describes it completely.
    fn mark(&self) -> String {
        match self {
            AllowedTraffic::From(prefix) => format!("{MARK}from {prefix}*"),
            AllowedTraffic::To(prefix) => format!("{MARK}to {prefix}*"),
            AllowedTraffic::Tunnel(port) => format!("{MARK}tunnel on {port}/udp"),
        }
    }
}

/// Returns `comment` if it marks a rule as netd's.
fn mark_of(comment: &str) -> Option<String> {
    comment.starts_with(MARK).then(|| comment.to_owned())
}

/// Lists the redirects of all families. Skips the tables that cannot be read, and changes nothing.
pub fn find_redirects() -> Vec<Redirect> {
    [nft::find_redirects(), legacy::find_redirects()].concat()
}

/// Adds needed accept rules and removes obsolete ones in the calling thread's namespace. Returns the number of writes
/// and the chains that still block traffic. Idempotent. Fails if the chains cannot be listed.
pub fn ensure_accept_rules(required: &RequiredTraffic) -> Result<(u64, Vec<Obstacle>), FirewallError> {
    let mut obstacles = Vec::new();
    let writes =
        nft::ensure_accept_rules(required, &mut obstacles)? + legacy::ensure_accept_rules(required, &mut obstacles);
    Ok((writes, obstacles))
}

/// A foreign chain that refuses whatever its rules do not accept.
#[derive(Debug, Clone)]
pub struct RefusingChain {
    pub name: String,
    /// It filters packets to the host, not forwarded ones.
    pub input: bool,
}

/// Lists the foreign chains that refuse by default. Changes nothing.
pub fn refusing_chains() -> Result<Vec<RefusingChain>, FirewallError> {
    let mut chains = Vec::new();
    for chain in nft::chains_refusing_by_default()? {
        chains.push(RefusingChain {
            name: nft_name(&chain),
            input: chain.hook == INPUT,
        });
    }
    for (family, hook) in legacy::chains_refusing_by_default() {
        chains.push(RefusingChain {
            name: legacy_name(family, hook),
            input: hook == INPUT,
        });
    }
    Ok(chains)
}

/// Finds the final drops in `DOCKER-USER` of all families. Changes nothing.
pub fn find_final_drops() -> Result<Vec<FinalDrop>, FirewallError> {
    Ok(nft::final_drops()?.into_iter().chain(legacy::final_drops()).collect())
}

/// The clients that forwarding rules keep from published ports, if they arrive on one of `devices`.
pub fn port_guards(devices: &BTreeSet<String>) -> Result<Vec<PortGuard>, FirewallError> {
    Ok([nft::port_guards(devices)?, legacy::port_guards(devices)].concat())
}

/// The ports that the host's forwarding rules name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuledPorts {
    /// The ports to which a rule in `DOCKER-USER` may apply, and those of [`port_guards`].
    pub concerned: ConcernedPorts,
    /// The ports that `DOCKER-USER` limits to chosen IPv4 clients, and for which it has no IPv6 rule.
    pub closed_to_ipv6: ConcernedPorts,
}

/// Until the chains have been read, they may concern any port.
impl Default for RuledPorts {
    fn default() -> Self {
        RuledPorts {
            concerned: ConcernedPorts::all(),
            closed_to_ipv6: ConcernedPorts::default(),
        }
    }
}

/// Reads the rules for the clients that arrive on `devices`.
///
/// It fails if a chain cannot be read, since a port that is left out would be open.
pub fn find_ruled_ports(devices: &BTreeSet<String>) -> Result<RuledPorts, FirewallError> {
    let mut tables = Vec::from_iter(
        nft::read_forwarding()?
            .into_iter()
            .map(|(base, table)| (base.family(), table)),
    );
    for family in [Family::V4, Family::V6]
        .into_iter()
        .filter(|family| legacy::is_used(*family, TableName::Filter))
    {
        let table = legacy::read_forwarding(family).map_err(FirewallError::ReadTable)?;
        tables.push((Some(family), table));
    }

    let closed_to_ipv6 = concerned_ports::find_closed_to_ipv6(&tables, devices);
    let mut concerned = ConcernedPorts::default();
    for (family, table) in tables {
        concerned_ports::add_ports(table, family, devices, &mut concerned);
    }
    Ok(RuledPorts {
        concerned,
        closed_to_ipv6,
    })
}

fn nft_name(chain: &BaseChain) -> String {
    nft_name_beside(chain, &chain.name)
}

/// Describes the chain `name`, which is in the same table as `base`.
fn nft_name_beside(base: &BaseChain, name: &str) -> String {
    format!("chain {name} of nf_tables table {} {}", base.family_name(), base.table)
}

fn legacy_name(family: Family, hook: u32) -> String {
    legacy_name_of(family, if hook == INPUT { "INPUT" } else { "FORWARD" })
}

fn legacy_name_of(family: Family, name: &str) -> String {
    format!("chain {name} of {}", legacy_tool(family))
}

fn legacy_tool(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables-legacy",
        Family::V6 => "ip6tables-legacy",
    }
}

/// Whether other programs use iptables-legacy, which sends no change notifications.
pub fn is_legacy_used() -> bool {
    [Family::V4, Family::V6]
        .into_iter()
        .any(|family| legacy::is_used(family, TableName::Filter))
}

/// A foreign chain that blocks required traffic and that netd cannot edit.
#[derive(Debug)]
pub struct Obstacle {
    /// The chain and its table, as text for the user.
    chain: String,
    hook: u32,
    /// The command that fixes it.
    remedy: String,
    cause: Box<dyn Error + Send + Sync>,
}

impl Obstacle {
    fn of_nft(chain: &BaseChain, blocked: &[AllowedTraffic], cause: NetlinkError) -> Self {
        // nft joins its arguments and parses them again, so an odd name needs its quotes too.
        let [table, name] = [&chain.table, &chain.name].map(|name| match Word(name).to_string() {
            plain if plain == *name => plain,
            _ => Word(format!("\"{}\"", name.replace('"', "?"))).to_string(),
        });
        let arguments = format!("{} {table} {name}", chain.family_name());
        let commands = blocked.iter().map(|traffic| match traffic {
            AllowedTraffic::From(prefix) => format!("nft insert rule {arguments} iifname '\"{prefix}*\"' accept"),
            AllowedTraffic::To(prefix) => format!("nft insert rule {arguments} oifname '\"{prefix}*\"' accept"),
            AllowedTraffic::Tunnel(port) => format!("nft insert rule {arguments} udp dport {port} accept"),
        });
        let mut remedy = commands.collect::<Vec<_>>().join("; ");
        if chain.table == firewalld::TABLE {
            remedy = firewalld::commands(blocked, firewalld::has_netd_files());
        } else if cause.is(Errno::EPERM) {
            remedy += " (another program owns this table: put the rules into its configuration)";
        }

        Obstacle {
            chain: nft_name(chain),
            hook: chain.hook,
            remedy,
            cause: Box::new(cause),
        }
    }

    fn of_legacy(
        family: Family,
        hook: u32,
        blocked: &[AllowedTraffic],
        cause: impl Error + Send + Sync + 'static,
    ) -> Self {
        let tool = legacy_tool(family);
        let commands = blocked.iter().map(|traffic| match traffic {
            AllowedTraffic::From(prefix) => format!("{tool} -I FORWARD -i {prefix}+ -j ACCEPT"),
            AllowedTraffic::To(prefix) => format!("{tool} -I FORWARD -o {prefix}+ -j ACCEPT"),
            AllowedTraffic::Tunnel(port) => format!("{tool} -I INPUT -p udp --dport {port} -j ACCEPT"),
        });
        Obstacle {
            chain: legacy_name(family, hook),
            hook,
            remedy: commands.collect::<Vec<_>>().join("; "),
            cause: Box::new(cause),
        }
    }

    pub fn to_problem(&self) -> Problem {
        let Obstacle {
            chain, remedy, cause, ..
        } = self;
        let consequence = match self.hook {
            INPUT => "packets of other nodes' tasks are lost",
            _ => "tasks do not reach the outside, nor published ports the tasks",
        };
        let message = format!(
            "{chain} refuses netd's traffic, so {consequence}, and netd cannot add an accepting rule there: {cause}"
        );
        Problem::new(message, remedy).caused_by(Cause::Firewall)
    }
}
