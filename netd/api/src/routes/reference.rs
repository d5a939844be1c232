//! Generates the tables of docs/reference/routes.md from the OpenAPI description and the list of features.

use manual_blocks::{Table, code};
use serde_json::Value;

use super::{FEATURES, openapi, socket_routes};

fn table_of_routes() -> String {
    let document = openapi::describe(&socket_routes());
    let mut table = Table::new(["request", "does", "body", "answer", "role", "answered by"]);
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            table.add_row([
                &format!("`{} {path}`", method.to_uppercase()),
                operation["summary"].as_str().unwrap(),
                &type_name(&operation["requestBody"]),
                &type_name(&operation["responses"]["200"]),
                operation["x-role"].as_str().unwrap(),
                operation["x-answered-by"].as_str().unwrap(),
            ]);
        }
    }
    table.to_string()
}

/// Names the type of a request's or response's body, such as `list of NodeView`. The name is empty without a body.
fn type_name(message: &Value) -> String {
    let Some((media_type, content)) = message["content"].as_object().and_then(|types| types.iter().next()) else {
        return String::new();
    };

    let schema = &content["schema"];
    let list_item = schema.get("items");
    let name = match list_item.unwrap_or(schema)["$ref"].as_str() {
        Some(reference) => reference.rsplit('/').next().unwrap(),
        None if schema["items"]["type"] == "string" => "string",
        None => "object",
    };

    if list_item.is_some() {
        format!("list of {name}")
    } else if media_type == "application/x-ndjson" {
        format!("lines of {name}")
    } else {
        name.to_owned()
    }
}

fn table_of_features() -> String {
    let mut table = Table::new(["API", "release", "features"]);
    for &(api_version, release, names) in FEATURES {
        table.add_row([api_version, release, &code(names)]);
    }
    table.to_string()
}

#[test]
fn generated_reference_is_current() {
    manual_blocks::check("routes.md", "routes", &table_of_routes());
    manual_blocks::check("routes.md", "features", &table_of_features());
}
