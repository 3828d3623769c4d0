//! Explains why a file is rejected as a module. wasmtime's validation decides whether a module runs; this module
//! inspects a rejected file to report its format or the features that it needs.

use orca_model::report::reason::ModuleReason;
use orca_source::component::interfaces::WasiVersion;
use orca_source::component::{COMPONENT_HEADER, MODULE_HEADER, join_names, not_a_component};
use serde::{Deserialize, Serialize};
use wasmparser::{Validator, WasmFeatures};

/// The WebAssembly features that modules may use: all that the WASI 0.2 toolchains emit. Wasmtime's other features are
/// disabled, because no toolchain needs them and each adds risk.
const SUPPORTED_FEATURES: WasmFeatures = WasmFeatures::WASM2
    .union(WasmFeatures::EXTENDED_CONST)
    .union(WasmFeatures::COMPONENT_MODEL)
    .difference(WasmFeatures::GC_TYPES);

/// The disabled features with their common names.
const DISABLED_FEATURES: [(WasmFeatures, &str); 18] = [
    (WasmFeatures::MEMORY64, "64-bit memories (memory64)"),
    (WasmFeatures::MULTI_MEMORY, "several memories in one module (multi-memory)"),
    (WasmFeatures::RELAXED_SIMD, "relaxed SIMD"),
    (WasmFeatures::TAIL_CALL, "tail calls"),
    (WasmFeatures::THREADS, "threads (shared memory and atomics)"),
    (WasmFeatures::SHARED_EVERYTHING_THREADS, "threads (shared-everything)"),
    (WasmFeatures::EXCEPTIONS, "exceptions (exnref)"),
    (WasmFeatures::LEGACY_EXCEPTIONS, "exceptions (the legacy form)"),
    (WasmFeatures::GC, "garbage collection (gc)"),
    (WasmFeatures::GC_TYPES, "references to objects of the host (externref)"),
    (WasmFeatures::FUNCTION_REFERENCES, "typed function references"),
    (WasmFeatures::CUSTOM_PAGE_SIZES, "custom page sizes"),
    (WasmFeatures::WIDE_ARITHMETIC, "wide arithmetic"),
    (WasmFeatures::STACK_SWITCHING, "stack switching"),
    (WasmFeatures::CM_ASYNC, "async functions without WASI 0.3"),
    (WasmFeatures::CM_THREADING, "threads of components"),
    (WasmFeatures::CM_ERROR_CONTEXT, "error contexts of components"),
    (WasmFeatures::CM64, "64-bit components"),
];

/// The reason a file is not a usable module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[error("{}", self.reason())]
pub enum InvalidModule {
    NotAComponent {
        #[serde(rename = "what")]
        file_format: String,
        fix: String,
    },
    #[serde(rename = "needs")]
    UnsupportedFeatures(Vec<String>),
    #[serde(rename = "cut_short")]
    Truncated {
        bytes: usize,
    },
    Invalid(String),
}

impl InvalidModule {
    pub(super) fn reason(&self) -> ModuleReason {
        match self {
            InvalidModule::NotAComponent { file_format, fix } => {
                ModuleReason::new(format!("the module is {file_format}")).with_fix(fix)
            }
            InvalidModule::UnsupportedFeatures(features) => {
                ModuleReason::new(format!("the module needs {}, which Orca does not provide", join_names(features)))
                    .with_fix("rebuild it without these features (for Rust, remove the `-C target-feature` flags)")
            }
            InvalidModule::Truncated { bytes } => {
                ModuleReason::new(format!("the module file is truncated after {bytes} bytes"))
                    .with_fix("build or download it again, and compare its size with the original")
            }
            InvalidModule::Invalid(details) => ModuleReason::new("the module is not a valid component")
                .with_details(details)
                .with_fix("build it again with current tools"),
        }
    }
}

/// Disables the features that modules may not use.
pub(super) fn disable_unsupported_features(config: &mut wasmtime::Config, version: WasiVersion) {
    for (feature, _) in disabled_features(version) {
        config.wasm_features(feature, false);
    }
}

