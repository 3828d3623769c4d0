use std::path::PathBuf;

use tempfile::TempDir;

use super::*;

struct Fixture {
    root: TempDir,
    keep: SortedSet<String>,
    replace: SortedSet<String>,
}

impl Fixture {
    fn new() -> Fixture {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("volume")).unwrap();
        Fixture { root, keep: SortedSet::new(), replace: SortedSet::new() }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    /// Creates entries that are written as `PATH=TEXT` or `PATH>LINK TARGET`.
    fn write(&self, directory: &str, entries: &[&str]) {
        for entry in entries {
            let (name, content) = entry.split_once(['=', '>']).unwrap();
            let path = self.path(directory).join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            if entry.contains('>') { symlink(content, path).unwrap() } else { fs::write(path, content).unwrap() }
        }
    }

    fn merge(&self, version: &str) -> Vec<String> {
        let options = MergeOptions { subpath: "", keep: &self.keep, version: Some(version), replace: &self.replace };
        merge(&self.path(version), &self.path("volume"), options).unwrap()
    }

    fn list(&self, directory: &str) -> Vec<String> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(self.path(directory)).unwrap() {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            if let Ok(target) = fs::read_link(entry.path()) {
                entries.push(format!("{name}>{}", target.display()));
            } else if entry.path().is_dir() {
                let children = self.list(&format!("{directory}/{name}"));
                entries.extend(children.iter().map(|child| format!("{name}/{child}")));
            } else {
                entries.push(format!("{name}={}", fs::read_to_string(entry.path()).unwrap()));
            }
        }
        entries.sort();
        entries
    }
}

#[test]
fn edits_are_merged_and_rolled_back_around_the_files_of_containers() {
    let fixture = Fixture::new();
    fixture.write("1", &["index=1", "old/page=1", "link>index", "kind=file", "setup=1", "settings=1"]);
    fixture.write("2", &["index=2", "new/page=2", "link>new", "kind/page=2", "setup=1", "settings=1"]);
    assert!(fixture.merge("1").is_empty());

    fixture.write("volume", &["old/upload=data", "settings=saved"]);
    fs::remove_file(fixture.path("volume/setup")).unwrap();
    assert!(fixture.merge("2").is_empty());
    let expected = ["index=2", "kind/page=2", "link>new", "new/page=2", "old/upload=data", "settings=saved"];
    assert_eq!(fixture.list("volume"), expected);

    assert!(fixture.merge("1").is_empty());
    let expected = ["index=1", "kind=file", "link>index", "old/page=1", "old/upload=data", "settings=saved"];
    assert_eq!(fixture.list("volume"), expected);
}

#[test]
fn a_conflict_keeps_the_volumes_file_until_it_is_deleted() {
    let fixture = Fixture::new();
    fixture.write("1", &["settings=1", "removed=1", "moved=1"]);
    fixture.write("2", &["settings=2", "added=2"]);
    fixture.merge("1");
    fixture.write("volume", &["settings=saved", "removed=saved", "added=saved"]);
    fs::rename(fixture.path("volume/moved"), fixture.path("volume/archive")).unwrap();

    assert_eq!(fixture.merge("2"), ["added", "settings"]);
    assert_eq!(fixture.list("volume"), ["added=saved", "archive=1", "removed=saved", "settings=saved"]);

    fs::remove_file(fixture.path("volume/settings")).unwrap();
    assert_eq!(fixture.merge("2"), ["added"]);
    assert!(fixture.list("volume").contains(&"settings=2".to_owned()));
}

#[test]
fn links_in_the_volume_are_not_followed() {
    let fixture = Fixture::new();
    fixture.write("outside", &["page=private"]);
    fixture.write("1", &["directory/page=1", "page=1"]);
    fixture.write("volume", &["directory>../outside", "page>../outside/page", ".orca-merge>../outside/page"]);

    assert_eq!(fixture.merge("1"), ["directory", "page"]);
    assert_eq!(fixture.list("outside"), ["page=private"]);
}

