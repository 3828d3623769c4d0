//! Sets up a Docker engine and the images for the tests. No registry is contacted: images are built from scratch with
//! self-contained binaries. An existing engine and up-to-date images are reused.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::directory::recreate_directory;
use crate::packages::{ensure_test_programs, install, is_installed, is_root};
use crate::process::{run_for_text, run_quietly};
use crate::tier::Tier;

/// An engine normally responds within a second; a loaded machine may need a few more.
const ENGINE_START_TIMEOUT: Duration = Duration::from_secs(60);
const ENGINE_LOG: &str = "/var/log/orca-test-dockerd.log";
/// The label with a hash of an image's inputs, so that the image is rebuilt only when they have changed.
const INPUTS_LABEL: &str = "orca.test.inputs";

/// Ensures a Docker engine, and all programs that tests start beside it.
pub fn ensure_engine() -> Result<()> {
    ensure_engine_only()?;
    ensure_test_programs(Tier::Full)
}

/// Ensures that a Docker engine responds. As root on Debian, installs and starts any missing parts, and the engine
/// outlives this process. Otherwise, gives instructions.
pub fn ensure_engine_only() -> Result<()> {
    if engine_responds() {
        return Ok(());
    }

    let host = std::env::var("DOCKER_HOST").unwrap_or_default();
    ensure!(host.is_empty(), "no Docker engine responds at DOCKER_HOST={host}; start it, or unset the variable");
    ensure!(is_root(), "{}", setup_instructions());
    if !is_installed("dockerd") {
        install("docker.io")?;
    }
    start_engine()?;

    let deadline = Instant::now() + ENGINE_START_TIMEOUT;
    while !engine_responds() {
        ensure!(Instant::now() < deadline, "dockerd did not respond within {ENGINE_START_TIMEOUT:?}; see {ENGINE_LOG}");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Saves images to an archive that other engines can load.
pub fn save_images(tags: &[&str], archive: &Path) -> Result<()> {
    run_quietly(Command::new("docker").args(["save", "--output"]).arg(archive).args(tags))
}

fn engine_responds() -> bool {
    let mut command = Command::new("docker");
    command.args(["version", "--format", "{{.Server.Version}}"]);
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

/// Instructions for a non-root user, depending on the missing part.
fn setup_instructions() -> &'static str {
    let has_socket = fs::metadata("/var/run/docker.sock").is_ok_and(|metadata| metadata.file_type().is_socket());
    if !is_installed("dockerd") {
        "the tests need a Docker engine: sudo apt-get install docker.io"
    } else if has_socket {
        "this user has no access to the Docker engine: sudo usermod -aG docker $USER, then log in again"
    } else {
        "the Docker engine is not running: sudo systemctl start docker"
    }
}

fn start_engine() -> Result<()> {
    if Path::new("/run/systemd/system").exists() {
        return run_quietly(Command::new("systemctl").args(["start", "docker"]));
    }

    let log = File::create(ENGINE_LOG).with_context(|| format!("cannot write {ENGINE_LOG}"))?;
    // Use a new session, so that the engine survives the terminal and the process group.
    let mut command = Command::new("setsid");
    command.args(["--fork", "dockerd", "--log-level", "warn"]);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).current_dir("/");
    let status = command.status().context("cannot run setsid")?;
    ensure!(status.success(), "cannot start dockerd: {status}");
    Ok(())
}

/// Builds the images of the test application: `orca-test/app:{1,2,3,wrongarch}` and `orca-test/bare:1`.
pub fn build_app(root: &Path) -> Result<()> {
    let output = &root.join("target/images");
    // A separate target directory has its own lock, so the workspace can be built meanwhile.
    let build_directory = output.join("app-build");
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root).args(["rustc", "--quiet", "--package", "orca-test-app"]);
    cargo.arg("--target-dir").arg(&build_directory).arg("--");
    cargo.args(["-C", "target-feature=+crt-static", "-C", "strip=symbols"]);
    run_quietly(&mut cargo)?;

    let files = output.join("app");
    recreate_directory(&files)?;
    let program = files.join("orca-test-app");
    fs::copy(build_directory.join("debug/orca-test-app"), &program).context("cannot copy orca-test-app")?;
    fs::create_dir(files.join("tmp"))?;

    let inputs = hash_file(&program)?;
    for version in ["1", "2", "3"] {
        let changes = [format!("ENV VERSION={version}"), entry_point("/orca-test-app"), "EXPOSE 8080".to_owned()];
        import(&files, &format!("orca-test/app:{version}"), inputs, &changes)?;
    }

    // Without an entry point, so that a service's `command` is the whole command.
    import(&files, "orca-test/bare:1", inputs, &[r#"CMD ["/orca-test-app"]"#.to_owned()])?;
    load_foreign_image(&files, "orca-test/app:wrongarch", inputs, output)
}

/// Creates an image from the files below a directory, unless one with the same inputs exists.
pub fn import(files: &Path, tag: &str, inputs: u64, changes: &[String]) -> Result<()> {
    if is_current(tag, inputs, changes) {
        return Ok(());
    }

    let inputs = inputs_label(inputs, changes);
    let mut tar = tar(files).stdout(Stdio::piped()).spawn().context("cannot run tar")?;
    let mut import = Command::new("docker");
    import.arg("import");
    for change in changes.iter().chain([&format!("LABEL {INPUTS_LABEL}={inputs}")]) {
        import.args(["--change", change]);
    }
    import.args(["-", tag]).stdin(tar.stdout.take().context("tar's output is piped")?);
    run_quietly(&mut import)?;

    ensure!(tar.wait()?.success(), "tar failed for {tag}");
    writeln!(std::io::stderr(), "built {tag}")?;
    Ok(())
}

/// Whether the engine has this image, built from the same inputs.
pub fn is_current(tag: &str, inputs: u64, changes: &[String]) -> bool {
    image_inputs(tag) == Some(inputs_label(inputs, changes))
}

fn inputs_label(inputs: u64, changes: &[String]) -> String {
    let mut hasher = DefaultHasher::new();
    (inputs, changes).hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// Creates an image that declares another architecture. `docker import` cannot do that, so it is written in the format
/// of `docker save` and loaded.
fn load_foreign_image(files: &Path, tag: &str, inputs: u64, output: &Path) -> Result<()> {
    let inputs = format!("{inputs:016x}");
    if image_inputs(tag).is_some_and(|existing| existing == inputs) {
        return Ok(());
    }

    let saved = output.join("foreign");
    recreate_directory(&saved)?;
    let layer = saved.join("layer.tar");
    run_quietly(tar(files).stdout(File::create(&layer)?))?;
    let sum = run_for_text(Command::new("sha256sum").arg(&layer))?;
    let digest = sum.split(' ').next().context("sha256sum produced no output")?;

    let architecture = if std::env::consts::ARCH == "aarch64" { "amd64" } else { "arm64" };
    let config = format!(
        r#"{{"architecture":"{architecture}","os":"linux","config":{{"Entrypoint":["/orca-test-app"],"Labels":{{"{INPUTS_LABEL}":"{inputs}"}}}},"rootfs":{{"type":"layers","diff_ids":["sha256:{digest}"]}}}}"#
    );
    fs::write(saved.join("config.json"), config)?;
    let manifest = format!(r#"[{{"Config":"config.json","RepoTags":["{tag}"],"Layers":["layer.tar"]}}]"#);
    fs::write(saved.join("manifest.json"), manifest)?;

    let archive = output.join("foreign.tar");
    run_quietly(tar(&saved).stdout(File::create(&archive)?))?;
    run_quietly(Command::new("docker").arg("load").stdin(File::open(&archive)?))?;
    writeln!(std::io::stderr(), "built {tag}")?;
    Ok(())
}

/// A command that archives the files below a directory reproducibly.
fn tar(files: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--owner=0", "--group=0", "--numeric-owner", "--mtime=@0", "--sort=name", "--directory"]);
    tar.arg(files).arg(".");
    tar
}

/// The hash of its inputs that an image is labelled with, if the image exists.
pub fn image_inputs(tag: &str) -> Option<String> {
    let format = format!("{{{{index .Config.Labels {INPUTS_LABEL:?}}}}}");
    let text = run_for_text(Command::new("docker").args(["image", "inspect", "--format", &format, tag])).ok()?;
    Some(text.trim().to_owned()).filter(|label| !label.is_empty())
}

pub fn entry_point(program: &str) -> String {
    format!("ENTRYPOINT [{program:?}]")
}

pub fn hash_file(file: &Path) -> Result<u64> {
    let mut bytes = Vec::new();
    File::open(file)?.read_to_end(&mut bytes)?;
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    Ok(hasher.finish())
}
