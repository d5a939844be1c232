//! Parameters of the query string. Unknown ones are refused, like unknown fields of a body.

use std::error::Error;

use axum::{
    extract::{FromRequestParts, Request},
    http::{Uri, request::Parts},
};
use model::Code;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;

use super::answer::Fail;

/// Like axum's `Query`, with errors in the API's form.
pub(crate) struct Query<T>(pub(crate) T);

impl<T: DeserializeOwned + JsonSchema, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Fail;
    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fail> {
        match axum::extract::Query::try_from_uri(&head.uri) {
            Ok(query) => Ok(Query(query.0)),
            Err(e) => Err(invalid_parameters(&head.uri, &e, T::json_schema)),
        }
    }
}

/// Builds an error that lists the route's parameters. Not generic, so that it compiles once for all routes.
fn invalid_parameters(uri: &Uri, error: &(dyn Error + 'static), schema_of: fn(&mut SchemaGenerator) -> Schema) -> Fail {
    let schema = schema_of(&mut SchemaGenerator::default());
    let properties = schema.get("properties").and_then(|value| value.as_object());
    let names: Vec<&str> = properties
        .into_iter()
        .flatten()
        .map(|(name, _)| name.as_str())
        .collect();

    Fail::new(
        Code::Invalid,
        format!("invalid parameters in {uri}: {}", error.source().unwrap_or(error)),
        format!("the parameters are: {}", names.join(", ")),
    )
}

/// Fails if the request has a query string. The pipeline calls this for routes without parameters.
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
