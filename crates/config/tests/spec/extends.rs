//! Service files that extend others, read from a directory with the limits of a Git checkout.

mod isolation;
mod properties;

use std::fs;

use expect_test::expect;
use orca_config::export::Export;
use orca_config::files::{self, ReadOptions};
use orca_config::toml::{self, BASES_MAX, FILE_BYTES_MAX};
use orca_model::spec::Project;

use crate::{file, label, project};

const WEB: &str = "[[service]]\nname = 'web'\n";
const IMAGE: &str = "[[service]]\nname = 'web'\nimage = 'a'\n";
const EXTENDS: &str = "extends = '../shop/service.toml'\n";

/// Reads a repository with these files below `services`. The error has one line for each problem.
fn read(contents: &[(&str, &str)]) -> Result<Vec<Project>, String> {
    let tree = tempfile::tempdir().expect("a directory");
    let root = tree.path().join("repo");
    for (name, text) in contents {
        let path = root.join("services").join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, text).expect("a file");
    }

    let options = ReadOptions { root: Some(&root), describe_invalid_module: |_| None };
    let paths = files::find_in_directory(&root).expect("a repository");
    files::read(&paths, options).map(|loaded| loaded.projects).map_err(|error| {
        assert!(!error.problems.is_empty(), "{error:?}");
        let lines = error.problems.iter().map(|(problem, text)| {
            assert_eq!(*fs::read_to_string(&problem.file).expect("the file of a problem"), **text);
            format!("{problem}\n").replace(&format!("{}/services/", root.display()), "")
        });
        lines.collect()
    })
}

/// Reads `staging`, which extends `shop`.
fn staging(base: &str, changes: &str, others: &[(&str, &str)]) -> Result<Project, String> {
    let text = format!("{EXTENDS}{changes}");
    let projects = read(&[&[("shop/service.toml", base), ("staging/service.toml", &text)], others].concat())?;
    Ok(projects.into_iter().find(|project| project.name == label("staging")).expect("the project"))
}

#[track_caller]
fn assert_result(base: &str, changes: &str, expected: &str) {
    let merged = staging(base, changes, &[]).unwrap_or_else(|problems| panic!("{problems}"));
    assert_eq!(merged.services, project(expected).expect("a valid result").services);
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let problems = result.expect_err("the files are refused");
    assert!(problems.contains(expected) && problems.lines().count() == 1, "{problems}");
}

#[test]
fn services_and_jobs_merge_by_name_and_tables_by_key() {
    assert_result(
        "project = 'shop'
         [[service]]\nname = 'my_web'\nimage = 'a'\ncommand = ['x', 'y']\nenv = { A = '1', B = '1', C = '1' }
         volume = { name = 'a', path = '/a', read_only = true }\nlabels = { 'a.b' = '1' }
         [[service]]\nname = 'worker'\nimage = 'a'
         [[job]]\nname = 'report'\nimage = 'a'\nretries = 1",
        "omit = ['worker', 'my-web.env.C', 'my_web.labels.a.b']
         [[job]]\nname = 'report'\nretries = 2
         [[service]]\nname = 'mail'\nimage = 'b'
         [[service]]\nname = 'my-web'\ncommand = ['z']\nenv.B = '2'\nvolume = { name = 'b', path = '/b' }",
        "[[service]]\nname = 'my-web'\nimage = 'a'\ncommand = ['z']\nenv = { A = '1', B = '2' }
         volume = { name = 'b', path = '/b' }
         [[service]]\nname = 'mail'\nimage = 'b'
         [[job]]\nname = 'report'\nimage = 'a'\nretries = 2",
    );
}

#[test]
fn a_key_replaces_the_keys_that_it_excludes() {
    for (base, changes, expected) in [
        ("build = '.'", "image = 'b'", "image = 'b'"),
        ("image = 'a'", "build = '.'", "build = '.'"),
        ("build = 'app'", "build.target = 'dev'", "build = { path = '../shop/app', target = 'dev' }"),
        ("image = 'a'\nautoscale = { max = 9, cpu = 70 }", "replicas = 2", "image = 'a'\nreplicas = 2"),
        (
            "image = 'a'\nreplicas = 2",
            "autoscale = { max = 9, cpu = 70 }",
            "image = 'a'\nautoscale = { max = 9, cpu = 70 }",
        ),
        (
            "image = 'a'\nport = 80\nliveness = { tcp = true, interval_secs = 7 }",
            "liveness.path = '/'",
            "image = 'a'\nport = 80\nliveness = { path = '/', interval_secs = 7 }",
        ),
    ] {
        assert_result(&format!("{WEB}{base}"), &format!("{WEB}{changes}"), &format!("{WEB}{expected}"));
    }
}

