//! What the nodes have of a stack's data.

use model::{
    ApiError, Code,
    api::{DataReport, DataSearch, DataStore, NodeView},
};
use netd_client::Client;
use netd_compose::Origin;
use serde_json::Value;

use super::mounts::{self, Source};

/// A report for each node.
pub(super) struct Survey(pub(super) Vec<DataReport>);

impl Survey {
    pub(super) async fn take(netd: &Client, bodies: &[Value], origin: Option<&Origin>) -> Result<Survey, ApiError> {
        let mut search = DataSearch {
            project: origin.map(|origin| origin.project.clone()),
            ..DataSearch::default()
        };
        let folder = origin.map(|origin| &*origin.folder);
        for mount in bodies.iter().flat_map(|body| mounts::with_data(body, folder)) {
            match mount.source {
                Source::Volume(name) => search.volumes.insert(name),
                Source::Path(path) => search.paths.insert(path),
            };
        }
        if search == DataSearch::default() {
            return Ok(Survey(Vec::new()));
        }
        match netd.post("/v1/volumes/search", &search).await {
            Err(e) if e.code == Code::NotFound => Survey::through_older_netd(netd).await,
            reports => reports.map(Survey),
        }
    }

    async fn through_older_netd(netd: &Client) -> Result<Survey, ApiError> {
        let unasked = |node: NodeView| DataReport {
            node: node.id,
            hostname: node.hostname,
            confined: false,
            data: None,
            error: Some(ApiError::new(
                Code::Unsupported,
                "the netd that netctl asks is older than 0.4",
                "",
            )),
        };
        Ok(Survey(
            netd.list("/v1/nodes").await?.items.into_iter().map(unasked).collect(),
        ))
    }

    /// A sentence for each node without an answer.
    pub(super) fn gaps(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|report| {
            let why = &report.error.as_ref()?.message;
            Some(format!(
                "the volumes and containers of {} were not checked: {why}",
                report.hostname
            ))
        })
    }
}

/// Why a node that could answer has not. An older one cannot, and must not hold up what worked on its release.
pub(super) fn silence(report: &DataReport) -> Option<&str> {
    let error = report.error.as_ref().filter(|error| error.code != Code::Unsupported)?;
    Some(&error.message)
}

/// What one node has of a source. A name with a template can stand for several volumes.
pub(super) fn stores<'r>(report: &'r DataReport, source: &Source) -> Vec<&'r DataStore> {
    let Some(data) = &report.data else { return Vec::new() };
    match source {
        Source::Path(path) => data.paths.get(path).into_iter().collect(),
        Source::Volume(pattern) => {
            let matching = data
                .volumes
                .iter()
                .filter(|(name, _)| DataSearch::matches(pattern, name));
            matching.map(|(_, store)| store).collect()
        }
    }
}
