//! Request and response schemas for the OpenAPI document. They are declared here because the types live in crates that
//! do not depend on HTTP. A test compares them, field by field, with the responses of a running node.
//!
//! A type is `string`, `integer`, `number`, `boolean`, `any`, the name of one below, `[a list]` or `{a map}` of one, and
//! `…?` if it may be null. A field whose name ends in `?` may be absent. Times are milliseconds since 1970.

use orca_model::id::{LABEL_LENGTH_MAX, Label, ServiceName};
use orca_model::secret::{TOKEN_ID_LENGTH, TOKEN_NAME_LENGTH_MAX, TokenId, TokenName};
use orca_model::spec::template::{SECRET_NAME_LENGTH_MAX, SECRET_NAME_PATTERN};
use utoipa::openapi::schema::{AdditionalProperties, SchemaType};
use utoipa::openapi::{ArrayBuilder, ObjectBuilder, OneOfBuilder, Ref, RefOr, Schema, Type};

enum Shape {
    Object(&'static [(&'static str, &'static str)]),
    /// One of these words.
    Words(&'static [&'static str]),
    /// One of these types.
    OneOf(&'static [&'static str]),
    /// A text of this form, of so many characters at most.
    Form(&'static str, usize),
}

use Shape::{Form, Object, OneOf, Words};

/// A module's digest: hexadecimal SHA-256.
const DIGEST_PATTERN: &str = "^[0-9a-f]{64}$";

