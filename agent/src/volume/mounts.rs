//! Refuses host paths that would give a container control of the host or access to Orca's secrets.
//!
//! The planner has already applied [`check_mountable`] to the configured path; this module applies it to the real path,
//! with information that only the node has. A path that contains a symbolic link is refused: a policy allows the path
//! as written, and any process with write access to a parent directory, including a container, can create a link.

use std::fs;
use std::path::{Path, PathBuf};

use orca_model::desired::Container;
use orca_model::report::reason::RefusalReason;
use orca_model::report::replica::Cause;
use orca_model::spec::VolumeSource;
use orca_model::spec::host::{check_mountable, is_monitoring_mount};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::Storage;

/// The API of Docker 26. An older engine ignores a subpath, and mounts the whole volume.
const SUBPATH_API: (u32, u32) = (1, 45);
/// The fix for a host path that can never be mounted.
const MOUNT_ADVICE: &str = "mount another directory, such as /srv/NAME";

impl Storage<'_> {
    /// Checks that all of a container's host paths may be mounted. Called before each start, because a path may resolve
    /// differently by then.
    pub(crate) fn check_mounts(self, container: &Container) -> Result<(), Cause> {
        container.volumes.iter().try_for_each(|volume| match &volume.source {
            VolumeSource::Host(path) => self.check_host_path(path, volume.read_only),
            VolumeSource::Named(_) | VolumeSource::Nfs(_) => Ok(()),
        })
    }

    /// Creates the missing host directories that the service lists in `create_paths`.
    pub(crate) fn create_host_paths(self, container: &Container) -> Result<(), Cause> {
        let mut listed =
            container.volumes.iter().filter(|volume| container.options.create_paths.contains(&volume.path));
        listed.try_for_each(|volume| match &volume.source {
            VolumeSource::Host(path) => {
                let protected = self.docker.containers().protected_paths();
                create_host_directory(path, volume.read_only, self.docker.socket(), &protected)
            }
            VolumeSource::Named(_) | VolumeSource::Nfs(_) => Ok(()),
        })
    }

    /// Checks that the engine can mount a part of a volume, and creates that directory if it is missing.
    pub(crate) async fn prepare_subpath(self, volume: &str, subpath: &str) -> Result<(), Cause> {
        let version = self.docker.client()?.version().await.map_err(|error| self.docker.cause(error))?;
        if !has_subpaths(version.api_version.as_deref().unwrap_or_default()) {
            let reason = format!(
                "`subpath` needs Docker 26 or newer, and this node has {}; upgrade it, or mount the whole volume",
                version.version.unwrap_or_default()
            );
            return Err(Cause::Refused { reason });
        }

        let root = self.inspect_volume(volume).await?.map(|inspected| inspected.mountpoint).unwrap_or_default();
        create_subpath(Path::new(&root), subpath).map_err(|error| Cause::Refused {
            reason: format!("the directory {subpath} cannot be created in the Docker volume {volume}: {error}"),
        })
    }

    pub(super) fn check_host_path(self, path: &str, read_only: bool) -> Result<(), Cause> {
        check(path, read_only, self.docker.socket(), &self.docker.containers().protected_paths())
    }
}

fn has_subpaths(api_version: &str) -> bool {
    let Some((major, minor)) = api_version.split_once('.') else { return false };
    (major.parse::<u32>().unwrap_or_default(), minor.parse::<u32>().unwrap_or_default()) >= SUBPATH_API
}

