//! Builds images of third-party software from Debian packages. The packages are unpacked, not installed, and an image
//! contains only the listed files and the shared libraries that they need.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::directory::recreate_directory;
use crate::docker::{entry_point, hash_file, import, is_current};
use crate::packages::{ensure_package, is_installed};
use crate::process::{run_for_text, run_quietly};
use crate::tier::Tier;

const POSTGRES: &str = "usr/lib/postgresql/15";

/// Builds `orca-test/postgres:15` and `orca-test/{busybox,orders}:1`. The full tier adds `orca-example/redis:7` and
/// `orca-test/{node,nginx-php,gunicorn}:1`.
pub fn build(root: &Path, tier: Tier) -> Result<()> {
    let output = root.join("target/images");
    build_postgres(root, &output)?;
    build_busybox(&output)?;
    build_web_application(root, &output, "orders", &[])?;
    if tier == Tier::Default {
        return Ok(());
    }

    build_redis(&output)?;
    build_node(root, &output)?;
    build_nginx_php(&output)?;
    build_gunicorn(&output)
}

/// Builds `orca-test/ledger:1`.
pub fn build_ledger(root: &Path) -> Result<()> {
    build_web_application(root, &root.join("target/images"), "ledger", &["VOLUME /data"])
}

fn build_redis(output: &Path) -> Result<()> {
    const TAG: &str = "orca-example/redis:7";
    let changes = [
        r#"ENTRYPOINT ["/usr/bin/redis-server", "--bind", "0.0.0.0", "--protected-mode", "no", "--dir", "/data"]"#
            .to_owned(),
        "ENV PATH=/usr/bin".to_owned(),
        "EXPOSE 6379".to_owned(),
    ];
    if is_current(TAG, 0, &changes) {
        return Ok(());
    }

    let image = Image::unpack(&output.join("redis"), &["redis-server", "redis-tools"])?;
    image.add_program("usr/bin/redis-check-rdb")?;
    image.add_program("usr/bin/redis-cli")?;
    // The server is the same program under another name.
    symlink("redis-check-rdb", image.files.join("usr/bin/redis-server"))?;
    fs::create_dir(image.files.join("data"))?;
    import(&image.files, TAG, 0, &changes)
}

/// Starts like the official image. It declares no volume, so that a test has only the volumes that it configures.
fn build_postgres(root: &Path, output: &Path) -> Result<()> {
    const TAG: &str = "orca-test/postgres:15";
    const PROGRAMS: [&str; 14] = [
        "bin/postgres",
        "bin/initdb",
        "bin/psql",
        "bin/pg_basebackup",
        "bin/pg_controldata",
        "bin/pg_ctl",
        "bin/pg_isready",
        "bin/pg_dump",
        "bin/pg_dumpall",
        "bin/pg_restore",
        "bin/vacuumdb",
        "lib/plpgsql.so",
        "lib/dict_snowball.so",
        "lib/libpqwalreceiver.so",
    ];
    /// The image has no JIT library.
    const SETTINGS: &str = "listen_addresses = '*'\njit = off\n";

    let changes = [
        entry_point("docker-entrypoint.sh"),
        r#"CMD ["postgres"]"#.to_owned(),
        format!("ENV PATH=/bin:/{POSTGRES}/bin PG_MAJOR=15 PGDATA=/var/lib/postgresql/data"),
        "EXPOSE 5432".to_owned(),
    ];
    let script = root.join("tests/programs/postgres/entrypoint.sh");
    let inputs = hash_file(&script)? ^ PROGRAMS.len() as u64;
    if is_current(TAG, inputs, &changes) {
        return Ok(());
    }

    let image = Image::unpack(&output.join("postgres"), &["postgresql-15", "postgresql-client-15", "busybox-static"])?;
    for program in PROGRAMS {
        image.add_program(&format!("{POSTGRES}/{program}"))?;
    }
    image.add_directory("usr/share/postgresql/15")?;
    image.add_busybox()?;
    copy(&script, &image.files.join("bin/docker-entrypoint.sh"))?;

    let sample = image.files.join("usr/share/postgresql/15/postgresql.conf.sample");
    fs::write(&sample, fs::read_to_string(&sample)? + SETTINGS)?;

    for directory in ["etc", "usr/share/zoneinfo", "var/lib/postgresql/data", "var/run/postgresql"] {
        fs::create_dir_all(image.files.join(directory))?;
    }
    fs::set_permissions(image.files.join("var/run/postgresql"), fs::Permissions::from_mode(0o1777))?;
    fs::write(image.files.join("etc/passwd"), "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n")?;
    fs::write(image.files.join("etc/group"), "root:x:0:\npostgres:x:999:\n")?;

    import(&image.files, TAG, inputs, &changes)
}