const SHAPES: &[(&str, Shape)] = &[
    // Names, each as the type says that parses it.
    ("Label", Form(Label::PATTERN, LABEL_LENGTH_MAX)),
    ("ServiceName", Form(ServiceName::PATTERN, ServiceName::LENGTH_MAX)),
    ("SecretVariable", Form(SECRET_NAME_PATTERN, SECRET_NAME_LENGTH_MAX)),
    ("TokenName", Form(TokenName::PATTERN, TOKEN_NAME_LENGTH_MAX)),
    ("TokenId", Form(TokenId::PATTERN, TOKEN_ID_LENGTH)),
    ("Digest", Form(DIGEST_PATTERN, 64)),
    // What is sent.
    ("Scaling", Object(&[("replicas", "integer")])),
    ("Rollback", Object(&[("to?", "integer?")])),
    ("Digests", Object(&[("digests", "[Digest]")])),
    ("NewToken", Object(&[("name", "TokenName"), ("role", "Role"), ("project?", "Label?"), ("expires?", "integer?")])),
    ("Question", Object(&[("question?", "string"), ("before?", "Conversation?"), ("without_model?", "boolean")])),
    // To go on from an answer: it, and each question with what the model wrote.
    ("Conversation", Object(&[("answer", "Answer"), ("turns", "[[string]]")])),
    ("Wanted", Object(&[("wanted", "string"), ("project", "Label"), ("without_model?", "boolean")])),
    (
        "NewPreview",
        Object(&[
            ("name", "Label"),
            ("lifetime_secs?", "integer?"),
            ("images?", "{string}"),
            ("schedules?", "boolean"),
            ("secrets?", "{string}"),
            ("inherit?", "[string]"),
        ]),
    ),
    // As `orca` sends it after reading the file; people write the TOML.
    ("Project", Object(&[("name", "Label"), ("services", "{any}")])),
    (
        "Settings",
        Object(&[
            ("allow_host", "[string]"),
            ("allow_outbound?", "[string]"),
            ("domain?", "string?"),
            ("acme_email?", "string?"),
            ("acme_directory?", "string?"),
            ("ai?", "any"),
            ("update?", "Update?"),
            ("backup?", "any"),
            ("observability?", "any"),
            ("notify?", "[any]"),
        ]),
    ),
    ("Update", Object(&[("index", "string"), ("key?", "string?")])),
    // What is answered.
    ("Answered", Object(&[("answer", "Answer"), ("prose?", "Prose?"), ("model_failed?", "string?")])),
    (
        "Answer",
        Object(&[
            ("at", "integer"),
            ("summary", "string"),
            ("services", "[ServiceName]"),
            ("causes", "[Cause]"),
            ("evidence", "[Evidence]"),
        ]),
    ),
    (
        "Cause",
        Object(&[
            ("text", "string"),
            ("confidence", "Confidence"),
            ("service", "ServiceName?"),
            ("fix", "string?"),
            // Numbers of evidence.
            ("evidence", "[integer]"),
        ]),
    ),
    ("Confidence", Words(&["possible", "likely", "certain"])),
    (
        "Evidence",
        Object(&[
            ("number", "integer"),
            ("kind", "EvidenceKind"),
            ("at?", "integer?"),
            ("service?", "ServiceName?"),
            ("text", "string"),
        ]),
    ),
    ("EvidenceKind", Words(&["event", "log", "seen", "node"])),
    ("Prose", Object(&[("model", "string"), ("claims", "[Claim]")])),
    (
        "Claim",
        Object(&[
            ("text", "string"),
            ("cites", "[integer]"),
            ("unfounded?", "boolean"),
            ("ends_paragraph?", "boolean"),
        ]),
    ),
    (
        "Generated",
        Object(&[("file", "string"), ("notes", "[string]"), ("model?", "string?"), ("model_failed?", "string?")]),
    ),
    (
        "Problem",
        Object(&[
            ("title", "string"),
            ("status", "integer"),
            ("reason", "Reason"),
            ("detail", "string"),
            ("hint?", "string"),
            ("errors?", "[FileProblem]"),
        ]),
    ),
    ("Reason", Words(&["invalid", "unauthorised", "not_found", "conflict", "no_quorum", "timed_out", "failed"])),
    (
        "FileProblem",
        Object(&[
            ("file", "string"),
            ("span", "Span"),
            ("line", "integer"),
            ("column", "integer"),
            ("kind", "string"),
            ("message", "string"),
            ("hint", "string?"),
        ]),
    ),
    ("Span", Object(&[("start", "integer"), ("end", "integer")])),
    ("Health", Object(&[("status", "string")])),
    ("Changed", Object(&[("generation", "integer"), ("revision?", "integer")])),
    ("Deployed", Object(&[("generation", "integer"), ("outcome", "Outcome")])),
    (
        "Outcome",
        Object(&[
            ("services", "{ServiceOutcome}"),
            ("settings?", "[string]"),
            ("unlisted?", "[string]"),
            // What services that stay have of the host, and the new settings do not allow any more.
            ("taken_away?", "{[string]}"),
            // Hosts whose certificate clients will not trust.
            ("untrusted?", "{Untrusted}"),
            // Services for which there are too few nodes, in a plan.
            ("unplaced?", "{Failure}"),
            // Changes that put data at risk, in a plan.
            ("warnings?", "[string]"),
        ]),
    ),
    ("Previews", Object(&[("previews", "[Preview]")])),
    (
        "Preview",
        Object(&[
            ("name", "Label"),
            ("from", "Label"),
            ("project", "Label"),
            ("ends", "integer"),
            ("ending", "boolean"),
            ("hosts", "[string]"),
        ]),
    ),
    (
        "Previewed",
        Object(&[
            ("generation", "integer"),
            ("preview", "Preview"),
            ("outcome", "Outcome"),
            ("notes", "[string]"),
            ("inherited_secrets", "[string]"),
        ]),
    ),
    ("Untrusted", Words(&["no_email", "not_public", "wildcard"])),
    ("ServiceOutcome", OneOf(&["Created", "Replaced", "Unchanged", "Removed"])),
    ("Created", Object(&[("created", "CreatedAs")])),
    ("CreatedAs", Object(&[("revision", "integer"), ("replicas", "integer")])),
    ("Replaced", Object(&[("changed", "ReplacedBy")])),
    (
        "ReplacedBy",
        Object(&[
            ("from", "integer"),
            ("revision", "integer"),
            ("replaces", "boolean"),
            ("differences", "[string]"),
            ("stopped?", "boolean"),
            ("pinned?", "boolean"),
        ]),
    ),
    ("Unchanged", Object(&[("unchanged", "UnchangedAt")])),
    ("UnchangedAt", Object(&[("revision", "integer"), ("rolling_out", "boolean"), ("proven", "boolean")])),
    ("Removed", Words(&["removed"])),
    (
        "Whoami",
        Object(&[
            ("name", "string"),
            ("role", "Role"),
            ("project", "Label?"),
            ("cluster", "string"),
            ("cluster_id", "string"),
            ("version", "string"),
            ("servers?", "[string]"),
        ]),
    ),
    ("Role", Words(&["viewer", "deployer", "admin"])),
    (
        "Status",
        Object(&[
            ("cluster", "string"),
            ("cluster_id", "string"),
            ("generation", "integer"),
            ("at", "integer"),
            ("nodes", "[NodeStatus]"),
            ("services", "[ServiceStatus]"),
        ]),
    ),
    ("Nodes", Object(&[("nodes", "[NodeStatus]")])),
    (
        "NodeStatus",
        Object(&[
            ("id", "integer"),
            ("name", "string"),
            ("address", "string"),
            ("role", "NodeRole"),
            ("duty", "NodeDuty"),
            ("votes", "boolean"),
            ("leads", "boolean"),
            ("condition", "NodeCondition"),
            ("restarting?", "boolean"),
            ("last_heard", "integer?"),
            ("replicas", "integer"),
            ("keeps?", "[string]"),
            ("cluster_version", "integer"),
            ("facts", "Facts?"),
        ]),
    ),
    ("NodeRole", Words(&["server", "agent"])),
    ("NodeDuty", Words(&["serve", "drain", "leave"])),
    ("NodeCondition", Words(&["alive", "suspect", "dead", "unheard"])),
    (
        "Facts",
        Object(&[
            ("host_name", "string"),
            ("architecture", "string"),
            ("kernel", "string"),
            ("cpu", "integer"),
            ("memory", "integer"),
            ("memory_available", "integer"),
            ("disk_available", "integer"),
            ("containers", "any"),
            ("proxy", "[string]"),
            ("https?", "[string]"),
            ("version", "string"),
            ("cluster_version_max?", "integer"),
            ("labels?", "{string}"),
            ("fault?", "string"),
            // How the node gets on with the collectors that it sends log lines to.
            ("forwarded?", "[any]"),
        ]),
    ),
    (
        "ServiceStatus",
        Object(&[
            ("name", "ServiceName"),
            ("state", "ServiceState"),
            ("source", "string"),
            ("module", "boolean"),
            ("job?", "boolean"),
            ("revision", "integer"),
            ("digest", "string?"),
            ("strategy", "any"),
            ("wanted", "integer"),
            ("ready", "integer"),
            ("replicas", "[ReplicaStatus]"),
            ("routes", "[string]"),
            ("https_routes?", "[string]"),
            ("ports?", "{PortTraffic}"),
            ("outdated_secrets?", "[string]"),
            ("schedules?", "{any}"),
            ("backups?", "[any]"),
            ("rollout", "RolloutStatus?"),
            ("waiting", "[any]"),
            ("why", "Diagnosis?"),
            ("recent", "Window"),
            ("last_receipt", "Receipt?"),
        ]),
    ),
    (
        "PortTraffic",
        Object(&[
            ("connections", "integer"),
            ("packets", "integer"),
            ("bytes", "integer"),
            ("forwarded", "integer"),
            ("drops?", "{integer}"),
        ]),
    ),
    (
        "ServiceState",
        Words(&[
            "running",
            "starting",
            "updating",
            "rolling-back",
            "canary",
            "degraded",
            "failing",
            "crash-looping",
            "stopped",
            "removing",
        ]),
    ),
    (
        "ReplicaStatus",
        Object(&[
            ("id", "integer"),
            ("node", "integer"),
            ("node_name", "string"),
            ("revision", "integer"),
            ("phase", "Phase"),
            ("leaving", "boolean"),
            ("since", "integer"),
            ("placed", "integer"),
            ("address", "string?"),
            ("restarts", "integer"),
            ("failures", "integer"),
            ("last_exit", "Exit?"),
            ("trouble", "Trouble?"),
            ("usage", "Usage"),
            ("in_flight", "InFlight"),
            ("pulled", "Pulled?"),
            ("pulling?", "Pulling?"),
            ("ready_after_ms", "integer?"),
            ("once?", "boolean"),
        ]),
    ),
    (
        "Phase",
        Words(&[
            "pending", "pulling", "creating", "starting", "ready", "unready", "back_off", "ended", "stopping", "gone",
            "unknown",
        ]),
    ),
    (
        "Exit",
        Object(&[
            ("at", "integer"),
            ("code", "integer"),
            ("out_of_memory", "boolean"),
            ("after_ms", "integer"),
            ("last_lines", "[string]"),
            ("ending", "any"),
        ]),
    ),
    ("Trouble", Object(&[("at", "integer"), ("cause", "any"), ("retry_at", "integer?")])),
    ("Usage", Object(&[("memory", "integer"), ("cpu", "integer")])),
    ("InFlight", Object(&[("requests", "integer"), ("upgraded", "integer")])),
    ("Pulled", Object(&[("bytes", "integer"), ("millis", "integer")])),
    ("Pulling", Object(&[("bytes", "integer"), ("total", "integer?")])),
    (
        "RolloutStatus",
        Object(&[
            ("to", "integer"),
            ("from", "integer?"),
            ("started", "integer"),
            ("back", "boolean"),
            ("because", "string?"),
            ("ready_timeout_secs", "integer"),
        ]),
    ),
    (
        "Diagnosis",
        Object(&[
            ("code", "string"),
            ("cause", "string"),
            ("evidence", "[string]"),
            ("fix", "string?"),
            ("replica", "integer?"),
        ]),
    ),
    (
        "Window",
        Object(&[
            ("from", "integer"),
            ("to", "integer"),
            ("requests", "integer"),
            ("errors", "integer"),
            ("cut", "integer"),
            ("p99_us", "integer?"),
            ("unserved?", "integer"),
            ("at_least?", "boolean"),
        ]),
    ),
    (
        "Receipt",
        Object(&[
            ("revision", "integer"),
            ("from", "integer?"),
            ("outcome", "RolloutOutcome"),
            ("started", "integer"),
            ("ended", "integer"),
            ("replaced", "integer"),
            ("before", "Window"),
            ("during", "Window"),
            ("after", "Window?"),
            ("failure", "Failure?"),
        ]),
    ),
    ("RolloutOutcome", Words(&["done", "rolled_back", "failed"])),
    ("Failure", Object(&[("cause", "string"), ("evidence", "[string]"), ("fix", "string?"), ("asked", "boolean")])),
    ("Why", Object(&[("service", "ServiceStatus"), ("diagnosis", "Diagnosis?")])),
    ("History", Object(&[("service", "ServiceName"), ("revisions", "[RevisionInfo]"), ("receipts", "[Receipt]")])),
    ("Spec", Object(&[("service", "ServiceName"), ("revision", "integer"), ("spec", "any")])),
    (
        "RevisionInfo",
        Object(&[
            ("revision", "integer"),
            ("at", "integer"),
            ("by", "string"),
            ("note", "string"),
            ("source", "string"),
            ("digest", "string?"),
            ("replicas", "integer"),
            ("is_target", "boolean"),
            ("is_settled", "boolean"),
            ("rescale_of?", "integer"),
        ]),
    ),
    (
        "Progress",
        Object(&[("generation", "integer"), ("at", "integer"), ("services", "[ServiceStatus]"), ("events", "[Event]")]),
    ),
    (
        "Event",
        Object(&[
            ("index", "[integer]"),
            ("at", "integer"),
            ("actor", "any"),
            ("source", "string?"),
            ("kind", "string"),
            ("service", "ServiceName?"),
            ("replica?", "integer"),
            ("text", "string"),
        ]),
    ),
    (
        "LogLine",
        Object(&[
            ("at", "integer"),
            ("replica", "integer"),
            ("node", "integer"),
            ("stream", "LogStream"),
            ("text", "string"),
        ]),
    ),
    ("LogStream", Words(&["stdout", "stderr"])),
    ("Secrets", Object(&[("secrets", "[SecretInfo]"), ("settings_secrets?", "[SecretInfo]")])),
    (
        "SecretInfo",
        Object(&[
            ("name", "string"),
            ("version", "integer"),
            ("at", "integer"),
            ("by", "string"),
            ("used_by", "[string]"),
            ("settings", "[string]"),
        ]),
    ),
    ("Token", Object(&[("id", "TokenId"), ("text", "string")])),
    ("Tokens", Object(&[("tokens", "[TokenInfo]")])),
    (
        "TokenInfo",
        Object(&[
            ("id", "TokenId"),
            ("name", "string"),
            ("role", "Role"),
            ("project", "Label?"),
            ("created", "integer"),
            ("expires", "integer?"),
        ]),
    ),
    (
        "Certificates",
        Object(&[("certificates", "[CertificateStatus]"), ("authority", "string?"), ("api_authority?", "string")]),
    ),
    (
        "CertificateStatus",
        Object(&[
            ("host", "string"),
            ("origin", "CertificateOrigin"),
            ("untrusted", "Untrusted?"),
            ("services", "[ServiceName]"),
            ("issuer", "string?"),
            ("not_after", "integer?"),
            ("order_at", "integer?"),
            ("ordering", "boolean"),
            ("failure", "CertificateFailure?"),
        ]),
    ),
    ("CertificateOrigin", Words(&["acme", "own", "edge"])),
    ("Untrusted", Words(&["no_email", "not_public", "wildcard"])),
    (
        "CertificateFailure",
        Object(&[("at", "integer"), ("problem", "CertificateProblem"), ("detail", "string"), ("retry_at", "integer?")]),
    ),
    (
        "CertificateProblem",
        Words(&[
            "unreachable",
            "untrusted",
            "rate_limited",
            "dns",
            "connection",
            "wrong_answer",
            "caa",
            "rejected",
            "interrupted",
            "other",
        ]),
    ),
    (
        "NewWebhook",
        Object(&[
            ("repo", "string"),
            ("service_name", "string"),
            ("branch?", "string"),
            ("secret?", "string?"),
            ("infra?", "boolean"),
            ("path?", "string?"),
            ("credential?", "string?"),
            ("role?", "Role?"),
        ]),
    ),
    ("Webhook", Object(&[("id", "TokenId"), ("name", "string"), ("url", "string"), ("secret?", "string")])),
    ("Webhooks", Object(&[("webhooks", "[WebhookInfo]")])),
    (
        "WebhookInfo",
        Object(&[
            ("id", "TokenId"),
            ("name", "string"),
            ("repo", "string"),
            ("branch", "string"),
            ("target", "any"),
            ("url", "string?"),
            ("role", "Role"),
            ("project", "Label?"),
            ("created", "integer"),
            ("by", "string"),
            ("busy", "boolean"),
            ("last", "WebhookRun?"),
        ]),
    ),
    (
        "WebhookRun",
        Object(&[("at", "integer"), ("commit", "Commit?"), ("ending", "WebhookEnding"), ("outcome", "string")]),
    ),
    ("WebhookEnding", Words(&["done", "ignored", "failed"])),
    ("Commit", Object(&[("id", "string"), ("author", "string"), ("subject", "string"), ("at", "integer")])),
    ("WebhookTest", Object(&[("commit", "Commit?"), ("would", "[string]")])),
    ("Findings", Object(&[("findings", "[Finding]")])),
    (
        "Finding",
        Object(&[
            ("subject", "string"),
            ("ok", "boolean"),
            ("message", "string"),
            ("fix", "string?"),
            ("details", "{integer}"),
        ]),
    ),
];

