//! Restores the symbolic links of a checkout. Git writes each link as a file that contains its target, so that nothing
//! is written through a link. Left like that, the target's path would be deployed as the content of the file.
//!
//! A link that does not resolve inside the repository is redirected to an empty file outside it. The configuration
//! reader refuses that file, so such a link fails a deploy only if it is used, and reveals nothing about the server.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};

/// `PATH_MAX`. The kernel rejects a target of this length.
const TARGET_BYTES_MAX: u64 = 4096;

/// Replaces these files below `root` with links. `outside` is created, and must not be below `root`.
pub fn restore(root: &Path, links: &[PathBuf], outside: &Path) -> io::Result<()> {
    let root = fs::canonicalize(root)?;
    fs::write(outside, "")?;

    // Read all targets before the first link exists, so that no path passes through one.
    let mut targets = Vec::new();
    for link in links {
        if !link.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::Error::other("a symbolic link has an invalid path"));
        }
        let path = root.join(link);
        let mut target = Vec::new();
        fs::File::open(&path)?.take(TARGET_BYTES_MAX).read_to_end(&mut target)?;
        targets.push((path, target));
    }

    for (path, target) in &targets {
        fs::remove_file(path)?;
        // The target may be empty or too long.
        symlink(OsStr::from_bytes(target), path).or_else(|_| symlink(outside, path))?;
    }

    // A link may depend on others, so resolve all of them before changing any.
    let is_inside = |path: &Path| fs::canonicalize(path).is_ok_and(|resolved| resolved.starts_with(&root));
    let refused: Vec<&PathBuf> = targets.iter().map(|(path, _)| path).filter(|path| !is_inside(path)).collect();
    for path in refused {
        fs::remove_file(path)?;
        symlink(outside, path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use orca_config::files::ReadOptions;

    use super::*;

    #[test]
    fn a_link_is_followed_inside_the_repository_and_refused_otherwise() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("infra");
        fs::create_dir_all(root.join("shared")).unwrap();
        fs::write(root.join("shared/app.conf"), "inside").unwrap();
        let private = directory.path().join("private");
        fs::write(&private, "outside").unwrap();

        let followed = [("file", "shared/app.conf"), ("directory", "shared"), ("chain", "directory/app.conf")];
        let refused = [
            ("relative", "../private"),
            ("absolute", private.to_str().unwrap()),
            ("parent", ".."),
            ("indirect", "parent/private"),
            ("dangling", "missing"),
            ("loop", "loop"),
            ("empty", ""),
        ];

        let mut links = Vec::new();
        for (link, target) in followed.into_iter().chain(refused) {
            fs::write(root.join(link), target).unwrap();
            links.push(PathBuf::from(link));
        }
        restore(&root, &links, &directory.path().join(".outside")).unwrap();

        let reader = ReadOptions { root: Some(&root), describe_invalid_module: |_| None };
        for path in ["file", "directory/app.conf", "chain"] {
            assert_eq!(reader.text(&root.join(path)).unwrap(), "inside", "{path}");
        }
        for (link, _) in refused {
            let error = reader.text(&root.join(link)).unwrap_err();
            assert!(error.to_string().contains("outside the repository"), "{link}: {error}");
        }
        assert!(!root.join("parent/private").exists());
    }
}
