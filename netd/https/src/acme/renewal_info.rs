//! Asks the CA when it wants a certificate to be renewed (RFC 9773). The request needs no account.
//!
//! instant-acme can ask too, but only after signing in, and it discards an answer without `Retry-After`.

use instant_acme::Error;
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::{
    connection::Connector,
    failure::{retry_after_secs, to_order_failure, with_retries},
};
use crate::{Authority, Certificate, OrderFailure, RenewalInfo, RenewalWindow};

#[derive(Deserialize)]
struct Response {
    #[serde(rename = "suggestedWindow")]
    window: Window,
    #[serde(rename = "explanationURL")]
    explanation: Option<String>,
}

#[derive(Deserialize)]
struct Window {
    start: String,
    end: String,
}

/// Returns the CA's advice on `certificate`. It has no window if the CA offers no renewal information.
pub async fn fetch_renewal_info(authority: &Authority, certificate: &Certificate) -> Result<RenewalInfo, OrderFailure> {
    let connector = Connector::new(authority)?;
    with_retries(|| fetch(&connector, authority, certificate))
        .await
        .map_err(|e| to_order_failure(&e))
}

async fn fetch(connector: &Connector, authority: &Authority, certificate: &Certificate) -> Result<RenewalInfo, Error> {
    let directory = connector.directory(authority).await?;
    let (Some(base), Some(id)) = (&directory.renewal_info, &certificate.renewal_id) else {
        return Ok(RenewalInfo::default());
    };

    let response = connector.get(&format!("{}/{id}", base.trim_end_matches('/'))).await?;
    let body: Response = serde_json::from_slice(response.body())?;
    Ok(RenewalInfo {
        window: Some(RenewalWindow {
            start: parse_time(&body.window.start)?,
            end: parse_time(&body.window.end)?,
        }),
        retry_after: retry_after_secs(response.headers()),
        explanation: body.explanation,
    })
}

fn parse_time(text: &str) -> Result<u64, Error> {
    let time = OffsetDateTime::parse(text, &Rfc3339).map_err(<serde_json::Error as serde::de::Error>::custom)?;
    Ok(u64::try_from(time.unix_timestamp()).unwrap_or(0))
}
