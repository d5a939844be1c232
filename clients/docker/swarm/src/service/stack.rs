//! Translates the services of a stack for the request by which the leader deploys it.

use model::{Name, ServiceSpec, api::NetworkInfo, intent::Service, spec::Behaviour};
use netd_client::Client;
use netd_deployments::end_first_stage;
use serde_json::Value;

use super::{
    check, doubts, named_orders::SentOrders, operations::refuse_serious_doubts, placement::Node, render, request,
};
use crate::{
    Result,
    network::{self, Target},
};

/// What the translation needs to know of the cluster.
pub struct StackTranslator<'a> {
    nodes: Vec<Node>,
    networks: &'a [NetworkInfo],
}

impl<'a> StackTranslator<'a> {
    pub async fn new(netd: &Client, networks: &'a [NetworkInfo]) -> Result<Self> {
        let nodes = netd.list("/v1/nodes").await?.items;
        Ok(StackTranslator { nodes, networks })
    }

    /// Returns the specification that `body` makes of the `stored` service, and warnings. Its networks need not exist.
    pub fn translate(&self, body: &Value, stored: Option<&Service>) -> Result<(Name, ServiceSpec, Vec<String>)> {
        let mut body = body.clone();
        let mut stored = stored.cloned();
        if let Some(stored) = &mut stored {
            end_first_stage(&mut stored.spec);
            // No file has the count of `docker service update --force`, and another one would replace the tasks.
            let name = check::parse_name(body["Name"].as_str().unwrap_or_default())?;
            let shown = render::spec(&name, &stored.spec, &());
            body["TaskTemplate"]["ForceUpdate"] = shown["TaskTemplate"]["ForceUpdate"].clone();
        }

        let mut swarm = request::parse_with_network_names(&body)?;
        for attachment in &mut swarm.task_template.networks {
            // An external network may be given by its id. A prefix of an id is more likely the name of a new one.
            match network::find(self.networks, &attachment.target) {
                Ok(Target::Overlay(info)) if info.meta.id == attachment.target => {
                    attachment.target = info.name.to_string()
                }
                Ok(Target::Ingress(_)) if attachment.target == "ingress" => return Err(request::ingress_error()),
                _ => {}
            }
        }

        let name = check::parse_name(&swarm.name)?;
        let mut spec = request::build_spec(&name, &swarm, stored.as_ref(), &self.nodes)?;
        let doubts = doubts::find(&swarm, &spec, stored.as_ref(), &self.nodes);
        refuse_serious_doubts(&doubts)?;
        SentOrders::of(&body).record(
            name.as_str(),
            &swarm,
            &mut spec,
            stored.as_ref().map(|stored| &stored.spec),
        );
        if stored.is_none() {
            spec.behaviour = Some(Behaviour::Swarm);
        }
        Ok((name, spec, [doubts.warnings, check::warnings(&swarm)].concat()))
    }
}
