//! `[service.build]`.

use std::time::Duration;

use orca_model::image::build::spec::{BuildSpec, PLACEHOLDER_IMAGE};
use orca_model::spec::change::change;
use orca_model::spec::{Project, Service, Source};
use orca_rules::check::ValidProject;

use crate::{project, rendered};

fn parsed(text: &str) -> Project {
    project(text).unwrap_or_else(|problems| panic!("{}", rendered(text, &problems)))
}

fn service(keys: &str) -> Service {
    parsed(&format!("[[service]]\nname = \"web\"\n{keys}")).services.into_values().next().expect("one service")
}

#[test]
fn every_build_key_of_a_job_is_read_and_survives_a_json_round_trip() {
    let project = parsed(
        r#"
        [[job]]
        name = "report"
        [job.build]
        repo = "shop/report"
        branch = "stable"
        credential = "${secrets.TOKEN}"
        path = "./jobs/report"
        dockerfile = "../Dockerfile"
        target = "release"
        args = { MODE = "fast" }
        secrets = { npmrc = "${secrets.NPMRC}" }
        timeout_secs = 60
        "#,
    );

    let job = project.services.values().next().unwrap();
    let build = job.build.as_deref().unwrap();
    let repo = build.repo.as_ref().unwrap();
    assert_eq!((repo.url.as_str(), repo.branch.as_str()), ("https://github.com/shop/report", "stable"));
    assert_eq!((build.path.as_str(), build.dockerfile.as_deref()), ("./jobs/report", Some("../Dockerfile")));
    assert_eq!((build.target.as_deref(), build.args["MODE"].as_str()), (Some("release"), "fast"));
    assert_eq!(build.timeout, Duration::from_secs(60));
    assert_eq!(job.source, Source::Image(PLACEHOLDER_IMAGE.to_owned()));
    assert_eq!(Vec::from_iter(job.build_secrets()), ["NPMRC", "TOKEN"]);
    assert!(job.secrets().is_empty(), "replicas must not receive the secrets of the build");

    // `ValidProject` validates while it is deserialized, so it refuses a `target` that looks like an option.
    let json = serde_json::to_string(&project).unwrap();
    assert_eq!(serde_json::from_str::<ValidProject>(&json).unwrap().0, project);
    assert!(serde_json::from_str::<ValidProject>(&json.replace("\"release\"", "\"--push\"")).is_err());
}

#[test]
fn the_short_form_and_an_empty_table_have_the_defaults() {
    for keys in ["build = \".\"", "build = {}", "[service.build]"] {
        assert_eq!(service(keys).build.as_deref(), Some(&BuildSpec::default()), "{keys}");
    }
    assert_eq!(serde_json::to_value(service("image = \"a\"")).unwrap().get("build"), None);
}

#[test]
fn changing_only_the_build_settings_replaces_no_replicas() {
    let change = change(&service("build = \".\""), &service("build = { path = \"api\", timeout_secs = 5 }"));
    assert_eq!(change.describe(), ["build path . -> api", "build timeout 1800s -> 5s"]);
    assert!(!change.needs_new_replicas());
}

#[test]
fn each_mistake_is_one_problem_at_its_line() {
    // The mistake is always in the first line of a case, which becomes line 4 of the file.
    for (key, cause) in [
        ("path = \"\"", "not a valid file path"),
        ("path = \"../other\"\nrepo = \"a/b\"", "not a directory within the repository"),
        ("repo = \"/srv/git/app\"", "not a Git repository"),
        ("branch = \"main\"", "`branch` requires `repo`"),
        ("credential = \"plain\"\nrepo = \"a/b\"", "exactly one reference"),
        ("target = \"--push\"", "not a valid stage name"),
        ("args = { \"A=B\" = \"c\" }", "not a valid argument name"),
        ("args = { A = 1 }", "expected a string"),
        ("args = { A = \"${secrets.A}\" }", "a secret cannot be a build argument"),
        ("secrets = { a = \"plain\" }", "exactly one reference"),
        ("secrets = { \"a,src=/b\" = \"${secrets.A}\" }", "not a valid secret ID"),
        ("timeout_secs = 0", "out of range"),
        ("dockerfle = \"a\"", "unknown key"),
    ] {
        let problems = project(&format!("[[service]]\nname = \"web\"\n[service.build]\n{key}\n")).unwrap_err();
        let [problem] = &problems[..] else { panic!("{key}: {problems:?}") };
        assert!(problem.line == 4 && problem.message.contains(cause), "{key}: {problem:?}");
    }
}
