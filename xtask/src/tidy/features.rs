//! Checks that each large feature has one top-level module in a crate, so that a change to it touches one directory.
//!
//! The check reads only paths. A path that names several features, such as `backup/image.rs`, belongs to the first of
//! them in [`FEATURES`].

use std::path::{Path, PathBuf};

use super::Finding;

/// The directories of the checked crates.
const CRATES: [&str; 5] = ["crates/model", "crates/cluster", "crates/diagnose", "control", "agent"];

/// The module of each feature, and the parts of a module path that name the feature. A slash stands for the start or
/// the end of a module's name.
const FEATURES: [(&str, &[&str]); 7] = [
    ("postgres", &["postgres", "standby", "/wal/", "/wal_"]),
    ("backup", &["backup", "/drill", "/restore", "recovery"]),
    ("git", &["webhook", "gitops", "/git/", "/reader/", "/pushes"]),
    ("preview", &["preview"]),
    ("image", &["image", "/build", "auto_update", "outdated", "registr", "prefetch"]),
    ("certificate", &["certificate", "acme"]),
    ("volume", &["volume", "/seed", "copy_selection", "/apply/record", "/docker/storage"]),
];

/// Modules whose descendants are not checked: tests, and those in which `webhook` or `reader` has another meaning.
const UNCHECKED_MODULES: [&str; 5] = ["test", "tests", "testing", "notify", "logs"];

/// Modules that name a feature outside its module, with the reason. An entry is a path without `.rs`, and includes the
/// module's descendants.
const EXCEPTIONS: [(&str, &str); 15] = [
    ("agent/src/executor/image", DEPENDS_ON_SESSION),
    ("control/src/session/image", DEPENDS_ON_SESSION),
    ("control/src/reader", "a child process that reads the checkouts of both builds and pushes"),
    ("crates/cluster/src/plan/rollout/standby", PRIVATE_STATE),
    ("crates/cluster/src/plan/rollout/volumes", PRIVATE_STATE),
    ("crates/cluster/src/reconciler/replica/postgres", PRIVATE_STATE),
    ("crates/cluster/src/reconciler/replica/volumes", PRIVATE_STATE),
    ("crates/model/src/desired/volumes", CONTAINS_FEATURES),
    ("crates/model/src/spec/change/backup", CONTAINS_FEATURES),
    ("crates/model/src/state/backup", CONTAINS_FEATURES),
    ("crates/model/src/state/gitops", CONTAINS_FEATURES),
    ("crates/model/src/state/image", CONTAINS_FEATURES),
    ("crates/model/src/state/postgres", CONTAINS_FEATURES),
    ("crates/model/src/state/preview", CONTAINS_FEATURES),
    ("crates/model/src/state/volume", CONTAINS_FEATURES),
];

const DEPENDS_ON_SESSION: &str = "it combines the images with the session, which depends on every feature";
const PRIVATE_STATE: &str = "it is one step of a decision, and changes the private state of its parent module";
const CONTAINS_FEATURES: &str = "its parent contains the types of the feature, so a move would create a cycle";

pub fn check(files: &[PathBuf]) -> Vec<Finding> {
    find_misplaced_files(files, &CRATES, &EXCEPTIONS)
}

fn find_misplaced_files(files: &[PathBuf], crates: &[&str], exceptions: &[(&str, &str)]) -> Vec<Finding> {
    let misplaced: Vec<(&PathBuf, String)> =
        files.iter().filter_map(|file| Some((file, expected_module(file, crates)?))).collect();
    let is_within = |file: &Path, module: &str| file.with_extension("").starts_with(module);

    let mut findings = Vec::new();
    for (file, module) in &misplaced {
        if !exceptions.iter().any(|(exception, _)| is_within(file, exception)) {
            let message = format!("the path names a feature; move the file into the module {module}");
            findings.push(Finding { file: file.to_path_buf(), line: 0, message });
        }
    }
    for (exception, _reason) in exceptions {
        if !misplaced.iter().any(|(file, _)| is_within(file, exception)) {
            let message = format!("no file needs the exception for {exception}; remove it");
            findings.push(Finding { file: file!().into(), line: 0, message });
        }
    }
    findings
}

/// The module of the feature that the path of a source file names, unless the file is in it.
fn expected_module(file: &Path, crates: &[&str]) -> Option<String> {
    let path = file.to_str()?.strip_suffix(".rs")?;
    let (directory, module) = path.split_once("/src/").filter(|(directory, _)| crates.contains(directory))?;
    if module.split('/').any(|name| UNCHECKED_MODULES.contains(&name)) {
        return None;
    }

    let module = format!("/{module}/");
    let (feature, _) = FEATURES.iter().find(|(_, parts)| parts.iter().any(|part| module.contains(part)))?;
    (!module.starts_with(&format!("/{feature}/"))).then(|| format!("{directory}/src/{feature}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(files: &[&str], exceptions: &[(&str, &str)]) -> Vec<String> {
        let files: Vec<PathBuf> = files.iter().map(PathBuf::from).collect();
        find_misplaced_files(&files, &["agent", "crates/model"], exceptions).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_file_that_names_a_feature_outside_its_module_is_rejected() {
        for (file, module) in [
            ("agent/src/docker/container/postgres_upgrade.rs", "agent/src/postgres"),
            ("agent/src/standby.rs", "agent/src/postgres"),
            ("agent/src/backup/wal/uploads.rs", "agent/src/postgres"),
            ("agent/src/volumes.rs", "agent/src/volume"),
            ("agent/src/rpc/image.rs", "agent/src/image"),
            ("crates/model/src/state/drill.rs", "crates/model/src/backup"),
            ("crates/model/src/webhook.rs", "crates/model/src/git"),
            ("crates/model/src/spec/preview.rs", "crates/model/src/preview"),
            ("crates/model/src/acme.rs", "crates/model/src/certificate"),
        ] {
            let expected = format!("{file}: the path names a feature; move the file into the module {module}");
            assert_eq!(findings(&[file], &[]), [expected]);
        }
    }

    #[test]
    fn the_module_of_a_feature_and_unrelated_files_are_accepted() {
        for file in [
            "agent/src/postgres.rs",
            "agent/src/postgres/wal/uploads.rs",
            "agent/src/backup/image.rs",
            "agent/src/disk/walk.rs",
            "agent/src/driver/tests/volume.rs",
            "agent/src/notify/webhook.rs",
            "agent/src/docker/postgres.sh",
            "agent/tests/it/docker/image.rs",
            "client/src/commands/backup.rs",
        ] {
            assert_eq!(findings(&[file], &[]), [""; 0]);
        }
    }

    #[test]
    fn an_exception_covers_only_its_module_and_the_descendants() {
        let files = ["agent/src/rpc/image.rs", "agent/src/rpc/image/send.rs", "agent/src/rpc/images.rs"];
        assert_eq!(
            findings(&files, &[("agent/src/rpc/image", "a reason")]),
            ["agent/src/rpc/images.rs: the path names a feature; move the file into the module agent/src/image"]
        );
    }

    #[test]
    fn an_exception_that_no_file_needs_is_rejected() {
        for exception in ["agent/src/rpc/image", "agent/src/image"] {
            assert_eq!(
                findings(&["agent/src/image.rs"], &[(exception, "a reason")]),
                [format!("xtask/src/tidy/features.rs: no file needs the exception for {exception}; remove it")]
            );
        }
    }
}
