//! Runs the programs and writes the files of the operating system.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use orca_client::exit::Failure;

/// Runs a program and returns its standard output. If it fails, its messages become the cause of the failure.
pub fn run(words: &[impl AsRef<str>]) -> Result<String, Failure> {
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    let line = words.join(" ");
    // Callers parse the output, so it must not be translated.
    let output = Command::new(locate(words[0])).args(&words[1..]).env("LC_ALL", "C").env_remove("LANGUAGE").output();
    let output = output.map_err(|error| Failure::general(format!("cannot run `{line}`")).why(error.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(errors.trim().lines().fold(Failure::general(format!("`{line}` failed")), Failure::why))
}

/// Replaces a file atomically. An existing file keeps its mode.
pub fn write(file: &Path, text: &str) -> Result<(), Failure> {
    let replace = || {
        let directory = file.parent().unwrap_or(Path::new("/"));
        fs::create_dir_all(directory)?;
        let mode = fs::metadata(file).map_or(fs::Permissions::from_mode(0o644), |found| found.permissions());
        let temporary = file.with_extension("new");
        let mut new = File::create(&temporary)?;
        new.set_permissions(mode)?;
        new.write_all(text.as_bytes())?;
        new.sync_all()?;
        fs::rename(temporary, file)?;
        File::open(directory)?.sync_all()
    };
    replace().map_err(|error| Failure::general(format!("cannot write {}", file.display())).why(error.to_string()))
}

/// Removes a file if it exists.
pub fn remove(file: &Path) -> Result<(), Failure> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::general(format!("cannot remove {}", file.display())).why(error.to_string()))
        }
        _ => Ok(()),
    }
}

pub fn is_installed(program: &str) -> bool {
    locate(program).is_file()
}

/// Searches `PATH` and then the system directories, which are not in the `PATH` of every root shell.
fn locate(program: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    let mut files = directories.filter(|directory| directory.is_absolute()).map(|directory| directory.join(program));
    files.find(|file| file.is_file()).unwrap_or_else(|| Path::new("/usr/bin").join(program))
}
