//! Decides between the permissions that a mounted path has on this machine and those with which it is deployed.
//!
//! A new mount gets the local ones, as under Compose. Later, they differ between clones and Git does not store them, so
//! the deployed ones stay unless the user has evidently changed the file. Even then they stay if the container might
//! lose access. Its user is known only if the service states a number, because an image or an entrypoint can choose any.

use orca_model::project::mounts::FilePermissions;
use orca_model::spec::container::{File, Owner};

const ROOT: Owner = Owner { user: 0, group: 0 };
/// The permissions of a file whose own are unknown. A file that was deployed without a record has these, or the next.
pub const DEFAULT_FILE: FilePermissions = FilePermissions { owner: ROOT, mode: File::DEFAULT_MODE };
/// The same for an executable file or a directory.
pub const DEFAULT_EXECUTABLE: FilePermissions = FilePermissions { owner: ROOT, mode: 0o755 };

const READ: u32 = 0o4;
const EXECUTE: u32 = 0o1;

/// The numeric `user` of a service.
#[derive(Debug, Clone, Copy)]
pub struct User {
    pub id: u32,
    pub group: Option<u32>,
}

/// The permissions of one mounted file or directory.
#[derive(Debug, Clone, Copy)]
pub struct Candidates {
    pub local: Option<FilePermissions>,
    pub deployed: Option<FilePermissions>,
    pub user: Option<User>,
}

impl User {
    /// Returns `None` for a name, and for root, whose entrypoint may switch to another user.
    pub fn parse(text: &str) -> Option<User> {
        let (id, group) = text.split_once(':').unwrap_or((text, ""));
        let id = id.parse::<u32>().ok().filter(|id| *id != 0)?;
        Some(User { id, group: group.parse().ok() })
    }

    pub fn can_read(self, permissions: FilePermissions) -> bool {
        self.access(permissions) & READ != 0
    }

    /// The `rwx` bits that it certainly has. The image may add it to further groups.
    fn access(self, FilePermissions { owner, mode }: FilePermissions) -> u32 {
        let bits = if owner.user == self.id {
            mode >> 6
        } else if self.group == Some(owner.group) {
            mode >> 3
        } else {
            (mode >> 3) & mode
        };
        bits & 0o7
    }
}

impl Candidates {
    /// `is_edited` says that the content differs from the deployed one, so that the service restarts anyway.
    pub fn choose(self, is_edited: bool) -> Option<FilePermissions> {
        let (Some(local), Some(deployed)) = (self.local, self.deployed) else { return self.local.or(self.deployed) };

        let is_intended = match (deployed.is_restricted(), local.is_restricted()) {
            (false, false) => is_edited,
            (false, true) => is_edited || !is_default(deployed),
            // In another user's clone, a private file has the mode that Git gave it.
            (true, false) => local.owner == deployed.owner || self.user.is_some_and(|user| !user.can_read(deployed)),
            (true, true) => true,
        };
        Some(if is_intended && keeps_access(deployed, local, self.user) { local } else { deployed })
    }
}

pub fn is_default(permissions: FilePermissions) -> bool {
    permissions == DEFAULT_FILE || permissions == DEFAULT_EXECUTABLE
}

pub fn default_permissions(is_executable: bool) -> FilePermissions {
    if is_executable { DEFAULT_EXECUTABLE } else { DEFAULT_FILE }
}

/// Whether a container that can use a path with the `old` permissions can also use it with the `new` ones.
fn keeps_access(old: FilePermissions, new: FilePermissions, user: Option<User>) -> bool {
    let needed = if new.is_executable() { READ | EXECUTE } else { READ };
    if let Some(user) = user {
        return user.can_read(new) && user.access(old) & needed & !user.access(new) == 0;
    }

    // The bits of the owner, the group and all others.
    let denied = (needed * 0o111) & !new.mode;
    denied == 0 || new.owner == old.owner && denied & old.mode == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> FilePermissions {
        let (owner, mode) = text.split_once(' ').unwrap();
        FilePermissions { owner: owner.parse().unwrap(), mode: u32::from_str_radix(mode, 8).unwrap() }
    }

    fn is_applied(deployed: &str, local: &str, user: &str, is_edited: bool) -> bool {
        let candidates =
            Candidates { local: Some(parse(local)), deployed: Some(parse(deployed)), user: User::parse(user) };
        candidates.choose(is_edited) == candidates.local
    }

    #[test]
    fn a_file_of_an_earlier_release_changes_only_with_an_edit() {
        for (local, user) in [("1000 644", ""), ("999 600", "999"), ("501:20 640", "7:20")] {
            assert!(!is_applied("0 444", local, user, false), "{local}");
            assert!(is_applied("0 444", local, user, true), "{local}");
        }
    }

    #[test]
    fn an_edit_never_takes_access_away() {
        for user in ["", "node", "0", "999", "999:999"] {
            assert!(!is_applied("0 444", "1000 600", user, true), "{user}");
            assert!(!is_applied("1000 644", "1000 640", user, true), "{user}");
            assert!(!is_applied("999 600", "501 600", user, true), "{user}");
            assert!(!is_applied("0 755", "1000 744", user, true), "{user}");
        }
    }

    #[test]
    fn another_clone_changes_nothing() {
        assert!(!is_applied("1000 664", "501:20 644", "", false));
        assert!(!is_applied("999 600", "501:20 644", "999", true));
    }

    #[test]
    fn a_correction_is_applied_without_an_edit() {
        assert!(is_applied("1000 600", "1000 644", "", false));
        assert!(is_applied("1000 600", "999 600", "999", false));
        assert!(is_applied("1000 644", "999 600", "999", false));
    }
}
