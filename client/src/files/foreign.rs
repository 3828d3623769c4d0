//! Recognizes the configuration files of other tools, and suggests how to migrate from each.

use std::path::Path;

use crate::exit::Failure;

/// The format of another tool's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ForeignFormat {
    Compose,
    Kubernetes,
    Kamal,
    Yaml,
    Json,
    Dockerfile,
    Procfile,
    Fly,
    Nomad,
    EnvFile,
    WasmModule,
}

/// Files of other tools that a directory may contain instead of Orca's.
const FOREIGN_FILES: [&str; 4] = ["config/deploy.yml", "fly.toml", "Procfile", "kustomization.yaml"];

/// Returns a failure if the name or content identifies the file as another tool's.
pub fn foreign_file_failure(path: &Path, text: Option<&str>) -> Option<Failure> {
    let foreign = format_by_name(path).map(|named| format_by_content(text.unwrap_or_default()).unwrap_or(named));
    // TOML never has a line `word:`, whatever the file is called.
    let foreign = foreign.or_else(|| format_by_content(text?))?;

    let failure = Failure::invalid_input(format!("{} is {}; Orca reads TOML", path.display(), foreign.description()));
    Some(
        foreign
            .migration_steps()
            .iter()
            .fold(failure.with_cause(foreign.reason()), |failure, step| failure.with_fix(*step)),
    )
}

/// Whether this is a Compose file. A `.toml` file never is, whatever it contains.
pub fn is_compose(path: &Path, text: &str) -> bool {
    let named = format_by_name(path);
    named == Some(ForeignFormat::Compose)
        || (named == Some(ForeignFormat::Yaml) && format_by_content(text) == Some(ForeignFormat::Compose))
}

/// Describes other tools' files in a directory without Orca files.
pub fn describe_foreign_files(directory: &Path) -> Option<String> {
    let found = FOREIGN_FILES.iter().find(|name| directory.join(name).is_file())?;
    let foreign = format_by_name(Path::new(found))?;
    Some(format!("found {found}, {}, which Orca does not read", foreign.description()))
}

fn format_by_name(path: &Path) -> Option<ForeignFormat> {
    let name = path.file_name()?.to_string_lossy().to_ascii_lowercase();
    let extension = Path::new(&name).extension().map(|extension| extension.to_string_lossy().into_owned());
    let is_kamal = name == "deploy.yml" && path.parent().is_some_and(|parent| parent.ends_with("config"));

    match (name.as_str(), extension.as_deref()) {
        (_, Some("yml" | "yaml")) if name.contains("compose") => Some(ForeignFormat::Compose),
        (_, Some("yml" | "yaml")) if is_kamal => Some(ForeignFormat::Kamal),
        ("kustomization.yaml" | "kustomization.yml" | "chart.yaml", _) => Some(ForeignFormat::Kubernetes),
        (_, Some("yml" | "yaml")) => Some(ForeignFormat::Yaml),
        (_, Some("json")) => Some(ForeignFormat::Json),
        ("dockerfile" | "containerfile", _) | (_, Some("dockerfile")) => Some(ForeignFormat::Dockerfile),
        ("procfile", _) => Some(ForeignFormat::Procfile),
        ("fly.toml", _) => Some(ForeignFormat::Fly),
        (_, Some("hcl" | "nomad" | "tf")) => Some(ForeignFormat::Nomad),
        (".env", _) | (_, Some("env")) => Some(ForeignFormat::EnvFile),
        (_, Some("wasm" | "wat")) => Some(ForeignFormat::WasmModule),
        _ => None,
    }
}

fn format_by_content(text: &str) -> Option<ForeignFormat> {
    let mut lines = text.lines().filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#'));
    let first = lines.next()?;
    if first.starts_with('{') {
        return Some(ForeignFormat::Json);
    }

    if yaml_key(first).is_none() && !first.starts_with("---") && !first.starts_with("- ") {
        return None;
    }

    let keys: Vec<String> = std::iter::once(first).chain(lines).filter_map(yaml_key).collect();
    let has = |name: &str| keys.iter().any(|key| key == name);
    Some(if has("apiVersion") {
        ForeignFormat::Kubernetes
    } else if has("services") {
        ForeignFormat::Compose
    } else if has("service") && has("image") {
        ForeignFormat::Kamal
    } else {
        ForeignFormat::Yaml
    })
}

/// The key of a line of the form `key:` or `key: value`.
fn yaml_key(line: &str) -> Option<String> {
    let (key, rest) = line.split_once(':')?;
    let is_key = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    (is_key && (rest.is_empty() || rest.starts_with(' '))).then(|| key.to_owned())
}

