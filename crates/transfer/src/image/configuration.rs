//! Computes a [content ID](super::identity) from the configuration file in an image's archive, without an engine.
//!
//! The file is read as Docker reads it: keys can have any case, and a command can be a string.

use bollard::models::{HealthConfig, ImageConfig, ImageInspect, ImageInspectRootFs};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::identity::{content_id, layers};

/// The configuration file of an image.
#[derive(Debug)]
pub struct Configuration {
    image: ImageInspect,
}

impl Configuration {
    /// [`None`] if the file is not JSON or lists no layers.
    pub fn parse(file: &[u8]) -> Option<Configuration> {
        let root: Value = serde_json::from_slice(file).ok()?;
        let layers = parse_field(find_field(&root, "rootfs"), "diff_ids")?;
        let os = parse_field::<String>(&root, "os").filter(|os| !os.is_empty());

        let image = ImageInspect {
            os: Some(os.unwrap_or_else(|| "linux".to_owned())),
            architecture: parse_field(&root, "architecture"),
            root_fs: Some(ImageInspectRootFs { typ: "layers".to_owned(), layers: Some(layers) }),
            config: Some(parse_runtime_config(find_field(&root, "config"))),
            ..ImageInspect::default()
        };
        Some(Configuration { image })
    }

    /// The digests of the uncompressed layers, from the lowest.
    pub fn layers(&self) -> &[String] {
        layers(&self.image)
    }

    /// Whether an engine reports this content ID for the image. Engines may add the default protocol to a port.
    pub fn has_content_id(&self, content: &str) -> bool {
        let mut normalized = self.image.clone();
        let ports = normalized.config.as_mut().and_then(|config| config.exposed_ports.as_mut());
        for port in ports.into_iter().flatten().filter(|port| !port.contains('/')) {
            port.push_str("/tcp");
        }

        [&self.image, &normalized].into_iter().any(|image| content_id(image).as_deref() == Some(content))
    }
}

fn parse_runtime_config(config: &Value) -> ImageConfig {
    let check = find_field(config, "Healthcheck");
    let healthcheck = HealthConfig {
        test: parse_field(check, "Test"),
        interval: parse_field(check, "Interval"),
        timeout: parse_field(check, "Timeout"),
        retries: parse_field(check, "Retries"),
        start_period: parse_field(check, "StartPeriod"),
        ..HealthConfig::default()
    };

    ImageConfig {
        user: parse_field(config, "User"),
        working_dir: parse_field(config, "WorkingDir"),
        stop_signal: parse_field(config, "StopSignal"),
        env: parse_field(config, "Env"),
        entrypoint: parse_command(config, "Entrypoint"),
        cmd: parse_command(config, "Cmd"),
        exposed_ports: parse_set(config, "ExposedPorts"),
        volumes: parse_set(config, "Volumes"),
        labels: parse_field(config, "Labels"),
        healthcheck: Some(healthcheck),
        ..ImageConfig::default()
    }
}

fn parse_command(object: &Value, name: &str) -> Option<Vec<String>> {
    parse_field(object, name).or_else(|| parse_field::<String>(object, name).map(|program| vec![program]))
}

/// A set is an object whose values are empty.
fn parse_set(object: &Value, name: &str) -> Option<Vec<String>> {
    find_field(object, name).as_object().map(|members| members.keys().cloned().collect())
}

fn parse_field<T: DeserializeOwned>(object: &Value, name: &str) -> Option<T> {
    T::deserialize(find_field(object, name)).ok()
}

/// Null if the field is missing.
fn find_field<'a>(object: &'a Value, name: &str) -> &'a Value {
    static NULL: Value = Value::Null;

    let field = object.as_object().into_iter().flatten().find(|(key, _)| key.eq_ignore_ascii_case(name));
    field.map_or(&NULL, |(_, value)| value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn inspected_content_id(config: &Value) -> String {
        let root = json!({"Type": "layers", "Layers": ["a", "b"]});
        let image = json!({"Os": "linux", "Architecture": "amd64", "Config": config, "RootFS": root});
        content_id(&serde_json::from_value(image).unwrap()).unwrap()
    }

    fn parse(config: &Value) -> Configuration {
        let file = json!({"architecture": "amd64", "config": config, "rootfs": {"diff_ids": ["a", "b"]}});
        Configuration::parse(file.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn the_file_has_the_content_id_of_the_inspected_image() {
        let check = json!({"Test": ["CMD", "true"], "Interval": 1, "Timeout": 2, "Retries": 3, "StartPeriod": 4});
        let config = json!({
            "User": "app", "WorkingDir": "/app", "StopSignal": "SIGINT", "Env": ["A=1"], "Entrypoint": ["tini"],
            "Cmd": ["app"], "ExposedPorts": {"80/tcp": {}}, "Volumes": {"/data": {}}, "Labels": {"a": "1"},
            "Healthcheck": check,
        });

        assert!(parse(&config).has_content_id(&inspected_content_id(&config)));
        assert!(!parse(&config).has_content_id(&inspected_content_id(&json!({"Cmd": ["app"]}))));
        assert!(Configuration::parse(b"{}").is_none());
    }

    #[test]
    fn other_spellings_of_a_configuration_have_the_same_content_id() {
        let configuration = parse(&json!({"cmd": "app", "exposedports": {"80": null}, "Labels": null}));

        for port in ["80", "80/tcp"] {
            let inspected = json!({"Cmd": ["app"], "ExposedPorts": {port: {}}});
            assert!(configuration.has_content_id(&inspected_content_id(&inspected)), "{port}");
        }
    }
}
