//! Conditional requests (RFC 9110, section 13): `ETag`, `If-Match` and `If-None-Match`.
//!
//! A handler honours a header by taking its extractor. Every other change refuses the header.

use axum::{
    extract::{FromRequestParts, Request},
    http::{
        HeaderMap, HeaderName, HeaderValue, StatusCode,
        header::{self, IF_MATCH, IF_NONE_MATCH},
        request::Parts,
    },
    response::{IntoResponse, Response},
};
use model::{ApiError, Code};
use netd_manager::Condition;
use schemars::JsonSchema;
use serde::Serialize;

use crate::http::{
    answer::{Answer, Fail, MAX_BODY},
    signature::{Signature, SignaturePart},
};

/// Longest value of `If-Match`, in bytes. Its tags enter the log.
const MAX_IF_MATCH_BYTES: usize = 512;

/// An entity tag and its object.
pub(crate) struct Tagged<T>(pub(crate) String, pub(crate) T);

impl<T: Serialize> IntoResponse for Tagged<T> {
    fn into_response(self) -> Response {
        ([(header::ETAG, format!("\"{}\"", self.0))], Answer(self.1)).into_response()
    }
}

impl<T: JsonSchema> SignaturePart for Tagged<T> {
    fn describe(signature: &mut Signature) {
        Answer::<T>::describe(signature);
        signature.etag = true;
    }
}

/// Extracts `If-Match`: the object must exist, or have one of the given tags.
pub(crate) struct IfMatch(pub(crate) Condition);

/// Extracts `If-None-Match: *`: the object must not exist yet.
pub(crate) struct IfNoneMatch(pub(crate) Condition);

macro_rules! extractor {
    ($type:ident, $header:ident) => {
        impl<S: Sync> FromRequestParts<S> for $type {
            type Rejection = Fail;
            async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fail> {
                parse_condition(&head.headers, &$header).map($type)
            }
        }

        impl SignaturePart for $type {
            fn describe(signature: &mut Signature) {
                signature.condition = Some($header);
            }
        }
    };
}

extractor!(IfMatch, IF_MATCH);
extractor!(IfNoneMatch, IF_NONE_MATCH);

/// Parses the conditional header `name`, which may occur at most once.
fn parse_condition(headers: &HeaderMap, name: &HeaderName) -> Result<Condition, Fail> {
    let mut lines = headers.get_all(name).iter();
    let condition = match (lines.next(), lines.next()) {
        (None, _) => Some(Condition::None),
        (Some(value), None) if value == "*" => Some(Condition::Strict),
        (Some(value), None) if name == IF_MATCH => parse_tags(value).map(Condition::Tags),
        _ => None,
    };

    condition.ok_or_else(|| {
        let form = if name == IF_MATCH {
            "* or an ETag such as \"77\""
        } else {
            "*"
        };
        Fail::new(
            Code::Invalid,
            format!("the header {name} is not valid"),
            format!("send it once, with {form}"),
        )
    })
}

/// Parses a list of entity tags, or returns `None` if it is invalid. Quotes are optional, as shells often
/// remove them.
fn parse_tags(value: &HeaderValue) -> Option<Vec<String>> {
    let list = value.to_str().ok().filter(|list| list.len() <= MAX_IF_MATCH_BYTES)?;
    let valid = |tag: &str| !tag.is_empty() && tag.bytes().all(|b| b.is_ascii_graphic() && b != b'"');
    let tags = list.split(',').map(|tag| tag.trim().trim_matches('"'));
    tags.map(|tag| valid(tag).then(|| tag.to_owned())).collect()
}

/// Validates a write's conditional headers, runs `next`, and reports a failed condition as 412.
///
/// `honoured` is the header that the route's handler takes, if any. This runs before the request is forwarded.
pub(crate) async fn check<F: Future<Output = Response>>(
    honoured: Option<HeaderName>,
    req: Request,
    next: impl FnOnce(Request) -> F,
) -> Result<Response, Fail> {
    for name in [IF_MATCH, IF_NONE_MATCH] {
        if req.headers().contains_key(&name) && honoured.as_ref() != Some(&name) {
            let message = format!("{} {} cannot honour the header {name}", req.method(), req.uri().path());
            return Err(Fail::new(Code::Invalid, message, "send the request without it"));
        }
    }
    let Some(name) = honoured else {
        return Ok(next(req).await);
    };

    let condition = parse_condition(req.headers(), &name)?;
    // The `reason` of the error by which the log says that the client's own condition has failed.
    let failure_reason = match condition {
        Condition::Tags(_) => Some("changed"),
        Condition::Strict if name == IF_NONE_MATCH => Some("exists"),
        _ => None,
    };

    set_conflict_status(next(req).await, failure_reason).await
}

/// Gives a conflict the status 412 if its reason is `failure_reason`, and 409 otherwise.
async fn set_conflict_status(response: Response, failure_reason: Option<&str>) -> Result<Response, Fail> {
    if ![StatusCode::CONFLICT, StatusCode::PRECONDITION_FAILED].contains(&response.status()) {
        return Ok(response);
    }

    let (mut head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, MAX_BODY).await;
    let body = body.map_err(|e| ApiError::internal("reading a refusal", e))?;
    head.status = match serde_json::from_slice::<ApiError>(&body) {
        Ok(e) if Some(e.reason.as_str()) == failure_reason => StatusCode::PRECONDITION_FAILED,
        _ => StatusCode::CONFLICT,
    };
    Ok(Response::from_parts(head, body.into()))
}
