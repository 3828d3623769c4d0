//! Imports complete example projects. `UPDATE_EXPECT=1` regenerates their service.toml and notes.txt.

use std::path::{Path, PathBuf};

use expect_test::expect_file;
use orca_compose::{Request, import};
use orca_config::toml::{Kind, SourceFile, project};

use crate::support::{Directory, notes};

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

fn assert_fixture_imports(name: &str, file: &str) {
    let path = fixtures().join(name);
    let text = std::fs::read_to_string(path.join(file)).expect("the fixture exists");
    let sources = vec![SourceFile { name: file.to_owned(), text }];
    let request = Request { sources, default_name: name.to_owned(), ..Request::default() };
    let files = Directory { path: path.clone(), name: name.to_owned() };
    let imported = import(&request, &files).unwrap_or_else(|problems| panic!("{problems:#?}"));
    expect_file![path.join("service.toml")].assert_eq(&imported.text);
    expect_file![path.join("notes.txt")].assert_eq(&notes(&imported));

    let secrets = imported.secrets.values().flatten().filter(|value| value.len() > 8);
    for value in secrets {
        assert!(!imported.text.contains(value.as_str()), "{name}: a secret is written into service.toml");
        assert!(!notes(&imported).contains(value.as_str()), "{name}: a secret is in the notes");
    }

    // Whether it can be deployed is checked by `orca`, which can read the other files.
    let generated = SourceFile { name: "service.toml".to_owned(), text: imported.text };
    let problems = project(&generated, &"p".parse().expect("this is a name")).err().unwrap_or_default();
    assert!(problems.iter().all(|problem| problem.kind != Kind::Syntax), "{problems:#?}");
}

#[test]
fn a_migration_job_and_built_images_are_imported() {
    assert_fixture_imports("restaurant", "compose.yaml");
}

#[test]
fn ssh_and_http_ports_and_an_added_capability_are_imported() {
    assert_fixture_imports("radio", "docker-compose.yml");
}

#[test]
fn anchors_an_executable_file_and_a_shared_volume_are_imported() {
    assert_fixture_imports("invoices", "compose.yaml");
}

#[test]
fn configuration_files_ulimits_and_traefik_labels_are_imported() {
    assert_fixture_imports("weather", "compose.yml");
}

#[test]
fn extends_with_override_tags_and_profiles_is_imported() {
    assert_fixture_imports("library", "docker-compose.yml");
}

#[test]
fn host_directories_from_variables_and_extends_across_files_are_imported() {
    assert_fixture_imports("printshop", "docker-compose.yml");
}
