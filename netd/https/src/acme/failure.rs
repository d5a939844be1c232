//! Classifies the failures of requests to the CA: which ones to repeat at once, which end an order, and what to tell
//! the user.
//!
//! A signed request cannot be sent twice, since its nonce is used up. netd repeats the whole step instead, which starts
//! by reading the order's state.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use hyper::{
    Method, Response, StatusCode, Uri,
    body::Bytes,
    header::{HeaderMap, RETRY_AFTER},
};
use instant_acme::{Error, Problem};
use model::error::chain;
use tokio::time::sleep;

use crate::OrderFailure;

/// The pauses before a step is repeated within one attempt, in seconds. Let's Encrypt reads from replicas of its
/// database, which may not know an account or an order for a moment after its creation.
const RETRY_DELAYS_SECS: [u64; 4] = [1, 2, 4, 8];

pub(super) const BAD_NONCE: &str = "badNonce";

/// A response of the CA that is no success.
#[derive(Debug)]
pub(super) struct ErrorResponse {
    status: StatusCode,
    uri: Uri,
    /// Whether the request was signed. Only requests for the directory, a nonce or renewal information are not.
    is_signed: bool,
    /// `None` if the body is no problem document, such as the error page of a load balancer.
    problem: Option<Problem>,
    pub(super) retry_after_secs: Option<u64>,
}

impl ErrorResponse {
    /// Returns `None` if `response` is a success.
    pub(super) fn of(method: &Method, uri: &Uri, response: &Response<Bytes>) -> Option<ErrorResponse> {
        if response.status().is_success() {
            return None;
        }
        let problem = serde_json::from_slice::<Problem>(response.body()).ok();
        Some(ErrorResponse {
            status: response.status(),
            uri: uri.clone(),
            is_signed: method == Method::POST,
            problem: problem.filter(|problem| problem.r#type.is_some()),
            retry_after_secs: retry_after_secs(response.headers()),
        })
    }

    /// Returns the response that has caused an error of the library, if one has.
    pub(super) fn within(error: &Error) -> Option<&ErrorResponse> {
        match error {
            Error::Other(cause) => cause.downcast_ref(),
            _ => None,
        }
    }

    /// Returns the last part of the problem's type, such as `rateLimited`, or an empty string.
    pub(super) fn kind(&self) -> &str {
        self.problem.as_ref().map_or("", problem_kind)
    }

    /// Whether the CA has understood the request and turned it down, unlike one that is overloaded or broken.
    pub(super) fn is_refusal(&self) -> bool {
        self.status.is_client_error()
            && !matches!(self.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
            && self.kind() != BAD_NONCE
    }

    /// Whether the same request may succeed within seconds.
    fn is_transient(&self) -> bool {
        let is_from_lagging_replica = (self.is_signed && self.status == StatusCode::NOT_FOUND)
            || matches!(self.kind(), "accountDoesNotExist" | "orderNotReady");
        is_from_lagging_replica
            || self.status.is_server_error()
            || self.status == StatusCode::REQUEST_TIMEOUT
            || self.kind() == BAD_NONCE
    }

    fn advice(&self) -> &'static str {
        if self.status.is_server_error() {
            "the CA has a fault of its own, and netd keeps trying"
        } else if self.status == StatusCode::TOO_MANY_REQUESTS {
            advice_for_problem("rateLimited")
        } else if self.problem.is_none() || !self.is_signed {
            "check the setting acme-directory"
        } else {
            advice_for_problem(self.kind())
        }
    }
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.problem {
            Some(problem) => f.write_str(&describe_problem(problem)),
            None => write!(f, "the CA answers {} for {}", self.status, self.uri),
        }
    }
}

impl std::error::Error for ErrorResponse {}

/// Reads the `Retry-After`, which is a number or a date (RFC 9110 10.2.3), as seconds from now.
#[allow(clippy::disallowed_methods, reason = "the I/O shell may read the clock")]
pub(super) fn retry_after_secs(headers: &HeaderMap) -> Option<u64> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = text.trim().parse() {
        return Some(seconds);
    }
    let date = httpdate::parse_http_date(text).ok()?;
    Some(date.duration_since(SystemTime::now()).ok()?.as_secs())
}

/// Runs `step`, and repeats it for some seconds while it fails in a way that may pass. `step` must be safe to repeat.
pub(super) async fn with_retries<T, F>(step: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut earlier_retries = 0;
    loop {
        let error = match step().await {
            Ok(result) => return Ok(result),
            Err(error) => error,
        };
        let Some(delay) = retry_delay(&error, earlier_retries) else {
            return Err(error);
        };

        tracing::debug!("repeating a request to the CA in {delay:?}: {}", chain(&error));
        sleep(delay).await;
        earlier_retries += 1;
    }
}

/// Returns the pause before a failed step is repeated, or `None` if the attempt ends here.
fn retry_delay(error: &Error, earlier_retries: usize) -> Option<Duration> {
    let delay = *RETRY_DELAYS_SECS.get(earlier_retries)?;
    let demanded = match (ErrorResponse::within(error), error) {
        (Some(response), _) if response.is_transient() => response.retry_after_secs.unwrap_or(0),
        (None, Error::Api(problem)) if problem_kind(problem) == BAD_NONCE => 0,
        // A broken connection is repeated once. More would only delay the report of a wrong address.
        (None, Error::Other(_)) if earlier_retries == 0 => 0,
        _ => return None,
    };

    // A longer pause belongs into the order's record, where it survives an election.
    let longest = RETRY_DELAYS_SECS[RETRY_DELAYS_SECS.len() - 1];
    (demanded <= longest).then(|| Duration::from_secs(delay.max(demanded)))
}

