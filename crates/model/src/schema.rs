//! JSON schemas, for the OpenAPI document, of the types that do not derive one.

#![expect(clippy::disallowed_types, reason = "only the schemas of the B-trees are used")]

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::Value;

use crate::collections::{SortedMap, SortedSet};
use crate::id::{LABEL_LENGTH_MAX, Label, ServiceName};
use crate::rights::TOKEN_PROJECTS_MAX;
use crate::secret::{TOKEN_ID_LENGTH, TOKEN_NAME_LENGTH_MAX, TokenId, TokenName};
use crate::template::{SECRET_NAME_LENGTH_MAX, SECRET_NAME_PATTERN};

/// The schema of a module's SHA-256 digest, in hexadecimal.
#[derive(Debug)]
pub struct Digest;

/// The schema of a secret's name without its scope.
#[derive(Debug)]
pub struct SecretVariable;

/// The schema of a range of bytes in a file.
#[derive(Debug)]
pub struct Span;

impl JsonSchema for Span {
    fn schema_name() -> Cow<'static, str> {
        "Span".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        Range::<usize>::json_schema(generator)
    }
}

/// The schema of the optional [`Projects`](crate::rights::Projects) of a new token.
pub fn token_projects(generator: &mut SchemaGenerator) -> Schema {
    let label = generator.subschema_for::<Label>();
    let list = json_schema!({ "type": "array", "items": label, "minItems": 1, "maxItems": TOKEN_PROJECTS_MAX });
    json_schema!({ "oneOf": [label, list, { "type": "null" }] })
}

/// Describes a type as a named string with a pattern and a maximum length.
macro_rules! pattern {
    ($name:ident, $pattern:expr, $length_max:expr) => {
        impl JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({ "type": "string", "pattern": $pattern, "minLength": 1, "maxLength": $length_max })
            }
        }
    };
}

pattern!(Digest, "^[0-9a-f]{64}$", 64);
pattern!(Label, Label::PATTERN, LABEL_LENGTH_MAX);
pattern!(SecretVariable, SECRET_NAME_PATTERN, SECRET_NAME_LENGTH_MAX);
pattern!(ServiceName, ServiceName::PATTERN, ServiceName::LENGTH_MAX);
pattern!(TokenId, TokenId::PATTERN, TOKEN_ID_LENGTH);
pattern!(TokenName, TokenName::PATTERN, TOKEN_NAME_LENGTH_MAX);

/// Gives types the unnamed schema of another type.
macro_rules! described_as {
    ($base:ty: $($name:ty,)+) => {$(
        impl JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> Cow<'static, str> {
                <$base>::schema_name()
            }

            fn json_schema(generator: &mut SchemaGenerator) -> Schema {
                <$base>::json_schema(generator)
            }
        }
    )+};
}

/// Gives a generic collection the unnamed schema of its standard counterpart.
macro_rules! collection {
    ($name:ident<$($parameter:ident),+>, $standard:ident) => {
        impl<$($parameter: JsonSchema),+> JsonSchema for $name<$($parameter),+> {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> Cow<'static, str> {
                $standard::<$($parameter),+>::schema_name()
            }

            fn json_schema(generator: &mut SchemaGenerator) -> Schema {
                $standard::<$($parameter),+>::json_schema(generator)
            }
        }
    };
}

collection!(SortedMap<K, V>, BTreeMap);
collection!(SortedSet<T>, BTreeSet);

described_as!(u64:
    crate::id::Generation,
    crate::id::NodeId,
    crate::id::OperationId,
    crate::id::ReplicaId,
    crate::id::Revision,
    crate::id::VolumeId,
    crate::resource::Cpu,
    crate::resource::Memory,
    crate::time::Timestamp,
    crate::version::ClusterVersion,
);

// Types that are serialized as text, and enums to which releases add values.
described_as!(String:
    crate::backup::VolumeName,
    crate::diagnosis::Code,
    crate::event::EventKind,
    crate::report::network::PeerPathKind,
    crate::report::network::PortPathKind,
    crate::report::port_traffic::DropReason,
    crate::secret::SecretName,
    crate::spec::expose::ExposedPort,
    crate::spec::host::Allowance,
    crate::git::repo::Branch,
    crate::git::repo::Repo,
    crate::state::Evidence,
);

// The document leaves the structure of these unspecified.
described_as!(Value:
    crate::event::Actor,
    crate::report::log_export::ExportStatus,
    crate::report::replica::Cause,
    crate::report::replica::Engine,
    crate::report::replica::ExitReason,
    crate::report::traffic::TrafficBaseline,
    crate::report::waiting::WaitReason,
    crate::spec::Service,
    crate::spec::Strategy,
    crate::certificate::acme::Acme,
    crate::spec::ai::Ai,
    crate::backup::spec::BackupSettings,
    crate::git::gitops::GitOps,
    crate::spec::notify::Notify,
    crate::spec::observability::Observability,
    crate::spec::public_dns::PublicDns,
    crate::image::registry::ClusterRegistry,
    crate::state::ScheduleRecord,
    crate::backup::status::ImageBackups,
    crate::backup::status::StateBackups,
    crate::backup::status::VolumeBackup,
    crate::backup::status::VolumeBackups,
    crate::git::webhook::WebhookTarget,
);