/// Builds `orca-test/rabbitmq:3`, which starts like the official image. It also has AMQP clients.
pub fn build_rabbitmq(root: &Path) -> Result<()> {
    const TAG: &str = "orca-test/rabbitmq:3";
    const PACKAGES: [&str; 3] = ["rabbitmq-server", "amqp-tools", "busybox-static"];

    let changes = [
        entry_point("docker-entrypoint.sh"),
        r#"CMD ["rabbitmq-server"]"#.to_owned(),
        "ENV PATH=/usr/lib/rabbitmq/bin:/usr/lib/erlang/bin:/usr/bin:/bin HOME=/var/lib/rabbitmq LANG=C.UTF-8"
            .to_owned(),
        "ENV RABBITMQ_LOGS=- RABBITMQ_LOG_BASE=/tmp".to_owned(),
        "EXPOSE 5672".to_owned(),
        "VOLUME /var/lib/rabbitmq".to_owned(),
    ];
    let script = root.join("tests/long/compose/programs/rabbitmq-entrypoint.sh");
    let inputs = hash_file(&script)?;
    if is_current(TAG, inputs, &changes) {
        return Ok(());
    }

    let image = Image::unpack(&root.join("target/images/rabbitmq"), &PACKAGES)?;
    ensure!(image.unpacked.join("usr/lib/erlang/bin").is_dir(), "{TAG} cannot be built where Erlang is installed");
    for directory in ["usr/lib/erlang", "usr/lib/rabbitmq"] {
        image.add_directory(directory)?;
    }

    // The other programs of Erlang need only libraries that these need too.
    let mut find = Command::new("find");
    find.current_dir(&image.unpacked).args(["usr/lib/erlang", "-type", "f"]);
    find.args(["(", "-name", "beam.smp", "-o", "-name", "epmd", "-o", "-name", "*.so", ")"]);
    let clients = ["usr/bin/amqp-declare-queue", "usr/bin/amqp-publish", "usr/bin/amqp-get"];
    for program in run_for_text(&mut find)?.lines().chain(clients) {
        image.add_program(program)?;
    }
    image.add_busybox()?;
    copy(&script, &image.files.join("bin/docker-entrypoint.sh"))?;

    for directory in ["etc/rabbitmq", "var/lib/rabbitmq"] {
        fs::create_dir_all(image.files.join(directory))?;
    }
    fs::write(image.files.join("etc/rabbitmq/rabbitmq.conf"), "loopback_users.guest = false\n")?;
    fs::write(
        image.files.join("etc/passwd"),
        "root:x:0:0::/:/bin/sh\nrabbitmq:x:999:999::/var/lib/rabbitmq:/bin/sh\n",
    )?;
    fs::write(image.files.join("etc/group"), "root:x:0:\nrabbitmq:x:999:\n")?;

    import(&image.files, TAG, inputs, &changes)
}

/// The base image of the Dockerfiles that need only a shell.
fn build_busybox(output: &Path) -> Result<()> {
    const TAG: &str = "orca-test/busybox:1";
    let changes = ["ENV PATH=/bin".to_owned()];
    if is_current(TAG, 0, &changes) {
        return Ok(());
    }

    let image = Image::unpack(&output.join("busybox"), &["busybox-static"])?;
    image.add_busybox()?;
    import(&image.files, TAG, 0, &changes)
}

/// This machine's Node.js, a shell, and the libraries of `tests/programs/source/node` in `/node_modules`.
fn build_node(root: &Path, output: &Path) -> Result<()> {
    const TAG: &str = "orca-test/node:1";
    /// Debian's Node.js loads these built-in modules from `/usr/share/nodejs`.
    const BUILT_IN: [&str; 5] = ["acorn", "acorn-walk", "cjs-module-lexer", "minimatch", "undici"];

    let sources = root.join("tests/programs/source/node");
    let changes = ["ENV PATH=/usr/bin:/bin".to_owned(), "WORKDIR /srv".to_owned()];
    let inputs = hash_file(&sources.join("package-lock.json"))?;
    if is_current(TAG, inputs, &changes) {
        return Ok(());
    }

    ensure_package("node", "nodejs")?;
    ensure_package("npm", "npm")?;
    let image = Image::unpack(&output.join("node"), &["busybox-static"])?;
    image.add_busybox()?;

    let program = run_for_text(Command::new("node").args(["--print", "process.execPath"]))?;
    copy(Path::new(program.trim()), &image.unpacked.join("usr/bin/node"))?;
    image.add_program("usr/bin/node")?;
    for module in BUILT_IN.map(|name| Path::new("/usr/share/nodejs").join(name)).iter().filter(|path| path.exists()) {
        run_quietly(
            Command::new("cp").args(["--recursive", "--dereference", "--parents"]).arg(module).arg(&image.files),
        )?;
    }

    for file in ["package.json", "package-lock.json"] {
        copy(&sources.join(file), &image.files.join(file))?;
    }
    run_quietly(
        Command::new("npm").args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"]).current_dir(&image.files),
    )?;
    import(&image.files, TAG, inputs, &changes)
}

