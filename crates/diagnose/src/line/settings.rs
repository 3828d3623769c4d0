//! Replaces general advice when a setting of the service causes the error. The same message, such as "read-only file
//! system", needs a different change for a volume, a mounted file and the root file system.

use std::path::Path;

use orca_model::diagnosis::Code;
use orca_model::spec::Service;

use super::rules::{Rule, SHARED_MEMORY_FULL, SQLITE_LOCKED};
use super::{Advice, LineError};
use orca_model::keys::Keys;

/// Docker's size of /dev/shm.
const DEFAULT_SHM_MEBIBYTES: u64 = 64;
/// Directories whose content an application can lose, so that an empty `tmpfs` can replace it.
const SCRATCH_DIRECTORIES: [&str; 5] = ["/run", "/var/run", "/var/tmp", "/var/cache", "/var/log"];
const TEMPORARY_DIRECTORY: &str = "/tmp";

/// Adapts the advice for `line`, which was classified as `error`, to the service that wrote it.
pub fn adapt_to_settings(keys: &Keys, advice: &mut Advice, error: &LineError, spec: &Service, line: &str) {
    if *error == LineError::TooManyFiles
        && let Some(limit) = spec.container.ulimits.get("nofile")
    {
        advice.fix =
            format!("raise nofile in `ulimits` (now {}), or find the files that it does not close", limit.soft);
    }

    let LineError::Rule(rule) = error else { return };
    if let Some(directory) = full_tmpfs(rule, spec, line) {
        advice.cause = format!("its tmpfs at {directory} is full");
        advice.fix = format!("raise the size of {directory} in `tmpfs`, or make it write less there");
    } else if let Some(fix) = specific_fix(keys, rule, &advice.fix, spec, line) {
        advice.fix = fix;
    }
}

fn full_tmpfs<'a>(rule: &Rule, spec: &'a Service, line: &str) -> Option<&'a String> {
    let mut directories = spec.container.tmpfs.keys().filter(|_| rule.code == Some(Code::DiskFull));
    directories.find(|directory| mentions_path_below(line, directory))
}

fn specific_fix(keys: &Keys, rule: &Rule, general_fix: &str, spec: &Service, line: &str) -> Option<String> {
    if *rule == SHARED_MEMORY_FULL {
        let size = spec.container.shm_size.map_or(DEFAULT_SHM_MEBIBYTES, |size| size.0.div_ceil(1 << 20));
        return Some(format!("set `shm_size = \"{}Mi\"` or more; it is {size}Mi now", size * 2));
    }
    if rule.code == Some(Code::DiskFull) && !spec.container.tmpfs.is_empty() && absolute_paths(line).next().is_none() {
        let directories: Vec<&str> = spec.container.tmpfs.keys().map(String::as_str).collect();
        return Some(format!(
            "if it writes to {}, raise that size in `tmpfs`; otherwise {general_fix}",
            directories.join(" or ")
        ));
    }
    if *rule == SQLITE_LOCKED && spec.replicas > 1 {
        return Some(format!("{general_fix}; if its replicas share the file, set `replicas = 1`"));
    }
    if rule.code == Some(Code::ReadOnly) {
        return read_only_fix(keys, spec, line);
    }

    let lacks_capability = rule.code == Some(Code::PermissionDenied)
        && !spec.container.cap_drop.is_empty()
        && spec.container.user.is_none()
        && line.to_lowercase().contains("operation not permitted");
    lacks_capability.then(|| {
        "`cap_drop` removes a capability that it needs: to let it change the owner and mode of files, set \
         `cap_add = [\"CHOWN\", \"FOWNER\"]`"
            .to_owned()
    })
}

fn read_only_fix(keys: &Keys, spec: &Service, line: &str) -> Option<String> {
    if let Some(file) = spec.container.files.iter().find(|file| mentions_path_below(line, &file.path)) {
        return Some(format!("{} is a read-only {}: make it write to a copy", file.path, keys.file));
    }

    let mut read_only_volumes = spec.volumes.iter().filter(|volume| volume.read_only);
    if let Some(volume) = read_only_volumes.find(|volume| mentions_path_below(line, &volume.path)) {
        return Some(format!("remove `read_only` from the volume at {}, or make it write elsewhere", volume.path));
    }

    spec.container.read_only.then(|| match absolute_paths(line).find_map(scratch_directory) {
        Some(directory) => {
            format!("`read_only` includes {directory}: make it writable with `tmpfs = [\"{directory}\"]`")
        }
        None => format!("make it write to a directory in `tmpfs` or to a {}, or remove `read_only`", keys.volume),
    })
}

