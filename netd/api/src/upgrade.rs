//! The switch from HTTP to the frames of a command (RFC 9110 7.8).

use axum::{
    extract::FromRequestParts,
    http::{StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use hyper::upgrade::OnUpgrade;
use model::{Code, EndpointId, api::EXEC_PROTOCOL};

use crate::{
    answer::Fail,
    signature::{Signature, SignaturePart},
};

/// Yields the connection after [`Switched`] was sent.
pub(crate) struct Upgrade(pub(crate) OnUpgrade);

impl<S: Sync> FromRequestParts<S> for Upgrade {
    type Rejection = Fail;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Fail> {
        let asked = parts.headers.get(header::UPGRADE).is_some_and(|to| to == EXEC_PROTOCOL);
        parts.extensions.remove().filter(|_| asked).map(Upgrade).ok_or_else(|| {
            Fail::new(
                Code::Invalid,
                format!("{} needs an upgrade of the connection", parts.uri.path()),
                format!("send the headers Connection: upgrade and Upgrade: {EXEC_PROTOCOL}"),
            )
        })
    }
}

/// The answer 101, with the task that runs the command.
pub(crate) struct Switched(pub(crate) EndpointId);

impl IntoResponse for Switched {
    fn into_response(self) -> Response {
        let headers = [
            ("connection", "upgrade"),
            ("upgrade", EXEC_PROTOCOL),
            ("netd-task", self.0.as_str()),
        ];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

impl SignaturePart for Upgrade {}

impl SignaturePart for Switched {
    fn describe(signature: &mut Signature) {
        signature.upgrade = Some(EXEC_PROTOCOL);
    }
}
