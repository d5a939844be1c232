//! The outcome of a pass, for both data paths.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use kernel::fabric::Round;
use model::{EndpointId, error::chain};
use netd_agent::{
    datapath::{EncryptionStatus, RuleLocations},
    endpoints::Endpoint,
};

/// Describes the failed steps.
pub(crate) fn failed_steps(round: &Round) -> Vec<String> {
    let failed = round.report.failed.iter();
    failed.map(|(step, e)| format!("{step}: {}", chain(e))).collect()
}

#[derive(Debug, Default)]
pub struct PassOutcome {
    /// Writes into the kernel.
    pub writes: u64,
    pub problems: Vec<String>,
    /// Warnings for the operator. They are shown with the problems, but cause no retry.
    pub warnings: Vec<String>,
    /// Those of the warnings that are other programs' chains.
    pub obstacles: Vec<String>,
    /// Problems by endpoint.
    pub endpoints: BTreeMap<EndpointId, String>,
    /// Host-side interface index of each fully attached endpoint.
    pub attached: BTreeMap<EndpointId, u32>,
    /// Overlay MTU, in bytes.
    pub mtu: u16,
    /// Addresses of this host, when they could be read.
    pub addresses: Option<BTreeSet<IpAddr>>,
    /// The floating addresses on which the data path serves.
    pub floating: BTreeSet<IpAddr>,
    pub locations: RuleLocations,
    pub encryption: Option<EncryptionStatus>,
    /// Set if the data-path address has just disappeared and nothing was written. The next pass runs on an event, or
    /// after this long.
    pub postponed_for: Option<Duration>,
}

impl PassOutcome {
    /// Records the result of reconciling the objects.
    pub(crate) fn record_round(&mut self, round: &Round, endpoints: &BTreeMap<EndpointId, Endpoint>) {
        self.writes += round.report.done as u64;
        for step in &round.plan.steps {
            tracing::debug!("overlay: {step}");
        }
        self.problems.extend(round.plan.conflicts.iter().map(|c| c.to_string()));
        self.problems.extend(failed_steps(round));
        let unreadable = round.survey.unreadable.iter();
        self.problems
            .extend(unreadable.map(|(path, e)| format!("{}: {}", path.display(), chain(e))));
        self.endpoints.extend(round.wanted.refused.clone());
        for (id, e) in endpoints {
            if round.plan.gone.contains(&e.netns) {
                let why = format!(
                    "its namespace {} is gone; try: netctl endpoint rm {id}",
                    e.netns.display()
                );
                self.endpoints.insert(id.clone(), why);
            }
        }
    }
}
