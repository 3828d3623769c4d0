//! Generates `openapi.json` from the route table and the schemas. Only tests compile this module.

use expect_test::expect_file;
use serde_json::{Map, Value, json};

use super::{Route, routes, schema};

const DESCRIPTION: &str = "The cluster's HTTP API. Operations that need a bidirectional stream, such as `orca exec`, \
                           are available only in the CLI. Errors are problem+json. Timestamps are milliseconds since \
                           the Unix epoch.";

fn document() -> Value {
    let mut paths = json!({});
    for route in routes() {
        paths[route.path][route.method.as_str().to_lowercase()] = operation(&route);
    }
    let mut document = json!({
        "openapi": "3.1.0",
        "info": { "title": "Orca", "version": env!("CARGO_PKG_VERSION"), "description": DESCRIPTION },
        "paths": paths,
        "components": {
            "schemas": schema::all_schemas(),
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer" },
                "signature": { "type": "apiKey", "in": "header", "name": "X-Hub-Signature-256" },
            },
        },
    });
    // The order must not depend on the features of `serde_json`.
    document.sort_all_objects();
    document
}

fn operation(route: &Route) -> Value {
    let path_parameters = route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let path_parameters = path_parameters
        .map(|name| json!({ "name": name, "in": "path", "required": true, "schema": path_parameter(name) }));
    let query_parameters = route.query.iter().map(|(name, type_name, text)| {
        json!({ "name": name, "in": "query", "required": false, "description": text, "schema": schema::for_type(type_name) })
    });
    let parameters: Vec<Value> = path_parameters.chain(query_parameters).collect();

    let security = match (route.is_public, route.is_signed) {
        (true, _) => json!([]),
        (false, true) => json!([{ "signature": [] }]),
        (false, false) => json!([{ "token": [] }]),
    };

    let mut operation = json!({
        "summary": route.summary,
        "parameters": parameters,
        "responses": {
            "200": { "description": "Success", "content": content(&[route.response]) },
            "default": { "description": "Error", "content": content(&[("application/problem+json", "Problem")]) },
        },
        "security": security,
    });
    if let Some(description) = route.body {
        operation["requestBody"] = json!({ "description": description, "content": content(route.request_types) });
    }
    operation
}

fn content(types: &[(&str, &str)]) -> Map<String, Value> {
    types
        .iter()
        .map(|&(media, type_name)| (media.to_owned(), json!({ "schema": schema::for_type(type_name) })))
        .collect()
}

fn path_parameter(name: &str) -> Value {
    schema::for_type(match name {
        "project" | "service" | "volume" => "Label",
        "name" => "SecretVariable",
        "id" => "TokenId",
        "digest" => "Digest",
        "host" | "node" => "string",
        "attempt" | "operation" => "integer",
        other => panic!("add the type of the path parameter {{{other}}}"),
    })
}

#[test]
fn the_committed_document_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/http/route/openapi.json");
    expect_file![path].assert_eq(&format!("{:#}\n", document()));
}

#[test]
fn every_referenced_schema_is_defined() {
    let schemas = schema::all_schemas();
    for part in document().to_string().split("#/components/schemas/").skip(1) {
        let name = part.split('"').next().unwrap();
        assert!(schemas.contains_key(name), "{name} is not defined; add it in schema.rs");
    }
}