fn supported_features(version: WasiVersion) -> WasmFeatures {
    match version {
        WasiVersion::P2 => SUPPORTED_FEATURES,
        WasiVersion::P3 => SUPPORTED_FEATURES | WasmFeatures::CM_ASYNC,
    }
}

fn disabled_features(version: WasiVersion) -> impl Iterator<Item = (WasmFeatures, &'static str)> {
    DISABLED_FEATURES.into_iter().filter(move |(feature, _)| !supported_features(version).contains(*feature))
}

/// If the file is not a component, returns its format and a suggested fix.
pub(super) fn check_format(bytes: &[u8]) -> Option<InvalidModule> {
    // A file that ends within the header may be a truncated component.
    let is_header_prefix =
        !bytes.is_empty() && (COMPONENT_HEADER.starts_with(bytes) || MODULE_HEADER.starts_with(bytes));
    if is_header_prefix && bytes.len() < COMPONENT_HEADER.len() {
        return Some(InvalidModule::Truncated { bytes: bytes.len() });
    }

    not_a_component(bytes).map(|(file_format, fix)| InvalidModule::NotAComponent {
        file_format: file_format.to_owned(),
        fix: fix.to_owned(),
    })
}

/// Explains why a component does not compile; `problem` is the compiler's message.
pub(super) fn diagnose_failure(bytes: &[u8], problem: String) -> InvalidModule {
    let validate = |features| Validator::new_with_features(features).validate_all(bytes);
    let version = WasiVersion::of_component(bytes);
    if validate(supported_features(version)).is_ok() {
        return InvalidModule::Invalid(problem);
    }

    match validate(WasmFeatures::all()) {
        Err(error) if error.message().contains("unexpected end") => InvalidModule::Truncated { bytes: bytes.len() },
        Err(error) => InvalidModule::Invalid(format!("{} at byte {}", error.message(), error.offset())),
        Ok(_) => {
            let missing =
                disabled_features(version).filter(|(feature, _)| validate(WasmFeatures::all() - *feature).is_err());
            let names: Vec<String> = missing.map(|(_, name)| name.to_owned()).collect();
            if names.is_empty() { InvalidModule::Invalid(problem) } else { InvalidModule::UnsupportedFeatures(names) }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Encodes a core module from pairs of a section ID and the section's content.
    pub fn core_module_with(sections: &[(u8, &[u8])]) -> Vec<u8> {
        encode_sections(b"\0asm\x01\0\0\0", sections)
    }

    /// Encodes a component from pairs of a section ID and the section's content.
    fn component(sections: &[(u8, &[u8])]) -> Vec<u8> {
        encode_sections(b"\0asm\x0d\0\x01\0", sections)
    }

    fn encode_sections(header: &[u8], sections: &[(u8, &[u8])]) -> Vec<u8> {
        let mut bytes = header.to_vec();
        for (number, section) in sections {
            bytes.push(*number);
            // Two bytes of LEB128 are enough for the length of these sections.
            bytes.extend([(section.len() & 0x7f) as u8 | 0x80, (section.len() >> 7) as u8]);
            bytes.extend(*section);
        }
        bytes
    }

    pub fn component_with_module(module: &[u8]) -> Vec<u8> {
        component(&[(1, module)])
    }

    /// Follows the same steps as the compiler.
    fn compile(bytes: &[u8]) -> Result<(), InvalidModule> {
        if let Some(invalid) = check_format(bytes) {
            return Err(invalid);
        }
        let mut config = wasmtime::Config::new();
        config.wasm_component_model(true);
        disable_unsupported_features(&mut config, WasiVersion::P2);
        let engine = wasmtime::Engine::new(&config).expect("an engine");
        let compiled = engine.precompile_component(bytes);
        compiled.map(drop).map_err(|error| diagnose_failure(bytes, format!("{error:#}")))
    }

    #[test]
    fn an_error_names_each_unsupported_feature() {
        const FUNCTION: (u8, &[u8]) = (1, &[1, 0x60, 0, 0]);

        let mut swizzle = vec![1, 41, 0];
        swizzle.extend([0xfd, 0x0c].into_iter().chain([0; 16]).chain([0xfd, 0x0c]).chain([0; 16]));
        swizzle.extend([0xfd, 0x80, 0x02, 0x1a, 0x0b]);
        swizzle[1] = (swizzle.len() - 2) as u8;

        for (name, bytes) in [
            ("64-bit memories (memory64)", component_with_module(&core_module_with(&[(5, &[1, 4, 1])]))),
            (
                "several memories in one module (multi-memory)",
                component_with_module(&core_module_with(&[(5, &[2, 0, 1, 0, 1])])),
            ),
            (
                "tail calls",
                component_with_module(&core_module_with(&[FUNCTION, (3, &[1, 0]), (10, &[1, 4, 0, 0x12, 0, 0x0b])])),
            ),
            ("relaxed SIMD", component_with_module(&core_module_with(&[FUNCTION, (3, &[1, 0]), (10, &swizzle)]))),
            ("threads (shared memory and atomics)", component_with_module(&core_module_with(&[(5, &[1, 3, 1, 1])]))),
            ("exceptions (exnref)", component_with_module(&core_module_with(&[FUNCTION, (13, &[1, 0, 0])]))),
            ("garbage collection (gc)", component_with_module(&core_module_with(&[(1, &[1, 0x5f, 0])]))),
            ("async functions without WASI 0.3", component(&[(7, &[1, 0x65, 0])])),
        ] {
            let invalid = compile(&bytes).expect_err(name);
            let InvalidModule::UnsupportedFeatures(names) = &invalid else { panic!("{name}: {invalid:?}") };
            assert!(names.iter().any(|listed| listed == name), "{name}: {names:?}");
            assert!(invalid.to_string().contains("which Orca does not provide; "), "{invalid}");
        }

        compile(&component_with_module(&core_module_with(&[(5, &[1, 0, 1])])))
            .expect("a single 32-bit memory is supported");
    }

    #[test]
    fn a_file_truncated_at_any_length_is_reported_as_truncated() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/hello/hello.wasm");
        let module = std::fs::read(path).expect("the example");
        for length in (1..module.len()).step_by(module.len() / 60) {
            let invalid =
                check_format(&module[..length]).unwrap_or_else(|| diagnose_failure(&module[..length], String::new()));
            assert_eq!(invalid, InvalidModule::Truncated { bytes: length });
        }
    }

    /// A core module that imports one function from `module`.
    fn importing(module: &str) -> Vec<u8> {
        let mut section = vec![1, module.len() as u8];
        section.extend(module.as_bytes());
        section.extend([1, b'f', 0, 0]);
        core_module_with(&[(1, &[1, 0x60, 0, 0]), (2, &section)])
    }

    #[test]
    fn an_error_names_the_format_of_a_file_that_is_not_a_component_and_a_fix() {
        for (bytes, file_format, fix) in [
            (importing("wasi_snapshot_preview1"), "WASI 0.1 (preview 1)", "wasm32-wasip2"),
            (importing("__wbindgen_placeholder__"), "browsers (wasm-bindgen)", "wasm32-wasip2"),
            (importing("gojs"), "browsers (Go)", "tinygo"),
            (importing("env"), "a core module, not", "wasm-tools component new"),
            (b"<!DOCTYPE html><html>404".to_vec(), "a web page", "curl --fail"),
            (b"{\"message\": \"Not Found\"}".to_vec(), "JSON", "curl --fail"),
            (b"version https://git-lfs.github.com/spec/v1\noid".to_vec(), "Git LFS", "git lfs pull"),
            (b"hello, this is a note".to_vec(), "text, not", ".wasm file"),
            (b"\x1f\x8b\x08".to_vec(), "an archive", "unpack"),
            (b"\xff\xfe\x00\x80".to_vec(), "not WebAssembly", ".wasm file"),
            (b"".to_vec(), "an empty file", "again"),
        ] {
            let message = check_format(&bytes).expect(file_format).to_string();
            let (cause, next) = message.split_once("; ").expect("a next step");
            assert!(cause.contains(file_format) && next.contains(fix), "{message}");
        }
    }
}
