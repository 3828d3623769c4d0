//! Comparisons that allow additions.

use orca_model::collections::SortedSet;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Enough to show the cause; one renamed field appears in hundreds of samples.
const LOSSES_SHOWN_MAX: usize = 40;
/// What only a false warning about a renamed project needed: an optional field of a request, and the list in which the
/// plans of the fixtures have that warning.
const REMOVED: [&str; 2] = ["context.has_selected_name ", "files/service.toml: $.warnings"];

/// Lists the keys and values of `released` that are missing or different in `current`.
pub fn losses(path: &str, released: &Value, current: &Value) -> Vec<String> {
    match (released, current) {
        _ if released == current => Vec::new(),
        (Value::Object(released), Value::Object(current)) => released
            .iter()
            .flat_map(|(key, value)| match current.get(key) {
                Some(found) => losses(&format!("{path}.{key}"), value, found),
                None => vec![format!("{path}.{key} is missing")],
            })
            .collect(),
        (Value::Array(released), Value::Array(current)) if released.len() == current.len() => {
            let path = format!("{path}[]");
            released.iter().zip(current).flat_map(|(released, current)| losses(&path, released, current)).collect()
        }
        _ => vec![format!("{path} was {:.200} and is {:.200}", released.to_string(), current.to_string())],
    }
}

/// Decodes released JSON with this build's type, encodes it again and lists the losses.
pub fn round_trip<T: Serialize + DeserializeOwned>(name: &str, released: &str) -> Vec<String> {
    match serde_json::from_str::<T>(released) {
        Ok(decoded) => losses(name, &serde_json::from_str(released).unwrap(), &to_json_value(&decoded)),
        Err(error) => vec![format!("{name} cannot be decoded: {error:.200}")],
    }
}

/// Like [`round_trip`], but requires the same text, so an added or reordered key is also a difference.
pub fn exact_round_trip<T: Serialize + DeserializeOwned>(name: &str, released: &str) -> Vec<String> {
    let Ok(decoded) = serde_json::from_str::<T>(released) else { return round_trip::<T>(name, released) };
    let current = serde_json::to_string(&decoded).unwrap();
    if current == released {
        return Vec::new();
    }

    let common = released.chars().zip(current.chars()).take_while(|(released, current)| released == current).count();
    let rest = |text: &str| text.chars().skip(common).take(80).collect::<String>();
    vec![format!("{name} had `{}` and has `{}`", rest(released), rest(&current))]
}

/// Encodes the value as JSON text and parses it again.
pub fn to_json_value(value: &impl Serialize) -> Value {
    serde_json::from_str(&serde_json::to_string(value).unwrap()).unwrap()
}

/// Calls `visit` with the path and value of every node, except below the keys in `opaque`. Array indexes are omitted.
pub fn walk(path: &str, value: &Value, opaque: &[&str], visit: &mut impl FnMut(&str, &Value)) {
    visit(path, value);
    if let Some(object) = value.as_object() {
        for (key, value) in object {
            let path = format!("{path}.{key}");
            if opaque.contains(&key.as_str()) { visit(&path, &Value::Null) } else { walk(&path, value, opaque, visit) }
        }
    }

    for item in value.as_array().into_iter().flatten() {
        walk(&format!("{path}[]"), item, opaque, visit);
    }
}

#[track_caller]
pub fn assert_no_losses(source: &str, losses: impl IntoIterator<Item = String>) {
    let losses: SortedSet<String> =
        losses.into_iter().filter(|loss| !REMOVED.iter().any(|part| loss.contains(part))).collect();
    let shown: Vec<&str> = losses.iter().take(LOSSES_SHOWN_MAX).map(String::as_str).collect();
    assert!(
        losses.is_empty(),
        "this build is incompatible with {source} ({} differences); see tests/fixtures/compat/README.md\n  {}",
        losses.len(),
        shown.join("\n  ")
    );
}

#[test]
fn a_renamed_field_with_a_default_is_a_loss_and_a_new_field_is_not() {
    #[derive(Serialize, serde::Deserialize)]
    struct Node {
        #[serde(default)]
        unreachable: bool,
        #[serde(default)]
        version: u32,
    }

    assert_eq!(round_trip::<Vec<Node>>("nodes", r#"[{"dead":true}]"#), ["nodes[].dead is missing"]);
    assert_eq!(round_trip::<Vec<Node>>("nodes", r#"[{"unreachable":true}]"#), [""; 0]);
}

#[test]
fn an_exact_round_trip_reports_added_and_reordered_keys() {
    #[derive(Serialize, serde::Deserialize)]
    struct Node {
        id: u32,
        #[serde(default)]
        term: u32,
    }

    assert_eq!(exact_round_trip::<Node>("node", r#"{"id":1,"term":2}"#), [""; 0]);
    assert_eq!(exact_round_trip::<Node>("node", r#"{"id":1}"#), [r#"node had `}` and has `,"term":0}`"#]);
    assert_eq!(exact_round_trip::<Node>("node", r#"{"term":2,"id":1}"#).len(), 1);
}