/// nginx and php-fpm, without configuration. They share most of their libraries.
fn build_nginx_php(output: &Path) -> Result<()> {
    const TAG: &str = "orca-test/nginx-php:1";
    let changes = ["ENV PATH=/usr/sbin".to_owned()];
    if is_current(TAG, 0, &changes) {
        return Ok(());
    }

    let image = Image::unpack(&output.join("nginx-php"), &["nginx", "php8.2-fpm"])?;
    image.add_program("usr/sbin/nginx")?;
    image.add_program("usr/sbin/php-fpm8.2")?;

    for directory in ["etc", "usr/share/zoneinfo", "var/lib/nginx"] {
        fs::create_dir_all(image.files.join(directory))?;
    }
    fs::write(image.files.join("etc/passwd"), "root:x:0:0::/:\nnobody:x:65534:65534::/:\n")?;
    fs::write(image.files.join("etc/group"), "root:x:0:\nnogroup:x:65534:\n")?;

    import(&image.files, TAG, 0, &changes)
}

/// Python with gunicorn, psycopg2 and redis-py, without an application.
fn build_gunicorn(output: &Path) -> Result<()> {
    const TAG: &str = "orca-test/gunicorn:1";
    let changes = ["ENV PATH=/usr/bin".to_owned(), "WORKDIR /srv".to_owned()];
    if is_current(TAG, 0, &changes) {
        return Ok(());
    }

    // apt omits the dependencies that the host has, unless they are listed.
    let redis_packages =
        ["python3-redis", "python3-async-timeout", "python3-deprecated", "python3-packaging", "python3-wrapt"];
    let image = unpack_python(&output.join("gunicorn"), &redis_packages)?;

    // Otherwise every container compiles the libraries again. The import resets the timestamps.
    let mut compile = Command::new(image.unpacked.join("usr/bin/python3.11"));
    compile.args(["-m", "compileall", "-q", "--invalidation-mode=unchecked-hash"]);
    run_quietly(compile.arg(image.files.join("usr/lib")))?;

    import(&image.files, TAG, 0, &changes)
}

/// An application in `tests/programs/acceptance`, with Python, gunicorn, psycopg2 and SQLite.
fn build_web_application(root: &Path, output: &Path, name: &str, instructions: &[&str]) -> Result<()> {
    let tag = format!("orca-test/{name}:1");
    let source = root.join(format!("tests/programs/acceptance/{name}.py"));
    let server = ["python3", "-m", "gunicorn", "--bind=0.0.0.0:8000", "--threads=4", &format!("{name}:application")];
    let mut changes = vec![format!("CMD {}", serde_json::json!(server))];
    changes.extend(["ENV PATH=/usr/bin", "WORKDIR /srv"].iter().chain(instructions).map(ToString::to_string));
    let inputs = hash_file(&source)?;
    if is_current(&tag, inputs, &changes) {
        return Ok(());
    }

    let image = unpack_python(&output.join(name), &[])?;
    copy(&source, &image.files.join(format!("srv/{name}.py")))?;
    import(&image.files, &tag, inputs, &changes)
}

/// Builds `orca-test/proxy-peers:1`: these static programs, and the applications in `tests/long/proxy` with their
/// needs.
pub fn build_proxy_peers(root: &Path, programs: &[PathBuf]) -> Result<()> {
    const TAG: &str = "orca-test/proxy-peers:1";
    let changes = ["ENV PATH=/usr/bin HOME=/tmp".to_owned(), "WORKDIR /srv".to_owned()];
    let source = root.join("tests/long/proxy/applications.py");
    let mut inputs = hash_file(&source)?;
    for program in programs {
        inputs ^= hash_file(program)?;
    }
    if is_current(TAG, inputs, &changes) {
        return Ok(());
    }

    let image = unpack_python(&root.join("target/images/proxy-peers"), &["openssl"])?;
    image.add_program("usr/bin/openssl")?;
    copy(&source, &image.files.join("srv/applications.py"))?;
    for program in programs {
        copy(program, &image.files.join("usr/bin").join(program.file_name().context("a program has a name")?))?;
    }
    import(&image.files, TAG, inputs, &changes)
}

