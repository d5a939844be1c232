//! Converts an endpoint's gossip row into the object that watches show.

use model::{
    NodeId,
    api::{EndpointInfo, EndpointKey},
    row::{Row, RowBody, RowKey},
};

/// Describes the endpoint in a row that `node` has gossiped. Returns `None` if the row is about something else.
pub(crate) fn describe_endpoint(node: NodeId, key: &RowKey, row: &Row) -> Option<EndpointInfo> {
    let (RowKey::Endpoint(id), RowBody::Endpoint(endpoint)) = (key, &row.body) else {
        return None;
    };
    Some(EndpointInfo {
        at: EndpointKey { node, id: id.clone() },
        version: row.version,
        vni: endpoint.vni,
        v4: endpoint.v4,
        v6: endpoint.v6,
        service: endpoint.service.clone(),
        state: endpoint.state,
        extras: endpoint.extras.clone(),
    })
}
