//! Files are read as Compose reads them, within limits.

use orca_model::collections::SortedMap;

use crate::support::{MemoryFiles, converted, import_text, notes};

#[test]
fn a_list_may_close_at_the_indentation_of_its_key() {
    let file = "# é\nservices:\n  a:\n    image: a\n    command: [\n      \"x\",\n    ]\n    entrypoint: [\n      \"y\"\n    ]\n    attach: true\n";
    let (text, notes) = converted(file);
    assert!(text.contains("entrypoint = [\"y\"]\ncommand = [\"x\"]"), "{text}");
    assert!(notes.contains("compose.yaml:11 services.a.attach"), "{notes}");
}

#[test]
fn a_number_sign_in_a_command_does_not_start_a_comment() {
    let (text, _) = converted("services: {a: {image: a, command: \"run #general --safe\"}}");
    assert!(text.contains("[\"run\", \"#general\", \"--safe\"]"), "{text}");
}

#[test]
fn dotenv_names_the_project_and_its_files() {
    let files = MemoryFiles(SortedMap::from([(".env", "COMPOSE_PROJECT_NAME=prod\nCOMPOSE_FILE=a.yaml:b.yaml\n")]));
    assert_eq!(orca_compose::listed_files(&files, &[]), ["a.yaml", "b.yaml"]);
    let imported =
        import_text("name: x\nvolumes: {v: {}}\nservices: {a: {image: a, volumes: ['v:/v']}}", &files).unwrap();
    assert_eq!(imported.project, "prod");
    assert!(notes(&imported).contains("prod_v"));
}

#[test]
fn an_env_file_that_orca_would_read_differently_is_copied() {
    let files = MemoryFiles(SortedMap::from([("a.env", "A=\"ab\\cd\"\n")]));
    let imported = import_text("services: {a: {image: a, env_file: a.env}}", &files).unwrap();
    assert!(imported.text.contains("env = { A = 'ab\\cd' }"), "{}", imported.text);
}

fn extending_services(count: usize) -> String {
    (0..count).map(|n| format!("  s{n}: {{extends: a}}\n")).collect::<Vec<_>>().concat()
}

#[test]
fn oversize_input_is_refused_with_its_limit() {
    let variables = (0..40_000).map(|n| format!("V{n}=1")).collect::<Vec<_>>().join(", ");
    for (rest, limit) in [
        (extending_services(5000), "at most 4096"),
        (extending_services(600), "the limit is 500"),
        (format!("  b: {{image: a, environment: [{variables}]}}\n"), "at most 4096"),
    ] {
        let problems =
            import_text(&format!("services:\n  a: {{image: a}}\n{rest}"), &MemoryFiles::default()).unwrap_err();
        assert!(problems[0].message.contains(limit), "{problems:?}");
    }
}
