//! Generates sample values of any type that implements `Deserialize`, to record a release's formats.
//!
//! The sampler is a `Deserializer` without input. It supplies every field that a struct declares, and repeats a type until
//! each enum has had each of its variants in each field where it appears. Coverage therefore follows from the types, not
//! from a manually maintained list. Types that validate their input or do not declare their fields (`flatten`,
//! `untagged`) take their values from `fixtures/compat/sample-values.json`.

use std::any::type_name;

use orca_model::collections::{SortedMap, SortedSet};
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, IntoDeserializer as _, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserializer, Serialize, forward_to_deserialize_any};
use serde_json::{Error, Value};

/// The content of options, collections and scalars.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fill {
    /// Present, non-empty and non-zero, so that the encoder omits no field.
    Full,
    /// Absent, empty and false, so that the encoder omits every optional field.
    Minimal,
}

/// A position where one of several alternatives is chosen: the enclosing type, its field, and the type of the choice.
type ChoicePoint = (&'static str, &'static str, &'static str);

#[derive(Debug)]
pub struct Sampler {
    fill: Fill,
    /// Valid values by type name.
    values: SortedMap<String, Vec<Value>>,
    /// For each choice point, the number of alternatives that were not chosen yet.
    unchosen_counts: SortedMap<ChoicePoint, usize>,
    /// The choice points that were reached through each alternative.
    reachable_choice_points: SortedMap<(ChoicePoint, usize), SortedSet<ChoicePoint>>,
    /// The choices that enclose the current value.
    stack: Vec<(ChoicePoint, usize)>,
    /// Whether the current sample contains a new alternative.
    is_new: bool,
    /// The enclosing type and field of the current value.
    field: (&'static str, &'static str),
    /// The type of the current value.
    expected_type: &'static str,
}

impl Sampler {
    pub fn new(fill: Fill, values: SortedMap<String, Vec<Value>>) -> Sampler {
        Sampler {
            fill,
            values,
            unchosen_counts: SortedMap::new(),
            reachable_choice_points: SortedMap::new(),
            stack: Vec::new(),
            is_new: false,
            field: ("", ""),
            expected_type: "",
        }
    }

    /// JSON samples of `T`: at least one, and all that are needed for the alternatives that earlier calls did not cover.
    pub fn samples<T: Serialize + DeserializeOwned>(&mut self) -> Vec<String> {
        let mut samples = Vec::new();
        loop {
            self.is_new = false;
            self.field = (type_name::<T>(), "");
            self.expected_type = type_name::<T>();

            let sample = T::deserialize(&mut *self);
            let sample = sample.unwrap_or_else(|error| {
                panic!("add a valid {} (field {:?}) to sample-values.json: {error}", self.expected_type, self.field)
            });
            if !self.is_new && !samples.is_empty() {
                return samples;
            }

            samples.push(serde_json::to_string(&sample).unwrap());
        }
    }

    /// Prefers a new alternative, then one that leads to a new one. The caller pops the stack.
    fn choose(&mut self, name: &'static str, count: usize) -> usize {
        let choice_point = (self.field.0, self.field.1, name);
        for enclosing in &self.stack {
            self.reachable_choice_points.entry(*enclosing).or_default().insert(choice_point);
        }

        let is_recursive = self.stack.iter().any(|((.., enclosing), _)| *enclosing == name);
        let unchosen_counts = self.unchosen_counts.entry(choice_point).or_insert(count);
        let index = if is_recursive {
            *unchosen_counts = 0;
            0
        } else if *unchosen_counts > 0 {
            self.is_new = true;
            *unchosen_counts -= 1;
            *unchosen_counts
        } else {
            (0..count).find(|index| self.leads_to_new_alternative(choice_point, *index)).unwrap_or(0)
        };
        self.stack.push((choice_point, index));

        index
    }

    /// Whether a choice point below this alternative still has alternatives that were not chosen.
    fn leads_to_new_alternative(&self, choice_point: ChoicePoint, index: usize) -> bool {
        self.reachable_choice_points
            .get(&(choice_point, index))
            .into_iter()
            .flatten()
            .any(|choice_point| self.unchosen_counts[choice_point] > 0)
    }

    /// One of the values that `sample-values.json` lists for this type, if it has any.
    fn predefined_value(&mut self, name: &'static str) -> Option<Value> {
        let values = self.values.get(name)?.clone();
        let index = self.choose(name, values.len());
        self.stack.pop();
        Some(values[index].clone())
    }

    /// From 2 to 99, derived from the field's name, so that neighbouring fields rarely have the same value.
    fn number(&self) -> u64 {
        u64::from(crc32c::crc32c(self.field.1.as_bytes()) % 98 + 2)
    }

    fn deserialize_field<'de, S: DeserializeSeed<'de>>(
        &mut self,
        field: (&'static str, &'static str),
        seed: S,
    ) -> Result<S::Value, Error> {
        self.field = field;
        self.expected_type = type_name::<S::Value>();
        seed.deserialize(self)
    }

    fn items(&mut self, count: usize) -> Items<'_> {
        Items { field: self.field, count, sampler: self }
    }
}

