//! Tells clients which netd they talk to: in the body of `/v1/version`, and in two headers of every response.

use std::collections::BTreeSet;

use axum::{
    http::HeaderValue,
    response::{IntoResponse, Response},
};
use model::api::{API_VERSION, API_VERSION_HEADER, VERSION_HEADER, Version};

use crate::{ApiState, http::answer::Answer};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Describes this netd, and lists the distinct releases that the cluster's nodes announce by gossip.
pub(crate) fn version(daemon: &ApiState, features: &[&str]) -> Answer<Version> {
    let mut cluster_versions = BTreeSet::new();
    if let Some(member) = daemon.cluster_now() {
        let intent = member.intent();
        let facts = member.facts();
        let rows = intent
            .nodes
            .keys()
            .filter_map(|id| netd_gossip::facts::node_row(&facts, *id));
        cluster_versions.extend(rows.map(|row| row.version.clone()));
    }

    Answer(Version {
        version: VERSION.to_owned(),
        api: API_VERSION.to_owned(),
        features: features.iter().map(|&name| name.to_owned()).collect(),
        cluster_versions: cluster_versions.into_iter().collect(),
    })
}

/// Adds the release of netd and the version of the API to a response.
pub(crate) fn add_headers(response: impl IntoResponse) -> Response {
    let mut response = response.into_response();
    let headers = response.headers_mut();
    headers.insert(VERSION_HEADER, HeaderValue::from_static(VERSION));
    headers.insert(API_VERSION_HEADER, HeaderValue::from_static(API_VERSION));
    response
}
