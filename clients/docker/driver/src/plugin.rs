//! Serves Docker's plugin protocol, and dispatches its calls to the IPAM driver and the network driver.
//!
//! Each call is an HTTP POST to a path such as `/NetworkDriver.Join`, with a JSON body but without a content type.

use std::sync::Arc;

use axum::{
    Json, Router,
    body::Bytes,
    extract::{Path, State},
    http::StatusCode,
    routing::post,
};
use model::ApiError;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{
    driver::{Driver, describe_error, invalid},
    ipam::{self, ADDRESS_SPACE},
    network,
};

pub(crate) fn router(driver: Arc<Driver>) -> Router {
    Router::new().route("/{call}", post(serve)).with_state(driver)
}

async fn serve(State(driver): State<Arc<Driver>>, Path(call): Path<String>, body: Bytes) -> (StatusCode, Json<Value>) {
    // A task of its own, so that a call runs to its end even if dockerd dies.
    let task = tokio::spawn(async move { dispatch(&driver, &call, &body).await });
    let (status, message) = match task.await {
        Ok(Ok(Some(answer))) => return (StatusCode::OK, Json(answer)),
        Ok(Ok(None)) => (StatusCode::NOT_FOUND, "netd-docker-driver lacks this call".to_owned()),
        Ok(Err(e)) => (StatusCode::INTERNAL_SERVER_ERROR, describe_error(&e)),
        Err(e) => (StatusCode::INTERNAL_SERVER_ERROR, e.to_string()),
    };
    // Network drivers and IPAM drivers use different keys.
    (status, Json(json!({"Err": message, "Error": message})))
}

/// Runs a call and returns its response, or `None` if the call is unknown.
async fn dispatch(driver: &Arc<Driver>, call: &str, body: &[u8]) -> Result<Option<Value>, ApiError> {
    Ok(Some(match call {
        "Plugin.Activate" => json!({"Implements": ["NetworkDriver", "IpamDriver"]}),
        "IpamDriver.GetDefaultAddressSpaces" => {
            json!({"LocalDefaultAddressSpace": ADDRESS_SPACE, "GlobalDefaultAddressSpace": ADDRESS_SPACE})
        }
        "IpamDriver.RequestPool" => ipam::request_pool(driver, parse(body)?).await?,
        "IpamDriver.RequestAddress" => ipam::request_address(driver, parse(body)?).await?,
        "IpamDriver.ReleaseAddress" => ipam::release_address(driver, parse(body)?)?,
        "NetworkDriver.GetCapabilities" => json!({"Scope": "local", "ConnectivityScope": "global"}),
        "NetworkDriver.CreateNetwork" => network::create(driver, parse(body)?).await?,
        "NetworkDriver.CreateEndpoint" => network::create_endpoint(driver, parse(body)?).await?,
        "NetworkDriver.Join" => network::join(driver, parse(body)?).await?,
        "NetworkDriver.DeleteEndpoint" => network::delete_endpoint(driver, parse(body)?).await?,
        // These calls need no action.
        "IpamDriver.GetCapabilities"
        | "IpamDriver.ReleasePool"
        | "NetworkDriver.DeleteNetwork"
        | "NetworkDriver.Leave"
        | "NetworkDriver.EndpointOperInfo"
        | "NetworkDriver.ProgramExternalConnectivity"
        | "NetworkDriver.RevokeExternalConnectivity"
        | "NetworkDriver.DiscoverNew"
        | "NetworkDriver.DiscoverDelete" => json!({}),
        _ => return Ok(None),
    }))
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(|e| match body {
        // dockerd retries a call that got no answer, but without its body.
        [] => invalid("netd-docker-driver restarted during the call", "repeat the command"),
        _ => invalid(format!("cannot parse dockerd's call: {e}"), "docker version"),
    })
}
