//! Identifies files that are passed as a Wasm component but are something else, or that import what Orca does not
//! provide. The CLI checks a file before it uploads it, and a node before it compiles it.

pub mod interfaces;

use wasmparser::{Parser, Payload};

/// The first bytes of a core module and of a component.
pub const MODULE_HEADER: &[u8] = b"\0asm\x01\0\0\0";
pub const COMPONENT_HEADER: &[u8] = b"\0asm\x0d\0\x01\0";

/// Describes a file that cannot be deployed, as in "the module is …", and suggests a fix. Only the node's compiler finds
/// the remaining problems of a WebAssembly file.
pub fn describe_invalid(bytes: &[u8]) -> Option<(String, &'static str)> {
    if !bytes.starts_with(b"\0asm") {
        return not_a_component(bytes).map(|(format, fix)| (format.to_owned(), fix));
    }

    let names = interfaces::unsupported_imports(bytes);
    let fix = interfaces::import_hint(&names);
    (!names.is_empty())
        .then(|| (format!("a component that imports {}, which Orca does not provide", join_names(&names)), fix))
}

/// Those of the `variables` that the component has read while it was built, when they were not set. The Python template
/// lists them in a custom section, in which `*` stands for all.
pub fn find_build_time_variables(bytes: &[u8], variables: &[String]) -> Vec<String> {
    let section = Parser::new(0).parse_all(bytes).map_while(Result::ok).find_map(|payload| match payload {
        Payload::CustomSection(section) if section.name() == "orca:build-variables" => Some(section.data()),
        _ => None,
    });
    let names = Vec::from_iter(section.into_iter().flat_map(|names| names.split(|byte| *byte == b'\n')));
    let was_read = |variable: &&String| names.iter().any(|name| *name == b"*" || *name == variable.as_bytes());
    variables.iter().filter(was_read).cloned().collect()
}

/// Joins names as in "a, b and c".
pub fn join_names(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [only] => only.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// The format of a file that is not a component, and a suggested fix. Detected from the first bytes and, for a core
/// module, from its imports.
pub fn not_a_component(bytes: &[u8]) -> Option<(&'static str, &'static str)> {
    const BUILD_HINT: &str =
        "build it as a component: `cargo build --target wasm32-wasip2`, or `wasm-tools component new`";

    let text = bytes.trim_ascii_start();

    Some(match bytes {
        _ if bytes.starts_with(COMPONENT_HEADER) => return None,
        _ if bytes.starts_with(MODULE_HEADER) => return Some(describe_core_module(bytes)),
        _ if bytes.starts_with(b"\0asm") => ("a component in a non-standard format", BUILD_HINT),
        [] => ("an empty file", "build or download it again"),
        _ if bytes.starts_with(b"\x7fELF") => ("a Linux executable, not WebAssembly", BUILD_HINT),
        _ if bytes.starts_with(b"\x1f\x8b") || bytes.starts_with(b"PK") => {
            ("an archive, not WebAssembly", "unpack it, and specify the .wasm file that it contains")
        }
        _ if bytes.starts_with(b"\x28\xb5\x2f\xfd") || bytes.starts_with(b"\xfd7zXZ") || bytes.starts_with(b"BZh") => {
            ("compressed, not WebAssembly", "unpack it first")
        }
        _ if text.starts_with(b"(component") || text.starts_with(b"(module") => (
            "in the WebAssembly text format, not binary",
            "convert it to binary: `wasm-tools parse in.wat -o out.wasm`",
        ),
        _ if starts_with_ignore_case(text, "<!doctype html")
            || starts_with_ignore_case(text, "<html")
            || starts_with_ignore_case(text, "<?xml")
            || starts_with_ignore_case(text, "<head") =>
        {
            (
                "a web page, not WebAssembly",
                "the download failed and saved an error page: download it again, with `curl --fail`",
            )
        }
        _ if text.starts_with(b"{") || text.starts_with(b"[") => {
            ("JSON, not WebAssembly", "if it was downloaded, the download saved an error: use `curl --fail`")
        }
        _ if text.starts_with(b"version https://git-lfs") => {
            ("a Git LFS pointer, not the file itself", "fetch the file: `git lfs pull`")
        }
        _ if std::str::from_utf8(&bytes[..bytes.len().min(512)]).map_or_else(|e| e.valid_up_to() > 64, |_| true) => {
            ("text, not WebAssembly", "specify the .wasm file that your build produces")
        }
        _ => ("not WebAssembly", "specify the .wasm file that your build produces"),
    })
}

fn starts_with_ignore_case(text: &[u8], prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// Detects the target of a core module from its imports.
fn describe_core_module(bytes: &[u8]) -> (&'static str, &'static str) {
    let mut import_modules = Vec::new();
    for payload in Parser::new(0).parse_all(bytes) {
        match payload {
            Ok(Payload::ImportSection(imports)) => {
                import_modules
                    .extend(imports.into_imports().filter_map(Result::ok).map(|import| import.module.to_owned()));
            }
            Ok(_) => {}
            Err(_) => break,
        }
    }

    let imports_from = |prefix: &str| import_modules.iter().any(|module| module.starts_with(prefix));
    if imports_from("wasi_snapshot_preview1") || imports_from("wasi_unstable") {
        (
            "a core module for WASI 0.1 (preview 1), not a component",
            "build it for WASI 0.2 (`cargo build --target wasm32-wasip2`), or convert it to a component: `wasm-tools \
             component new --adapt wasi_snapshot_preview1.reactor.wasm`",
        )
    } else if imports_from("__wbindgen") || imports_from("wbg") {
        ("a core module for browsers (wasm-bindgen), not a component", "build it for servers: `--target wasm32-wasip2`")
    } else if imports_from("gojs") || import_modules.iter().any(|module| module == "go") {
        ("a core module for browsers (Go), not a component", "build it with TinyGo: `tinygo build -target=wasip2`")
    } else {
        (
            "a core module, not a component",
            "build it as a component: `cargo build --target wasm32-wasip2`, or `wasm-tools component new`",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_variables_that_a_build_has_read_are_found() {
        let find = |names: &str| {
            let content = [b"\x14orca:build-variables", names.as_bytes()].concat();
            let component = [COMPONENT_HEADER, &[0, u8::try_from(content.len()).unwrap()], &content].concat();
            find_build_time_variables(&component, &["KEY".to_owned(), "PORT".to_owned()])
        };
        assert_eq!(find("HOME\nKEY"), ["KEY"]);
        assert_eq!(find("*"), ["KEY", "PORT"]);
        assert!(find("").is_empty() && find("KEYS").is_empty());
    }
}