/// Whether the CA wants no further request for now.
pub(super) fn demands_pause(error: &Error) -> bool {
    ErrorResponse::within(error)
        .is_some_and(|response| response.status == StatusCode::TOO_MANY_REQUESTS || response.retry_after_secs.is_some())
}

/// Words an error for the user, and decides whether the order can be resumed.
pub(super) fn to_order_failure(error: &Error) -> OrderFailure {
    if let Some(response) = ErrorResponse::within(error) {
        return OrderFailure {
            is_final: response.is_signed && response.is_refusal(),
            pause: response.retry_after_secs.unwrap_or(0),
            ..OrderFailure::new(&response.to_string(), response.advice())
        };
    }

    match error {
        // Apart from refused nonces, this is the reason for which the CA has declared the order invalid.
        Error::Api(problem) => OrderFailure {
            is_final: problem_kind(problem) != BAD_NONCE,
            ..OrderFailure::new(&describe_problem(problem), advice_for_problem(problem_kind(problem)))
        },
        Error::Json(e) => OrderFailure::new(
            &format!("the CA's answer is not ACME: {e}"),
            "check the setting acme-directory",
        ),
        Error::Timeout(_) => OrderFailure::new("the CA has not finished the order in time", "netd keeps trying"),
        other => OrderFailure::new(
            &chain(other),
            "the leader must reach acme-directory, and trust it by acme-ca",
        ),
    }
}

/// Like [`to_order_failure`], for a failure to find or create the account. The advice on challenges does not fit it.
pub(super) fn to_sign_in_failure(error: &Error, has_binding: bool) -> OrderFailure {
    let failure = to_order_failure(error);
    let Some(response) = ErrorResponse::within(error).filter(|_| failure.is_final) else {
        return failure;
    };

    let advice = match response.kind() {
        "invalidContact" | "unsupportedContact" | "userActionRequired" => response.advice(),
        _ if has_binding => "check EAB_KID and EAB_HMAC_KEY in the secret of acme-eab-secret",
        "unauthorized" => "netctl https rotate",
        _ => response.advice(),
    };
    OrderFailure {
        why: OrderFailure::new(&response.to_string(), advice).why,
        ..failure
    }
}

fn problem_kind(problem: &Problem) -> &str {
    let urn = problem.r#type.as_deref().unwrap_or_default();
    urn.rsplit(':').next().unwrap_or_default()
}

fn describe_problem(problem: &Problem) -> String {
    let detail = problem.detail.as_deref().unwrap_or(problem_kind(problem));
    format!("the CA says: {detail}")
}

/// Returns a hint for one of the error types of RFC 8555 6.7, or an empty string.
pub(crate) fn advice_for_problem(kind: &str) -> &'static str {
    match kind {
        "dns" => "give the name an A or AAAA record with an address of the cluster, or publish it with --challenge dns",
        "connection" => "each A and AAAA record of the name must lead to the cluster, with port 80 open",
        "tls" => "a proxy in front redirects to HTTPS and fails there: publish the name with --challenge dns",
        "unauthorized" | "incorrectResponse" => {
            "another server answers for the name; check its A and AAAA records, or publish it with --challenge dns"
        }
        "caa" => "let the domain's CAA record allow this CA",
        "rejectedIdentifier" => "use a public name, or a certificate of your own",
        "rateLimited" => {
            "netd keeps trying, and waits longer each time; if one domain has many names, publish its wildcard, whose certificate serves them all"
        }
        "invalidContact" | "unsupportedContact" => "netctl cluster update acme-email=ADDRESS",
        "externalAccountRequired" => "netctl cluster update acme-eab-secret=SECRET",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(method: Method, status: u16, kind: &str, retry_after: Option<u64>) -> Error {
        let body = match kind {
            "" => "<html>".to_owned(),
            kind => format!(r#"{{"type": "urn:ietf:params:acme:error:{kind}"}}"#),
        };
        let mut response = Response::builder().status(status);
        if let Some(seconds) = retry_after {
            response = response.header("retry-after", seconds);
        }
        let response = response.body(Bytes::from(body)).unwrap();
        let uri = Uri::from_static("https://ca.test/dir");
        Error::Other(Box::new(ErrorResponse::of(&method, &uri, &response).unwrap()))
    }

    #[test]
    fn only_what_may_pass_is_repeated_and_only_a_refusal_ends_the_order() {
        for (method, status, kind, retry_after, delay, is_final, text) in [
            (Method::POST, 404, "malformed", None, Some(1), true, "the CA says"),
            (Method::POST, 400, "accountDoesNotExist", None, Some(1), true, ""),
            (Method::POST, 403, "orderNotReady", None, Some(1), true, ""),
            (Method::POST, 500, "serverInternal", None, Some(1), false, "its own"),
            (Method::POST, 502, "", None, Some(1), false, "502 Bad Gateway"),
            (Method::GET, 503, "", Some(5), Some(5), false, "its own"),
            (Method::GET, 503, "rateLimited", Some(600), None, false, "its own"),
            (Method::GET, 404, "", None, None, false, "acme-directory"),
            (Method::POST, 429, "rateLimited", None, None, false, "wildcard"),
            (Method::POST, 403, "caa", None, None, true, "CAA"),
        ] {
            let error = error(method, status, kind, retry_after);
            let failure = to_order_failure(&error);
            assert_eq!(retry_delay(&error, 0), delay.map(Duration::from_secs), "{failure:?}");
            assert_eq!(retry_delay(&error, RETRY_DELAYS_SECS.len()), None);
            assert_eq!((failure.is_final, failure.pause), (is_final, retry_after.unwrap_or(0)));
            assert!(failure.why.contains(text), "{failure:?}");
        }
    }
}