#[test]
fn the_first_merge_replaces_only_files_that_have_their_uploaded_content() {
    let fixture = Fixture::new();
    fixture.write("seed", &["pages/index=0", "settings=0", "theme=0", "upload=0"]);
    let mut sender = crate::directory::TreeSender::new(fixture.path("seed")).with_seed_digests();
    crate::directory::copy_pass(&mut sender, &fixture.path("volume"), true).unwrap();

    fixture.write("volume", &["settings=saved", "theme=saved"]);
    let volume = Inode::root(&fixture.path("volume")).unwrap();
    volume.child(b"settings").unwrap().unwrap().set_modification_time((1000, 0)).unwrap();
    fixture.write("1", &["pages/index=1", "settings=1", "theme=0"]);

    assert_eq!(fixture.merge("1"), ["settings"]);
    assert_eq!(fixture.list("volume"), ["pages/index=1", "settings=saved", "theme=saved", "upload=0"]);
}

#[test]
fn a_volume_without_digests_keeps_every_file_that_differs_from_the_baseline() {
    // The conversion of a Compose project gives this digest to `index.php` with the content `first`.
    let fixture = Fixture { replace: SortedSet::from(["6f14dbd573c9".to_owned()]), ..Fixture::new() };
    fixture.write("volume", &["index.php=first", "other.php=first", "removed.php=first"]);
    fixture.write("1", &["index.php=1", "other.php=1"]);

    assert_eq!(fixture.merge("1"), ["other.php"]);
    assert_eq!(fixture.list("volume"), ["index.php=1", "other.php=first", "removed.php=first"]);
}

#[test]
fn nothing_is_deleted_while_the_root_is_kept() {
    let mut fixture = Fixture::new();
    fixture.write("1", &["index=1", "old/page=1"]);
    fixture.write("2", &["index=2"]);
    fixture.merge("1");

    fixture.keep.insert(ROOT_PATH.to_owned());
    fixture.merge("2");
    assert_eq!(fixture.list("volume"), ["index=2", "old/page=1"]);
    fixture.keep.clear();
    fixture.merge("2");
    assert_eq!(fixture.list("volume"), ["index=2"]);
}

#[test]
fn a_kept_path_survives_a_version_without_it_and_digests_survive_a_move() {
    let mut fixture = Fixture::new();
    fixture.keep.insert("dist".to_owned());
    fixture.write("1", &["index=1", "dist/old=1", "link>index"]);
    fixture.write("2", &["index=2"]);
    fixture.write("3", &["index=3", "dist/new=3"]);
    fs::create_dir(fixture.path("1/cache")).unwrap();
    fixture.merge("1");

    fs::rename(fixture.path("volume"), fixture.path("former")).unwrap();
    fs::create_dir(fixture.path("volume")).unwrap();
    let mut sender = crate::directory::TreeSender::new(fixture.path("former"));
    crate::directory::copy_pass(&mut sender, &fixture.path("volume"), true).unwrap();

    fixture.merge("2");
    assert_eq!(fixture.list("volume"), ["dist/old=1", "index=2"]);
    fixture.merge("3");
    assert_eq!(fixture.list("volume"), ["dist/new=3", "dist/old=1", "index=3"]);
    assert!(fixture.path("volume/cache").is_dir());
}

#[test]
fn a_single_file_keeps_the_mode_that_it_has_in_the_volume() {
    let fixture = Fixture::new();
    fixture.write("", &["1=one", "2=two"]);
    fixture.merge("1");
    fs::set_permissions(fixture.path("volume/content"), Permissions::from_mode(0o600)).unwrap();

    fixture.merge("2");
    assert_eq!(fixture.list("volume"), ["content=two"]);
    assert_eq!(fs::metadata(fixture.path("volume/content")).unwrap().mode() & 0o777, 0o600);
}