impl ForeignFormat {
    fn description(self) -> &'static str {
        match self {
            ForeignFormat::Compose => "a Compose file (YAML)",
            ForeignFormat::Kubernetes => "a Kubernetes manifest (YAML)",
            ForeignFormat::Kamal => "a Kamal file (YAML)",
            ForeignFormat::Yaml => "YAML",
            ForeignFormat::Json => "JSON",
            ForeignFormat::Dockerfile => "a Dockerfile",
            ForeignFormat::Procfile => "a Procfile",
            ForeignFormat::Fly => "a Fly.io file",
            ForeignFormat::Nomad => "a HashiCorp configuration file",
            ForeignFormat::EnvFile => "an environment file",
            ForeignFormat::WasmModule => "a WebAssembly module",
        }
    }

    fn reason(self) -> &'static str {
        match self {
            ForeignFormat::Compose => "a Compose project is deployed on its own, from files that end in .yaml or .yml",
            ForeignFormat::Kubernetes
            | ForeignFormat::Kamal
            | ForeignFormat::Yaml
            | ForeignFormat::Json
            | ForeignFormat::Procfile
            | ForeignFormat::Fly
            | ForeignFormat::Nomad => "Orca reads service.toml, and cannot import other formats yet",
            ForeignFormat::Dockerfile => "it describes an image, but defines no service",
            ForeignFormat::EnvFile => "it sets variables, but defines no service",
            ForeignFormat::WasmModule => "a service.toml lists the modules to run and their routes",
        }
    }

    fn migration_steps(self) -> &'static [&'static str] {
        match self {
            ForeignFormat::Compose => {
                &["generate an equivalent service.toml: `orca import compose`", "then deploy it: `orca deploy`"]
            }
            ForeignFormat::Kubernetes
            | ForeignFormat::Kamal
            | ForeignFormat::Yaml
            | ForeignFormat::Json
            | ForeignFormat::Procfile
            | ForeignFormat::Fly
            | ForeignFormat::Nomad => &["create a service.toml: `orca init web` (`orca init` lists more examples)"],
            ForeignFormat::Dockerfile => &[
                "deploy its directory: `orca deploy -f DIRECTORY`",
                "or create a service.toml in its directory: `orca init web`",
            ],
            ForeignFormat::EnvFile => &[
                "import them as secrets: `orca secrets import FILE --project PROJECT`",
                "or add them under `[service.env]` in service.toml",
            ],
            ForeignFormat::WasmModule => {
                &["create a service.toml with `orca init wasm`, and set `module = \"./NAME.wasm\"` in it"]
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_another_tool_is_recognized_by_its_name_or_content() {
        for (path, text, expected) in [
            ("docker-compose.yml", "services:\n  web:\n", Some("a Compose file (YAML)")),
            ("compose.yaml", "", Some("a Compose file (YAML)")),
            ("stack.yml", "# ours\nversion: \"3\"\nservices:\n  a: 1\n", Some("a Compose file (YAML)")),
            ("service.toml", "x-common: &c\n  a: 1\nservices:\n", Some("a Compose file (YAML)")),
            ("k8s.yaml", "---\napiVersion: v1\nkind: Service\n", Some("a Kubernetes manifest (YAML)")),
            ("config/deploy.yml", "service: shop\nimage: me/shop\n", Some("a Kamal file (YAML)")),
            ("x.yml", "- a\n", Some("YAML")),
            ("service.toml", "{ \"services\": {} }", Some("JSON")),
            ("Dockerfile", "FROM nginx", Some("a Dockerfile")),
            (".env", "A=1", Some("an environment file")),
            ("fly.toml", "app = \"x\"", Some("a Fly.io file")),
            ("hello.wasm", "", Some("a WebAssembly module")),
            ("service.toml", "project = \"a:b\"\n[[service]]\n", None),
            ("service.toml", "[service]\nname = 1\nservices: x\n", None),
            ("shop", "", None),
        ] {
            let expected = expected.map(|description| format!("{path} is {description}; Orca reads TOML"));
            assert_eq!(refusal_message(path, text), expected, "{path}: {text}");
        }
    }

    fn refusal_message(path: &str, text: &str) -> Option<String> {
        foreign_file_failure(Path::new(path), Some(text)).map(|failure| {
            assert!(!failure.causes.is_empty() && !failure.fixes.is_empty(), "{failure}");
            failure.message.clone()
        })
    }

    #[test]
    fn a_foreign_file_in_a_directory_is_named() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(describe_foreign_files(directory.path()), None);
        std::fs::write(directory.path().join("fly.toml"), "").unwrap();
        let hint = describe_foreign_files(directory.path()).unwrap();
        assert_eq!(hint, "found fly.toml, a Fly.io file, which Orca does not read");
    }
}
