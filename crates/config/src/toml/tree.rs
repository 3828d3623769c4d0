//! Edits of a parsed TOML file. A new value has the position of the text from which it is derived.

use std::borrow::Cow;
use std::ops::Range;

use ::toml::Spanned;
use ::toml::de::{DeArray, DeTable, DeValue};

pub type Value<'i> = Spanned<DeValue<'i>>;

pub fn as_table_mut<'a, 'i>(value: &'a mut Value<'i>) -> Option<&'a mut DeTable<'i>> {
    match value.get_mut() {
        DeValue::Table(table) => Some(table),
        _ => None,
    }
}

pub fn get_table<'a, 'i>(table: &'a mut DeTable<'i>, key: &str) -> Option<&'a mut DeTable<'i>> {
    as_table_mut(table.get_mut(key)?)
}

pub fn get_string(table: &DeTable<'_>, key: &str) -> Option<Spanned<String>> {
    to_string(table.get(key)?)
}

/// The decimal form of an integer.
pub fn get_integer(table: &DeTable<'_>, key: &str) -> Option<Spanned<String>> {
    let value = table.get(key)?;
    let number = value.get_ref().as_integer().filter(|number| number.radix() == 10)?;
    Some(Spanned::new(value.span(), number.as_str().to_owned()))
}

/// The elements of an array that has only strings.
pub fn get_strings(table: &DeTable<'_>, key: &str) -> Option<Vec<Spanned<String>>> {
    table.get(key)?.get_ref().as_array()?.iter().map(to_string).collect()
}

fn to_string(value: &Value<'_>) -> Option<Spanned<String>> {
    Some(Spanned::new(value.span(), value.get_ref().as_str()?.to_owned()))
}

pub fn new_string<'i>(span: Range<usize>, text: impl Into<String>) -> Value<'i> {
    Spanned::new(span, DeValue::String(Cow::Owned(text.into())))
}

pub fn new_flag<'i>(span: Range<usize>, flag: bool) -> Value<'i> {
    Spanned::new(span, DeValue::Boolean(flag))
}

pub fn new_array<'i>(span: Range<usize>, values: impl IntoIterator<Item = Value<'i>>) -> Value<'i> {
    let mut array = DeArray::new();
    values.into_iter().for_each(|value| array.push(value));
    Spanned::new(span, DeValue::Array(array))
}

pub fn new_table<'i>(span: Range<usize>, entries: impl IntoIterator<Item = (&'static str, Value<'i>)>) -> Value<'i> {
    let mut table = DeTable::new();
    entries.into_iter().for_each(|(key, value)| set(&mut table, key, value));
    Spanned::new(span, DeValue::Table(table))
}

pub fn set<'i>(table: &mut DeTable<'i>, key: &'static str, value: Value<'i>) {
    table.insert(Spanned::new(value.span(), Cow::Borrowed(key)), value);
}

/// Renames a key, unless the table has both.
pub fn rename(table: &mut DeTable<'_>, old: &str, new: &'static str) {
    if !table.contains_key(new)
        && let Some((key, value)) = table.remove_entry(old)
    {
        table.insert(Spanned::new(key.span(), Cow::Borrowed(new)), value);
    }
}

/// Adds an element to an array. Any other value of the key becomes its first element.
pub fn append<'i>(table: &mut DeTable<'i>, key: &'static str, element: Value<'i>) {
    if let Some(DeValue::Array(array)) = table.get_mut(key).map(Spanned::get_mut) {
        return array.push(element);
    }
    let first = table.remove(key);
    set(table, key, new_array(element.span(), first.into_iter().chain([element])));
}

/// Removes a table whose keys have all been moved.
pub fn remove_if_empty(table: &mut DeTable<'_>, key: &str) {
    if get_table(table, key).is_some_and(|inner| inner.is_empty()) {
        table.remove(key);
    }
}
