//! Recognizes the configuration files of other tools, and suggests how to migrate from each.

use std::path::Path;

use crate::exit::Failure;

/// The format of another tool's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Foreign {
    Compose,
    Kubernetes,
    Kamal,
    Yaml,
    Json,
    Dockerfile,
    Procfile,
    Fly,
    Nomad,
    Variables,
    Module,
}

/// What a directory may hold instead of ours.
const BESIDE: [&str; 10] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yaml",
    "docker-compose.yml",
    "config/deploy.yml",
    "fly.toml",
    "Procfile",
    "Dockerfile",
    "kustomization.yaml",
    "package.json",
];

/// That this is a file of another tool, by its name or by what is in it.
pub fn refuse(path: &Path, text: Option<&str>) -> Option<Failure> {
    let foreign = by_name(path).map(|named| by_text(text.unwrap_or_default()).unwrap_or(named));
    // TOML never has a line `word:`, whatever the file is called.
    let foreign = foreign.or_else(|| by_text(text?))?;
    let failure = Failure::input(format!("{} is {}; Orca reads TOML", path.display(), foreign.what()));
    Some(foreign.steps().iter().fold(failure.why(foreign.why()), |failure, step| failure.fix(*step)))
}

/// What is in a directory in which we find nothing of ours.
pub fn beside(directory: &Path) -> Option<String> {
    let found = BESIDE.iter().find(|name| directory.join(name).is_file())?;
    let foreign = by_name(Path::new(found))?;
    let then = if foreign == Foreign::Compose { "; `orca import compose` converts it to a service.toml" } else { "" };
    Some(format!("found {found}, {}, which Orca does not read{then}", foreign.what()))
}

fn by_name(path: &Path) -> Option<Foreign> {
    let name = path.file_name()?.to_string_lossy().to_ascii_lowercase();
    let extension = Path::new(&name).extension().map(|extension| extension.to_string_lossy().into_owned());
    let is_kamal = name == "deploy.yml" && path.parent().is_some_and(|parent| parent.ends_with("config"));
    match (name.as_str(), extension.as_deref()) {
        (_, Some("yml" | "yaml")) if name.contains("compose") => Some(Foreign::Compose),
        (_, Some("yml" | "yaml")) if is_kamal => Some(Foreign::Kamal),
        ("kustomization.yaml" | "kustomization.yml" | "chart.yaml", _) => Some(Foreign::Kubernetes),
        (_, Some("yml" | "yaml")) => Some(Foreign::Yaml),
        (_, Some("json")) => Some(Foreign::Json),
        ("dockerfile" | "containerfile", _) | (_, Some("dockerfile")) => Some(Foreign::Dockerfile),
        ("procfile", _) => Some(Foreign::Procfile),
        ("fly.toml", _) => Some(Foreign::Fly),
        (_, Some("hcl" | "nomad" | "tf")) => Some(Foreign::Nomad),
        (".env", _) | (_, Some("env")) => Some(Foreign::Variables),
        (_, Some("wasm" | "wat")) => Some(Foreign::Module),
        _ => None,
    }
}

fn by_text(text: &str) -> Option<Foreign> {
    let text = text.trim_start_matches('\u{feff}');
    let mut lines = text.lines().filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#'));
    let first = lines.next()?;
    if first.starts_with('{') {
        return Some(Foreign::Json);
    }
    let key = |line: &str| {
        let (key, rest) = line.split_once(':')?;
        let is_key = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
        (is_key && (rest.is_empty() || rest.starts_with(' '))).then(|| key.to_owned())
    };
    if key(first).is_none() && !first.starts_with("---") && !first.starts_with("- ") {
        return None;
    }
    let keys: Vec<String> = std::iter::once(first).chain(lines).filter_map(key).collect();
    let has = |name: &str| keys.iter().any(|key| key == name);
    Some(if has("apiVersion") {
        Foreign::Kubernetes
    } else if has("services") {
        Foreign::Compose
    } else if has("service") && has("image") {
        Foreign::Kamal
    } else {
        Foreign::Yaml
    })
}

impl Foreign {
    fn what(self) -> &'static str {
        match self {
            Foreign::Compose => "a Compose file (YAML)",
            Foreign::Kubernetes => "a Kubernetes manifest (YAML)",
            Foreign::Kamal => "a Kamal file (YAML)",
            Foreign::Yaml => "YAML",
            Foreign::Json => "JSON",
            Foreign::Dockerfile => "a Dockerfile",
            Foreign::Procfile => "a Procfile",
            Foreign::Fly => "a Fly.io file",
            Foreign::Nomad => "a HashiCorp configuration file",
            Foreign::Variables => "an environment file",
            Foreign::Module => "a WebAssembly module",
        }
    }

    fn why(self) -> &'static str {
        match self {
            Foreign::Compose => "Orca reads service.toml, and can generate it from a Compose project",
            Foreign::Kubernetes
            | Foreign::Kamal
            | Foreign::Yaml
            | Foreign::Json
            | Foreign::Procfile
            | Foreign::Fly
            | Foreign::Nomad => "Orca reads service.toml, and cannot import other formats yet",
            Foreign::Dockerfile => "Orca runs images, but cannot build them yet",
            Foreign::Variables => "it sets variables, but defines no service",
            Foreign::Module => "a service.toml lists the modules to run and their routes",
        }
    }

    fn steps(self) -> &'static [&'static str] {
        match self {
            Foreign::Compose => {
                &["generate an equivalent service.toml: `orca import compose`", "then deploy it: `orca deploy`"]
            }
            Foreign::Kubernetes
            | Foreign::Kamal
            | Foreign::Yaml
            | Foreign::Json
            | Foreign::Procfile
            | Foreign::Fly
            | Foreign::Nomad => &["create a service.toml: `orca init web` (`orca init` lists more examples)"],
            Foreign::Dockerfile => &[
                "build the image: `docker build -t NAME .`",
                "create a service.toml with `orca init web`, and set `image = \"NAME\"` in it",
            ],
            Foreign::Variables => &[
                "import them as secrets: `orca secrets import FILE --project PROJECT`",
                "or add them under `[service.env]` in service.toml",
            ],
            Foreign::Module => {
                &["create a service.toml with `orca init wasm`, and set `module = \"./NAME.wasm\"` in it"]
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_another_tool_is_known_by_its_name_or_by_what_is_in_it() {
        let what = |path: &str, text: &str| {
            refuse(Path::new(path), Some(text)).map(|failure| {
                assert!(!failure.why.is_empty() && !failure.fix.is_empty(), "{failure}");
                failure.message.clone()
            })
        };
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
            let expected = expected.map(|what| format!("{path} is {what}; Orca reads TOML"));
            assert_eq!(what(path, text), expected, "{path}: {text}");
        }
    }

    #[test]
    fn a_directory_says_what_is_in_it_instead() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(beside(directory.path()), None);
        std::fs::write(directory.path().join("docker-compose.yml"), "services:\n").unwrap();
        let told = beside(directory.path()).unwrap();
        assert_eq!(
            told,
            "found docker-compose.yml, a Compose file (YAML), which Orca does not read; `orca import compose` converts it to a service.toml"
        );
    }
}
