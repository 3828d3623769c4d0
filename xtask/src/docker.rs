//! Sets up a Docker engine and the images for the tests. No registry is contacted: images are built from scratch with
//! self-contained binaries. An existing engine and up-to-date images are reused.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

/// An engine normally responds within a second; a loaded machine may need a few more.
const ENGINE_START_MAX: Duration = Duration::from_secs(60);
const ENGINE_LOG: &str = "/var/log/orca-test-dockerd.log";
/// Names an image's inputs, so that it is built again only when they have changed.
const INPUTS_LABEL: &str = "orca.test.inputs";

/// Ensures that a Docker engine responds. As root on Debian, installs and starts any missing parts, and the engine
/// outlives this process. Otherwise, gives instructions.
pub fn ensure_engine() -> Result<()> {
    if engine_answers() {
        return ensure_programs();
    }
    let host = std::env::var("DOCKER_HOST").unwrap_or_default();
    ensure!(host.is_empty(), "no Docker engine responds at DOCKER_HOST={host}; start it, or unset the variable");
    ensure!(is_root(), "{}", advice());
    if !is_installed("dockerd") {
        install("docker.io")?;
    }
    ensure_programs()?;
    start_engine()?;
    let deadline = Instant::now() + ENGINE_START_MAX;
    while !engine_answers() {
        ensure!(Instant::now() < deadline, "dockerd did not respond within {ENGINE_START_MAX:?}; see {ENGINE_LOG}");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Tools that tests start themselves: a registry, an ACME CA, a client for both, a terminal, a backup reader and a
/// metrics scraper. Each is a Debian package of the same name.
const PROGRAMS: [&str; 7] = ["docker-registry", "pebble", "curl", "tmux", "restic", "prometheus", "faketime"];
/// The gRPC project's own library, for Debian's Python.
const GRPC: &str = "python3-grpcio";
/// The package of `knotd`, which accepts dynamic DNS updates.
const DNS_SERVER: &str = "knot";

pub fn ensure_programs() -> Result<()> {
    let has_grpc = run_for_text(Command::new("/usr/bin/python3").args(["-c", "import grpc"])).is_ok();
    let missing = PROGRAMS.into_iter().filter(|program| !is_installed(program));
    let missing = missing.chain((!is_installed("knotd")).then_some(DNS_SERVER));
    for package in missing.chain((!has_grpc).then_some(GRPC)) {
        ensure!(is_root(), "some tests need `{package}`: sudo apt-get install {package}");
        install(package)?;
    }
    Ok(())
}

/// Ensures the Debian packages needed to create test machines. Each is detected by one of its binaries.
pub fn ensure_bed_programs() -> Result<()> {
    ensure!(is_root(), "creating test machines requires root: sudo -E cargo xtask cluster …");
    for (program, package) in [
        ("ip", "iproute2"),
        ("nft", "nftables"),
        ("curl", "curl"),
        ("ufw", "ufw"),
        ("haproxy", "haproxy"),
        ("sudo", "sudo"),
        ("systemctl", "systemd"),
    ] {
        ensure_package(program, package)?;
    }
    Ok(())
}

/// Installs a Debian package unless this binary from it is present.
pub fn ensure_package(program: &str, package: &str) -> Result<()> {
    if is_installed(program) {
        return Ok(());
    }
    ensure!(is_root(), "`{program}` is missing: sudo apt-get install {package}");
    install(package)
}

/// Writes images of the engine to a file, for others to load.
pub fn save_images(tags: &[&str], archive: &Path) -> Result<()> {
    run(Command::new("docker").args(["save", "--output"]).arg(archive).args(tags))
}

fn engine_answers() -> bool {
    let mut command = Command::new("docker");
    command.args(["version", "--format", "{{.Server.Version}}"]);
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

fn is_root() -> bool {
    run_for_text(Command::new("id").arg("-u")).is_ok_and(|id| id.trim() == "0")
}

pub fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // An ordinary user's PATH may lack the directories of daemons.
    let more = ["/usr/sbin", "/usr/local/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(more).any(|directory| directory.join(program).is_file())
}

/// Instructions for a non-root user, depending on the missing part.
fn advice() -> &'static str {
    let socket = fs::metadata("/var/run/docker.sock").is_ok_and(|m| m.file_type().is_socket());
    if !is_installed("dockerd") {
        "the tests need a Docker engine: sudo apt-get install docker.io"
    } else if socket {
        "this user has no access to the Docker engine: sudo usermod -aG docker $USER, then log in again"
    } else {
        "the Docker engine is not running: sudo systemctl start docker"
    }
}

fn install(package: &str) -> Result<()> {
    ensure!(is_installed("apt-get"), "{package} is missing and apt-get is not available; install it manually");
    let mut install = Command::new("apt-get");
    install.args(["install", "--yes", "--no-install-recommends", package]).env("DEBIAN_FRONTEND", "noninteractive");
    if run(&mut install).is_err() {
        // The lists of packages may be absent or old.
        run(Command::new("apt-get").arg("update"))?;
        run(&mut install)?;
    }
    Ok(())
}

fn start_engine() -> Result<()> {
    if Path::new("/run/systemd/system").exists() {
        return run(Command::new("systemctl").args(["start", "docker"]));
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
    let built = &root.join("target/images");
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root).args(["rustc", "--quiet", "--package", "orca-test-app"]);
    cargo.arg("--target-dir").arg(root.join("target")).arg("--");
    // For this one crate only, so that nothing else is built again.
    cargo.args(["-C", "target-feature=+crt-static", "-C", "strip=symbols"]);
    run(&mut cargo)?;

    let files = built.join("app");
    renew(&files)?;
    let program = files.join("orca-test-app");
    fs::copy(root.join("target/debug/orca-test-app"), &program).context("cannot copy orca-test-app")?;
    fs::create_dir(files.join("tmp"))?;
    let inputs = hash_of(&program)?;
    for version in ["1", "2", "3"] {
        let changes = [format!("ENV VERSION={version}"), entry_point("/orca-test-app"), "EXPOSE 8080".to_owned()];
        import(&files, &format!("orca-test/app:{version}"), inputs, &changes)?;
    }
    // Without an entry point, so that a service's `command` is the whole command.
    import(&files, "orca-test/bare:1", inputs, &[r#"CMD ["/orca-test-app"]"#.to_owned()])?;
    load_foreign(&files, "orca-test/app:wrongarch", inputs, built)
}

/// Creates an image from the files below a directory, unless one with the same inputs exists.
pub fn import(files: &Path, tag: &str, inputs: u64, changes: &[String]) -> Result<()> {
    if is_current(tag, inputs, changes) {
        return Ok(());
    }
    let inputs = label(inputs, changes);
    let mut tar = tar(files).stdout(Stdio::piped()).spawn().context("cannot run tar")?;
    let mut import = Command::new("docker");
    import.arg("import");
    for change in changes.iter().chain([&format!("LABEL {INPUTS_LABEL}={inputs}")]) {
        import.args(["--change", change]);
    }
    import.args(["-", tag]).stdin(tar.stdout.take().context("tar's output is piped")?);
    run(&mut import)?;
    ensure!(tar.wait()?.success(), "tar failed for {tag}");
    writeln!(std::io::stderr(), "built {tag}")?;
    Ok(())
}

/// Whether the engine has this image, built from the same inputs.
pub fn is_current(tag: &str, inputs: u64, changes: &[String]) -> bool {
    image_inputs(tag) == Some(label(inputs, changes))
}

fn label(inputs: u64, changes: &[String]) -> String {
    let mut hasher = DefaultHasher::new();
    (inputs, changes).hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// Creates an image that declares another architecture. `docker import` cannot do that, so it is written in the format
/// of `docker save` and loaded.
fn load_foreign(files: &Path, tag: &str, inputs: u64, built: &Path) -> Result<()> {
    let inputs = format!("{inputs:016x}");
    if image_inputs(tag).is_some_and(|had| had == inputs) {
        return Ok(());
    }
    let saved = built.join("foreign");
    renew(&saved)?;
    let layer = saved.join("layer.tar");
    run(tar(files).stdout(File::create(&layer)?))?;
    let sum = run_for_text(Command::new("sha256sum").arg(&layer))?;
    let digest = sum.split(' ').next().context("sha256sum produced no output")?;
    let architecture = if std::env::consts::ARCH == "aarch64" { "amd64" } else { "arm64" };
    let config = format!(
        r#"{{"architecture":"{architecture}","os":"linux","config":{{"Entrypoint":["/orca-test-app"],"Labels":{{"{INPUTS_LABEL}":"{inputs}"}}}},"rootfs":{{"type":"layers","diff_ids":["sha256:{digest}"]}}}}"#
    );
    fs::write(saved.join("config.json"), config)?;
    let manifest = format!(r#"[{{"Config":"config.json","RepoTags":["{tag}"],"Layers":["layer.tar"]}}]"#);
    fs::write(saved.join("manifest.json"), manifest)?;
    let archive = built.join("foreign.tar");
    run(tar(&saved).stdout(File::create(&archive)?))?;
    run(Command::new("docker").arg("load").stdin(File::open(&archive)?))?;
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

/// The label of an image that names its inputs.
pub fn image_inputs(tag: &str) -> Option<String> {
    let format = format!("{{{{index .Config.Labels {INPUTS_LABEL:?}}}}}");
    let text = run_for_text(Command::new("docker").args(["image", "inspect", "--format", &format, tag])).ok()?;
    Some(text.trim().to_owned()).filter(|label| !label.is_empty())
}

pub fn entry_point(program: &str) -> String {
    format!("ENTRYPOINT [{program:?}]")
}

pub fn hash_of(file: &Path) -> Result<u64> {
    let mut bytes = Vec::new();
    File::open(file)?.read_to_end(&mut bytes)?;
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    Ok(hasher.finish())
}

/// Recreates the directory empty.
pub fn renew(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory).with_context(|| format!("cannot clear {}", directory.display()))?;
    }
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))
}

/// Runs a command with captured output, which becomes the error if it fails.
pub fn run(command: &mut Command) -> Result<()> {
    run_for_text(command).map(drop)
}

/// Like `run`, but returns the output.
pub fn run_for_text(command: &mut Command) -> Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot run {name}"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("{name} failed ({}): {}", output.status, said.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
