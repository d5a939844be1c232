//! The background loop that makes netd's endpoints and their aliases match the driver's records.
//!
//! It completes the attachments and removals that failed during dockerd's calls, for example because netd was down.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    ApiError,
    api::{EndpointAliases, EndpointDns, EndpointView},
};

use crate::{
    attach::{attach, detach},
    driver::{Driver, describe_error},
    sandbox::Sandbox,
    store::{ENDPOINT_ID_PREFIX, Stage, age},
};

/// An endpoint that has not joined after this time is removed. `Join` follows `CreateEndpoint` at once, unless dockerd
/// dies.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn run(driver: &Driver) {
    driver.repeat(&driver.sync_netd, async || sync_all(driver).await).await;
}

/// Reconciles each endpoint that the records or netd have, and returns a message for each problem.
async fn sync_all(driver: &Driver) -> BTreeSet<String> {
    let views: Vec<EndpointView> = match driver.netd.get("/v1/endpoints").await {
        Ok(views) => views,
        Err(e) => return [describe_error(&e)].into(),
    };

    let own_views = views
        .into_iter()
        .filter(|view| view.id.as_str().starts_with(ENDPOINT_ID_PREFIX) && view.interface.starts_with("netd"));
    let mut views_by_id: BTreeMap<_, _> = driver
        .store
        .read(|state| state.endpoints.keys().map(|id| (id.clone(), None)).collect());
    views_by_id.extend(own_views.map(|view| (view.id.to_string(), Some(view))));

    let mut problems = BTreeSet::new();
    for (id, view) in views_by_id {
        if let Err(e) = sync_endpoint(driver, &id, view).await {
            problems.insert(format!("endpoint {id}: {}", describe_error(&e)));
        }
    }
    problems
}

/// Reconciles one endpoint. `view` is netd's side, or `None` if netd lacks it.
pub(crate) async fn sync_endpoint(driver: &Driver, id: &str, view: Option<EndpointView>) -> Result<(), ApiError> {
    let Some(endpoint) = driver.store.endpoint(id) else {
        // netd keeps endpoints over a reboot, and the driver does not. A lost record alone must not cut a
        // container off, so the endpoint is removed only if its namespace is gone too.
        if view.is_some_and(|view| Sandbox::find(view.netns).is_none()) {
            detach(driver, id).await?;
        }
        return Ok(());
    };

    match endpoint.stage {
        Stage::Created if age(endpoint.since) < JOIN_TIMEOUT => {}
        Stage::Joining => {}
        Stage::Joined if Sandbox::find(&endpoint.sandbox).is_some() => {
            let view = match view {
                Some(view) => view,
                None => attach(driver, id, &endpoint).await?,
            };
            // An endpoint that netd has made anew has neither aliases nor servers.
            let lacks_aliases = view.extras.aliases != endpoint.aliases;

            // Without the servers, netd would ask the host's resolvers whenever Docker's fails, as behind a kill switch.
            if let Some(servers) = endpoint.dns.filter(|servers| !servers.is_empty())
                && (lacks_aliases || !endpoint.is_dns_sent)
            {
                let body = EndpointDns { servers };
                let _: EndpointView = driver.netd.put(&format!("/v1/endpoints/{id}/dns"), &body).await?;
                driver.store.update(id, |record| record.is_dns_sent = true)?;
            }
            if lacks_aliases {
                let body = EndpointAliases {
                    aliases: endpoint.aliases,
                };
                let _: EndpointView = driver.netd.put(&format!("/v1/endpoints/{id}/aliases"), &body).await?;
            }
        }
        // The endpoint has never joined, has lost its namespace, or was deleted.
        Stage::Created | Stage::Joined | Stage::Deleted => {
            detach(driver, id).await?;
            driver.store.change(|state| state.endpoints.remove(id))?;
        }
    }
    Ok(())
}