#[test]
fn a_path_is_relative_to_the_file_that_has_it() {
    let base = "[[service]]\nname = 'web'\nbuild.target = 'a'\nport = 80\nenv_file = 'a.env'
                file = [{ path = '/a', source = './a.txt' }]\nerror_pages = { 502 = 'a.txt', 503 = 'a.txt' }
                [[service]]\nname = 'remote'\nbuild = { repo = 'a/b', path = 'app' }
                [[service]]\nname = 'local'\nmodule = 'a.wasm'\nfile = { path = '/a', source = 'a.txt' }
                triggers = ['cron:0 9 * * *']
                [[service]]\nname = 'built'\nbuild = 'app'\nmodule = 'out.wasm'\ntriggers = ['cron:0 9 * * *']
                [[service]]\nname = 'pulled'\nmodule = 'oci://a.test/a:1'\ntriggers = ['cron:0 9 * * *']";
    let top = "extends = 'nested/middle.toml'\n[[service]]\nname = 'web'\ndomain = 'a.test'\nerror_pages.503 = 'a.txt'";
    let projects = read(&[
        ("common/base.toml", base),
        ("common/a.env", "A=1"),
        ("common/a.txt", "common"),
        ("common/a.wasm", "module"),
        ("staging/nested/middle.toml", "extends = '../../common/base.toml'"),
        ("staging/service.toml", top),
        ("staging/a.txt", "staging"),
    ]);

    let export = Export::for_display(&projects.unwrap()[0], "");
    assert_eq!(Vec::from_iter(export.pages.values()), ["common", "staging"]);
    expect![[r#"
        project = "staging"

        # A deploy reads the build context from its path, relative to this file.
        [[service]]
        name = "built"
        module = "out.wasm"
        triggers = ["cron:0 9 * * *"]

        [service.build]
        path = "./nested/../../common/app"

        # A deploy reads the module from its path, relative to this file.
        [[service]]
        name = "local"
        module = "./nested/../../common/a.wasm"
        triggers = ["cron:0 9 * * *"]

        [[service.file]]
        path = "/a"
        source = "./nested/../../common/a.txt"

        [[service]]
        name = "pulled"
        module = "oci://a.test/a:1"
        triggers = ["cron:0 9 * * *"]

        [[service]]
        name = "remote"

        [service.build]
        path = "app"
        repo = "https://github.com/a/b"
        branch = "main"

        # A deploy reads the build context from its path, relative to this file.
        [[service]]
        name = "web"
        port = 80
        domain = "a.test"
        error_pages = { 502 = "web.502.html", 503 = "web.503.html" }

        [service.build]
        path = "./nested/../../common"
        target = "a"

        [service.env]
        A = "1"

        [[service.file]]
        path = "/a"
        content = "common"
    "#]]
    .assert_eq(&export.text);
}

#[test]
fn the_variables_of_the_extending_file_take_precedence_in_the_base() {
    let base = format!("{IMAGE}env = {{ A = '${{A}}', B = '${{B}}', C = '${{C:-3}}' }}");
    let variables = [("shop/.env", "A=1\nB=1"), ("staging/.env", "B=2")];
    let merged = staging(&base, &format!("{WEB}env.D = '${{A:-4}}'"), &variables).unwrap();
    assert_eq!(merged.services[&label("web")].env.values().map(ToString::to_string).collect::<String>(), "1234");
}

#[test]
fn selected_variables_do_not_change_the_project_of_a_base_in_the_same_directory() {
    let directory = tempfile::tempdir().unwrap();
    let keys = |service| format!("project = '${{NAME}}'\n{service}port = 80\ndomain = '${{NAME}}.test'");
    let path = directory.path().join("staging.toml");
    fs::write(&path, format!("extends = 'service.toml'\n{}", keys(WEB))).unwrap();
    fs::write(path.with_file_name("service.toml"), keys(IMAGE)).unwrap();
    fs::write(path.with_file_name(".env"), "NAME=shop").unwrap();

    let paths = files::ConfigPaths { services: vec![path], settings: None };
    let options = ReadOptions { root: None, describe_invalid_module: |_| None };
    let loaded = files::read_with_variables(&paths, options, Some("NAME=staging")).unwrap();
    assert_eq!([&loaded.projects[0].name, &loaded.bases[0][0].project], [&label("staging"), &label("shop")]);
}

#[test]
fn a_default_applies_without_a_variables_file_but_not_in_scripts_or_generated_files() {
    let text = "[[service]]\nname = 'web'\nimage = 'a'\nlabels.a = '${A:-1}'\ncommand = ['${A:-1}']
                volume = { name = 'a', path = '/a' }\nbackup.before = ['${A:-1}']";
    let projects = read(&[("shop/service.toml", text)]).unwrap();
    let web = &projects[0].services[&label("web")];
    assert_eq!(web.container.labels["a"], "1");
    assert_eq!(web.command, ["${A:-1}"]);
    assert_eq!(web.backup.as_ref().unwrap().pre_backup_command, ["${A:-1}"]);
    assert_eq!(project(text).unwrap().services, projects[0].services);

    let generated = toml::generated_projects(&[file(text)], &|_, _| Ok(b"A=2".into())).unwrap();
    assert_eq!(generated[0].services[&label("web")].container.labels["a"], "${A:-1}");
}

#[test]
fn a_problem_points_at_the_file_that_has_the_value_and_is_listed_once() {
    let base = format!("{IMAGE}port = 80\ndomain = 'shop.test'\ncompress = true\nreplcas = 2");
    let changes = format!("omit = ['wep', 'web.env.A']\n{WEB}init = 1\n{WEB}image = 'b'");
    expect![[r#"
        shop/service.toml:7:1: unknown key `replcas` (did you mean `replicas`?)
        shop/service.toml:6:1: `compress` has no effect: no external requests are routed to `web` (inherited by staging/service.toml) (add a `domain` or `routes`, or remove this key)
        staging/service.toml:2:9: the base has no service or job `wep` (did you mean `web`?)
        staging/service.toml:2:16: `web` has no key `env.A` in the base that can be omitted (correct or remove this entry)
        staging/service.toml:5:8: expected true or false, found a whole number
        staging/service.toml:7:8: there is already a service named `web` (give each service of a project a different name)
    "#]].assert_eq(&staging(&base, &changes, &[]).unwrap_err());

    assert_refused(staging(&format!("{IMAGE}port = = 1"), "", &[]), "shop/service.toml:4:");
    assert_refused(staging(IMAGE, "omit = 'web'", &[]), "staging/service.toml:2:8: `omit` must be an array");
    assert_refused(staging(IMAGE, "omit = ['web']", &[]), "there is no service");
    assert_refused(staging(IMAGE, "[service]\nname = 'web'\nimage = 'b'", &[]), "expected an array of tables");
    assert_refused(read(&[("a/service.toml", &format!("omit = []\n{IMAGE}"))]), "`omit` needs `extends`");
}

#[test]
fn a_base_that_cannot_be_used_is_refused_with_the_reason() {
    let large = "#".repeat(FILE_BYTES_MAX);
    for (value, expected) in [
        ("'absent.toml'", "`absent.toml` cannot be read: there is no such file"),
        ("'..'", "`..` cannot be read"),
        ("'../../../outside.toml'", "it is outside the repository"),
        ("['b.toml']", "must be the path of one file"),
        ("'./service.toml'", "a cycle: a/service.toml -> a/service.toml"),
        ("'b.toml'", "a/b.toml:1:11: `extends` forms a cycle: a/service.toml -> a/b.toml -> a/service.toml"),
        ("'large.toml'", "bytes in total"),
    ] {
        let text = format!("extends = {value}");
        let files = [
            ("a/service.toml", text.as_str()),
            ("a/b.toml", "extends = '../a/service.toml'"),
            ("a/large.toml", &large),
            ("../../outside.toml", IMAGE),
        ];
        assert_refused(read(&files), expected);
    }

    assert!(project(EXTENDS).unwrap_err()[0].message.contains("only this one was sent"));
}

#[test]
fn the_length_of_a_chain_is_bounded() {
    let read_chain = |length: usize| {
        let link = |index| (format!("p{index}/service.toml"), format!("extends = '../p{}/service.toml'", index - 1));
        let links: Vec<(String, String)> = (1..=length).map(link).collect();
        let links = links.iter().map(|(name, text)| (name.as_str(), text.as_str()));
        read(&links.chain([("p0/service.toml", IMAGE)]).collect::<Vec<_>>())
    };
    assert_eq!(read_chain(BASES_MAX).unwrap().len(), BASES_MAX + 1);
    assert_refused(read_chain(BASES_MAX + 1), "at most 4 bases");
}
