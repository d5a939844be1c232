//! Converts an endpoint's gossip row into the object that watches show.

use model::{
    NodeId,
    api::{EndpointInfo, EndpointKey},
    row::{Row, RowBody, RowKey},
};

pub(crate) fn endpoint(node: NodeId, key: &RowKey, row: &Row) -> Option<EndpointInfo> {
    let (RowKey::Endpoint(id), RowBody::Endpoint(e)) = (key, &row.body) else {
        return None;
    };
    Some(EndpointInfo {
        at: EndpointKey { node, id: id.clone() },
        version: row.version,
        vni: e.vni,
        v4: e.v4,
        v6: e.v6,
        service: e.service.clone(),
        state: e.state,
        extras: e.extras.clone(),
    })
}
