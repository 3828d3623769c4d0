//! Checks that a set of volumes has the WAL and the tablespaces of its PostgreSQL servers. No pause can add a directory
//! that is outside the set, and a server does not start without it.
//!
//! The links of a running server are resolved in its container. Those of a stopped server cannot be resolved, so its
//! directories are recognized by their content, and one counts as missing only if no directory of the set can be it.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use orca_backup::{SetMember, is_excluded};

use super::BackupModeError;
use super::discovery::{DIRECTORIES_MAX, inspect_server, list_directories, read_pid_file};
use crate::docker::WritingReplica;

/// The name of the first missing directory, for an error message.
pub(super) fn find_missing_directory(
    members: &[SetMember],
    exclude: &[String],
    replicas: &[WritingReplica],
) -> Option<String> {
    let directories = Vec::from_iter(members.iter().flat_map(|member| list_directories(&member.directory)));
    // A truncated listing proves no absence.
    if directories.len() >= DIRECTORIES_MAX {
        return None;
    }

    let data_directories = Vec::from_iter(directories.iter().filter_map(|directory| data_directory_of(directory)));

    if let Some(name) = find_excluded_directory(members, exclude, &directories, &data_directories) {
        return Some(format!("`{name}`, which `[backup] exclude` matches,"));
    }

    let mut has_running_server = false;
    for data in &data_directories {
        let Some(pid_file) = read_pid_file(data) else { continue };
        match inspect_server(data, pid_file, replicas, &directories) {
            Ok(_) => has_running_server = true,
            Err(BackupModeError::OutsideVolumes(name)) => return Some(format!("`{name}`")),
            Err(_) => {}
        }
    }

    // Other data directories beside a running server are old copies.
    if has_running_server {
        return None;
    }
    data_directories.into_iter().find_map(|data| find_missing_by_content(data, &directories)).map(str::to_owned)
}

/// The name of a server's directory that a pattern omits, or whose files it omits. Whoever excludes a whole data
/// directory has no database in the backup, and usually a dump instead.
fn find_excluded_directory(
    members: &[SetMember],
    exclude: &[String],
    directories: &[PathBuf],
    data_directories: &[&Path],
) -> Option<String> {
    let is_omitted = |path: &Path| members.iter().any(|member| is_excluded(&member.directory, exclude, path));
    if exclude.is_empty() || data_directories.iter().all(|data| is_omitted(&data.join("PG_VERSION"))) {
        return None;
    }

    directories.iter().find_map(|directory| {
        let name = directory.file_name()?.to_str()?;
        // A typical entry, which need not exist.
        let entry = match name {
            _ if directory.join("archive_status").is_dir() => "000000010000000000000001",
            "base" | "global" | "pg_xact" if data_directories.contains(&directory.parent()?) => "1",
            _ if name.starts_with("PG_") => "1",
            _ => return None,
        };
        let is_in_omitted_copy = data_directories.iter().any(|data| directory.starts_with(data) && is_omitted(data));
        (is_omitted(&directory.join(entry)) && !is_in_omitted_copy).then(|| name.to_owned())
    })
}

/// The parent of a `pg_tblspc`, if a server has run there. Backup tools omit `postmaster.opts` from their copies.
fn data_directory_of(directory: &Path) -> Option<&Path> {
    directory.parent().filter(|data| directory.ends_with("pg_tblspc") && data.join("postmaster.opts").is_file())
}

fn find_missing_by_content(data: &Path, directories: &[PathBuf]) -> Option<&'static str> {
    // Releases before 10 have no `pg_wal`.
    let needs_wal = fs::symlink_metadata(data.join("pg_wal")).is_ok();
    if needs_wal && !directories.iter().any(|directory| directory.join("archive_status").is_dir()) {
        return Some("`pg_wal`");
    }

    let links = fs::read_dir(data.join("pg_tblspc")).ok()?.flatten().filter(|entry| entry.path().is_symlink());
    // A tablespace has a directory for each release, such as `PG_15_202209061`.
    let names = directories.iter().filter_map(|directory| directory.file_name().and_then(OsStr::to_str));
    let tablespaces = names.filter(|name| name.starts_with("PG_"));
    (links.count() > tablespaces.count()).then_some("a tablespace")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn missing_in(volumes: &[&PathBuf]) -> Option<String> {
        missing_with_patterns(volumes, &[])
    }

    fn missing_with_patterns(volumes: &[&PathBuf], exclude: &[String]) -> Option<String> {
        let members = volumes.iter().map(|directory| SetMember {
            volume: "shop/data".parse().unwrap(),
            directory: (*directory).clone(),
            lineage: None,
        });
        find_missing_directory(&Vec::from_iter(members), exclude, &[])
    }

    #[test]
    fn a_stopped_server_needs_the_volumes_with_its_wal_and_its_tablespaces() {
        let root = tempfile::tempdir().unwrap();
        let [data, wal, files] = ["data", "wal", "files"].map(|name| root.path().join(name));
        for directory in [data.join("pg_tblspc"), wal.join("archive_status"), files.join("PG_15_202209061")] {
            fs::create_dir_all(directory).unwrap();
        }
        symlink("/wal", data.join("pg_wal")).unwrap();
        symlink("/files", data.join("pg_tblspc/16384")).unwrap();
        assert_eq!(missing_in(&[&data]), None, "no server has run in this copy");

        fs::write(data.join("postmaster.opts"), "").unwrap();
        assert_eq!(missing_in(&[&data, &files]).as_deref(), Some("`pg_wal`"));
        assert_eq!(missing_in(&[&data, &wal]).as_deref(), Some("a tablespace"));
        assert_eq!(missing_in(&[&data, &wal, &files]), None);
    }

    #[test]
    fn a_pattern_must_not_exclude_a_part_of_a_server() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().to_owned();
        for directory in ["data/pg_tblspc", "data/pg_wal/archive_status", "data/base", "files/PG_15_202209061"] {
            fs::create_dir_all(volume.join(directory)).unwrap();
        }
        fs::write(volume.join("data/postmaster.opts"), "").unwrap();

        for (pattern, name) in
            [("pg_wal", "pg_wal"), ("/data/pg_wal/*", "pg_wal"), ("/files/", "PG_15"), ("base/", "base")]
        {
            let missing = missing_with_patterns(&[&volume], &[pattern.to_owned()]);
            assert!(missing.as_ref().is_some_and(|missing| missing.contains(name)), "{pattern}: {missing:?}");
        }
        for pattern in ["*.tmp", "/data/log/", "/data/"] {
            assert_eq!(missing_with_patterns(&[&volume], &[pattern.to_owned()]), None, "{pattern}");
        }
    }
}
