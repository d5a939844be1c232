//! Parameters of the query string. Unknown ones are refused, like unknown fields of a body.

use std::error::Error;

use axum::{
    extract::{FromRequestParts, Request},
    http::request::Parts,
};
use model::Code;
use schemars::{JsonSchema, SchemaGenerator};
use serde::de::DeserializeOwned;

use super::answer::Fail;

/// Like axum's `Query`, with errors in the API's form.
pub(crate) struct Query<T>(pub(crate) T);

impl<T: DeserializeOwned + JsonSchema, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Fail;
    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fail> {
        let query = axum::extract::Query::try_from_uri(&head.uri).map_err(|e| {
            let schema = T::json_schema(&mut SchemaGenerator::default());
            let known = schema.get("properties").and_then(|p| p.as_object());
            let known: Vec<&str> = known.into_iter().flatten().map(|(name, _)| name.as_str()).collect();
            Fail::new(
                Code::Invalid,
                format!("invalid parameters in {}: {}", head.uri, e.source().unwrap_or(&e)),
                format!("the parameters are: {}", known.join(", ")),
            )
        })?;
        Ok(Query(query.0))
    }
}

/// For routes without parameters.
pub(crate) fn refuse_any(req: &Request) -> Result<(), Fail> {
    match req.uri().query().unwrap_or_default() {
        "" => Ok(()),
        query => Err(Fail::new(
            Code::Invalid,
            format!("{} {} takes no parameters: {query}", req.method(), req.uri().path()),
            "leave them out; GET /v1/openapi.json has those of each route",
        )),
    }
}
