//! Generates the OpenAPI 3.1 document of `/v1/openapi.json` from the route table and the types of its handlers.

use std::collections::BTreeSet;

use axum::http::Method;
use model::{
    ApiError,
    api::{
        API_VERSION, API_VERSION_HEADER, NEXT_HEADER, POSITION_HEADER, REQUEST_HEADER, STALE_HEADER, VERSION_HEADER,
    },
};
use schemars::{SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use super::route::Route;
use crate::forward::{leader_route::AnsweredBy, named_node::NODE_HEADER};

const SCHEMAS: &str = "#/components/schemas/";
/// Where references to the types of requests point until [`describe`] has named them.
const REQUESTS: &str = "#/requests/";

/// A type has two schemas, since a field with a default is optional in requests only.
struct Generators {
    requests: SchemaGenerator,
    answers: SchemaGenerator,
}

/// Builds the document for `routes`.
pub(crate) fn describe(routes: &[Route]) -> Value {
    let settings = |path: &'static str| SchemaSettings::draft2020_12().with(|s| s.definitions_path = path.into());
    let mut generators = Generators {
        requests: settings(REQUESTS).into_generator(),
        answers: settings(SCHEMAS).for_serialize().into_generator(),
    };

    let mut paths = json!({});
    for route in routes {
        paths[route.access.path][route.method.as_str().to_lowercase()] = describe_operation(route, &mut generators);
    }

    let mut schemas = Value::Object(generators.answers.take_definitions(true));
    // Later releases add fields to answers, and generated clients must accept them.
    visit_objects(&mut schemas, &|object| {
        object.retain(|key, value| key != "additionalProperties" || *value != false)
    });

    // Requests and responses share one namespace in the document.
    let requests = generators.requests.take_definitions(true);
    let is_ambiguous = |(name, schema): &(&String, &Value)| schemas.get(*name).is_some_and(|answer| answer != *schema);
    let ambiguous: BTreeSet<String> = requests
        .iter()
        .filter(is_ambiguous)
        .map(|(name, _)| name.clone())
        .collect();
    for (name, schema) in requests {
        schemas[request_schema_name(&name, &ambiguous)] = schema;
    }

    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "netd",
            "version": API_VERSION,
            "description": "HTTP/1.1 and JSON on the Unix socket /run/netd/netd.sock. The manual is docs/reference/api.md.",
        },
        "servers": [{ "url": "http://netd" }],
        "paths": paths,
        "components": { "schemas": schemas },
    });

    // Point the references to request types at their final names.
    visit_objects(&mut document, &|object| {
        if let Some(Value::String(target)) = object.get_mut("$ref")
            && let Some(name) = target.strip_prefix(REQUESTS)
        {
            *target = format!("{SCHEMAS}{}", request_schema_name(name, &ambiguous));
        }
    });
    document
}

/// Appends `Input` to the name of a type whose schema differs between requests and responses.
fn request_schema_name(name: &str, ambiguous: &BTreeSet<String>) -> String {
    if ambiguous.contains(name) {
        format!("{name}Input")
    } else {
        name.to_owned()
    }
}

/// Calls `visit` on each JSON object in `value`, parents first.
fn visit_objects(value: &mut Value, visit: &dyn Fn(&mut Map<String, Value>)) {
    match value {
        Value::Object(object) => {
            visit(object);
            object.values_mut().for_each(|inner| visit_objects(inner, visit));
        }
        Value::Array(list) => list.iter_mut().for_each(|inner| visit_objects(inner, visit)),
        _ => {}
    }
}

