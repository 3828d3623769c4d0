//! Identifies an image by its content.
//!
//! An image ID is the digest of the configuration in Docker's classic store, and of the manifest in its containerd store.
//! The *content ID* is the same in both: a SHA-256 of the platform, the uncompressed layers and the runtime configuration.

use aws_lc_rs::digest::{SHA256, digest};
use bollard::models::ImageInspect;
use orca_model::collections::SortedSet;
use serde_json::{Value, json};

/// [`None`] without layers: the containerd store reports none for an image whose content is incomplete. Revisions store
/// the result, so the encoding must never change.
pub fn content_id(image: &ImageInspect) -> Option<String> {
    let layers = Some(layers(image)).filter(|layers| !layers.is_empty())?;
    let config = image.config.clone().unwrap_or_default();
    let check = config.healthcheck.unwrap_or_default();

    let labels: SortedSet<(String, String)> = config.labels.into_iter().flatten().collect();
    let limits = [check.interval, check.timeout, check.retries, check.start_period].map(Option::unwrap_or_default);

    // Engines differ in whether they omit empty values. Only arrays are used, whose order is defined.
    let fields = Value::Array(vec![
        text_value(image.os.clone()),
        text_value(image.architecture.clone()),
        json!(layers),
        text_value(config.user),
        text_value(config.working_dir),
        text_value(config.stop_signal),
        list_value(config.env),
        list_value(config.entrypoint),
        list_value(config.cmd),
        set_value(config.exposed_ports),
        set_value(config.volumes),
        json!(labels),
        list_value(check.test),
        json!(limits),
    ]);
    Some(sha256(&fields.to_string()))
}

fn text_value(text: Option<String>) -> Value {
    json!(text.unwrap_or_default())
}

fn list_value(list: Option<Vec<String>>) -> Value {
    json!(list.unwrap_or_default())
}

fn set_value(list: Option<Vec<String>>) -> Value {
    json!(list.into_iter().flatten().collect::<SortedSet<_>>())
}

/// The digests of the uncompressed layers, from the lowest.
pub fn layers(image: &ImageInspect) -> &[String] {
    image.root_fs.as_ref().and_then(|root| root.layers.as_deref()).unwrap_or_default()
}

/// The digest of a text, in the form `sha256:HEX`.
pub fn sha256(text: &str) -> String {
    format!("sha256:{}", hex::encode(digest(&SHA256, text.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(id: &str, config: Value, layers: &[&str]) -> Option<String> {
        let root = json!({"Type": "layers", "Layers": layers});
        let image = json!({"Id": id, "Os": "linux", "Architecture": "amd64", "Config": config, "RootFS": root});
        content_id(&serde_json::from_value(image).unwrap())
    }

    #[test]
    fn both_stores_give_an_image_the_same_content_id() {
        let classic = json!({"User": "", "Cmd": ["app"], "Entrypoint": null, "Labels": {}, "Image": "sha256:9"});
        let containerd = json!({"Cmd": ["app"]});
        let id = content("sha256:1", classic, &["a", "b"]);
        assert!(id.is_some());
        assert_eq!(content("sha256:2", containerd.clone(), &["a", "b"]), id);
        assert_ne!(content("sha256:2", containerd, &["a", "c"]), id);
        assert_ne!(content("sha256:2", json!({"Entrypoint": ["app"]}), &["a", "b"]), id);
    }

    #[test]
    fn an_image_with_an_empty_root_file_system_has_no_content_id() {
        assert_eq!(content("sha256:1", json!({}), &[]), None);
        assert_eq!(content_id(&ImageInspect::default()), None);
    }
}
