//! The WASI interfaces that Orca provides, and those that a component uses.

use wasmparser::component_types::ComponentEntityType;
use wasmparser::types::Types;
use wasmparser::{Parser, Payload, ValidPayload, Validator, WasmFeatures};

use super::COMPONENT_HEADER;

/// The interfaces of each package: in both versions, only in 0.2, and only in 0.3.
const INTERFACES: [(&str, &str, &str, &str); 7] = [
    (
        "cli",
        "environment exit stdin stdout stderr terminal-input terminal-output terminal-stdin terminal-stdout terminal-stderr",
        "",
        "types",
    ),
    ("clocks", "monotonic-clock", "wall-clock", "types system-clock"),
    ("filesystem", "types preopens", "", ""),
    ("http", "types", "outgoing-handler", "client"),
    ("io", "", "error poll streams", ""),
    ("random", "random insecure insecure-seed", "", ""),
    ("sockets", "ip-name-lookup", "network instance-network tcp tcp-create-socket udp udp-create-socket", "types"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WasiVersion {
    /// WASI 0.2.
    P2,
    /// WASI 0.3, which has asynchronous functions. Such a component may also use the interfaces of 0.2.
    P3,
}

impl WasiVersion {
    /// The newest version among the imports and exports.
    pub fn of_component(bytes: &[u8]) -> WasiVersion {
        let (imports, exports) = interface_names(bytes);
        let uses_p3 = imports.iter().chain(&exports).any(|name| name.starts_with("wasi:") && name.contains("@0.3."));
        if uses_p3 { WasiVersion::P3 } else { WasiVersion::P2 }
    }
}

/// Whether Orca provides this import to every module.
pub fn is_supported_import(import: &str) -> bool {
    let parts = import.strip_prefix("wasi:").and_then(|name| {
        let (package, rest) = name.split_once('/')?;
        Some((package, rest.split_once('@')?))
    });
    // The interfaces of a release candidate differ from the final ones.
    let Some((package, (interface, version))) = parts.filter(|(_, (_, version))| !version.contains('-')) else {
        return false;
    };

    INTERFACES.iter().filter(|(name, ..)| *name == package).any(|(_, both, only_p2, only_p3)| {
        let specific = match version.rsplit_once('.') {
            Some(("0.2", _)) => only_p2,
            Some(("0.3", _)) if package != "io" => only_p3,
            Some(_) | None => return false,
        };
        both.split_whitespace().chain(specific.split_whitespace()).any(|name| name == interface)
    })
}

/// The imports with functions that Orca does not provide, in backticks. An import that has only types needs no host.
pub fn unsupported_imports(bytes: &[u8]) -> Vec<String> {
    let (mut imports, _) = interface_names(bytes);
    imports.retain(|name| !is_supported_import(name));
    if imports.is_empty() {
        return Vec::new();
    }

    let Some(types) = read_types(bytes) else { return Vec::new() };
    let is_function = |entity: &ComponentEntityType| matches!(entity, ComponentEntityType::Func(_));
    imports.retain(|name| match types.component_item_for_import(name).map(|item| &item.ty) {
        Some(ComponentEntityType::Instance(id)) => types[*id].exports.values().any(|item| is_function(&item.ty)),
        entity => entity.is_some_and(is_function),
    });
    imports.iter().map(|name| format!("`{name}`")).collect()
}

/// The suggested fix for unsupported imports, which are in backticks.
pub fn import_hint(names: &[String]) -> &'static str {
    if names.iter().any(|name| name.starts_with("`wasi:") && name.contains(".0-rc")) {
        "it is built for a draft of WASI: build it again with current tools"
    } else {
        "rebuild it without these imports: Orca provides WASI 0.2 and 0.3, including wasi:http"
    }
}

/// The imports and the exports of the outermost component, as far as it can be parsed.
fn interface_names(bytes: &[u8]) -> (Vec<&str>, Vec<&str>) {
    let mut imports = Vec::new();
    let mut exports = Vec::new();
    let mut depth = 0;

    for payload in Parser::new(0).parse_all(bytes).map_while(Result::ok) {
        match payload {
            Payload::Version { .. } => depth += 1,
            Payload::End(_) => depth -= 1,
            Payload::ComponentImportSection(section) if depth == 1 => {
                imports.extend(section.into_iter().map_while(Result::ok).map(|import| import.name.name));
            }
            Payload::ComponentExportSection(section) if depth == 1 => {
                exports.extend(section.into_iter().map_while(Result::ok).map(|export| export.name.name));
            }
            _ => {}
        }
    }

    (imports, exports)
}

/// The types of a valid component. The code of its functions is not validated.
fn read_types(bytes: &[u8]) -> Option<Types> {
    let mut validator = Validator::new_with_features(WasmFeatures::all());
    let mut outermost = None;
    for payload in Parser::new(0).parse_all(bytes) {
        if let ValidPayload::End(types) = validator.payload(&payload.ok()?).ok()? {
            outermost = Some(types);
        }
    }
    outermost.filter(|_| bytes.starts_with(COMPONENT_HEADER))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The type of an instance that exports the function `f`.
    const WITH_FUNCTION: &[u8] = &[0x42, 2, 1, 0x40, 0, 1, 0, 4, 0, 1, b'f', 1, 0];
    const EMPTY: &[u8] = &[0x42, 0];

    fn importing(name: &str, instance_type: &[u8]) -> Vec<u8> {
        let types = [&[1], instance_type].concat();
        let imports = [&[1, 0, name.len() as u8], name.as_bytes(), &[5, 0]].concat();
        [COMPONENT_HEADER, &[7, types.len() as u8], &types, &[10, imports.len() as u8], &imports].concat()
    }

    #[test]
    fn only_an_unknown_import_with_functions_is_reported() {
        for name in ["wasi:http/types@0.2.3", "wasi:sockets/tcp@0.2.0", "wasi:http/client@0.3.0"] {
            assert_eq!(unsupported_imports(&importing(name, WITH_FUNCTION)), [""; 0], "{name}");
        }

        for name in [
            "wasi:keyvalue/store@0.2.0",
            "wasi:http/handler@0.3.0",
            "wasi:io/poll@0.3.0",
            "wasi:http/types@0.3.0-rc-2025-09-16",
            "wasi:http/types",
            "my:own/thing",
        ] {
            assert_eq!(unsupported_imports(&importing(name, WITH_FUNCTION)), [format!("`{name}`")]);
            assert_eq!(unsupported_imports(&importing(name, EMPTY)), [""; 0], "{name}");
        }
    }

    #[test]
    fn the_version_follows_the_interfaces_and_a_truncated_file_is_left_to_the_compiler() {
        assert_eq!(WasiVersion::of_component(&importing("wasi:http/types@0.2.3", EMPTY)), WasiVersion::P2);
        assert_eq!(WasiVersion::of_component(&importing("wasi:http/types@0.3.0", EMPTY)), WasiVersion::P3);

        let component = importing("my:own/thing", WITH_FUNCTION);
        assert!((0..component.len()).all(|length| unsupported_imports(&component[..length]).is_empty()));
    }
}
