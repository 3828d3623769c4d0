//! Decides whether a cluster may be replaced. A server that responds proves that it still runs. A recent backup only
//! suggests it, because the cluster may have been lost just afterwards.

use std::time::Duration;

use orca_model::human::age;
use orca_model::time::Timestamp;

use crate::exit::{Exit, Failure};
use crate::host::recovery::ClusterActivity;

/// An operator who has lost a cluster needs longer than this to provide new machines.
const RECENT_BACKUP_AGE: Duration = Duration::from_secs(15 * 60);
const CONSEQUENCE: &str = "two clusters would run the same schedules and write to the same repository";

/// Refuses a cluster that runs, and returns a warning for one that may run.
pub fn check_stopped(cluster: &str, activity: &ClusterActivity, now: Timestamp) -> Result<Option<String>, Failure> {
    if !activity.running_servers.is_empty() {
        let failure = Failure::new(Exit::Conflict, format!("cluster `{cluster}` still runs; {CONSEQUENCE}"));
        let servers = activity.running_servers.iter();
        let causes = servers.map(|(name, address)| format!("its server {name} responds at {address}"));

        return Err(causes
            .fold(failure, Failure::with_cause)
            .with_fix("to test a recovery beside it, pass --rehearsal")
            .with_fix("to replace it, switch all its machines off, and repeat this command")
            .with_fix("if it has only lost its quorum, keep its newer data: see `orca recover --help`"));
    }

    let elapsed = now.since(activity.last_backup_at);
    Ok((elapsed < RECENT_BACKUP_AGE).then(|| {
        format!(
            "cluster `{cluster}` wrote a backup {} ago, and may still run where the new machines cannot reach it; \
             {CONSEQUENCE}. To test a recovery, pass --rehearsal",
            age(elapsed)
        )
    }))
}

#[cfg(test)]
mod tests {

    use orca_model::collections::SortedMap;

    use super::*;

    const BACKUP_AT: Timestamp = Timestamp(1_000_000);

    #[test]
    fn a_responding_server_is_refused_and_a_recent_backup_is_a_warning() {
        let mut activity = ClusterActivity { running_servers: SortedMap::new(), last_backup_at: BACKUP_AT };
        let later = BACKUP_AT + RECENT_BACKUP_AGE;
        assert_eq!(check_stopped("n1", &activity, later).unwrap(), None);

        let warning = check_stopped("n1", &activity, BACKUP_AT + Duration::from_secs(30)).unwrap().unwrap();
        assert!(warning.contains("30s ago") && warning.contains("--rehearsal"), "{warning}");

        activity.running_servers.insert("n2".to_owned(), "10.0.0.2:6880".to_owned());
        let failure = check_stopped("n1", &activity, later).unwrap_err();
        assert_eq!(failure.exit, Exit::Conflict);
        assert_eq!(failure.causes, ["its server n2 responds at 10.0.0.2:6880"]);
    }
}