/// Every type that has a name.
pub fn named() -> impl Iterator<Item = (&'static str, RefOr<Schema>)> {
    SHAPES.iter().map(|(name, shape)| (*name, of_shape(shape)))
}

fn of_shape(shape: &Shape) -> RefOr<Schema> {
    match shape {
        Object(fields) => {
            let object = fields.iter().fold(ObjectBuilder::new().schema_type(Type::Object), |object, (name, of)| {
                match name.strip_suffix('?') {
                    Some(name) => object.property(name, of_type(of)),
                    None => object.property(*name, of_type(of)).required(*name),
                }
            });
            RefOr::T(Schema::Object(object.build()))
        }
        Words(words) => {
            let object = ObjectBuilder::new().schema_type(Type::String).enum_values(Some(words.iter().copied()));
            RefOr::T(Schema::Object(object.build()))
        }
        Form(pattern, max) => {
            let text = ObjectBuilder::new().schema_type(Type::String).pattern(Some(*pattern)).max_length(Some(*max));
            RefOr::T(Schema::Object(text.min_length(Some(1)).build()))
        }
        OneOf(types) => {
            let one_of = types.iter().fold(OneOfBuilder::new(), |one_of, name| one_of.item(of_type(name)));
            RefOr::T(Schema::OneOf(one_of.build()))
        }
    }
}

