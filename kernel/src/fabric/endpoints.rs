//! A round for the endpoints that come or go. It reads their namespaces and their veths, and nothing else.

use std::collections::{BTreeMap, BTreeSet};

use overlay::{EndpointPart, Ns, ObservedNamespace, ObservedObjects, ObservedSandbox, OverlayPlan, PeerIn};

use super::{NamespaceCache, Report, StepError, apply, observe, read_namespace::seen_link, sandbox};
use crate::{netns::Netns, rtnl::Rtnl};

#[derive(Debug)]
pub struct EndpointRound {
    pub plan: OverlayPlan,
    pub report: Report,
    /// The part's veths afterwards. `None` after a failure.
    pub veths: Option<ObservedObjects>,
}

/// Returns `None`, and has written nothing, if a whole round is needed. That one reports the reason.
///
/// The cache takes the events of these writes as changes, so the next periodic check reads the whole node.
pub fn reconcile_endpoints(part: &EndpointPart, cache: &mut NamespaceCache) -> Option<EndpointRound> {
    let mut observed = read_veths(part).ok()?;
    for (path, wanted) in &part.wanted.tasks {
        observed
            .tasks
            .insert(path.clone(), Some(observe::task(path, wanted, None).ok()?));
    }
    let plan = part.plan(&observed)?;
    let report = apply(&plan);
    cache.forget_host();
    for endpoint in part.before.endpoints.values() {
        cache.forget_task(&endpoint.netns);
    }
    let veths = read_veths(part).ok().filter(|_| report.failed.is_empty());
    Some(EndpointRound { plan, report, veths })
}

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
        let mut tasks = BTreeMap::new();
        for task in part.wanted.tasks.keys() {
            tasks.extend(rtnl.number_of(&Netns::open(task)?)?.map(|number| (number, task)));
        }
        let peer_in = |number: Option<i32>| match number.and_then(|number| tasks.get(&number)) {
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

fn read_links(
    rtnl: &mut Rtnl,
    names: &BTreeSet<String>,
    peer_in: impl Fn(Option<i32>) -> PeerIn,
) -> Result<ObservedNamespace, StepError> {
    let mut space = ObservedNamespace::default();
    for name in names {
        if let Some(link) = rtnl.link(name)? {
            let mut seen = seen_link(&link);
            seen.peer_in = peer_in(link.elsewhere);
            space.links.insert(link.name, seen);
        }
    }
    Ok(space)
}
