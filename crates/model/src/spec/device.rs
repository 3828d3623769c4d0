//! Host devices and kernel parameters of a container. Each needs an entry in `[policy] allow_host`.

use crate::paths::check_file_path;

/// A device as written in a file: `HOST[:CONTAINER][:PERMISSIONS]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Device<'a> {
    pub host: &'a str,
    pub container: &'a str,
    /// Any of `r`, `w` and `m`, as in a device cgroup.
    pub permissions: &'a str,
}

impl<'a> Device<'a> {
    /// Splits the text without validating it, so that a stored value can always be read.
    pub fn of(text: &'a str) -> Device<'a> {
        let (host, rest) = text.split_once(':').unwrap_or((text, text));
        let (container, permissions) = match rest.split_once(':') {
            Some(parts) => parts,
            None if rest.starts_with('/') => (rest, "rwm"),
            None => (host, rest),
        };
        Device { host, container, permissions }
    }

    pub fn is_valid(&self) -> bool {
        let has_permissions = !self.permissions.is_empty() && self.permissions.chars().all(|c| "rwm".contains(c));
        is_device_path(self.host) && check_file_path(self.container).is_ok() && has_permissions
    }
}

/// Whether this is a canonical path below `/dev`.
pub fn is_device_path(path: &str) -> bool {
    check_file_path(path).is_ok() && path.strip_prefix("/dev/").is_some_and(|name| !name.is_empty())
}

/// Whether a kernel parameter belongs to the container's network or IPC namespace. Any other would change the host.
pub fn is_namespaced(sysctl: &str) -> bool {
    sysctl.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        && ["net.", "fs.mqueue.", "kernel.msg", "kernel.sem", "kernel.shm"]
            .iter()
            .any(|prefix| sysctl.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_has_the_short_syntax_of_compose() {
        for (text, container, permissions) in [
            ("/dev/a", "/dev/a", "rwm"),
            ("/dev/a:r", "/dev/a", "r"),
            ("/dev/a:/dev/b", "/dev/b", "rwm"),
            ("/dev/a:/dev/b:rw", "/dev/b", "rw"),
        ] {
            assert_eq!(Device::of(text), Device { host: "/dev/a", container, permissions });
            assert!(Device::of(text).is_valid(), "{text}");
        }

        for invalid in ["", "/dev", "/dev/../etc", "/etc/a", "/dev/a:x", "/dev/a:/b:", "vendor.com/gpu=all"] {
            assert!(!Device::of(invalid).is_valid(), "{invalid}");
        }
    }
}
