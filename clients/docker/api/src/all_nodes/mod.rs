//! The second socket: containers of every node. All other requests are served as on the first socket.

mod engines;
mod list;
mod locate;
mod placeholder;

use std::{path::Path, sync::Arc};

use self::{engines::Engines, locate::Locations};
use crate::{
    access::Caller,
    api::Api,
    http::{Answer, Request, Response, escape},
    older_engine, routes, system,
};

pub(crate) use engines::stream_socket;

#[derive(Clone)]
pub(crate) struct AllNodes {
    netd_socket: Arc<Path>,
    locations: Arc<Locations>,
}

impl AllNodes {
    pub(crate) fn new(netd_socket: &Path) -> AllNodes {
        AllNodes {
            netd_socket: netd_socket.into(),
            locations: Arc::default(),
        }
    }

    pub(crate) async fn answer(&self, api: &Api, caller: &Caller, request: Request) -> Response {
        let (method, segments) = (request.method.clone(), request.segments());
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        // The name of a container may have two segments: `NODE/NAME`.
        let (name, verb) = match (method.as_str(), &segments[..]) {
            ("GET", ["containers", "json"]) => (&[][..], &[][..]),
            ("DELETE", ["containers", _, "checkpoints", _]) => segments[1..].split_at(1),
            ("DELETE", ["containers", name @ ..]) if !name.is_empty() => (name, &[][..]),
            (_, ["containers", name @ .., "attach", "ws"] | ["containers" | "exec", name @ .., _])
                if !name.is_empty() =>
            {
                segments[1..].split_at(name.len())
            }
            _ => return routes::answer(api, request).await,
        };
        let oldest = older_engine::oldest_accepted(&request);
        let engines = Engines::new(api, caller, &self.netd_socket).await;
        let answer = match name {
            [] => list::list(&engines, &self.locations, request).await,
            _ => {
                self.forward(&engines, request, segments[0], &name.join("/"), verb)
                    .await
            }
        };
        let mut response = answer.unwrap_or_else(Response::from);
        system::add_headers(api, oldest, &mut response);
        response
    }

    /// Sends the request to the node that has the object. `kind` is `containers` or `exec`.
    async fn forward(
        &self,
        engines: &Engines<'_>,
        mut request: Request,
        kind: &str,
        name: &str,
        verb: &[&str],
    ) -> Answer {
        let inspects = request.method == "GET" && kind == "containers" && verb == ["json"];
        if let Some(node) = placeholder::find(&engines.nodes, name) {
            return placeholder::answer(node, inspects);
        }
        let (node, id) = self.locations.locate(engines, kind, name, &request.method).await?;
        request.path = [&[kind, id.as_str()][..], verb]
            .concat()
            .iter()
            .flat_map(|s| ["/".to_owned(), escape(s)])
            .collect();
        let response = engines.send(node, request).await?;
        if inspects {
            let mut container = response.into_json().await?;
            if let Some(config) = container.get_mut("Config") {
                node.add_label(config);
            }
            return Ok(Response::ok(&container));
        }
        if verb == ["exec"] && response.status == 201 {
            let created = response.into_json().await?;
            self.locations.remember(&created, node);
            return Ok(Response::json(201, &created));
        }
        Ok(response)
    }
}
