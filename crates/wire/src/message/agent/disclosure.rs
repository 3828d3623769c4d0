//! Checks that SECURITY.md lists everything that an agent receives. Each row of its table ends with an HTML comment that
//! names the keys that the row describes, such as `<!-- Access: password region; AgentRpc: backup -->`.

use std::fmt;
use std::path::Path;

use orca_model::collections::SortedSet;
use orca_model::desired::{Container, DesiredModule, DesiredReplica, DesiredState, DrillCheck, LogDestinations};
use orca_model::route::{Certificates, Tables, Upstream};
use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, VariantAccess, Visitor};

use super::{AgentRequest, AgentRpc, ToAgent};
use crate::message::backup::{Access, BackupRpc, BackupTask};
use crate::message::build::{BuildRpc, Job};
use crate::message::client::JoinResponse;
use crate::message::image::ImageRpc;
use crate::message::update::UpdateOperation;
use crate::message::volume::{DatabaseConversion, TransferRpc};

type Names = &'static [&'static str];

/// A deserializer that fails with the keys that a type requests. With a variant, it fails with the keys of that variant.
struct KeyProbe {
    variant: Option<&'static str>,
}

#[derive(Debug, thiserror::Error)]
#[error("the probe has finished")]
enum ProbeResult {
    Fields(Names),
    Variants(Names),
    NoKeys,
}

impl de::Error for ProbeResult {
    fn custom<T: fmt::Display>(_: T) -> ProbeResult {
        ProbeResult::NoKeys
    }
}

impl<'de> Deserializer<'de> for KeyProbe {
    type Error = ProbeResult;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, ProbeResult> {
        Err(ProbeResult::NoKeys)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: Names,
        _: V,
    ) -> Result<V::Value, ProbeResult> {
        Err(ProbeResult::Fields(fields))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, ProbeResult> {
        if self.variant.is_some() { visitor.visit_enum(self) } else { Err(ProbeResult::Variants(variants)) }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map identifier ignored_any
    }
}

impl<'de> EnumAccess<'de> for KeyProbe {
    type Error = ProbeResult;
    type Variant = KeyProbe;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, KeyProbe), ProbeResult> {
        let variant = seed.deserialize(StrDeserializer::<ProbeResult>::new(self.variant.unwrap_or_default()))?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for KeyProbe {
    type Error = ProbeResult;

    fn unit_variant(self) -> Result<(), ProbeResult> {
        Err(ProbeResult::NoKeys)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, _: S) -> Result<S::Value, ProbeResult> {
        Err(ProbeResult::NoKeys)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, _: V) -> Result<V::Value, ProbeResult> {
        Err(ProbeResult::NoKeys)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, _: V) -> Result<V::Value, ProbeResult> {
        Err(ProbeResult::Fields(fields))
    }
}

/// The keys of a type, as `Type: field`, `Type: variant` and `Type: variant.field`.
fn serialized_keys<T: DeserializeOwned>() -> Vec<String> {
    let type_name = std::any::type_name::<T>().rsplit("::").next().unwrap();
    let mut keys = Vec::new();

    match T::deserialize(KeyProbe { variant: None }).err().unwrap() {
        ProbeResult::Fields(fields) => keys.extend(fields.iter().map(|field| format!("{type_name}: {field}"))),
        ProbeResult::Variants(variants) => {
            for variant in variants.iter().copied() {
                keys.push(format!("{type_name}: {variant}"));
                if let Err(ProbeResult::Fields(fields)) = T::deserialize(KeyProbe { variant: Some(variant) }) {
                    keys.extend(fields.iter().map(|field| format!("{type_name}: {variant}.{field}")));
                }
            }
        }
        ProbeResult::NoKeys => panic!("{type_name} is not decoded as a struct or an enum"),
    }
    keys
}

fn received_keys() -> SortedSet<String> {
    let keys_by_type = [
        serialized_keys::<JoinResponse>(),
        serialized_keys::<ToAgent>(),
        serialized_keys::<DesiredState>(),
        serialized_keys::<DesiredReplica>(),
        serialized_keys::<Container>(),
        serialized_keys::<DesiredModule>(),
        serialized_keys::<Tables>(),
        serialized_keys::<Upstream>(),
        serialized_keys::<Certificates>(),
        serialized_keys::<LogDestinations>(),
        serialized_keys::<AgentRequest>(),
        serialized_keys::<AgentRpc>(),
        serialized_keys::<BackupRpc>(),
        serialized_keys::<Access>(),
        serialized_keys::<BackupTask>(),
        serialized_keys::<DrillCheck>(),
        serialized_keys::<TransferRpc>(),
        serialized_keys::<DatabaseConversion>(),
        serialized_keys::<ImageRpc>(),
        serialized_keys::<BuildRpc>(),
        serialized_keys::<Job>(),
        serialized_keys::<UpdateOperation>(),
    ];
    keys_by_type.into_iter().flatten().collect()
}

fn documented_keys() -> SortedSet<String> {
    let directory = std::env::var("CARGO_MANIFEST_DIR").unwrap();
    let document = std::fs::read_to_string(Path::new(&directory).join("../../SECURITY.md")).unwrap();

    let rows = document.lines().filter(|line| line.starts_with('|'));
    let comments = rows.filter_map(|row| Some(row.split_once("<!--")?.1.split_once("-->")?.0));
    let mut keys = SortedSet::new();
    for group in comments.flat_map(|comment| comment.split(';')) {
        let (type_name, names) = group.split_once(':').unwrap();
        keys.extend(names.split_whitespace().map(|name| format!("{}: {name}", type_name.trim())));
    }
    keys
}

#[test]
fn the_security_policy_lists_every_field_and_request_that_an_agent_receives() {
    let received = received_keys();
    let documented = documented_keys();

    let unlisted: Vec<&String> = received.difference(&documented).collect();
    assert!(unlisted.is_empty(), "describe these under \"What an agent holds\" in SECURITY.md: {unlisted:?}");

    let obsolete: Vec<&String> = documented.difference(&received).collect();
    assert!(obsolete.is_empty(), "SECURITY.md lists keys that no longer exist: {obsolete:?}");
}
