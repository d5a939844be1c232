//! The checks of `netctl doctor` that look at one host.
//!
//! [`examine`] runs those that need little more than the configuration. Callers run those of the public modules
//! themselves, with further input. Some findings have a *remedy*, a safe change that [`fix`] can apply.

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

/// Checks the kernel, its tables and the disk. `in_use` is the running data path, and `nodes` the cluster's size.
pub fn examine(config: &Config, in_use: Option<Datapath>, nodes: usize) -> Vec<Finding> {
    let mut findings = kernel_features::examine(config.datapath.mode, in_use);
    findings.extend(disk::examine(config));
    findings.extend(run_fixable_checks(config, nodes).map(|(finding, remedy)| match remedy {
        Some(remedy) => remedy.offer(finding),
        None => finding,
    }));
    findings
}

/// Applies the safe fixes that this host needs, and returns a finding for each.
pub fn fix(config: &Config, nodes: usize) -> Vec<Finding> {
    run_fixable_checks(config, nodes)
        .filter_map(|(finding, remedy)| remedy?.apply(finding))
        .collect()
}

fn run_fixable_checks(config: &Config, nodes: usize) -> impl Iterator<Item = (Finding, Option<remedy::Remedy>)> {
    let tables = tables::check_neighbours(nodes)
        .into_iter()
        .chain(tables::check_conntrack());
    tables.chain(disk::check_permissions(&config.node.state_dir))
}
