//! Installs a staged binary, and restores the previous one if the new one fails.
//!
//! The guard is a process of the previous binary in its own systemd unit. It needs neither the new binary, the cluster
//! nor the CLI. It runs until the update has finished or was rolled back, and continues from the stored phase after a
//! reboot.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::thread::sleep;
use std::time::{Duration, Instant};

use orca_cluster::update::CONFIRMATION_TIMEOUT;
use orca_model::release::installation::InstallPhase;
use tracing::{error, info, warn};

use super::store::{Store, UpdateError, UpdateRecord, path_error, sha256, sync};
pub use super::unit::GUARD_ARGUMENT;
use super::unit::{self, property, systemctl};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A reload fails while systemd restarts the unit, or while earlier processes hold all mesh ports.
const RELOAD_ATTEMPTS: u32 = 4;
const RELOAD_PAUSE: Duration = Duration::from_secs(3);

pub fn run() -> ExitCode {
    match supervise_update(&Store::system()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!(%error, "the update guard failed; systemd restarts it");
            ExitCode::FAILURE
        }
    }
}

fn supervise_update(store: &Store) -> Result<(), UpdateError> {
    let mut trial_started = None;
    let mut restarts_before = None;
    loop {
        let locked = store.lock()?;
        let Some(record) = store.record()? else { return unit::remove_guard() };
        let phase = record.installation.phase;

        let next_phase = match phase {
            InstallPhase::Staged => return unit::remove_guard(),
            // This runs under the lock, so that the next update does not start before the files are removed.
            InstallPhase::Finishing => return locked.write(None).and_then(|()| clean_up(&record)),
            // The record is kept, because it has the cause.
            InstallPhase::RolledBack => return clean_up(&record),
            InstallPhase::Switching => {
                drop(locked);
                restarts_before = restart_count(&record);
                switch_binary(&record).map(|()| InstallPhase::Trial)
            }
            InstallPhase::Trial | InstallPhase::Confirmed => {
                drop(locked);
                sleep(POLL_INTERVAL);
                let count = restart_count(&record);
                let has_crashed = restarts_before.zip(count).is_some_and(|(before, count)| count > before);
                // A manual restart resets the count.
                restarts_before = count.or(restarts_before);
                let is_trial_expired = trial_started.get_or_insert_with(Instant::now).elapsed() > CONFIRMATION_TIMEOUT;
                check_trial(&record, has_crashed, is_trial_expired).map(|()| phase)
            }
            InstallPhase::RollingBack => {
                drop(locked);
                restore_previous_binary(&record)?;
                Ok(InstallPhase::RolledBack)
            }
        };
        if next_phase == Ok(phase) {
            continue;
        }

        let locked = store.lock()?;
        // The server may have recorded a confirmation or a rollback meanwhile.
        let Some(mut record) = store.record()?.filter(|current| current.installation.phase == phase) else { continue };
        match next_phase {
            Ok(next) => record.installation.phase = next,
            Err(cause) => {
                warn!(%cause, "rolling back to the previous binary");
                record.installation.phase = InstallPhase::RollingBack;
                record.installation.cause = Some(cause.to_string());
            }
        }

        if let Err(error) = locked.write(Some(&record)) {
            // A full disk must not keep a broken binary in service.
            if record.installation.phase == InstallPhase::RollingBack {
                restore_previous_binary(&record)?;
            }
            return Err(error);
        }

        if record.installation.phase == InstallPhase::RolledBack {
            return clean_up(&record);
        }
    }
}

/// How often systemd has restarted the unit after its process exited.
fn restart_count(record: &UpdateRecord) -> Option<u64> {
    property(&record.unit, "NRestarts").ok()?.parse().ok()
}

