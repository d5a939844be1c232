//! Keeps netd's endpoints and their aliases equal to the records.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    ApiError,
    api::{EndpointAliases, EndpointView},
};

use crate::{
    attach::{attach, detach},
    driver::{Driver, describe},
    sandbox::Sandbox,
    store::{PREFIX, Stage, age},
};

/// `Join` follows `CreateEndpoint` at once, unless dockerd dies.
const NEVER_JOINED: Duration = Duration::from_secs(120);

pub(crate) async fn run(driver: &Driver) {
    driver.repeat(&driver.sync_netd, async || pass(driver).await).await;
}

async fn pass(driver: &Driver) -> BTreeSet<String> {
    let views: Vec<EndpointView> = match driver.netd.get("/v1/endpoints").await {
        Ok(views) => views,
        Err(e) => return [describe(&e)].into(),
    };
    let own = views
        .into_iter()
        .filter(|v| v.id.as_str().starts_with(PREFIX) && v.interface.starts_with("netd"));
    let mut all: BTreeMap<_, _> = driver
        .store
        .read(|s| s.endpoints.keys().map(|id| (id.clone(), None)).collect());
    all.extend(own.map(|view| (view.id.to_string(), Some(view))));
    let mut problems = BTreeSet::new();
    for (id, view) in all {
        if let Err(e) = sync(driver, &id, view).await {
            problems.insert(format!("endpoint {id}: {}", describe(&e)));
        }
    }
    problems
}

async fn sync(driver: &Driver, id: &str, view: Option<EndpointView>) -> Result<(), ApiError> {
    let Some(endpoint) = driver.store.endpoint(id) else {
        // netd keeps endpoints over a reboot. A lost record alone must not cut a container off.
        if view.is_some_and(|view| Sandbox::find(view.netns).is_none()) {
            detach(driver, id).await?;
        }
        return Ok(());
    };
    match endpoint.stage {
        Stage::Created if age(endpoint.since) < NEVER_JOINED => {}
        Stage::Joining => {}
        Stage::Joined if Sandbox::find(&endpoint.sandbox).is_some() => {
            let view = match view {
                Some(view) => view,
                None => attach(driver, id, &endpoint).await?,
            };
            if view.extras.aliases != endpoint.aliases {
                let body = EndpointAliases {
                    aliases: endpoint.aliases,
                };
                let _: EndpointView = driver.netd.put(&format!("/v1/endpoints/{id}/aliases"), &body).await?;
            }
        }
        Stage::Created | Stage::Joined | Stage::Deleted => {
            detach(driver, id).await?;
            driver.store.change(|state| state.endpoints.remove(id))?;
        }
    }
    Ok(())
}
