//! Tests with the real `nixpacks` program. Default plans need the internet to build, so only one Node.js application is
//! built, on a local base image.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use orca_model::image::build::Entry;
use orca_model::spec::BuildSpec;
use orca_source::{Context, Request, SourceError, detect, read};
use tempfile::TempDir;

const PACKAGE: (&str, &str) = ("package.json", r#"{"name": "web", "version": "1.0.0"}"#);
const SCRIPT: (&str, &str) = ("index.js", "console.log(process.env.NODE_ENV, process.env.GREETING, process.env.PRICE)");

fn project(files: &[(&str, &str)]) -> TempDir {
    let directory = tempfile::tempdir().expect("a temporary directory");
    for (path, text) in files {
        let path = directory.path().join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, text).expect("a file");
    }
    directory
}

fn read_at(directory: &Path, build: &BuildSpec, checkout_root: Option<&Path>) -> Result<Context, SourceError> {
    read(Request { service: &"shop/web".parse().expect("a service name"), build, directory, checkout_root })
}

fn docker(arguments: &[&str], directory: &Path) -> String {
    let mut command = Command::new("docker");
    let output = command.args(arguments).current_dir(directory).env("DOCKER_BUILDKIT", "1").output().expect("docker");
    assert!(output.status.success(), "docker {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn each_language_is_detected_and_generates_the_same_context_twice() {
    let cargo = ("Cargo.toml", "[package]\nname = \"web\"\nversion = \"1.0.0\"\n");
    let projects: [(&[(&str, &str)], &str); 5] = [
        (&[PACKAGE, SCRIPT], "node index.js"),
        (&[("main.py", ""), ("requirements.txt", "")], "python main.py"),
        (&[("go.mod", "module web\n\ngo 1.22\n"), ("main.go", "package main\n")], "go build"),
        (&[cargo, ("src/main.rs", "fn main() {}\n")], "cargo build"),
        (&[("index.html", "")], "nginx"),
    ];

    for (files, command) in projects {
        let directory = project(files);
        let directory = directory.path();
        assert!(detect(directory).is_some(), "{command}");
        for checkout_root in [None, Some(directory)] {
            let [first, second] = [(); 2].map(|()| read_at(directory, &BuildSpec::default(), checkout_root).unwrap());
            assert_eq!(first.manifest, second.manifest, "{command}");
            let dockerfile = io::read_to_string(first.open(&first.manifest.dockerfile).unwrap()).unwrap();
            assert!(dockerfile.contains(command), "{dockerfile}");
            assert!(first.manifest.entries.keys().any(|path| path.starts_with(".nixpacks/nixpkgs")), "{command}");
            assert!(first.generated.unwrap().contains("start"), "{command}");
        }
        assert!(!directory.join(".nixpacks").exists(), "{command}");
    }
}

#[test]
fn a_project_without_a_plan_is_refused_with_the_cause() {
    let projects: [(&[(&str, &str)], &str); 4] = [
        (&[("notes.txt", "")], "detected no language"),
        (&[PACKAGE], "No start command"),
        (&[("web/package.json", PACKAGE.1), ("web/index.js", "")], "subdirectory \\\"web\\\""),
        (&[PACKAGE, SCRIPT, ("nixpacks.toml", "[staticAssets]\n\"../a\" = \"\"\n")], "outside the build context"),
    ];
    for (files, cause) in projects {
        let error = read_at(project(files).path(), &BuildSpec::default(), None).unwrap_err();
        assert!(format!("{error:?}").contains(cause) && !error.fix.is_empty(), "{error:?}");
    }
}

#[test]
fn a_node_application_builds_and_runs_on_a_local_base_image() {
    const BASE: &str = "orca-test/nixpacks-base:1";
    const IMAGE: &str = "orca-test/nixpacks-app:1";

    // A generated Dockerfile starts the application with bash, and writes to /root.
    let dockerfile = "FROM orca-test/node:1\nCOPY bash /bin/bash\nRUN chmod +x /bin/bash && mkdir -p /root\n";
    let base = project(&[("Dockerfile", dockerfile), ("bash", "#!/bin/sh\nexec /bin/sh \"$@\"\n")]);
    docker(&["build", "--network=none", "--tag", BASE, "."], base.path());

    let plan = format!(
        "buildImage = '{BASE}'\nvariables = {{ PRICE = '$5 \"net\"' }}\n[phases.setup]\nnixPkgs = []\nnixOverlays = []\n\
         [phases.install]\ncmds = ['node --check index.js', 'test ! -e .env -a ! -e .orca-build']\n"
    );

    let source = project(&[PACKAGE, SCRIPT, ("nixpacks.toml", &plan), (".env", "A=1")]);
    let build = BuildSpec { args: [("GREETING".to_owned(), "hello".to_owned())].into(), ..BuildSpec::default() };
    let context = read_at(source.path(), &build, None).unwrap();
    let copy = project(&[]);

    for (path, entry) in &context.manifest.entries {
        if let Entry::Directory { .. } = entry {
            fs::create_dir(copy.path().join(path)).unwrap();
        } else {
            io::copy(&mut context.open(path).unwrap(), &mut fs::File::create(copy.path().join(path)).unwrap()).unwrap();
        }
    }

    let file = context.manifest.dockerfile.as_str();
    docker(&["build", "--network=none", "--build-arg=GREETING=hello", "-t", IMAGE, "-f", file, "."], copy.path());
    let printed = docker(&["run", "--rm", "--network=none", IMAGE], copy.path());
    docker(&["image", "rm", IMAGE, BASE], copy.path());
    assert_eq!(printed, "production hello $5 \"net\"\n");
}
