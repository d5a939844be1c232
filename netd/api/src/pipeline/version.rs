//! `/v1/version`, and the version headers of every answer.

use std::collections::BTreeSet;

use axum::{
    http::HeaderValue,
    response::{IntoResponse, Response},
};
use model::api::{API_VERSION, API_VERSION_HEADER, VERSION_HEADER, Version};

use crate::{ApiState, http::answer::Answer};

const RELEASE: &str = env!("CARGO_PKG_VERSION");

pub(crate) fn version(d: &ApiState, features: &[&str]) -> Answer<Version> {
    let mut cluster_versions = BTreeSet::new();
    if let Some(c) = d.cluster_now() {
        let (intent, facts) = (c.intent(), c.facts());
        let rows = intent
            .nodes
            .keys()
            .filter_map(|id| cluster::view::node_row(&facts, *id));
        cluster_versions.extend(rows.map(|row| row.version.clone()));
    }
    Answer(Version {
        version: RELEASE.to_owned(),
        api: API_VERSION.to_owned(),
        features: features.iter().map(|&name| name.to_owned()).collect(),
        cluster_versions: cluster_versions.into_iter().collect(),
    })
}

pub(crate) fn add_headers(answer: impl IntoResponse) -> Response {
    let mut answer = answer.into_response();
    let headers = answer.headers_mut();
    headers.insert(VERSION_HEADER, HeaderValue::from_static(RELEASE));
    headers.insert(API_VERSION_HEADER, HeaderValue::from_static(API_VERSION));
    answer
}
