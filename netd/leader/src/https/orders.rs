//! One attempt to get a certificate. Each step enters the log before the next, so a new leader finishes the same order.

use model::ApiError;
use netd_https::{
    Authority, Certificate, OrderFailure, OrderRecord,
    acme::{AccountKey, Client},
};
use netd_manager::Manager;

use super::stored::{now, write_secret};

/// Changes a name's record, and returns it.
pub async fn update(m: &Manager, name: &str, change: impl FnOnce(&mut OrderRecord)) -> Result<OrderRecord, ApiError> {
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = TURN.lock().await;
    let key = format!("{}{name}", OrderRecord::SECRET);
    let before = m
        .store
        .with(|state| state.secret(&key).map(OrderRecord::decode))
        .unwrap_or_default();
    let mut record = before.clone();
    change(&mut record);
    if record != before {
        write_secret(m, key, Some(record.encode())).await?;
    }
    Ok(record)
}

/// Fails only if the log does.
pub(super) async fn attempt(m: &Manager, name: &str, authority: &Authority, key: &AccountKey) -> Result<(), ApiError> {
    let record = update(m, name, |record| record.begin(authority, now())).await?;
    let result = match Box::pin(obtain(m, name, authority, key, record)).await {
        Ok(certificate) => Ok(certificate),
        Err(Stop::Ca(failure)) => Err(failure),
        Err(Stop::Log(e)) => return Err(e),
    };
    match &result {
        Ok(_) => tracing::info!("{name} has a new certificate"),
        Err(failure) => tracing::warn!("the order for {name} failed: {}", failure.why),
    }
    update(m, name, |record| record.end(authority, result, now()))
        .await
        .map(drop)
}

enum Stop {
    Ca(OrderFailure),
    Log(ApiError),
}

async fn obtain(
    m: &Manager,
    name: &str,
    authority: &Authority,
    key: &AccountKey,
    record: OrderRecord,
) -> Result<Certificate, Stop> {
    let client = Client::sign_in(authority, key).await.map_err(Stop::Ca)?;
    let order = match record.order {
        Some(order) => order,
        None => client.open(name).await.map_err(Stop::Ca)?,
    };
    update(m, name, |record| record.order = Some(order.clone()))
        .await
        .map_err(Stop::Log)?;
    client.finish(name, &order).await.map_err(Stop::Ca)
}
