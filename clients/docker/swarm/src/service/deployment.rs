//! Stores that a stack's file has turned out to have two services. [`model::handover`] explains why that matters.

use std::collections::BTreeMap;

use model::{
    ApiError,
    api::{ChangeAnswer, ServiceInfo},
    handover,
};
use netd_client::Client;
use serde_json::json;

/// Lets `service` run beside `sibling` with its present mounts. Returns whether that has changed `service`.
pub async fn confirm_sibling(netd: &Client, service: &ServiceInfo, sibling: &ServiceInfo) -> Result<bool, ApiError> {
    let mut spec = service.service.spec.clone();
    if !handover::confirm(&mut spec, &sibling.name, &sibling.service.spec) {
        return Ok(false);
    }

    let annotations = BTreeMap::from(handover::confirmed_annotations().map(|key| (key, spec.annotations.get(key))));
    let path = format!("/v1/services/{}?resolve_image=false&check_mounts=false", service.name);
    netd.patch::<ChangeAnswer>(&path, &json!({"annotations": annotations}))
        .await?;
    Ok(true)
}
