//! The read-only files of a module, and its `/tmp`.

use super::*;

#[tokio::test]
async fn a_module_reads_its_files_but_cannot_change_or_leave_them() {
    let fixture = Fixture::new();
    let root = fixture.directory.path().join("files");
    fs::create_dir_all(root.join("static")).unwrap();
    fs::write(root.join("static/page.html"), "<p>").unwrap();
    fs::write(fixture.directory.path().join("outside"), "secret").unwrap();
    let module = fixture.module(system(), |config| config.files = Some(root.clone())).await;

    assert_eq!(fetch(&module, "/read?/static/page.html").await, (StatusCode::OK, "<p>".to_owned()));
    for path in ["/read?/../outside", "/read?/etc/passwd", "/write?/static/new:1"] {
        assert_eq!(fetch(&module, path).await.0, StatusCode::BAD_GATEWAY, "{path}");
    }
    assert!(!root.join("static/new").exists());

    let module = fixture.module(concurrent(), |config| config.files = Some(root)).await;
    assert_eq!(fetch(&module, "/directories").await.1.split(' ').next(), Some("/"));
}

#[tokio::test]
async fn each_instance_has_an_empty_tmp_of_limited_size() {
    let fixture = Fixture::new();
    let module = fixture.module(system(), |config| config.limits.host.tmp_size = Memory(1 << 20)).await;

    if !rustix::process::geteuid().is_root() {
        assert_eq!(fetch(&module, "/write?/tmp/a:1").await.1, "no directory");
        return fixture.wait_for_log_line("/tmp is unavailable").await;
    }

    let (_, error) = fetch(&module, "/write?/tmp/upload:2000000").await;
    assert!(error.contains("insufficient-space"), "{error}");
    // Neither the name nor the space of an earlier instance remains in use.
    for _ in 0..3 {
        wait_until_idle(&module).await;
        assert_eq!(fetch(&module, "/write?/tmp/upload:900000").await, (StatusCode::OK, String::new()));
    }
}
