//! Serves `GET /containers/json` by merging the lists of all nodes.
//!
//! A node that gives no list is named in a header, and shown as a [`placeholder`] row. Scripts act on each row of a
//! narrowed list, so that names the node in each row's status instead. If it has no row, it fails for a node that is
//! silent, but not for one that is down or serves no containers, which may last for long.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use futures_util::StreamExt;
use netd_swarm::{Error, Filters, Result};
use serde_json::{Map, Value, json};

use super::{
    engines::{ASK_TIMEOUT, Engines, NODE_LABEL, Node},
    locate::Locations,
    placeholder,
};
use crate::http::{Answer, Query, Request, Response};

/// The timeout with `size=1`, for which an engine walks each container's files.
const SIZE_TIMEOUT: Duration = Duration::from_secs(60);
/// Names the nodes whose containers the list lacks.
const MISSING_HEADER: &str = "Netd-Missing-Nodes";

pub(super) async fn list(engines: &Engines<'_>, locations: &Locations, mut request: Request) -> Answer {
    let node_filter = take_node_filter(&mut request.query)?;
    let nodes = select_nodes(engines, &node_filter)?;
    let node_count = nodes.len();
    let timeout = if request.query.flag("size") {
        SIZE_TIMEOUT
    } else {
        ASK_TIMEOUT
    };

    let mut rows = Vec::new();
    let mut missing = Vec::new();
    let mut silence = None;
    let mut answers = engines.ask_each(nodes, &request, timeout);
    while let Some((node, answer)) = answers.next().await {
        match answer {
            Ok(Value::Array(containers)) => {
                for mut container in containers {
                    locations.remember(&container, node);
                    node.add_label(&mut container);
                    rows.push(container);
                }
            }
            Ok(_) => missing.push((node, format!("node {}: its answer is no list", node.name))),
            Err(e) => {
                // A partial list is of no use if the request is invalid, or if the client asked for this node.
                let all_failed = missing.len() + 1 == node_count;
                if e.status == 400 || !node_filter.is_empty() || all_failed {
                    return Err(e);
                }
                if e.status == 504 {
                    silence = Some(e.message.clone());
                }
                missing.push((node, e.message));
            }
        }
    }
    if let Some(silence) = silence.filter(|_| rows.is_empty() && is_narrowed(&request.query)) {
        return Err(Error::new(
            504,
            format!("{silence}, and no other node has such a container; try: docker ps"),
        ));
    }
    Ok(merge(rows, missing, &request.query))
}

fn row_limit(query: &Query) -> Option<usize> {
    query.text("limit").parse().ok().filter(|limit| *limit > 0)
}

fn is_narrowed(query: &Query) -> bool {
    row_limit(query).is_some() || query.get("filters").is_some()
}

/// Builds the response, newest container first. `missing` has the nodes without a list, each with the reason.
fn merge(mut rows: Vec<Value>, mut missing: Vec<(&Node, String)>, query: &Query) -> Response {
    qualify_clashing_names(&mut rows);
    rows.sort_by_cached_key(|row| (Reverse(row["Created"].as_i64()), row["Labels"][NODE_LABEL].to_string()));
    missing.sort_by_key(|(node, _)| node.remote);

    rows.truncate(row_limit(query).unwrap_or(usize::MAX));
    if missing.is_empty() {
        return Response::ok(&rows);
    }

    let names = Vec::from_iter(missing.iter().map(|(node, _)| node.name.as_str())).join(", ");
    if is_narrowed(query) {
        for row in &mut rows {
            if let Some(Value::String(status)) = row.get_mut("Status") {
                *status += &format!(" [the list lacks {names}]");
            }
        }
    } else {
        rows.extend(missing.iter().map(|(node, reason)| placeholder::row(node, reason)));
    }

    let mut response = Response::ok(&rows);
    response.headers.set(MISSING_HEADER, names);
    response
}

/// Returns the nodes with these names, or all nodes if there are no names.
fn select_nodes<'a>(engines: &'a Engines<'_>, names: &[String]) -> Result<Vec<&'a Node>> {
    let named = names
        .iter()
        .map(|name| Ok(engines.find(name)?.remote))
        .collect::<Result<Vec<_>>>()?;
    Ok(engines
        .nodes
        .iter()
        .filter(|node| named.is_empty() || named.contains(&node.remote))
        .collect())
}

/// Removes `node=X` and `label=netd.node=X`, which no engine knows, and returns each X.
fn take_node_filter(query: &mut Query) -> Result<Vec<String>> {
    // Any key is allowed here, since the engines validate the others.
    let raw_filters: Map<String, Value> = serde_json::from_str(query.text("filters")).unwrap_or_default();
    let keys: Vec<&str> = raw_filters.keys().map(String::as_str).collect();
    let filters = Filters::parse(query.text("filters"), &keys)?;

    let mut nodes = Vec::new();
    let mut rest = Value::Null;
    for key in keys {
        for value in filters.values(key) {
            match (key, value.split_once('=')) {
                ("node", _) => nodes.push(value.clone()),
                ("label", Some((NODE_LABEL, node))) => nodes.push(node.to_owned()),
                ("label", None) if value == NODE_LABEL => {}
                _ => rest[key][value] = json!(true),
            }
        }
    }

    match rest {
        Value::Null => query.remove("filters"),
        rest => query.set("filters", rest),
    }
    Ok(nodes)
}

/// Rewrites each container name that occurs on several nodes to `/NODE/NAME`.
fn qualify_clashing_names(rows: &mut [Value]) {
    let mut counts = BTreeMap::<String, usize>::new();
    for name in rows
        .iter()
        .filter_map(|row| row["Names"].as_array())
        .flatten()
        .filter_map(Value::as_str)
    {
        *counts.entry(name.to_owned()).or_default() += 1;
    }

    for row in rows {
        let prefix = format!("/{}", row["Labels"][NODE_LABEL].as_str().unwrap_or_default());
        for name in row.get_mut("Names").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Value::String(name) = name
                && counts.get(name) > Some(&1)
            {
                name.insert_str(0, &prefix);
            }
        }
    }
}
