//! The switch from HTTP to another protocol (RFC 9110 7.8).
//!
//! A handler takes [`Upgrade`] as an argument and returns [`Switched`]. Exec, image uploads and streams work
//! this way.

use std::marker::PhantomData;

use axum::{
    extract::FromRequestParts,
    http::{StatusCode, header, request::Parts},
    response::{AppendHeaders, IntoResponse, Response},
};
use hyper::upgrade::OnUpgrade;
use model::Code;

use super::{
    answer::Fail,
    signature::{Signature, SignaturePart},
};

/// A protocol that a connection can switch to.
pub(crate) trait Protocol {
    /// The value of the header `Upgrade`.
    const NAME: &str;

    /// Returns the name and value of an additional response header, if the protocol has one.
    fn header(&self) -> Option<(&'static str, &str)> {
        None
    }
}

/// An extractor that requires an upgrade to `P`. Its future yields the connection after [`Switched`] was sent.
pub(crate) struct Upgrade<P>(pub(crate) OnUpgrade, pub(crate) PhantomData<P>);

impl<P: Protocol, S: Sync> FromRequestParts<S> for Upgrade<P> {
    type Rejection = Fail;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Fail> {
        let is_requested = parts.headers.get(header::UPGRADE).is_some_and(|to| to == P::NAME);
        match parts.extensions.remove() {
            Some(upgrade) if is_requested => Ok(Upgrade(upgrade, PhantomData)),
            _ => Err(Fail::new(
                Code::Invalid,
                format!("{} needs an upgrade of the connection", parts.uri.path()),
                format!("send the headers Connection: upgrade and Upgrade: {}", P::NAME),
            )),
        }
    }
}

/// The response `101 Switching Protocols`.
pub(crate) struct Switched<P>(pub(crate) P);

impl<P: Protocol> IntoResponse for Switched<P> {
    fn into_response(self) -> Response {
        let headers = [("connection", "upgrade"), ("upgrade", P::NAME)];
        let headers = AppendHeaders(headers.into_iter().chain(self.0.header()));
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

impl<P> SignaturePart for Upgrade<P> {}

impl<P: Protocol> SignaturePart for Switched<P> {
    fn describe(signature: &mut Signature) {
        signature.upgrade = Some(P::NAME);
    }
}
