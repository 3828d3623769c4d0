//! Modules that are pulled from a registry or built on a node.

use std::fs;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::json;

use crate::support::{Node, PASSWORD_HASH, Registry, module_toml, requires_docker};

const PASSWORD: &str = "p?>~~~???w";

fn read_fixture(name: &str) -> Vec<u8> {
    fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/{name}.wasm"))).unwrap()
}

/// A component that imports a function of `wasi:keyvalue/store`.
fn unsupported_component() -> Vec<u8> {
    let types = [1, 0x42, 2, 1, 0x40, 0, 1, 0, 4, 0, 1, b'f', 1, 0];
    let imports = [&[1, 0][..], &super::with_length(b"wasi:keyvalue/store@0.2.0"), &[5, 0]].concat();
    [b"\0asm\x0d\0\x01\0".to_vec(), super::section(7, types.into()), super::section(10, imports)].concat()
}

/// Sends a file to the registry, and returns a header of the response.
fn upload(method: &str, url: &str, media_type: &str, content: &[u8], header: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, content).unwrap();
    let mut curl = orca_tests::programs::curl();
    curl.args(["--silent", "--show-error", "--fail", "--output", "/dev/null", "--user", &format!("reader:{PASSWORD}")]);
    curl.args(["--request", method, "--header", &format!("content-type: {media_type}")]);
    curl.args([
        "--write-out",
        &format!("%header{{{header}}}"),
        "--data-binary",
        &format!("@{}", file.path().display()),
        url,
    ]);

    let output = curl.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Pushes a component in the layout of `wkg oci push`, and returns the digest of its manifest.
fn push(registry: &Registry, tag: &str, component: &[u8]) -> String {
    let repository = format!("http://{}/v2/acme/web", registry.address);
    let push_blob = |media_type: &str, content: &[u8]| {
        let hash = digest(&SHA256, content);
        let digest = hash.as_ref().iter().fold("sha256:".to_owned(), |text, byte| format!("{text}{byte:02x}"));
        let location = upload("POST", &format!("{repository}/blobs/uploads/"), media_type, b"", "location");
        upload("PUT", &format!("{location}&digest={digest}"), "application/octet-stream", content, "location");
        json!({ "mediaType": media_type, "digest": digest, "size": content.len() })
    };

    let media_type = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": media_type,
        "config": push_blob("application/vnd.wasm.config.v0+json", br#"{"architecture":"wasm","os":"wasip2"}"#),
        "layers": [push_blob("application/wasm", component)],
    });
    let url = format!("{repository}/manifests/{tag}");
    upload("PUT", &url, media_type, manifest.to_string().as_bytes(), "docker-content-digest")
}

#[test]
fn a_module_from_a_registry_is_pinned_and_outlives_the_registry() {
    let registry = Registry::start(Some(PASSWORD_HASH));
    let node = Node::start();
    node.set_secret("PASSWORD", PASSWORD);
    let reference = format!("oci://{}/acme/web", registry.address);
    let login = "registry = { username = \"reader\", password = \"${secrets.PASSWORD}\" }";
    let toml = |version: &str, login: &str| module_toml("web", Path::new(&format!("{reference}{version}")), login);

    let first = push(&registry, "1", &read_fixture("probe"));
    push(&registry, "bad", &unsupported_component());
    for (toml, reason) in [
        (toml(":1", ""), "set `registry` in the service"),
        (toml(":2", login), "check the name and the tag"),
        (toml(":bad", login), "imports `wasi:keyvalue/store@0.2.0`"),
    ] {
        let output = node.orca(&["plan", "-f", node.write(&toml).to_str().unwrap()]);
        assert!(output.code != 0 && output.stderr.contains(reason), "{output}");
    }

    node.deploy(&toml(":1", login)).assert_success();
    assert_eq!(node.get_body("web", "/"), "probe\n");
    push(&registry, "1", &read_fixture("system"));
    node.orca(&["restart", &node.qualified_name("web")]).assert_success();
    assert_eq!(node.get_body("web", "/"), "probe\n");

    for (version, expected) in [(":1", "system\n"), (&format!("@{first}"), "probe\n"), (":1", "system\n")] {
        node.deploy(&toml(version, login)).assert_success();
        assert_eq!(node.get_body("web", "/"), expected);
    }

    drop(registry);
    node.deploy(&toml(":1", login)).assert_exit_code(1).assert_stderr_contains(&["cannot pull"]);
    node.orca(&["rollback", "-y", &node.qualified_name("web")]).assert_success();
    assert_eq!(node.get_body("web", "/"), "probe\n");
}

#[test]
fn a_dockerfile_builds_a_module_once_for_each_source() {
    requires_docker!();
    let node = Node::start();
    let context = node.directory().join("source");
    fs::create_dir(&context).unwrap();
    fs::write(context.join("Dockerfile"), "FROM scratch\nCOPY component /out/web.wasm\n").unwrap();
    let toml = |path: &str| module_toml("web", Path::new(path), &format!("build = {context:?}"));

    for name in ["probe", "system"] {
        fs::write(context.join("component"), read_fixture(name)).unwrap();
        let built = node.deploy(&toml("/out/web.wasm")).assert_success();
        assert!(built.stderr.contains("Building "), "{built}");
        assert_eq!(node.get_body("web", "/"), format!("{name}\n"));
        node.orca(&["plan", "--exit-code", "-f", node.write(&toml("/out/web.wasm")).to_str().unwrap()])
            .assert_success();
    }

    fs::write(context.join("component"), read_fixture("probe")).unwrap();
    let reverted = node.deploy(&toml("/out/web.wasm")).assert_success();
    assert!(!reverted.stderr.contains("Building "), "{reverted}");

    fs::write(context.join("component"), unsupported_component()).unwrap();
    for (path, reason) in
        [("/web.wasm", "has no regular file `/web.wasm`"), ("/out/web.wasm", "imports `wasi:keyvalue")]
    {
        let output = node.deploy(&toml(path));
        assert!(output.code != 0 && output.stderr.contains(reason), "{output}");
    }
    assert_eq!(node.get_body("web", "/"), "probe\n");
}

#[test]
fn a_plan_names_the_unsupported_import_of_a_file() {
    let node = Node::start();
    let path = node.directory().join("web.wasm");
    fs::write(&path, unsupported_component()).unwrap();

    let output = node.orca(&["plan", "-f", node.write(&module_toml("web", &path, "")).to_str().unwrap()]);
    assert!(output.code != 0 && output.stderr.contains("imports `wasi:keyvalue/store@0.2.0`"), "{output}");
}
