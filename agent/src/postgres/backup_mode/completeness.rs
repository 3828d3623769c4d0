//! Checks that a backup contains every directory that its PostgreSQL servers need.
//!
//! A server's data directory can have symbolic links to other places: `pg_wal` to the write-ahead log (WAL), and each
//! entry of `pg_tblspc` to a tablespace. If the target is in none of the backed-up volumes, or a pattern in
//! `[backup] exclude` omits it, the files are copied without an error, but the restored server does not start.
//!
//! The target of a link is a path in the server's container. If the server is running, the link is resolved there. If
//! it is stopped, the WAL and the tablespaces can only be recognized by their content, so they count as missing only if
//! the volumes have too few directories that look like them.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use orca_backup::{SetMember, is_excluded};

use crate::directories::{DIRECTORIES_MAX, list_directories};
use crate::docker::WritingReplica;
use crate::postgres::server::ServerError;
use crate::postgres::server::discovery::{inspect_server, read_pid_file};

/// Describes the first directory that a server needs and the backup lacks, as the subject of an error message:
/// "`pg_wal`" or "a tablespace", for example.
///
/// `members` are the volumes of the backup, and `replicas` are the running containers that can write to them.
pub(super) fn find_missing_directory(
    members: &[SetMember],
    exclude: &[String],
    replicas: &[WritingReplica],
) -> Option<String> {
    let directories = Vec::from_iter(members.iter().flat_map(|member| list_directories(&member.directory)));
    // The listing may have stopped at its limit, so a directory that is not in it may still exist.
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
            Err(ServerError::OutsideVolumes(name)) => return Some(format!("`{name}`")),
            // The server cannot be inspected, for example because it crashed and left its PID file. It counts as
            // stopped.
            Err(_) => {}
        }
    }

    // A running server has all its directories. Any other data directory is then an old copy, which may be incomplete.
    if has_running_server {
        return None;
    }

    let missing = data_directories.into_iter().find_map(|data| find_missing_by_content(data, &directories));
    missing.map(str::to_owned)
}

/// If `directory` is the `pg_tblspc` of a data directory in which a server has run, returns that data directory.
fn data_directory_of(directory: &Path) -> Option<&Path> {
    if !directory.ends_with("pg_tblspc") {
        return None;
    }

    // A server writes `postmaster.opts` when it starts. Tools such as `pg_basebackup` omit the file, so their copies
    // are not mistaken for a server.
    let data = directory.parent()?;
    data.join("postmaster.opts").is_file().then_some(data)
}

/// The name of a directory that a server needs, if a pattern in `exclude` omits it or its content.
fn find_excluded_directory(
    members: &[SetMember],
    exclude: &[String],
    directories: &[PathBuf],
    data_directories: &[&Path],
) -> Option<String> {
    if exclude.is_empty() {
        return None;
    }

    let is_omitted = |path: &Path| members.iter().any(|member| is_excluded(&member.directory, exclude, path));

    // A user who excludes every data directory wants no database files in the backup, and usually has a dump instead.
    // Testing a file in the directory covers both `/data/` and `/data/*`.
    let omits_every_database = data_directories.iter().all(|data| is_omitted(&data.join("PG_VERSION")));
    if omits_every_database {
        return None;
    }

    for directory in directories {
        let Some(name) = directory.file_name().and_then(OsStr::to_str) else { continue };
        let Some(entry) = typical_entry(directory, data_directories) else { continue };

        // A data directory that is excluded as a whole, such as an old copy, is not expected to be restored.
        let is_in_omitted_copy = data_directories.iter().any(|data| directory.starts_with(data) && is_omitted(data));
        if is_in_omitted_copy {
            continue;
        }

        // A pattern such as `/data/pg_wal/*` keeps the directory but omits its files, so the test is for an entry.
        if is_omitted(&directory.join(entry)) {
            return Some(name.to_owned());
        }
    }

    None
}

/// If a server needs `directory`, returns a name that an entry in it could have. The entry need not exist.
fn typical_entry(directory: &Path, data_directories: &[&Path]) -> Option<&'static str> {
    if is_wal_directory(directory) {
        // The name of the first WAL segment.
        return Some("000000010000000000000001");
    }

    let has_required_name = ["base", "global", "pg_xact"].iter().any(|name| directory.ends_with(name));
    let is_in_data_directory = directory.parent().is_some_and(|parent| data_directories.contains(&parent));
    let is_needed = (has_required_name && is_in_data_directory) || is_tablespace_directory(directory);

    // The entries of these directories are named with numbers.
    is_needed.then_some("1")
}

/// Describes a directory that the stopped server in `data` needs, if too few of `directories` look like it.
fn find_missing_by_content(data: &Path, directories: &[PathBuf]) -> Option<&'static str> {
    // Releases before PostgreSQL 10 have no `pg_wal`, so their WAL is not checked.
    let needs_wal = fs::symlink_metadata(data.join("pg_wal")).is_ok();
    if needs_wal && !directories.iter().any(|directory| is_wal_directory(directory)) {
        return Some("`pg_wal`");
    }

    // It is unknown which link leads to which directory, so only their numbers can be compared.
    let entries = fs::read_dir(data.join("pg_tblspc")).ok()?.flatten();
    let link_count = entries.filter(|entry| entry.path().is_symlink()).count();
    let tablespace_count = directories.iter().filter(|directory| is_tablespace_directory(directory)).count();

    (link_count > tablespace_count).then_some("a tablespace")
}

/// The target of `pg_wal` can have any name, but it always contains `archive_status`.
fn is_wal_directory(directory: &Path) -> bool {
    directory.join("archive_status").is_dir()
}

/// A tablespace stores its files in a directory that is named after the release, such as `PG_15_202209061`.
fn is_tablespace_directory(directory: &Path) -> bool {
    let name = directory.file_name().and_then(OsStr::to_str);
    name.is_some_and(|name| name.starts_with("PG_"))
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

        // Each of these patterns omits a needed directory, which the result must name.
        for (pattern, name) in
            [("pg_wal", "pg_wal"), ("/data/pg_wal/*", "pg_wal"), ("/files/", "PG_15"), ("base/", "base")]
        {
            let missing = missing_with_patterns(&[&volume], &[pattern.to_owned()]);
            assert!(missing.as_ref().is_some_and(|missing| missing.contains(name)), "{pattern}: {missing:?}");
        }

        // These omit nothing that the server needs, or the whole database.
        for pattern in ["*.tmp", "/data/log/", "/data/"] {
            assert_eq!(missing_with_patterns(&[&volume], &[pattern.to_owned()]), None, "{pattern}");
        }
    }
}
