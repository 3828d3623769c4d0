//! The schemas of the OpenAPI document, derived from the request and response types. Only tests compile this module.

use orca_model::event::Event;
use orca_model::schema::SecretVariable;
use orca_model::spec::{Project, Settings};
use orca_wire::message::agent::LogLine;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::client::{Ask, CreateToken, Generate, NewWebhook, Progress, Response};
use orca_wire::message::logs::LogRecord;
use orca_wire::message::push::PushEntry;
use orca_wire::message::volume::MoveStep;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::http::{handler, problem};

type Schemas = Map<String, Value>;

/// Response bodies that are the fields of a [`Response`] variant: the schema's name, and the variants that it covers.
const VARIANTS: &[(&str, &[&str])] = &[
    ("Certificates", &["certificates"]),
    ("Changed", &["done", "unchanged", "revised", "planned"]),
    ("Deployed", &["deployed", "planned"]),
    ("Digests", &["missing_modules"]),
    ("Domains", &["domains"]),
    ("Findings", &["doctor"]),
    ("History", &["history"]),
    ("Jobs", &["attempts"]),
    ("Nodes", &["nodes"]),
    ("Operations", &["operations"]),
    ("Previewed", &["previewed"]),
    ("Previews", &["previews"]),
    ("Run", &["asked"]),
    ("Secrets", &["secrets"]),
    ("Spec", &["spec"]),
    ("Token", &["token"]),
    ("Tokens", &["tokens"]),
    ("Volumes", &["volumes"]),
    ("Webhook", &["webhook"]),
    ("WebhookTest", &["webhook_tested"]),
    ("Webhooks", &["webhooks"]),
    ("Whoami", &["whoami"]),
    ("Why", &["why"]),
];

/// All named schemas. A type that occurs in both requests and responses is described as in a response.
pub fn all_schemas() -> Schemas {
    let mut schemas = requests();
    schemas.extend(responses());
    schemas
}

/// The schema of a type in the notation of the route table.
pub fn for_type(text: &str) -> Value {
    if let Some(item) = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return json!({ "type": "array", "items": for_type(item) });
    }
    match text {
        "string" | "integer" | "boolean" => json!({ "type": text }),
        "any" => json!({}),
        name => json!({ "$ref": format!("#/components/schemas/{name}") }),
    }
}

/// `subschema_for` is called for its side effect: it adds a type, and the types in it, to the definitions.
fn requests() -> Schemas {
    let mut generator = generator(SchemaSettings::draft2020_12().for_deserialize());
    generator.subschema_for::<Ask>();
    generator.subschema_for::<CreateToken>();
    generator.subschema_for::<Generate>();
    generator.subschema_for::<NewWebhook>();
    generator.subschema_for::<Project>();
    generator.subschema_for::<SecretVariable>();
    generator.subschema_for::<Settings>();
    generator.subschema_for::<handler::project::Digests>();
    generator.subschema_for::<handler::project::NewPreview>();
    generator.subschema_for::<handler::service::RollbackBody>();
    generator.subschema_for::<handler::service::Scaling>();
    generator.subschema_for::<handler::service::NewRun>();
    generator.subschema_for::<handler::storage::CopySelection>();
    generator.subschema_for::<handler::storage::NewBackup>();
    generator.subschema_for::<handler::storage::NewMove>();
    generator.subschema_for::<handler::storage::NewRestore>();
    generator.subschema_for::<handler::storage::NewVolumeRestore>();
    generator.subschema_for::<handler::storage::VolumeRename>();
    generator.take_definitions(true)
}

fn responses() -> Schemas {
    let mut generator = generator(SchemaSettings::draft2020_12().for_serialize());
    generator.subschema_for::<BackupStep>();
    generator.subschema_for::<Event>();
    generator.subschema_for::<LogLine>();
    generator.subschema_for::<LogRecord>();
    generator.subschema_for::<MoveStep>();
    generator.subschema_for::<Progress>();
    generator.subschema_for::<PushEntry>();
    generator.subschema_for::<Response>();
    generator.subschema_for::<handler::cluster::Health>();
    generator.subschema_for::<problem::Body<'static>>();
    let mut schemas = generator.take_definitions(true);

    // An HTTP response has no variant tag, so the schema of the enum is replaced by one for each kind of response.
    let response = schemas.remove("Response").unwrap();
    for &(name, variants) in VARIANTS {
        schemas.insert(name.to_owned(), fields_of(&response, variants));
    }
    name_service_outcomes(&mut schemas);
    schemas
}

fn generator(mut settings: SchemaSettings) -> SchemaGenerator {
    settings.definitions_path = "/components/schemas".into();
    settings.with_transform(RecursiveTransform(simplify)).into_generator()
}