/// What a type's text means.
pub fn of_type(text: &str) -> RefOr<Schema> {
    let plain = |of: SchemaType| RefOr::T(Schema::Object(ObjectBuilder::new().schema_type(of).build()));
    if let Some(item) = text.strip_suffix('?') {
        let null = plain(Type::Null.into());
        return RefOr::T(Schema::OneOf(OneOfBuilder::new().item(of_type(item)).item(null).build()));
    }
    if let Some(item) = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return RefOr::T(Schema::Array(ArrayBuilder::new().items(of_type(item)).build()));
    }
    if let Some(item) = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) {
        let map = ObjectBuilder::new().schema_type(Type::Object);
        let map = map.additional_properties(Some(AdditionalProperties::RefOr(of_type(item))));
        return RefOr::T(Schema::Object(map.build()));
    }
    match text {
        "string" => plain(Type::String.into()),
        "integer" => plain(Type::Integer.into()),
        "number" => plain(Type::Number.into()),
        "boolean" => plain(Type::Boolean.into()),
        "any" => plain(SchemaType::AnyValue),
        name => RefOr::Ref(Ref::from_schema_name(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_that_is_used_is_there() {
        let text = serde_json::to_string(&named().collect::<std::collections::BTreeMap<_, _>>()).unwrap();
        for part in text.split("#/components/schemas/").skip(1) {
            let name = part.split('"').next().unwrap_or_default();
            assert!(SHAPES.iter().any(|(known, _)| *known == name), "{name}");
        }
    }
}
