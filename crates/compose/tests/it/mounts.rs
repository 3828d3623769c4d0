//! Bind mounts over several deploys of a project on disk.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use orca_compose::directory::ProjectDirectory;
use orca_compose::{Files, ImportResult, Request, SeedSource, import};
use orca_config::toml::{FileReadError, Problem, SourceFile, generated_projects};
use orca_model::id::Label;
use orca_model::project::mounts::{FilePermissions, MountContent, PathPermissions};
use orca_model::spec::Service;
use tempfile::TempDir;

use crate::support;

const BINARY: &[u8] = &[0xff, 0xfe];

/// A project with the service `app`, and what the cluster has of it.
struct Project {
    directory: TempDir,
    /// The keys of the service besides `image`.
    keys: String,
    /// The top-level keys besides `services`.
    declarations: &'static str,
    request: Request,
}

impl Project {
    fn new(keys: &str, files: &[&str]) -> Project {
        let request = Request { default_name: "shop".to_owned(), ..Request::default() };
        let project = Project {
            directory: tempfile::tempdir().expect("a directory"),
            keys: keys.to_owned(),
            declarations: "",
            request,
        };
        for path in files {
            project.write(path, "first");
        }
        project
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let path = self.directory.path().join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a new directory");
        fs::write(path, content).expect("a new file");
    }