/// An object with the fields of these variants of an enum. A field is required if every variant requires it.
fn fields_of(enumeration: &Value, variants: &[&str]) -> Value {
    let alternatives = enumeration["oneOf"].as_array().unwrap();
    let mut properties = Map::new();
    let mut required: Option<Vec<Value>> = None;

    for &variant in variants {
        let fields = alternatives.iter().find_map(|alternative| alternative["properties"].get(variant));
        let fields = fields.unwrap_or_else(|| panic!("there is no variant `{variant}`"));
        properties.extend(fields["properties"].as_object().unwrap().clone());
        let names = fields["required"].as_array().cloned().unwrap_or_default();
        // The list starts with the first variant's required fields, and each further variant narrows it.
        required.get_or_insert_with(|| names.clone()).retain(|name| names.contains(name));
    }
    json!({ "type": "object", "properties": properties, "required": required })
}

/// Moves the variants of `ServiceOutcome` to schemas of their own, because generated clients depend on these names.
fn name_service_outcomes(schemas: &mut Schemas) {
    let mut outcome = schemas.remove("ServiceOutcome").unwrap();
    for variant in outcome["oneOf"].as_array_mut().unwrap() {
        // A variant with fields is an object whose only property is its tag. One without fields is the tag as a string.
        let tag = variant["required"][0].as_str().or(variant["enum"][0].as_str()).unwrap_or_default().to_owned();
        let (variant_name, fields_name) = match tag.as_str() {
            "created" => ("Created", Some("CreatedAs")),
            "changed" => ("Replaced", Some("ReplacedBy")),
            "unchanged" => ("Unchanged", Some("UnchangedAt")),
            "removed" => ("Removed", None),
            _ => continue,
        };

        // Each schema that is moved leaves a reference to its new name behind.
        if let Some(fields_name) = fields_name {
            let fields = std::mem::replace(&mut variant["properties"][&tag], for_type(fields_name));
            schemas.insert(fields_name.to_owned(), fields);
        }
        schemas.insert(variant_name.to_owned(), std::mem::replace(variant, for_type(variant_name)));
    }
    schemas.insert("ServiceOutcome".to_owned(), outcome);
}

/// Rewrites a schema from schemars into the equivalent form that Orca's published OpenAPI documents use.
fn simplify(schema: &mut Schema) {
    // The schema `false` matches nothing, as in `"additionalProperties": false`, and stays a Boolean.
    if schema.as_bool() == Some(false) {
        return;
    }
    let schema = schema.ensure_object();
    // Formats such as `uint32` are specific to schemars.
    schema.remove("format");

    // schemars writes a nullable value as `"type": [T, "null"]` or with `anyOf`. Both become `oneOf` the value and
    // null. The default and the description stay on the outer schema.
    let null_schema = json!({ "type": "null" });
    if let Some(Value::Array(types)) = schema.get("type").cloned()
        && types.len() == 2
        && types[1] == "null"
    {
        let mut value = std::mem::take(schema);
        schema.extend(["default", "description"].into_iter().filter_map(|key| value.remove_entry(key)));
        value.insert("type".to_owned(), types[0].clone());
        schema.insert("oneOf".to_owned(), json!([value, null_schema]));
    } else if schema.get("anyOf").is_some_and(|alternatives| alternatives[1] == null_schema) {
        let alternatives = schema.remove("anyOf").unwrap();
        schema.insert("oneOf".to_owned(), alternatives);
    }

    // The alternatives of an enum without fields become one list of strings.
    if let Some(Value::Array(variants)) = schema.get("oneOf").cloned()
        && variants.iter().all(|variant| variant["const"].is_string() || variant["enum"].is_array())
    {
        let values = |variant: &Value| variant["enum"].as_array().cloned().unwrap_or(vec![variant["const"].clone()]);
        schema.remove("oneOf");
        schema.insert("type".to_owned(), json!("string"));
        schema.insert("enum".to_owned(), variants.iter().flat_map(values).collect());
    }

    // A map whose keys have a pattern, such as integers, becomes a map with any keys.
    if let Some(Value::Object(patterns)) = schema.remove("patternProperties") {
        schema.insert("additionalProperties".to_owned(), patterns.into_values().next().unwrap());
    }

    // A tuple whose items have one type becomes an array.
    if let Some(Value::Array(items)) = schema.get("prefixItems").cloned()
        && items.iter().all(|item| item["type"].is_string() && item["type"] == items[0]["type"])
    {
        schema.remove("prefixItems");
        schema.insert("items".to_owned(), json!({ "type": items[0]["type"] }));
    }
}

#[test]
fn no_two_types_have_the_same_schema_name() {
    let schemas = all_schemas();
    // schemars appends a number to a name that is taken.
    for name in schemas.keys() {
        assert!(!schemas.contains_key(&format!("{name}2")), "give one {name} a `schemars(rename)` attribute");
    }
}

#[test]
fn only_requests_may_omit_nullable_fields() {
    let schemas = all_schemas();
    // `NewToken` is a request, so its nullable `project` is optional. `Pulling` is part of a response, so its nullable
    // field is required.
    assert_eq!(schemas["NewToken"]["required"], json!(["name", "role"]));
    assert_eq!(schemas["Pulling"]["required"], json!(["bytes", "total"]));
    assert_eq!(schemas["Changed"]["required"], json!(["generation"]));
}
