//! Serves `docker-all.sock`, on which `docker ps`, `logs`, `exec` and the like reach the containers of every node.
//!
//! `list` merges the nodes' container lists. A request for one container is forwarded through `engines` to the node
//! that `locate` finds. All other requests are served as on the ordinary socket.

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

/// A request that may concern other nodes.
enum Route<'a> {
    List,
    /// A request for one container or exec instance. `verb` is the rest of the path, such as `["logs"]`.
    Object {
        name: String,
        verb: &'a [&'a str],
    },
}

impl<'a> Route<'a> {
    fn parse(method: &str, segments: &'a [&'a str]) -> Option<Route<'a>> {
        // The name of a container may have two segments: `NODE/NAME`.
        let name_length = match (method, segments) {
            ("GET", ["containers", "json"]) => return Some(Route::List),
            ("DELETE", ["containers", _, "checkpoints", _]) => 1,
            ("DELETE", ["containers", name @ ..]) if !name.is_empty() => name.len(),
            (_, ["containers", name @ .., "attach", "ws"]) if !name.is_empty() => name.len(),
            (_, ["containers" | "exec", name @ .., _]) if !name.is_empty() => name.len(),
            _ => return None,
        };
        let (name, verb) = segments[1..].split_at(name_length);
        Some(Route::Object {
            name: name.join("/"),
            verb,
        })
    }
}

impl AllNodes {
    pub(crate) fn new(netd_socket: &Path) -> AllNodes {
        AllNodes {
            netd_socket: netd_socket.into(),
            locations: Arc::default(),
        }
    }

    pub(crate) async fn answer(&self, api: &Api, caller: &Caller, request: Request) -> Response {
        let segments = request.segments();
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        let Some(route) = Route::parse(&request.method, &segments) else {
            return routes::answer(api, request).await;
        };

        let oldest = older_engine::oldest_accepted(&request);
        let engines = Engines::new(api, caller, &self.netd_socket).await;
        let answer = match route {
            Route::List => list::list(&engines, &self.locations, request).await,
            Route::Object { name, verb } => self.forward(&engines, request, segments[0], &name, verb).await,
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
        let is_inspect = request.method == "GET" && kind == "containers" && verb == ["json"];
        if let Some(node) = placeholder::find(&engines.nodes, name) {
            return placeholder::answer(node, is_inspect);
        }

        let (node, id) = self.locations.locate(engines, kind, name, &request.method).await?;
        request.path = format!("/{kind}/{}", escape(&id));
        for segment in verb {
            request.path.push('/');
            request.path.push_str(&escape(segment));
        }
        let response = engines.send(node, request).await?;

        if is_inspect {
            let mut container = response.into_json().await?;
            if let Some(config) = container.get_mut("Config") {
                node.add_label(config);
            }
            return Ok(Response::ok(&container));
        }
        // The client's next request names only the new exec instance.
        if verb == ["exec"] && response.status == 201 {
            let created = response.into_json().await?;
            self.locations.remember(&created, node);
            return Ok(Response::json(201, &created));
        }
        Ok(response)
    }
}
