//! Errors of both packet filter backends, nf_tables and iptables-legacy.

use std::{io, path::PathBuf};

use mesh::{Family, rules::TableName};
use model::problem::Explain;
use netd_util::shell::Word;

use crate::{netlink::NetlinkError, netns::NetnsError};

/// The rules could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    /// The kernel lacks a feature of nf_tables.
    #[error("the kernel cannot make {what} of netd's nf_tables without {option} ({module})")]
    Missing {
        /// The refused operation.
        what: String,
        /// Kernel configuration option.
        option: &'static str,
        /// The kernel module that provides it.
        module: &'static str,
        #[source]
        source: NetlinkError,
    },
    /// A netlink request to nf_tables failed for another reason.
    #[error("cannot {doing} {what} of netd's nf_tables")]
    Netlink {
        doing: &'static str,
        what: String,
        #[source]
        source: NetlinkError,
    },
    /// Concurrent changes by other programs aborted this many transactions in a row.
    #[error("nf_tables was changed by others during each of {0} attempts")]
    Busy(usize),
    /// netd's iptables chains were wrong again after each of this many writes.
    #[error("rules of netd in iptables were changed by others after each of {0} writes")]
    Unsettled(usize),
    /// A foreign table has netd's name.
    #[error("table inet netd is not netd's: it has {chains} and not netd's comment")]
    ForeignTable { chains: String },
    /// A foreign chain has one of netd's names.
    #[error("chain {chain} of {} -t {table} is not netd's: it begins with `{rule}`", tool(*.family))]
    ForeignChain {
        family: Family,
        table: TableName,
        chain: String,
        /// Its first rule.
        rule: String,
    },
    /// An iptables program is not installed.
    #[error("this kernel has no nf_tables for family inet, and {name} is not installed")]
    NoTool { name: &'static str },
    /// An iptables program could not be run.
    #[error("cannot run {}", path.display())]
    Run {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Another process held the xtables lock until the timeout.
    #[error("iptables was locked by {holder} for {seconds} s; netd will retry")]
    Locked {
        /// The process, if known.
        holder: String,
        lock: PathBuf,
        seconds: u32,
    },
    /// An iptables program exited with an error.
    #[error("{tool} refused a change of table {table}: {said}")]
    Refused {
        tool: &'static str,
        table: String,
        /// The error output and the offending line.
        said: String,
    },
    /// A table could not be read from the kernel.
    #[error("cannot read iptables")]
    ReadTable(#[source] io::Error),
    /// The namespace could not be entered.
    #[error(transparent)]
    Netns(#[from] NetnsError),
}

impl Explain for FirewallError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Missing { module, option, .. } => Some(crate::modules::advice(module, option)),
            Self::Netlink { source, .. } => source.remedy(),
            Self::Busy(_) => Some("find who reloads rules in a loop (nft monitor)".to_owned()),
            Self::Unsettled(_) => Some("find who restores rules in a loop".to_owned()),
            Self::ForeignTable { .. } => Some("rename or delete it: nft list table inet netd".to_owned()),
            Self::ForeignChain { .. } => Some("find who made it, then rename or delete it".to_owned()),
            Self::NoTool { .. } => Some("a kernel with CONFIG_NF_TABLES_INET, or the package iptables".to_owned()),
            Self::Locked { lock, .. } => Some(format!(
                "stop that program if it hangs: fuser -v {}",
                Word(lock.display())
            )),
            Self::Refused { .. } => Some("load the module of that match or target".to_owned()),
            Self::ReadTable(_) => Some("run as root with CAP_NET_ADMIN".to_owned()),
            Self::Netns(e) => e.remedy(),
            Self::Run { .. } => None,
        }
    }
}

/// The command of a family.
fn tool(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables-legacy",
        Family::V6 => "ip6tables-legacy",
    }
}
