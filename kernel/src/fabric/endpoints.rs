//! The fast path for attaching and detaching endpoints.
//!
//! A full round of observe, plan and apply reads every namespace on the node. This one reads only the
//! namespaces and veths of an [`EndpointPart`]: the part of the overlay that the added or removed endpoints
//! affect.

use std::collections::{BTreeMap, BTreeSet};

use overlay::{EndpointPart, Ns, ObservedNamespace, ObservedObjects, ObservedSandbox, OverlayPlan, PeerIn};

use super::{NamespaceCache, Report, StepError, apply, observe, read_namespace::to_observed_link, sandbox};
use crate::{netns::Netns, rtnl::Rtnl};

/// The outcome of [`reconcile_endpoints`].
#[derive(Debug)]
pub struct EndpointRound {
    pub plan: OverlayPlan,
    pub report: Report,
    /// The part's veths afterwards. `None` after a failure.
    pub veths: Option<ObservedObjects>,
}

/// Makes the kernel match `part`. Returns `None`, and has written nothing, if a full round is needed. That
/// round then reports any error.
///
/// The cache takes the events of these writes as changes, so the next periodic check reads the whole node.
pub fn reconcile_endpoints(part: &EndpointPart, cache: &mut NamespaceCache) -> Option<EndpointRound> {
    let mut observed = read_veths(part).ok()?;
    for (path, wanted) in &part.wanted.tasks {
        observed
            .tasks
            .insert(path.clone(), Some(observe::read_task(path, wanted, None).ok()?));
    }

    let plan = part.plan(&observed)?;
    let report = apply(&plan);
    cache.forget_host();
    for endpoint in part.before.endpoints.values() {
        cache.forget_task(&endpoint.netns);
    }

    let veths = match read_veths(part) {
        Ok(veths) if report.failed.is_empty() => Some(veths),
        _ => None,
    };
    Some(EndpointRound { plan, report, veths })
}

/// Reads the outer ends of the part's veths. They are in the host, or with IPVS in their network's
/// namespace.
fn read_veths(part: &EndpointPart) -> Result<ObservedObjects, StepError> {
    let mut observed = ObservedObjects::default();
    for (ns, names) in &part.veths {
        let Ns::Sandbox(path) = ns else {
            observed.host = read_links(&mut Rtnl::open()?, names, |_| PeerIn::Unasked)?;
            continue;
        };

        let mut rtnl = Netns::open(path)?.rtnl()?;
        let alias = part.wanted.sandboxes.get(path).map_or("", |sandbox| &sandbox.alias);
        if !sandbox::is_marked(&mut rtnl, alias)? {
            return Err(StepError::Skipped(ns.to_string()));
        }

        let mut tasks_by_nsid = BTreeMap::new();
        for task in part.wanted.tasks.keys() {
            tasks_by_nsid.extend(rtnl.nsid_of(&Netns::open(task)?)?.map(|nsid| (nsid, task)));
        }
        let peer_in = |nsid: Option<i32>| match nsid.and_then(|nsid| tasks_by_nsid.get(&nsid)) {
            Some(task) => PeerIn::Known(Ns::Task(task.to_path_buf())),
            None => PeerIn::Elsewhere,
        };
        observed.sandboxes.insert(
            path.clone(),
            ObservedSandbox::Ours(read_links(&mut rtnl, names, peer_in)?),
        );
    }
    Ok(observed)
}

/// Reads those of the devices `names` that exist. `peer_in` resolves the namespace id of a device's peer.
fn read_links(
    rtnl: &mut Rtnl,
    names: &BTreeSet<String>,
    peer_in: impl Fn(Option<i32>) -> PeerIn,
) -> Result<ObservedNamespace, StepError> {
    let mut namespace = ObservedNamespace::default();
    for name in names {
        if let Some(link) = rtnl.link(name)? {
            let mut observed = to_observed_link(&link);
            observed.peer_in = peer_in(link.elsewhere);
            namespace.links.insert(link.name, observed);
        }
    }
    Ok(namespace)
}
