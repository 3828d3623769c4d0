//! Copies a tree to another directory of the same machine, and replaces one path in it. Neither follows a symbolic
//! link, because containers control the content of both trees.

use std::io::{self, BufReader, BufWriter, PipeWriter};
use std::path::Path;
use std::{fs, thread};

use orca_model::backup::path::VolumePath;

use super::inode::Inode;
use super::receive::{receive_pass, remove};
use super::send::{Sink, TreeSender};

impl Sink for BufWriter<PipeWriter> {
    fn advance(&mut self, _bytes: u64) -> io::Result<()> {
        Ok(())
    }
}

/// Makes `target` equal to the tree of `sender`, by copying the changes since its previous pass.
pub fn copy_pass(sender: &mut TreeSender, target: &Path, is_final: bool) -> io::Result<()> {
    let (reader, writer) = io::pipe()?;

    thread::scope(|scope| {
        let sending = scope.spawn(move || sender.pass(&mut BufWriter::new(writer), is_final));
        let received = receive_pass(target, &mut BufReader::new(reader));

        // A failure on one side closes the pipe, which makes the other side fail too.
        match sending.join() {
            Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            Ok(_) => received,
            Err(_) => Err(io::Error::other("the thread that reads the files has panicked")),
        }
    })
}

/// Fails if [`replace_path`] would have to replace a file or a symbolic link that is a parent of `path` in `target`.
pub fn check_parents(target: &Path, path: &VolumePath) -> io::Result<()> {
    open_existing_parent(target, path).map(drop)
}

/// Moves `path` from `source` to `target`, where it replaces the existing entry. Missing parent directories are moved
/// with it. Both trees must be on one file system.
pub fn replace_path(source: &Path, target: &Path, path: &VolumePath) -> io::Result<()> {
    let ExistingParent { directory: target_parent, depth } = open_existing_parent(target, path)?;
    let names: Vec<&[u8]> = path.components().map(str::as_bytes).collect();

    let mut source_parent = Inode::root(source)?;
    for name in &names[..depth] {
        source_parent = source_parent.child(name)?.ok_or(io::ErrorKind::NotFound)?;
    }

    let name = names[depth];
    remove(&target_parent, name)?;
    fs::rename(source_parent.path_of(name)?, target_parent.path_of(name)?)?;
    target_parent.sync_file_system()
}

/// The deepest parent directory of a path that exists.
struct ExistingParent {
    directory: Inode,
    /// The number of components that lead to it.
    depth: usize,
}

fn open_existing_parent(root: &Path, path: &VolumePath) -> io::Result<ExistingParent> {
    let names: Vec<&str> = path.components().collect();
    let mut parent = ExistingParent { directory: Inode::root(root)?, depth: 0 };

    for name in &names[..names.len() - 1] {
        let Some(directory) = parent.directory.child(name.as_bytes())? else { break };
        parent = ExistingParent { directory, depth: parent.depth + 1 };

        if !parent.directory.metadata.is_dir() {
            let parent_path = names[..parent.depth].join("/");
            let message = format!(
                "`{parent_path}` is a directory in the backup, but not in the volume; restore all of it with `--path \
                 {parent_path}`"
            );
            return Err(io::Error::new(io::ErrorKind::NotADirectory, message));
        }
    }

    Ok(parent)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn write_file(root: &Path, path: &str, text: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn a_path_is_replaced_in_a_copy_that_has_the_latest_writes() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        write_file(root, "volume/a/b/added", "new");
        write_file(root, "volume/a/other", "early");
        write_file(root, "backup/a/b/file", "old");
        write_file(root, "backup/c/d/file", "old");
        let copy = root.join("copy");
        fs::create_dir(&copy).unwrap();

        let mut sender = TreeSender::new(root.join("volume"));
        copy_pass(&mut sender, &copy, false).unwrap();
        write_file(root, "volume/a/other", "late");
        copy_pass(&mut sender, &copy, true).unwrap();
        for path in ["a/b", "c/d/file"] {
            replace_path(&root.join("backup"), &copy, &path.parse().unwrap()).unwrap();
        }

        let contents = ["a/other", "a/b/file", "c/d/file"].map(|path| fs::read_to_string(copy.join(path)).unwrap());
        assert_eq!(contents, ["late", "old", "old"]);
        assert!(!copy.join("a/b/added").exists() && root.join("volume/a/b/added").exists());
    }

    #[test]
    fn a_symbolic_link_in_the_volume_does_not_redirect_the_path() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        write_file(root, "backup/a/file", "old");
        write_file(root, "outside/file", "private");
        fs::create_dir(root.join("copy")).unwrap();
        symlink(root.join("outside"), root.join("copy/a")).unwrap();

        let error = replace_path(&root.join("backup"), &root.join("copy"), &"a/file".parse().unwrap()).unwrap_err();

        assert!(error.to_string().contains("`--path a`"), "{error}");
        assert_eq!(fs::read_to_string(root.join("outside/file")).unwrap(), "private");
    }
}
