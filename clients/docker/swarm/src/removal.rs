//! Removes an object by id, although netd's routes take names.

use model::{ApiError, Code, Meta, api::ServiceAnswer};
use netd_client::Client;

/// An update between the read and the removal costs one attempt.
const MAX_ATTEMPTS: u32 = 3;

#[derive(serde::Deserialize)]
struct Object {
    meta: Meta,
}

/// Deletes the object at `path`, provided that it has this `id`.
///
/// The deletion is conditional on the version that was just read, so a newer object of the same name is never
/// removed by mistake. `kind` is the noun for errors. `query` is empty or begins with `?`. Only the removal
/// of a service has warnings.
pub(crate) async fn delete(
    netd: &Client,
    kind: &str,
    id: &str,
    path: &str,
    query: &str,
) -> Result<ServiceAnswer, ApiError> {
    let mut attempt = 1;
    loop {
        let Object { meta } = netd.get(path).await?;
        if meta.id != id {
            return Err(ApiError::new(Code::NotFound, format!("{kind} {id} not found"), ""));
        }

        let netd = netd.with_header("if-match", &meta.version.to_string());
        match netd.delete(&format!("{path}{query}")).await {
            Err(e) if e.reason == "changed" && attempt < MAX_ATTEMPTS => attempt += 1,
            result => return result,
        }
    }
}