/// Creates the directory `subpath` inside the volume at `root`. Symbolic links are not followed, because containers
/// control the content of the volume.
fn create_subpath(root: &Path, subpath: &str) -> Result<(), Errno> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    for name in subpath.split('/') {
        match rustix::fs::mkdirat(&directory, name, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(Errno::EXIST) => directory = rustix::fs::openat(&directory, name, flags, Mode::empty())?,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Creates a missing directory, unless it could not be mounted afterwards; [`check`] then reports the path.
fn create_host_directory(path: &str, read_only: bool, socket: &Path, protected: &[PathBuf]) -> Result<(), Cause> {
    let requested = Path::new(path);
    let Some(existing) = requested.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok()) else {
        return Ok(());
    };
    let has_no_link = fs::canonicalize(existing).is_ok_and(|real_path| real_path == existing);
    let is_missing = existing != requested;
    let should_create = is_missing && has_no_link && mount_conflict(requested, read_only, socket, protected).is_none();
    if !should_create {
        return Ok(());
    }

    fs::create_dir_all(requested).map_err(|error| refusal(path, &format!("cannot be created: {error}"), None))
}

/// Checks that a host path may be mounted. `socket` is the Docker engine's, and `protected` lists the paths of Orca's
/// own state.
fn check(path: &str, read_only: bool, socket: &Path, protected: &[PathBuf]) -> Result<(), Cause> {
    let real_path = fs::canonicalize(path).map_err(|error| {
        let fix = format!("create it on that node: mkdir -p {path}");
        refusal(path, &format!("cannot be mounted: {error}"), Some(fix))
    })?;

    // Monitoring tools mount paths such as `/proc` and `/var/run` read-only. The policy has granted root access for
    // such a path, so it is exempt from the checks below, which would also refuse `/var/run` for being a link.
    if is_monitoring_mount(path, read_only) {
        return Ok(());
    }

    if let Some((problem, fix)) = mount_conflict(&real_path, read_only, socket, protected) {
        return Err(refusal(path, &format!("cannot be mounted: {problem}"), Some(fix)));
    }
    if real_path != Path::new(path) && !is_time_zone(path, &real_path, read_only) {
        let real_path = real_path.display();
        let fix = format!(
            "to mount the target, set `host = \"{real_path}\"` and ask an administrator to allow it in \
             `[policy] allow_host`"
        );
        return Err(refusal(path, &format!("is a link to {real_path}"), Some(fix)));
    }
    Ok(())
}

fn refusal(path: &str, problem: &str, fix: Option<String>) -> Cause {
    Cause::Refused { reason: RefusalReason::host_path(path, problem, fix).to_string() }
}

/// The only link that may be mounted: on most hosts, /etc/localtime points into the time zone database.
fn is_time_zone(path: &str, real_path: &Path, read_only: bool) -> bool {
    read_only && path == "/etc/localtime" && real_path.starts_with("/usr/share/zoneinfo")
}

/// The reason that the path may not be mounted, and the fix.
fn mount_conflict(real_path: &Path, read_only: bool, socket: &Path, protected: &[PathBuf]) -> Option<(String, String)> {
    let Some(text) = real_path.to_str() else {
        return Some(("its name is not UTF-8".to_owned(), MOUNT_ADVICE.to_owned()));
    };
    if let Err(unmountable) = check_mountable(text, read_only) {
        return Some((unmountable.to_string(), unmountable.advice()));
    }

    // A directory that contains the socket also exposes the engine.
    if canonical_or_original(socket).starts_with(real_path) {
        return Some(("it contains the Docker engine's socket".to_owned(), MOUNT_ADVICE.to_owned()));
    }

    let mut protected = protected.iter().map(|path| canonical_or_original(path));
    let overlapping = protected.find(|path| real_path.starts_with(path) || path.starts_with(real_path))?;
    Some((format!("{} contains Orca's own state", overlapping.display()), MOUNT_ADVICE.to_owned()))
}

/// The canonical path, or the path itself if it cannot be resolved.
fn canonical_or_original(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_subpath_needs_a_recent_engine_and_is_created_inside_its_volume() {
        assert_eq!(["", "1.41", "1.45", "1.100"].map(has_subpaths), [false, false, true, true]);
        let volume = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        symlink(outside.path(), volume.path().join("link")).unwrap();

        create_subpath(volume.path(), "a/b").unwrap();
        assert!(volume.path().join("a/b").is_dir());
        create_subpath(volume.path(), "link/b").unwrap_err();
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn only_the_time_zone_may_be_a_link() {
        let zone = Path::new("/usr/share/zoneinfo/UTC");
        assert!(is_time_zone("/etc/localtime", zone, true));
        assert!(!is_time_zone("/etc/localtime", zone, false));
        assert!(!is_time_zone("/srv/localtime", zone, true));
        assert!(!is_time_zone("/etc/localtime", Path::new("/root/file"), true));
    }

    #[test]
    fn a_missing_directory_is_created_only_where_it_can_be_mounted() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        fs::create_dir(path("state")).unwrap();
        symlink(path("state"), path("link")).unwrap();

        // Only the first is created: the second is in Orca's state, and the third is behind a link.
        for name in ["new/data", "state/a", "link/b"] {
            create_host_directory(path(name).to_str().unwrap(), false, &path("docker.sock"), &[path("state")]).unwrap();
        }
        assert!(path("new/data").is_dir());
        assert_eq!(fs::read_dir(path("state")).unwrap().count(), 0);
    }

    #[test]
    fn paths_that_expose_the_host_are_refused_under_any_name() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        for directory in ["ok", "state/db", "sockets"] {
            fs::create_dir_all(path(directory)).unwrap();
        }
        fs::write(path("sockets/docker.sock"), "").unwrap();
        for (link, to) in [("to-etc", "/etc"), ("to-root", "/"), ("to-state", "state"), ("to-ok", "ok")] {
            symlink(if to.starts_with('/') { to.into() } else { path(to) }, path(link)).unwrap();
        }

        let socket = path("sockets/docker.sock");
        let check = |host_path: &Path| check(host_path.to_str().unwrap(), false, &socket, &[path("state")]);

        // A link is refused even if its target may be mounted, and the message suggests the target.
        assert_eq!(check(&path("ok")), Ok(()));
        let Err(Cause::Refused { reason }) = check(&path("to-ok")) else { panic!("a link was mounted") };
        assert!(reason.contains(&format!("set `host = \"{}\"`", path("ok").display())), "{reason}");

        // Links, indirect and missing paths, Orca's state and the engine's socket are refused, and so are system paths.
        for forbidden in [
            "to-etc",
            "to-root",
            "to-state",
            "ok/../ok",
            "state",
            "state/db",
            "sockets",
            "sockets/docker.sock",
            ".",
            "absent",
        ] {
            assert!(check(&path(forbidden)).is_err(), "{forbidden}");
        }
        for forbidden in
            ["/", "/proc", "/proc/self", "/sys/fs", "/etc/passwd", "/usr/../etc", "/var", "/var/lib", "/run"]
        {
            assert!(check(Path::new(forbidden)).is_err(), "{forbidden}");
        }

        // A monitoring tool may mount these paths read-only, but not through a link of its own.
        for monitored in ["/", "/proc", "/sys", "/var/run"] {
            assert_eq!(super::check(monitored, true, &socket, &[path("state")]), Ok(()), "{monitored}");
        }
        assert!(super::check(path("to-root").to_str().unwrap(), true, &socket, &[]).is_err());

        // The example from docs/reference/service.toml, on machines where it is a real directory.
        if fs::canonicalize("/etc/ssl/certs").is_ok_and(|real_path| real_path == Path::new("/etc/ssl/certs")) {
            let certificates = |read_only| super::check("/etc/ssl/certs", read_only, &path("sockets/docker.sock"), &[]);
            assert_eq!(certificates(true), Ok(()));
            assert!(certificates(false).is_err());
        }
    }
}