/// The directory that a `tmpfs` must replace so that `path` can be written.
fn scratch_directory(path: &Path) -> Option<&str> {
    if path.starts_with(TEMPORARY_DIRECTORY) {
        return Some(TEMPORARY_DIRECTORY);
    }

    // A mount further up would hide the subdirectories that the image has created.
    let parent = path.parent()?;
    parent.to_str().filter(|_| SCRATCH_DIRECTORIES.iter().any(|directory| parent.starts_with(directory)))
}

fn mentions_path_below(line: &str, directory: &str) -> bool {
    absolute_paths(line).any(|path| path.starts_with(directory))
}

/// The paths in a line. They contain only characters that need no quoting in TOML.
fn absolute_paths(line: &str) -> impl Iterator<Item = &Path> {
    let words = line.split(|c: char| !(c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '-' | '_')));
    words.filter(|word| word.starts_with('/')).map(Path::new)
}

#[cfg(test)]
mod tests {
    use orca_config::toml::SourceFile;

    use super::*;
    use crate::line::{ReachableService, advice, classify, quote};
    use orca_model::keys::SERVICE;

    fn advice_text(keys: &str, line: &str) -> String {
        let text = format!("[[service]]\nname = 'api'\nimage = 'api:1'\n{keys}\n");
        let file = SourceFile { name: "service.toml".to_owned(), text };
        let project = orca_config::toml::project(&file, &"shop".parse().unwrap()).unwrap();
        let name = "tools/search".parse().unwrap();
        let search = ReachableService {
            name,
            image: "search:1".to_owned(),
            port: Some(9200),
            is_ready: true,
            is_dependency: false,
        };

        let error = classify(line).expect(line);
        let mut advice =
            advice(&SERVICE, &"shop/api".parse().unwrap(), &[search], &error, &format!(": {}", quote(line)));
        adapt_to_settings(&SERVICE, &mut advice, &error, project.services.values().next().unwrap(), line);
        format!("{}; {}", advice.cause, advice.fix)
    }

    #[test]
    fn advice_names_the_setting_that_causes_the_error() {
        let volume = "read_only = true\nvolume = [{ name = 'data', path = '/data', read_only = true }]";
        let file = "file = [{ path = '/etc/app.conf', content = 'a' }]";

        for (keys, line, expected) in [
            (volume, "sh: can't create /tmp/app/pid: Read-only file system", "`tmpfs = [\"/tmp\"]`"),
            (volume, "open() \"/run/nginx/a.pid\" failed (30: Read-only file system)", "`tmpfs = [\"/run/nginx\"]`"),
            (volume, "OSError: [Errno 30] Read-only file system: '/data/x'", "from the volume at /data"),
            (volume, "OSError: [Errno 30] Read-only file system: '/database/x'", "or remove `read_only`"),
            (file, "sed: /etc/app.conf: Read-only file system", "write to a copy"),
            ("", "dd: error writing '/dev/shm/x': No space left on device", "`shm_size = \"128Mi\"`"),
            ("shm_size = '1Gi'", "ENOSPC: no space left on device, open '/dev/shm/x'", "`shm_size = \"2048Mi\"`"),
            ("tmpfs = ['/tmp:size=1m']", "write /tmp/x: no space left on device", "size of /tmp in `tmpfs`"),
            ("tmpfs = ['/tmp:size=1m']", "write /data/x: no space left on device", "orca df"),
            ("tmpfs = ['/spool:size=1m']", "OSError: [Errno 28] No space left on device", "if it writes to /spool"),
            ("replicas = 2", "sqlite3.OperationalError: database is locked", "`replicas = 1`"),
            ("cap_drop = ['ALL']", "chown: /data: Operation not permitted", "`cap_add = "),
            ("ulimits = { nofile = 64 }", "accept: too many open files", "`ulimits` (now 64)"),
            ("", "Error: listen EACCES: permission denied /app.sock", "put the socket in"),
            ("", "Error: listen EACCES: permission denied 0.0.0.0:80", "above 1023"),
            ("", "Error: invalid API key", "--project shop --restart"),
        ] {
            let text = advice_text(keys, line);
            assert!(text.contains(expected), "{line}: {text}");
        }
    }

    #[test]
    fn advice_omits_changes_that_cannot_help() {
        for (line, unhelpful) in [
            ("sqlite3.OperationalError: database is locked", "replica"),
            ("sqlite3.OperationalError: database is locked", "PID"),
            // The default limit is higher.
            ("accept: too many open files", "65535"),
            ("connect ECONNREFUSED search.tools:9200", "depends_on"),
            ("Can't handle RDB format version 12", "orca rollback"),
        ] {
            let text = advice_text("", line);
            assert!(!text.contains(unhelpful), "{line}: {text}");
        }
    }
}
