//! Runs the test target `templates`. No registry is contacted: images from Debian's packages and from npm stand in for
//! the official ones.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result};

use crate::cargo::{cargo, run};
use crate::directory::recreate_directory;
use crate::docker;
use crate::packages::{ensure_machine_programs, ensure_package};
use crate::test::{ORCA_BINARY_VARIABLE, target};

/// The groups of tests, each with its own images. The name of a test starts with its group.
pub const GROUPS: [&str; 2] = ["debian", "n8n"];

const SOURCES: [&str; 2] = [
    "deb http://deb.debian.org/debian bookworm main",
    "deb http://deb.debian.org/debian-security bookworm-security main",
];
const PACKAGES: &str = "postgresql-15,mariadb-server,redis-server,wordpress,wordpress-theme-twentytwentythree,\
                        apache2,libapache2-mod-php,php-xml";
/// The name of each image, with the command and the volume of the official one. All share one layer.
const SERVERS: [(&str, &[&str], &str); 4] = [
    ("postgres", &["postgres"], "/var/lib/postgresql/data"),
    ("mariadb", &["mariadbd"], "/var/lib/mysql"),
    ("redis", &["redis-server"], "/data"),
    ("wordpress", &["apache2", "-DFOREGROUND"], "/var/www/html"),
];
const NODE_PACKAGE: &str = "nodejs=24";

pub fn test(root: &Path, only: Option<&str>) -> Result<()> {
    let output = std::path::absolute(root.join(target(root)))?;
    ensure_machine_programs()?;
    docker::ensure_engine()?;
    docker::build_app(root)?;

    let orca = super::orca_under_test(root, "templates")?;

    let files = output.join("images/templates");
    for group in GROUPS.into_iter().filter(|group| only.is_none_or(|only| only == *group)) {
        if group == "n8n" {
            build_n8n(root, &files)?;
        } else {
            build_servers(root, &files)?;
        }
        // The engine has the images now, and the directory is large.
        recreate_directory(&files)?;
        run(cargo(root, &["test", "--workspace", "--test", "templates", "--", "--nocapture", group])
            .env(ORCA_BINARY_VARIABLE, &orca))?;
    }
    Ok(())
}

fn build_servers(root: &Path, files: &Path) -> Result<()> {
    let script = root.join("tests/long/templates/entrypoint.sh");
    let inputs = docker::hash_file(&script)?;
    let images = SERVERS.map(|(name, command, volume)| {
        let changes = [
            docker::entry_point("/entrypoint.sh"),
            format!("CMD {}", serde_json::json!(command)),
            format!("VOLUME {volume}"),
            "ENV PATH=/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin".to_owned(),
            format!("LABEL orca.test.packages={PACKAGES}"),
        ];
        (format!("orca-test/template-{name}:1"), changes)
    });
    if images.iter().all(|(tag, changes)| docker::is_current(tag, inputs, changes)) {
        return Ok(());
    }

    bootstrap(files, PACKAGES)?;
    // Docker would copy the files that the packages created into each new volume.
    for directory in ["var/lib/mysql", "var/lib/postgresql", "var/www/html"] {
        recreate_directory(&files.join(directory))?;
    }
    fs::copy(&script, files.join("entrypoint.sh")).context("cannot copy entrypoint.sh")?;
    images.iter().try_for_each(|(tag, changes)| docker::import(files, tag, inputs, changes))
}

/// Installs the version of n8n that the template names. It needs a newer Node.js than Debian has.
fn build_n8n(root: &Path, files: &Path) -> Result<()> {
    const TAG: &str = "orca-test/template-n8n:1";
    let template = fs::read_to_string(root.join("crates/config/src/generate/n8n.toml"))?;
    let version = template.lines().find_map(|line| line.strip_prefix("image = \"n8nio/n8n:")?.strip_suffix('"'));
    let package = format!("n8n@{}", version.context("the n8n template does not use the image n8nio/n8n")?);

    let changes = [
        r#"CMD ["n8n", "start"]"#.to_owned(),
        "ENV PATH=/opt/n8n/node_modules/.bin:/opt/node/bin:/usr/bin N8N_USER_FOLDER=/home/node".to_owned(),
        "ENV N8N_LISTEN_ADDRESS=0.0.0.0 N8N_DIAGNOSTICS_ENABLED=false N8N_VERSION_NOTIFICATIONS_ENABLED=false"
            .to_owned(),
        "ENV N8N_TEMPLATES_ENABLED=false N8N_COMMUNITY_PACKAGES_ENABLED=false".to_owned(),
        format!("LABEL orca.test.packages={package}"),
    ];
    if docker::is_current(TAG, 0, &changes) {
        return Ok(());
    }

    ensure_package("g++", "g++")?;
    ensure_package("make", "make")?;
    bootstrap(files, "ca-certificates,libstdc++6")?;
    let node = files.join("opt/node");
    let application = files.join("opt/n8n");
    crate::conda::program(&node, NODE_PACKAGE, "node")?;

    recreate_directory(&application)?;
    fs::write(application.join("package.json"), "{}")?;
    let inherited = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(std::iter::once(node.join("bin")).chain(env::split_paths(&inherited)))?;

    run_npm(&node, &path, &application, &["install", "--ignore-scripts", "--no-audit", "--no-fund", package.as_str()])?;
    run_npm(&node, &path, &application, &["rebuild", "sqlite3"])?;

    docker::import(files, TAG, 0, &changes)
}

/// Runs the npm of the Node.js installation in `node`, with `path` as its `PATH`.
fn run_npm(node: &Path, path: &OsStr, directory: &Path, arguments: &[&str]) -> Result<()> {
    let mut npm = Command::new(node.join("bin/npm"));
    // Native modules are compiled with the local headers, instead of being downloaded from other hosts.
    npm.env("PATH", path).env("npm_config_nodedir", node).env("npm_config_build_from_source", "true");
    // conda-forge keeps the headers of libuv outside those of Node.js. Optimizing SQLite would take minutes.
    npm.env("CPATH", node.join("include")).env("CFLAGS", "-O0");

    run(npm.current_dir(directory).args(arguments))
}

/// Installs a minimal Debian with these packages in a directory.
fn bootstrap(files: &Path, packages: &str) -> Result<()> {
    ensure_package("mmdebstrap", "mmdebstrap")?;
    recreate_directory(files)?;
    // In a mount namespace, so that an interrupted run leaves no /dev or /proc in a directory that is deleted later.
    let mut command = Command::new("unshare");
    command.args(["--mount", "mmdebstrap", "--variant=apt", "--format=directory"]);
    run(command.arg(format!("--include={packages}")).arg("bookworm").arg(files).args(SOURCES))
}
