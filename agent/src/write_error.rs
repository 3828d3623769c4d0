//! Converts a failure to write a replica's local state into a [`Cause`].

use std::error::Error;
use std::path::Path;
use std::time::Duration;
use std::{io, iter};

use orca_model::backoff::Backoff;
use orca_model::report::replica::Cause;
use tokio::time::sleep;

/// The retries take 15 seconds in total. The cluster sees the error only afterwards.
const RETRIES_MAX: u32 = 4;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));

/// [`Cause::DiskFull`] for `ENOSPC` and `EDQUOT`, and [`Cause::Refused`] for any other error.
pub fn to_cause(path: &Path, error: &(dyn Error + 'static)) -> Cause {
    // The outer errors only repeat the path.
    let innermost = iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
    let reason = format!("cannot write {}: {innermost}", path.display());

    match innermost.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => Cause::DiskFull { reason },
        _ => Cause::Refused { reason },
    }
}

/// Repeats a write while it fails with a [final](Cause::is_final) cause. Such a cause fails a rollout or a run immediately,
/// although a write error can be temporary. The reconciler retries the other causes itself.
pub async fn retry(mut write: impl FnMut() -> Result<(), Cause>) -> Result<(), Cause> {
    let mut backoff = RETRY_BACKOFF;
    loop {
        match write() {
            Err(cause) if cause.is_final() && backoff.failures() < RETRIES_MAX => {}
            result => return result,
        }
        sleep(backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use orca_wire::identity::file::PrivateFileError;

    use super::*;

    fn cause_of(errno: i32) -> Cause {
        let path = Path::new("/data/r1");
        let source = io::Error::from_raw_os_error(errno);
        let cause = to_cause(path, &source);

        let wrapped = PrivateFileError::Write { path: path.to_owned(), source };
        assert_eq!(to_cause(path, &wrapped), cause, "an outer error makes no difference");
        cause
    }

    fn reason_of(errno: i32) -> String {
        format!("cannot write /data/r1: {}", io::Error::from_raw_os_error(errno))
    }

    #[test]
    fn only_a_lack_of_space_or_quota_is_reported_as_a_full_disk() {
        for errno in [libc::ENOSPC, libc::EDQUOT] {
            assert_eq!(cause_of(errno), Cause::DiskFull { reason: reason_of(errno) });
        }
        for errno in [libc::EACCES, libc::EROFS, libc::EIO, libc::EMFILE] {
            assert_eq!(cause_of(errno), Cause::Refused { reason: reason_of(errno) });
        }
    }

    /// Returns the result and the number of attempts of a write that initially fails this many times.
    async fn retry_failing_write(errno: i32, failures: u32) -> (Result<(), Cause>, u32) {
        let mut attempts = 0;
        let result = retry(|| {
            attempts += 1;
            if attempts > failures { Ok(()) } else { Err(cause_of(errno)) }
        })
        .await;
        (result, attempts)
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_retried_unless_the_reconciler_does_so() {
        assert_eq!(retry_failing_write(libc::EIO, 2).await, (Ok(()), 3));
        assert_eq!(retry_failing_write(libc::EROFS, u32::MAX).await, (Err(cause_of(libc::EROFS)), 5));
        assert_eq!(retry_failing_write(libc::ENOSPC, u32::MAX).await, (Err(cause_of(libc::ENOSPC)), 1));
    }
}