    fn remove(&self, path: &str) {
        let path = self.directory.path().join(path);
        fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)).expect("an existing path");
    }

    fn set_mode(&self, path: &str, mode: u32) {
        fs::set_permissions(self.directory.path().join(path), Permissions::from_mode(mode)).expect("an existing path");
    }

    fn run_git(&self, arguments: &[&str]) {
        let mut git = Command::new("git");
        git.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
        git.args(["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]);
        let output = git.args(arguments).current_dir(self.directory.path()).output().expect("Git is installed");
        assert!(output.status.success(), "{output:?}");
    }

    /// Continues in a new directory with these files, and returns the former one.
    fn switch_directory(&mut self, files: &[&str]) -> TempDir {
        let former = std::mem::replace(&mut self.directory, tempfile::tempdir().expect("a directory"));
        for path in files {
            self.write(path, "first");
        }
        former
    }

    fn kept_paths(&self) -> Vec<String> {
        Vec::from_iter(self.service().container.merges.remove(0).keep)
    }

    fn files(&self) -> ProjectDirectory {
        ProjectDirectory { directory: self.directory.path().to_owned() }
    }

    fn convert(&mut self) -> Result<ImportResult, Vec<Problem>> {
        self.convert_from(&self.files())
    }

    fn convert_from(&mut self, files: &dyn Files) -> Result<ImportResult, Vec<Problem>> {
        let text = format!("services: {{app: {{image: a, {}}}}}\n{}", self.keys, self.declarations);
        self.request.sources = vec![SourceFile { name: "compose.yaml".to_owned(), text }];
        import(&self.request, files)
    }

    fn deploy(&mut self) -> ImportResult {
        self.deploy_from(&self.files())
    }

    /// Deploys files whose owners and modes are unknown.
    fn deploy_without_permissions(&mut self) {
        self.deploy_from(&support::Directory { path: self.directory.path().to_owned(), name: "shop".to_owned() });
    }

    fn deploy_from(&mut self, files: &dyn Files) -> ImportResult {
        let imported = self.convert_from(files).expect("a valid project");
        self.set_deployed(&imported.text);
        self.request.deployed.record = imported.record.clone();
        imported
    }

    fn set_deployed(&mut self, service_file: &str) {
        let source = SourceFile { name: "service.toml".to_owned(), text: service_file.to_owned() };
        let files = self.files();
        let parsed = generated_projects(&[source], &|_, path| {
            files.read(path).map(|file| file.text.into()).map_err(FileReadError::Failed)
        });
        self.request.deployed.services = parsed.expect("a valid service.toml").remove(0).services;
    }

    fn service(&self) -> Service {
        self.request.deployed.service("app").expect("a deployed service").clone()
    }

    /// Returns the warnings.
    #[track_caller]
    fn deploy_unchanged(&mut self) -> String {
        let before = self.service();
        let warnings = self.deploy().deploy_inputs().warnings.join("\n");
        assert_eq!(self.service(), before);
        warnings
    }

    #[track_caller]
    fn deploy_changed(&mut self) -> ImportResult {
        let before = self.service();
        let imported = self.deploy();
        assert_ne!(self.service(), before);
        imported
    }
}

fn content_of(mount: &str, files: &[&str]) -> MountContent {
    let record = Project::new(&format!("volumes: ['{mount}']"), files).deploy().record;
    let service = record.services.values().next().expect("a service");
    service.mounts.targets.values().find_map(|mount| mount.content).expect("a writable directory")
}

#[test]
fn a_directory_that_may_be_data_is_never_code() {
    assert_eq!(content_of("./code:/code", &["code/src/index.php"]), MountContent::Code);
    assert_eq!(content_of("./config:/config", &["config/app.yaml"]), MountContent::Code);
    assert_eq!(content_of("./html:/usr/share/nginx/html:rw", &["html/notes.txt"]), MountContent::Code);

    assert_eq!(content_of("./pg:/var/lib/postgresql/data", &["pg/dump.py"]), MountContent::Data);
    assert_eq!(content_of("./pg:/srv", &["pg/PG_VERSION", "pg/dump.py"]), MountContent::Data);
    assert_eq!(content_of("./config:/config", &["config/app.yaml", "config/app.db"]), MountContent::Data);
    assert_eq!(content_of("./data:/srv", &["data/rows.json"]), MountContent::Data);

    assert_eq!(content_of("./data:/srv", &["data/page.html"]), MountContent::Unknown);
    assert_eq!(content_of("./things:/srv", &["things/rows.json"]), MountContent::Unknown);
}

#[test]
fn credentials_beside_a_configuration_file_do_not_make_it_data() {
    let mount = "./config:/mosquitto/config";
    for other in ["config/pwfile", "config/password.txt", "config/acl", "config/certs/server.key"] {
        assert_eq!(content_of(mount, &["config/mosquitto.conf", other]), MountContent::Code, "{other}");
    }

    assert_eq!(content_of(mount, &["config/mosquitto.conf", "config/users.db"]), MountContent::Data);
    assert_eq!(content_of(mount, &["config/pwfile"]), MountContent::Unknown);
}

#[test]
fn only_an_edit_of_code_creates_a_version() {
    let others = [".git/HEAD", ".env.example", "compose.yaml", "db.sqlite3", "files/a", "node_modules/a/index.js"];
    let keys = "build: ., volumes: ['.:/app', '/app/node_modules', './files:/uploads']";
    let mut project = Project::new(keys, &[others.as_slice(), &["main.py"]].concat());
    project.deploy();

    for path in others {
        project.write(path, "second");
    }
    project.set_mode("main.py", 0o664);
    let warnings = project.deploy_unchanged();
    assert!(warnings.contains("./files has changed") && warnings.lines().count() == 1, "{warnings}");

    project.write("main.py", "second");
    let seeds = project.deploy_changed().seeds;
    let version = project.service().version_volumes().next().unwrap().to_string();
    let SeedSource::Directory { excluded, .. } = &seeds[&version] else { panic!("{seeds:?}") };
    assert_eq!(Vec::from_iter(excluded), [".git", "db.sqlite3", "files", "node_modules"]);
}

#[test]
fn an_edit_of_an_unknown_directory_is_a_warning_until_the_file_decides() {
    let mut project = Project::new("volumes: ['./things:/srv']", &["things/a"]);
    project.deploy();
    project.write("things/a", "second");
    for _ in 0..2 {
        assert!(project.deploy_unchanged().contains("`x-orca: {mounts: {/srv: code}}`"));
    }

    project.keys.push_str(", x-orca: {mounts: {/srv: data}}");
    assert_eq!(project.deploy_unchanged(), "");
    project.keys = project.keys.replace("data", "code");
    project.deploy_changed();

    project.keys = project.keys.replace("/srv: code", "/other: text");
    assert_eq!(project.convert().unwrap_err().len(), 2);
}

#[test]
fn an_edit_of_data_is_reported_as_unapplied_unless_it_is_certainly_data() {
    let keys = "volumes: ['./data:/srv', './media:/media', './pg:/var/lib/postgresql/data']";
    let paths = ["data/rows.json", "media/a", "pg/a"];
    let mut project = Project::new(keys, &paths);
    project.write(".gitignore", "media/\n");
    project.deploy();

    for path in paths {
        project.write(path, "second");
    }
    let unapplied = project.deploy().deploy_inputs().unapplied;
    assert!(unapplied.len() == 1 && unapplied[0].contains("./data has changed"), "{unapplied:?}");

    project.keys.push_str(", x-orca: {mounts: {/srv: data}}");
    assert_eq!(project.deploy_unchanged(), "");
}

#[test]
fn an_edit_of_a_data_file_is_reported_as_unapplied_unless_git_ignores_it() {
    let paths = ["app.db", "local/app.db"];
    let mut project = Project::new("volumes: ['./app.db:/app.db', './local/app.db:/local.db']", &paths);
    project.write(".gitignore", "local/\n");
    project.deploy();
    assert_eq!(project.deploy_unchanged(), "");

    for path in paths {
        project.write(path, "second");
    }
    let unapplied = project.deploy().deploy_inputs().unapplied;
    assert!(unapplied.len() == 1 && unapplied[0].contains("./app.db has changed"), "{unapplied:?}");

    project.keys.push_str(", x-orca: {mounts: {/app.db: data}}");
    assert_eq!(project.deploy_unchanged(), "");
}

#[test]
fn an_upgrade_changes_no_service_until_its_files_are_edited() {
    let keys = "volumes: ['./code:/code', './html:/usr/share/nginx/html:rw', './site:/site:ro', './a.json:/a.json', \
                './logo.png:/logo.png:ro']";
    let mut project = Project::new(keys, &["code/index.php", "html/index.html", "a.json"]);
    project.write("site/logo.png", BINARY);
    project.write("logo.png", BINARY);
    let files = project.files();
    project.set_deployed(&format!(
        "project = 'shop'\n[[service]]\nname = 'app'\nimage = 'a'\ntmpfs = ['/usr/share/nginx/html']\n\
         volume = [{{ name = 'code-316c0d', path = '/code' }}, \
                   {{ name = 'site-91ee79-{}', path = '/site', read_only = true }}, \
                   {{ host = '{}', path = '/logo.png', read_only = true }}]\n\
         file = [{{ path = '/a.json', content = 'first' }}, \
                 {{ path = '/usr/share/nginx/html/index.html', content = 'first' }}]\n",
        files.fingerprint("site").unwrap(),
        files.absolute("logo.png"),
    ));
    let mounted = |service: Service| {
        ["/code", "/site", "/logo.png"].map(|path| service.volume_at_path(path).unwrap().source.clone())
    };
    let before = mounted(project.service());
    project.deploy();
    assert_eq!(mounted(project.service()), before);
    project.request.deployed.record = Default::default();

    assert!(project.deploy_unchanged().contains("writes to ./html are lost"));
    project.set_mode("site/logo.png", 0o600);
    project.deploy_unchanged();

    let before_edit = project.request.deployed.services.clone();
    project.write("code/index.php", "second");
    project.deploy_changed();
    assert_eq!(project.service().container.merges.len(), 1);
    project.deploy_unchanged();

    // The rollout has failed, but the record was stored.
    project.request.deployed.services = before_edit;
    project.deploy_changed();

    // A node computes this digest for the former `index.php`.
    assert_eq!(Vec::from_iter(&project.service().container.merges[0].replace), ["6f14dbd573c9"]);
}

#[test]
fn missing_content_stays_until_it_is_dropped() {
    let keys = "volumes: ['./code:/code', './dist:/dist:ro', './site:/site:ro', './Caddyfile:/Caddyfile:ro', \
                './logo.png:/logo.png', './a.json:/a.json', './data:/data', './app.db:/app.db']";
    let mut project = Project::new(keys, &["code/index.php", "dist/a.js", "Caddyfile", "a.json", "data/a", "app.db"]);
    project.write("site/logo.png", BINARY);
    project.write("logo.png", BINARY);
    project.deploy();

    project.remove("data");
    project.remove("app.db");
    assert_eq!(project.deploy_unchanged(), "");

    let mut expected = project.service();
    project.directory = tempfile::tempdir().unwrap();
    assert_eq!(project.deploy().deploy_inputs().warnings.len(), 6);
    expected.container.files.sort_by_key(|file| file.path.clone());
    let mut kept = project.service();
    kept.container.files.sort_by_key(|file| file.path.clone());
    assert_eq!(kept, expected);

    project.request.drop_missing_inputs = true;
    assert!(project.deploy_changed().deploy_inputs().warnings.is_empty());
    assert!(project.service().container.files.is_empty() && project.service().version_volumes().next().is_none());
}

#[test]
fn a_clone_without_ignored_paths_keeps_them_or_is_refused() {
    let mut project =
        Project::new("volumes: ['./code:/code', './site:/site:ro']", &["code/a.php", "code/vendor/b.php"]);
    project.write(".gitignore", "vendor/\n*.png\n");
    project.write("site/index.html", "first");
    project.write("site/logo.png", BINARY);
    project.deploy();

    project.remove("code/vendor");
    project.remove("site/logo.png");
    let warnings = project.deploy_unchanged();
    assert!(warnings.contains("vendor in ./code") && warnings.contains("logo.png in ./site"), "{warnings}");

    project.write("code/a.php", "second");
    project.deploy_changed();
    assert!(project.service().container.merges[0].keep.contains("vendor"));

    project.write("site/index.html", "second");
    assert!(project.convert().unwrap_err()[0].message.contains("cannot be kept"));
}

#[test]
fn an_uncommitted_file_is_deleted_only_by_the_directory_that_deployed_it() {
    let mut project = Project::new("volumes: ['./code:/code']", &["code/a.php", "code/old.php"]);
    for arguments in [&["init"][..], &["add", "."], &["commit", "--message", "First"]] {
        project.run_git(arguments);
    }
    project.write("code/license.txt", "first");
    project.deploy();

    let original = project.switch_directory(&["code/a.php"]);
    let warnings = project.deploy_changed().deploy_inputs().warnings.concat();
    assert!(warnings.contains("license.txt in ./code") && warnings.contains("--drop-missing"), "{warnings}");
    assert_eq!(project.kept_paths(), ["license.txt"]);
    assert!(project.deploy_unchanged().contains("license.txt"));

    project.directory = original;
    project.remove("code/old.php");
    project.remove("code/license.txt");
    assert!(project.deploy_changed().deploy_inputs().warnings.is_empty());
    assert!(project.kept_paths().is_empty());
}

#[test]
fn any_number_of_uncommitted_files_stays_until_it_is_dropped() {
    let mut project = Project::new("volumes: ['./code:/code']", &["code/a.php"]);
    for number in 0..200 {
        project.write(&format!("code/assets/{number}.js"), "first");
    }
    project.deploy();
    project.write("code/a.php", "second");
    project.deploy_changed();
    assert!(project.kept_paths().is_empty());

    project.switch_directory(&["code/a.php", "code/assets/1.js"]);
    project.deploy_changed();
    assert_eq!(project.kept_paths(), ["assets"]);
    project.deploy_unchanged();

    project.request.drop_missing_inputs = true;
    project.deploy_changed();
    assert!(project.kept_paths().is_empty());
}

#[test]
fn an_empty_ignored_directory_is_not_uploaded() {
    let mut project = Project::new("volumes: ['./code:/code']", &["code/a.php", "code/dist/b.js"]);
    project.write(".gitignore", "dist/\n");
    project.deploy();

    project.remove("code/dist/b.js");
    project.write("code/a.php", "second");
    let seeds = project.deploy_changed().seeds;
    let version = project.service().version_volumes().next().unwrap().to_string();
    let SeedSource::Directory { excluded, .. } = &seeds[&version] else { panic!("{seeds:?}") };
    assert!(excluded.contains("dist") && project.service().container.merges[0].keep.contains("dist"));
}

#[test]
fn a_deployed_directory_stays_when_it_turns_out_to_be_data() {
    let mut project = Project::new("volumes: ['./code:/code']", &["code/a.php", "code/media/photo.jpg"]);
    project.deploy();

    project.write(".gitignore", "media/\n");
    project.deploy_changed();
    project.write("code/logs/today", "first");
    project.write(".gitignore", "media/\nlogs/\n");
    project.deploy_unchanged();

    project.remove("code/media");
    project.write("code/a.php", "second");
    project.deploy_changed();
    assert!(project.service().container.merges[0].keep.contains("media"));
}

#[test]
fn a_file_gets_a_volume_if_it_is_binary_or_may_be_saved() {
    let keys =
        "volumes: ['./logo.png:/logo.png', './a.json:/a.json', './acme.json:/acme.json', './a.conf:/etc/a.conf']";
    let mut project = Project::new(keys, &["a.json", "a.conf"]);
    project.write("logo.png", BINARY);
    project.deploy();

    let service = project.service();
    assert_eq!(Vec::from_iter(service.container.volume_files.keys()), ["/a.json", "/acme.json", "/logo.png"]);
    assert_eq!(service.written_volumes().count(), 2);
    assert_eq!(service.container.merges.len(), 1);

    project.write("acme.json", "local certificates");
    project.deploy_unchanged();
    project.write("logo.png", [BINARY, BINARY].concat());
    project.deploy_changed();
    assert_ne!(project.service().version_volumes().next(), service.version_volumes().next());
}

#[test]
fn versions_have_the_same_names_in_another_directory() {
    let names = [(); 2].map(|()| {
        let mut project = Project::new("volumes: ['.:/app']", &["main.py"]);
        project.deploy();
        project.service().named_volumes().cloned().collect::<Vec<Label>>()
    });
    assert_eq!(names[0], names[1]);
    assert_eq!(names[0].len(), 2);
}

/// A project that mounts a private file in each way that embeds it.
fn project_with_private_files() -> Project {
    let keys = "volumes: ['./pgpass:/pgpass:ro', './key:/key:ro', './ssh:/ssh:ro'], configs: [a], secrets: [b]";
    let files = ["pgpass", "key", "ssh/config", "a", "b"];
    let mut project = Project::new(keys, &files);
    project.declarations = "configs: {a: {file: a}}\nsecrets: {b: {file: b}}";
    project.write("key", "PRIVATE KEY-----");
    for path in files {
        project.set_mode(path, 0o600);
    }
    project.set_mode("ssh", 0o700);
    project
}

fn file_modes(project: &Project) -> Vec<u32> {
    project.service().container.files.iter().map(|file| file.mode).collect()
}

/// The permissions with which the only seed of a deploy is uploaded.
fn seed_permissions(imported: ImportResult) -> PathPermissions {
    match imported.seeds.into_values().next() {
        Some(SeedSource::Directory { permissions, .. }) => permissions,
        other => panic!("{other:?}"),
    }
}

#[test]
#[cfg_attr(target_os = "macos", ignore = "owners are not copied from macOS")]
fn new_files_have_their_owner_and_mode() {
    let mut project = project_with_private_files();
    project.deploy();

    let FilePermissions { owner, .. } = project.files().permissions("key").unwrap();
    let container = project.service().container;
    assert_eq!(file_modes(&project), [0o600; 5]);
    assert!(container.files.iter().all(|file| file.owner == owner));
    assert_eq!(container.tmpfs["/ssh"], format!("ro,mode=0700,uid={},gid={}", owner.user, owner.group));
    assert_eq!(project.deploy_unchanged(), "");

    project.set_mode("pgpass", 0o644);
    project.deploy_changed();
    project.set_mode("pgpass", 0o600);
    assert!(project.deploy_unchanged().contains("x-orca: {file: [{path: /pgpass"));

    project.keys.push_str(", x-orca: {file: [{path: /pgpass, mode: '0600'}]}");
    assert!(project.deploy_changed().deploy_inputs().warnings.is_empty());
    assert_eq!(file_modes(&project), [0o600; 5]);
}

#[test]
#[cfg_attr(target_os = "macos", ignore = "owners are not copied from macOS")]
fn only_a_new_subdirectory_gets_its_owner_and_mode() {
    for is_private in [false, true] {
        let mut project = Project::new("volumes: ['./conf:/conf:ro']", &["conf/private/a.conf"]);
        project.set_mode("conf/private", 0o700);
        match is_private {
            true => _ = project.deploy(),
            false => project.deploy_without_permissions(),
        }

        let options = project.service().container.tmpfs.get("/conf/private").cloned();
        assert_eq!(options.is_some_and(|options| options.starts_with("ro,mode=0700,")), is_private);

        project.deploy_unchanged();
        project.remove("conf");
        project.deploy_unchanged();
    }
}

#[test]
fn files_that_were_deployed_without_permissions_stay_readable() {
    let mut project = project_with_private_files();
    project.deploy_without_permissions();
    assert_eq!(project.deploy_unchanged(), "");

    for path in ["pgpass", "ssh/config", "a"] {
        project.write(path, "second");
    }
    project.deploy_changed();
    assert_eq!(file_modes(&project), [0o444; 5]);

    // The directory no longer fits into the specification.
    project.write("ssh/logo.png", BINARY);
    let permissions = seed_permissions(project.deploy_changed());
    assert_eq!((permissions[""].mode, permissions["config"].mode), (0o755, 0o444));
}

#[test]
#[cfg_attr(target_os = "macos", ignore = "owners are not copied from macOS")]
fn a_new_version_of_a_binary_file_stays_readable() {
    let mut project = Project::new("volumes: ['./store.p12:/store.p12:ro']", &[]);
    project.write("store.p12", BINARY);
    project.set_mode("store.p12", 0o644);
    project.deploy();

    project.write("store.p12", [BINARY, BINARY].concat());
    project.set_mode("store.p12", 0o600);
    assert_eq!(seed_permissions(project.deploy_changed())[""].mode, 0o644);
}

#[test]
#[cfg_attr(target_os = "macos", ignore = "owners are not copied from macOS")]
fn a_new_writable_mount_without_data_is_seeded_with_its_permissions() {
    for (path, file, mode) in [("data", "data/.gitkeep", 0o770), ("state.json", "state.json", 0o660)] {
        let mut project = Project::new(&format!("volumes: ['./{path}:/{path}']"), &[file]);
        project.set_mode(path, mode);

        assert_eq!(seed_permissions(project.deploy())[""], project.files().permissions(path).unwrap());
        assert!(project.deploy().seeds.is_empty(), "{path}");
    }
}
