//! Images that cannot run, each for a different reason. They are built from scratch, because their defect is a missing
//! part.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Image tags that are unique to this test run.
#[derive(Debug)]
pub struct Images {
    name: String,
    tags: Vec<String>,
}

impl Images {
    pub fn build() -> Images {
        let mut images = Images { name: format!("orca-test/why-{}", std::process::id()), tags: Vec::new() };
        images.import("no-mode", |root| write_file(&root.join("run"), "#!/bin/sh\n", 0o644));
        images.import("no-shell", |root| write_file(&root.join("run"), "#!/bin/sh\necho up\n", 0o755));
        images.import("no-format", |root| write_file(&root.join("run"), "echo up\n", 0o755));
        images.import("no-file", |root| write_file(&root.join("readme"), "nothing to run\n", 0o644));
        images.import("no-library", |root| {
            fs::copy("/bin/ls", root.join("run")).unwrap();
            // The loader is present, but none of the libraries.
            let loader = dynamic_loader("/bin/ls");
            let inside = root.join(loader.strip_prefix("/").unwrap());
            fs::create_dir_all(inside.parent().unwrap()).unwrap();
            fs::copy(fs::canonicalize(&loader).unwrap(), inside).unwrap();
        });

        images
    }

    /// The image reference for a service file.
    pub fn tag(&self, variant: &str) -> String {
        format!("{}:{variant}", self.name)
    }

    fn import(&mut self, variant: &str, fill: impl FnOnce(&Path)) {
        let root = tempfile::tempdir().unwrap();
        fill(root.path());
        let mut tar = Command::new("tar");
        tar.args(["--create", "--owner=0", "--group=0", "--directory"]).arg(root.path()).arg(".");

        let mut tar = tar.stdout(Stdio::piped()).spawn().unwrap();
        let tag = self.tag(variant);
        let mut import = Command::new("docker");
        import.args(["import", "--change", "ENTRYPOINT [\"/run\"]", "-", &tag]);
        import.stdin(tar.stdout.take().unwrap()).stdout(Stdio::null());
        assert!(import.status().unwrap().success() && tar.wait().unwrap().success(), "cannot make {tag}");
        self.tags.push(tag);
    }
}

impl Drop for Images {
    fn drop(&mut self) {
        for tag in &self.tags {
            // A container that is still being removed may hold it.
            drop(
                Command::new("docker")
                    .args(["rmi", "--force", tag])
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .status(),
            );
        }
    }
}

fn write_file(path: &Path, text: &str, mode: u32) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// The dynamic loader of a binary: `/lib64/ld-linux-x86-64.so.2 (0x…)` in the output of ldd.
fn dynamic_loader(program: &str) -> PathBuf {
    let output = Command::new("ldd").arg(program).output().unwrap();
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let word = output.split_whitespace().find(|word| word.starts_with('/') && word.contains("/ld-"));
    word.unwrap_or_else(|| panic!("{program} is linked statically: {output}")).into()
}