/// Python, gunicorn, psycopg2 and these additional packages.
fn unpack_python(directory: &Path, packages: &[&str]) -> Result<Image> {
    let python = ["python3.11-minimal", "libpython3.11-minimal", "libpython3.11-stdlib"];
    let libraries = ["python3-gunicorn", "python3-pkg-resources", "python3-psycopg2"];
    let image = Image::unpack(directory, &[&python, &libraries, packages].concat())?;

    image.add_program("usr/bin/python3.11")?;
    symlink("python3.11", image.files.join("usr/bin/python3"))?;
    for directory in ["usr/lib/python3.11", "usr/lib/python3/dist-packages"] {
        image.add_directory(directory)?;
    }

    for directory in ["usr/lib/python3.11/lib-dynload", "usr/lib/python3/dist-packages/psycopg2"] {
        for entry in fs::read_dir(image.unpacked.join(directory))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.ends_with(".so") {
                image.add_program(&format!("{directory}/{name}"))?;
            }
        }
    }
    Ok(image)
}

/// The root directory of an image, and the unpacked packages that it is filled from.
struct Image {
    unpacked: PathBuf,
    files: PathBuf,
}

impl Image {
    fn unpack(directory: &Path, packages: &[&str]) -> Result<Image> {
        ensure!(
            is_installed("apt-get"),
            "an image needs the Debian package {}, but apt-get is not available",
            packages[0]
        );

        recreate_directory(directory)?;
        let [downloads, unpacked, files] = ["packages", "unpacked", "files"].map(|name| directory.join(name));
        download(packages, &downloads)?;
        for package in fs::read_dir(&downloads)? {
            let package = package?.path();
            if package.extension().is_some_and(|extension| extension == "deb") {
                run_quietly(Command::new("dpkg").arg("--extract").args([&package, &unpacked]))?;
            }
        }

        fs::create_dir_all(files.join("tmp"))?;
        fs::set_permissions(files.join("tmp"), fs::Permissions::from_mode(0o1777))?;
        Ok(Image { unpacked, files })
    }

    /// Adds a program or a shared library, with the libraries that it links to.
    fn add_program(&self, program: &str) -> Result<()> {
        let source = self.unpacked.join(program);
        copy(&source, &self.files.join(program))?;

        let triple = format!("{}-linux-gnu", std::env::consts::ARCH);
        let search = std::env::join_paths(["usr/lib", "lib"].map(|lib| self.unpacked.join(lib).join(&triple)))?;
        let listing = run_for_text(Command::new("ldd").arg(&source).env("LD_LIBRARY_PATH", search))?;
        for line in listing.lines() {
            ensure!(!line.contains("not found"), "{program} needs a library that is missing: {}", line.trim());
            // `libm.so.6 => /lib/libm.so.6 (0x…)`, or `/lib64/ld-linux-x86-64.so.2 (0x…)` for the loader itself.
            let path = line.split_once("=>").map_or(line, |(_, path)| path).trim();
            let path = Path::new(path.rsplit_once(" (0x").map_or(path, |(path, _)| path));
            if let Ok(inside) = path.strip_prefix(&self.unpacked).or_else(|_| path.strip_prefix("/")) {
                copy(path, &self.files.join(inside))?;
            }
        }
        Ok(())
    }

    /// Adds all programs of the package `busybox-static` in `/bin`.
    fn add_busybox(&self) -> Result<()> {
        let program = self.files.join("bin/busybox");
        copy(&self.unpacked.join("bin/busybox"), &program)?;
        for applet in run_for_text(Command::new(&program).arg("--list"))?.lines().filter(|name| *name != "busybox") {
            symlink("busybox", program.with_file_name(applet))?;
        }
        Ok(())
    }

    fn add_directory(&self, directory: &str) -> Result<()> {
        let mut cp = Command::new("cp");
        run_quietly(cp.current_dir(&self.unpacked).args(["--archive", "--parents", directory]).arg(&self.files))
    }
}

/// Downloads the packages, and those of their dependencies that this machine lacks, without installing any.
fn download(packages: &[&str], to: &Path) -> Result<()> {
    fs::create_dir_all(to.join("partial"))?;
    let archives = format!("Dir::Cache::archives={}", to.display());
    let mut apt = Command::new("apt-get");
    apt.args(["install", "--yes", "--no-install-recommends", "--download-only", "--reinstall"]);
    // This also works without root, because only the download directory is written to.
    apt.args(["-o", "Debug::NoLocking=1", "-o", &archives]).args(packages);

    if run_quietly(&mut apt).is_err() {
        run_quietly(Command::new("apt-get").arg("update")).context("cannot update the package lists")?;
        run_quietly(&mut apt)?;
    }
    Ok(())
}

/// Copies a file, or the target of a link under the link's name.
fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to.parent().context("the destination has no parent directory")?)?;
    fs::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))?;
    Ok(())
}
