//! Orders one certificate from the ACME CA, for the HTTPS controller.
//!
//! Each public name has an [`OrderRecord`] among the managers' secrets in the Raft log. Each step of an order is
//! written there before the next begins, so a new leader finishes the same order.

use model::ApiError;
use netd_https::{
    Authority, Certificate, OrderFailure, OrderRecord,
    acme::{AccountKey, Client},
};
use netd_manager::Manager;
use netd_util::clock::unix_secs;

use super::stored::write_secret;

/// Applies `change` to the record of `name`, writes the result to the log if it differs, and returns it.
pub async fn update_record(
    manager: &Manager,
    name: &str,
    change: impl FnOnce(&mut OrderRecord),
) -> Result<OrderRecord, ApiError> {
    // The controller and the API both change records, and neither may overwrite the other.
    static UPDATE_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _guard = UPDATE_LOCK.lock().await;

    let key = format!("{}{name}", OrderRecord::SECRET_PREFIX);
    let before = manager
        .store
        .with(|state| state.secret(&key).map(OrderRecord::decode))
        .unwrap_or_default();

    let mut record = before.clone();
    change(&mut record);
    if record != before {
        write_secret(manager, key, Some(record.encode())).await?;
    }
    Ok(record)
}

/// Makes one attempt to get a certificate for `name`, and stores the outcome in its record.
///
/// A failure at the CA is such an outcome. This function fails only if the log cannot be written.
pub(super) async fn attempt_order(
    manager: &Manager,
    name: &str,
    authority: &Authority,
    key: &AccountKey,
) -> Result<(), ApiError> {
    let record = update_record(manager, name, |record| record.begin(authority, unix_secs())).await?;
    let result = match Box::pin(obtain_certificate(manager, name, authority, key, record)).await {
        Ok(certificate) => Ok(certificate),
        Err(OrderError::Ca(failure)) => Err(failure),
        Err(OrderError::Log(e)) => return Err(e),
    };

    match &result {
        Ok(_) => tracing::info!("{name} has a new certificate"),
        Err(failure) => tracing::warn!("the order for {name} failed: {}", failure.why),
    }
    update_record(manager, name, |record| record.end(authority, result, unix_secs()))
        .await
        .map(drop)
}

enum OrderError {
    /// The exchange with the CA has failed.
    Ca(OrderFailure),
    /// The Raft log could not be written.
    Log(ApiError),
}

/// Resumes the order in `record` or opens a new one, and completes it.
async fn obtain_certificate(
    manager: &Manager,
    name: &str,
    authority: &Authority,
    key: &AccountKey,
    record: OrderRecord,
) -> Result<Certificate, OrderError> {
    let client = Client::sign_in(authority, key).await.map_err(OrderError::Ca)?;
    let order = match record.order {
        Some(order) => order,
        None => client.open(name).await.map_err(OrderError::Ca)?,
    };
    update_record(manager, name, |record| record.order = Some(order.clone()))
        .await
        .map_err(OrderError::Log)?;
    client.finish(name, &order).await.map_err(OrderError::Ca)
}