/// Installs the new binary and reloads the unit, which hands over to a process of that binary.
fn switch_binary(record: &UpdateRecord) -> Result<(), UpdateError> {
    info!(version = record.installation.version, "installing the new binary");
    let since = format!("--since=@{}", crate::clock::now().0 / 1000);
    install_release(record)?;

    systemctl(&["reload", &record.unit]).map(drop).map_err(|_| {
        let mut journal = Command::new("journalctl");
        journal.args(["--no-pager", "--output=cat", "--unit", &record.unit, &since]);
        // The cause is also useful without the log.
        let log = unit::run(&mut journal).unwrap_or_default();
        let error = log.lines().find_map(|line| line.strip_prefix("error: "));
        let detail = error.map_or_else(String::new, |error| format!(" ({error})"));
        UpdateError::Failed(format!("the new binary failed to take over{detail}"))
    })
}

/// Fails if the update must be rolled back.
fn check_trial(record: &UpdateRecord, has_crashed: bool, is_trial_expired: bool) -> Result<(), UpdateError> {
    // An operator may have replaced the binary since an interrupted update.
    if has_crashed && sha256(&record.program)? == record.installation.binary {
        return Err(UpdateError::Failed("the new binary crashed".to_owned()));
    }
    if is_trial_expired && record.installation.phase == InstallPhase::Trial {
        let seconds = CONFIRMATION_TIMEOUT.as_secs();
        return Err(UpdateError::Failed(format!("the new binary was not confirmed as healthy within {seconds} s")));
    }
    Ok(())
}

fn restore_previous_binary(record: &UpdateRecord) -> Result<(), UpdateError> {
    if !is_previous_binary(record, &record.program) {
        let staged_path = record.staged_path();
        // If it exists and cannot be removed, the next call fails.
        let _ = fs::remove_file(&staged_path);
        // A link needs no space, and the guard's own binary stays in place for a restart.
        fs::hard_link(record.previous_path(), &staged_path).map_err(path_error("create", &staged_path))?;
        install(record)?;
    }

    // Reload even if the previous process is still running: it may have stopped its control plane for a successor that
    // failed.
    for _ in 0..RELOAD_ATTEMPTS {
        match systemctl(&["reload", &record.unit]) {
            Ok(_) => return Ok(()),
            Err(error) => warn!(%error, "cannot reload the previous binary"),
        }
        sleep(RELOAD_PAUSE);
    }

    if !is_previous_binary(record, &PathBuf::from(format!("/proc/{}/exe", property(&record.unit, "MainPID")?))) {
        // This does not start a unit that an operator has stopped.
        systemctl(&["try-restart", &record.unit])?;
    }
    Ok(())
}

/// Installs the staged file, unless the guard was interrupted after it had renamed the file.
fn install_release(record: &UpdateRecord) -> Result<(), UpdateError> {
    if !record.staged_path().exists() && sha256(&record.program)? == record.installation.binary {
        return Ok(());
    }
    install(record)
}

/// Replaces the installed binary with the staged file.
fn install(record: &UpdateRecord) -> Result<(), UpdateError> {
    fs::rename(record.staged_path(), &record.program).map_err(path_error("replace", &record.program))?;
    record.program.parent().map_or(Ok(()), sync)
}

fn clean_up(record: &UpdateRecord) -> Result<(), UpdateError> {
    unit::remove_guard()?;
    record.remove_binaries();
    Ok(())
}

fn is_previous_binary(record: &UpdateRecord, binary: &Path) -> bool {
    sha256(binary).is_ok_and(|digest| digest == record.previous_binary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::update::store::tests::staged_record;

    #[test]
    fn an_interrupted_installation_can_be_repeated() {
        let directory = tempfile::tempdir().unwrap();
        let record = staged_record(directory.path());
        for _ in 0..2 {
            assert_eq!(install_release(&record), Ok(()));
            assert_eq!(fs::read_to_string(&record.program).unwrap(), "new");
        }
        fs::write(&record.program, "old").unwrap();
        assert!(install_release(&record).unwrap_err().to_string().starts_with("cannot replace"));
    }
}