/// Builds the Operation Object of a route. Its id and tag come from the words of the path after `v1`.
fn describe_operation(route: &Route, generators: &mut Generators) -> Value {
    let signature = &route.signature;
    let words = route.access.path.split(|c: char| !c.is_ascii_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).skip(1).collect();

    let media_type = if signature.lines {
        "application/x-ndjson"
    } else if signature.text {
        "text/plain"
    } else {
        "application/json"
    };

    let error = json!({ "application/json": { "schema": generators.answers.subschema_for::<ApiError>() } });
    let response_schema = signature.answer.map(|schema_of| schema_of(&mut generators.answers));
    let mut operation = json!({
        "operationId": format!("{}_{}", route.method.as_str().to_lowercase(), words.join("_")),
        "summary": route.summary,
        "tags": [words.first()],
        "x-role": route.access.role,
        "x-answered-by": answered_by(route.access.by),
        "parameters": describe_parameters(route, &mut generators.requests),
        "responses": {
            "200": {
                "description": route.summary,
                "headers": answer_headers(route),
                "content": { media_type: { "schema": response_schema } },
            },
            "default": { "description": "The request failed.", "content": error },
        },
    });

    if let Some(protocol) = signature.upgrade {
        let description =
            format!("The connection now speaks {protocol}, which the request's header `Upgrade` must name.");
        let failed = operation["responses"]["default"].take();
        operation["responses"] = json!({ "101": { "description": description }, "default": failed });
    }
    if let Some(schema_of) = signature.body {
        operation["requestBody"] =
            json!({ "content": { "application/json": { "schema": schema_of(&mut generators.requests) } } });
    }
    operation
}

fn answered_by(by: AnsweredBy) -> &'static str {
    match by {
        AnsweredBy::Here => "node",
        AnsweredBy::View => "view",
        AnsweredBy::AnyManager => "manager",
        AnsweredBy::Reports | AnsweredBy::Leader(_) => "leader",
    }
}

/// Lists a route's parameters: those in the path, in the query string and in headers.
fn describe_parameters(route: &Route, generators: &mut SchemaGenerator) -> Vec<Value> {
    let string_schema = json!({ "type": "string" });
    let in_path = route
        .access
        .path
        .split('/')
        .filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let in_path = in_path.map(|name| json!({ "name": name, "in": "path", "required": true, "schema": string_schema }));
    let mut parameters: Vec<Value> = in_path.collect();

    let query = route
        .signature
        .query
        .map(|schema_of| schema_of(generators).to_value())
        .unwrap_or_default();
    for (name, schema) in query["properties"].as_object().into_iter().flatten() {
        let required = query["required"]
            .as_array()
            .is_some_and(|names| names.iter().any(|required| required == name));
        parameters.push(json!({ "name": name, "in": "query", "required": required, "schema": schema }));
    }

    if let Some(name) = &route.signature.condition {
        let description = match name.as_str() {
            "if-match" => "The object's ETag: the change fails with 412 if it has another. `*`: it must exist.",
            _ => "`*`: the request fails with 412 if the object exists, even if nothing differs.",
        };
        parameters.push(
            json!({ "name": name.as_str(), "in": "header", "description": description, "schema": string_schema }),
        );
    }
    if route.signature.any_node {
        let description = "The id or host name of the node that is to answer. Default: this one.";
        parameters
            .push(json!({ "name": NODE_HEADER, "in": "header", "description": description, "schema": string_schema }));
    }
    if route.method != Method::GET {
        let description = "An id that the client chooses. A repeated request with the same id takes effect once.";
        parameters.push(
            json!({ "name": REQUEST_HEADER, "in": "header", "description": description, "schema": string_schema }),
        );
    }
    parameters
}

fn answer_headers(route: &Route) -> Value {
    let mut headers = vec![
        (VERSION_HEADER, "The release of netd."),
        (API_VERSION_HEADER, "The version of the API."),
    ];
    if route.access.by == AnsweredBy::View {
        headers.push((
            STALE_HEADER,
            "Present if the answer may be old. The value is the reason.",
        ));
    }
    if route.signature.paged {
        headers.push((
            NEXT_HEADER,
            "The value of `after` for the next page. Absent on the last one.",
        ));
        headers.push((
            POSITION_HEADER,
            "The value of `resume` for a watch that continues this list.",
        ));
    }
    if route.signature.etag {
        headers.push(("etag", "The object's tag, for `If-Match`."));
    }

    let header = |(name, description)| {
        (
            name,
            json!({ "description": description, "schema": { "type": "string" } }),
        )
    };
    headers.into_iter().map(header).collect()
}
