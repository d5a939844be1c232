//! One node's part in a trace.

mod namespace;
mod resolve;
mod send;
mod session;
mod tables;

use std::{net::IpAddr, sync::Arc};

use model::ApiError;
use netd_agent::{Agent, host};
use serde_json::{Value, json};

use crate::{
    destination,
    source::Source,
    step::{MAX_WAIT, Step},
};
use namespace::{Namespace, blocking};

/// Performs a step on this node.
pub async fn perform(agent: Arc<Agent>, step: Step) -> Result<Value, ApiError> {
    Ok(match step {
        Step::Addresses {} => json!(blocking(move || addresses(&agent)).await?),
        Step::HasLocalRoute { to } => {
            let routes =
                blocking(|| host::local_routes().map_err(|e| ApiError::internal("the host's routes", e))).await?;
            json!(routes.keys().any(|prefix| prefix.contains(&to)))
        }
        Step::Resolve { task: None, name, ipv6 } => json!(resolve::on_host(&name, ipv6).await),
        Step::Resolve {
            task: Some(task),
            name,
            ipv6,
        } => json!(resolve::in_task(&agent, task, &name, ipv6).await?),
        Step::Bind { task, proto, to } => json!(send::source(Namespace::of_client(&agent, task)?, proto, to).await?),
        Step::Watch(watch) => {
            session::open(agent, watch).await?;
            Value::Null
        }
        Step::Send { id, task, probe, wait } => {
            destination::check(probe.to.ip(), &Source::Host(agent.me))?;
            let session = session::find(id)?;
            let (response, socket) =
                send::probe(Namespace::of_client(&agent, task)?, probe, wait.min(MAX_WAIT)).await?;
            session.hold(socket);
            json!(response)
        }
        Step::Expect { id, client, to, wait } => {
            let session = session::find(id)?;
            json!(blocking(move || Ok(session.expect(client, to, wait.min(MAX_WAIT)))).await?)
        }
        Step::Report {
            id,
            probe,
            ports,
            balancer,
        } => {
            let session = session::find(id)?;
            let report = blocking(move || {
                let mut report = session.sightings(&probe, &ports);
                if !report.requests.is_empty() {
                    tables::read(&agent, &session, &probe, balancer == Some(agent.me), &mut report);
                }
                Ok(report)
            });
            let report = report.await;
            session::close(id);
            json!(report?)
        }
    })
}

fn addresses(agent: &Agent) -> Result<Vec<IpAddr>, ApiError> {
    let mut all = host::local_addresses().map_err(|e| ApiError::internal("the host's addresses", e))?;
    let own = agent.addresses().gossip.ip();
    let device = all.iter().find(|a| a.address == own).map(|a| a.interface.clone());
    all.sort_by_key(|a| Some(&a.interface) != device.as_ref());
    Ok(all.iter().map(|a| a.address).collect())
}