/// The last identifier of a type's name: `Label` for `core::option::Option<orca_model::id::Label>`.
fn innermost_type_name(name: &str) -> &str {
    name.trim_end_matches('>').rsplit(':').next().unwrap()
}

macro_rules! numbers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let may_be_zero = self.fill == Fill::Minimal && !self.expected_type.contains("NonZero");
            visitor.visit_u64(if may_be_zero { 0 } else { self.number() })
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    forward_to_deserialize_any!(char str string bytes byte_buf identifier ignored_any);
    numbers!(deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    numbers!(deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_f32 deserialize_f64);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.predefined_value(innermost_type_name(self.expected_type)) {
            Some(value) => value.deserialize_any(visitor),
            None => visitor.visit_str(&format!("some {}", self.field.1)),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.fill == Fill::Full)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.fill {
            Fill::Full => visitor.visit_some(self),
            Fill::Minimal => visitor.visit_none(),
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let count = usize::from(self.fill == Fill::Full);
        visitor.visit_seq(self.items(count))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.items(count))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(self.items(count))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // A struct with a flattened field is decoded as a map.
        if !type_name::<V::Value>().contains("Map<") {
            return self.deserialize_any(visitor);
        }
        let count = usize::from(self.fill == Fill::Full);
        visitor.visit_map(self.items(count))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.predefined_value(name) {
            Some(value) => value.deserialize_any(visitor),
            None => visitor.visit_map(Fields { sampler: self, owner: type_name::<V::Value>(), names }),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let owner = type_name::<V::Value>();
        let name = variants[self.choose(owner, variants.len())];
        let value = visitor.visit_enum(Variant { sampler: &mut *self, owner, name });
        self.stack.pop();
        value
    }
}

/// The elements of a sequence, or the entries of a map.
struct Items<'a> {
    sampler: &'a mut Sampler,
    field: (&'static str, &'static str),
    count: usize,
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(count) = self.count.checked_sub(1) else { return Ok(None) };
        self.count = count;
        self.sampler.deserialize_field(self.field, seed).map(Some)
    }
}

impl<'de> MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.sampler.deserialize_field(self.field, seed)
    }
}

/// The remaining fields of a struct.
struct Fields<'a> {
    sampler: &'a mut Sampler,
    owner: &'static str,
    names: &'static [&'static str],
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.names.first().map(|name| seed.deserialize((*name).into_deserializer())).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let name = self.names[0];
        self.names = &self.names[1..];
        self.sampler.deserialize_field((self.owner, name), seed)
    }
}

struct Variant<'a> {
    sampler: &'a mut Sampler,
    owner: &'static str,
    name: &'static str,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let name: Result<S::Value, Error> = seed.deserialize(self.name.into_deserializer());
        Ok((name?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.sampler.deserialize_field((self.owner, self.name), seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items { sampler: self.sampler, field: (self.owner, self.name), count })
    }

    fn struct_variant<V: Visitor<'de>>(self, names: &'static [&'static str], visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(Fields { sampler: self.sampler, owner: self.name, names })
    }
}
