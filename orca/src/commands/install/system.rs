//! Runs the programs and writes the files of the operating system.

use std::fs;
use std::io;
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
    let output =
        output.map_err(|error| Failure::general(format!("cannot run `{line}`")).with_cause(error.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(errors.trim().lines().fold(Failure::general(format!("`{line}` failed")), Failure::with_cause))
}

/// Replaces a file atomically. An existing file keeps its mode.
pub fn write(file: &Path, text: &str) -> Result<(), Failure> {
    let mode = fs::metadata(file).map_or(orca_files::PUBLIC, |metadata| metadata.permissions().mode() & 0o7777);
    fs::create_dir_all(file.parent().unwrap_or(Path::new("/")))
        .and_then(|()| orca_files::replace(file, mode, text.as_bytes()))
        .map_err(|error| Failure::general(format!("cannot write {}", file.display())).with_cause(error.to_string()))
}

/// Removes a file if it exists.
pub fn remove(file: &Path) -> Result<(), Failure> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::general(format!("cannot remove {}", file.display())).with_cause(error.to_string()))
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
