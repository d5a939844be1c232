//! Performs the steps that the coordinator of a trace asks of this node.
//!
//! [`session`] captures packets between `Step::Watch` and `Step::Report`, [`resolve`] and [`send`] act as the client,
//! and [`tables`] adds the kernel's forwarding state to the report.

mod group;
mod namespace;
mod resolve;
mod send;
mod session;
mod tables;
mod task_routes;

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use model::{ApiError, EndpointId, NodeId};
use netd_agent::{Agent, host};
use serde_json::{Value, json};

use crate::{
    destination,
    source::Source,
    step::{MAX_WAIT, Step},
};
use namespace::{Namespace, blocking};

/// Performs a step on this node, and returns the answer that [`Step`] documents for it as JSON.
pub async fn perform(agent: Arc<Agent>, step: Step) -> Result<Value, ApiError> {
    Ok(match step {
        Step::Addresses {} => json!(blocking(move || list_addresses(&agent)).await?),
        Step::HasLocalRoute { to } => {
            let routes = blocking(|| {
                host::local_routes().map_err(|e| ApiError::internal("the host's routes", kernel::explain(&e)))
            })
            .await?;
            json!(routes.keys().any(|prefix| prefix.contains(&to)))
        }
        Step::Resolve { task: None, name, ipv6 } => json!(resolve::on_host(&name, ipv6).await),
        Step::Resolve {
            task: Some(task),
            name,
            ipv6,
        } => json!(resolve::in_task(&agent, task, &name, ipv6).await?),
        Step::OwnResolvers { task } => json!(resolve::own_servers(&agent, &task)),
        Step::Bind { task, proto, to } => {
            json!(send::choose_source(Namespace::of_client(&agent, task)?, proto, to).await?)
        }
        Step::BindToGroup { task, to } => json!(group::connect(&agent, task, 0, to).await?.map(|(_, source)| source)),
        Step::SendToGroup { task, probe } => json!(group::send_probe(&agent, task, probe).await?),
        Step::NextHop { task, from, to } => {
            json!(send::find_next_hop(Namespace::of_client(&agent, Some(task))?, from, to).await?)
        }
        Step::Watch(watch) => {
            session::open(agent, watch).await?;
            Value::Null
        }
        Step::Send { id, task, probe, wait } => {
            // The step may come from another node, so its destination and its wait are checked again.
            destination::ensure_traceable(probe.to.ip(), &Source::Host(agent.me))?;
            let session = session::find(id)?;
            let (response, socket) =
                send::send_probe(Namespace::of_client(&agent, task)?, probe, wait.min(MAX_WAIT)).await?;
            session.keep_open(socket);
            json!(response)
        }
        Step::Expect { id, client, to, wait } => {
            let session = session::find(id)?;
            json!(blocking(move || Ok(session.await_client(client, to, wait.min(MAX_WAIT)))).await?)
        }
        Step::ExpectInGateway {
            id,
            gateways,
            client,
            to,
            wait,
            resumes,
        } => {
            let session = session::find(id)?;
            let interfaces = list_interfaces(&agent, &gateways);
            json!(
                blocking(move || Ok(session.await_in_gateways(&interfaces, client, to, wait.min(MAX_WAIT), resumes)))
                    .await?
            )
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
                if probe.to.ip().is_multicast() {
                    report.non_members = group::find_non_members(&agent, probe.to.ip(), &report);
                }
                task_routes::read(&agent, &mut report);
                Ok(report)
            });
            let report = report.await;
            session::close(id);
            json!(report?)
        }
    })
}

/// Maps those of the `endpoints` that are on this node to their interfaces.
fn list_interfaces(agent: &Agent, endpoints: &[(NodeId, EndpointId)]) -> BTreeMap<EndpointId, String> {
    let table = agent.endpoints();
    endpoints
        .iter()
        .filter(|(node, _)| *node == agent.me)
        .filter_map(|(_, id)| Some((id.clone(), table.all().get(id)?.interface.clone())))
        .collect()
}

/// Lists the host's addresses, those on the device of the advertised address first.
fn list_addresses(agent: &Agent) -> Result<Vec<IpAddr>, ApiError> {
    let mut addresses =
        host::local_addresses().map_err(|e| ApiError::internal("the host's addresses", kernel::explain(&e)))?;
    let advertised = agent.addresses().gossip.ip();
    let device = addresses
        .iter()
        .find(|local| local.address == advertised)
        .map(|local| local.interface.clone());
    addresses.sort_by_key(|local| Some(&local.interface) != device.as_ref());
    Ok(addresses.iter().map(|local| local.address).collect())
}
