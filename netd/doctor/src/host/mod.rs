//! The checks of one host.

pub mod address;
mod disk;
pub mod firewall;
mod kernel_features;
pub mod listeners;
mod remedy;
pub mod resolvers;
mod tables;
pub mod tunnel_source;

use model::{api::Finding, row::Datapath};
use netd_config::Config;

pub use kernel_features::ensure_usable;

/// Checks the kernel, its tables and the disk. `nodes` is the size of the cluster.
pub fn examine(config: &Config, in_use: Option<Datapath>, nodes: usize) -> Vec<Finding> {
    let mut findings = kernel_features::examine(config.datapath.mode, in_use);
    findings.extend(disk::examine(config));
    findings.extend(with_remedies(config, nodes).map(|(finding, remedy)| match remedy {
        Some(remedy) => remedy.offer(finding),
        None => finding,
    }));
    findings
}

/// Applies the safe fixes that this host needs, and returns a finding for each.
pub fn fix(config: &Config, nodes: usize) -> Vec<Finding> {
    let due = with_remedies(config, nodes);
    due.filter_map(|(finding, remedy)| remedy?.apply(finding)).collect()
}

fn with_remedies(config: &Config, nodes: usize) -> impl Iterator<Item = (Finding, Option<remedy::Remedy>)> {
    let tables = tables::neighbours(nodes).into_iter().chain(tables::conntrack());
    tables.chain(disk::permissions(&config.node.state_dir))
}
