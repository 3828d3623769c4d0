//! The moments to which snapshots can be recovered with their [archived WAL](crate::postgres::wal).

use super::Snapshot;
use crate::collections::StableSort as _;
use crate::postgres::wal::{Period, WalBase};
use crate::time::Timestamp;

impl Snapshot {
    /// Present if the snapshot is a base. In a set, only the volume with the data directory has it.
    pub fn wal_base(&self) -> Option<&WalBase> {
        self.origin.as_ref()?.wal.as_deref()
    }

    /// The moments to which this snapshot from a listing can be recovered.
    pub fn recoverable_period(&self) -> Option<Period> {
        Some(Period { from: self.at, to: self.wal_base()?.until?.max(self.at) })
    }
}

/// The periods that these snapshots of one volume cover, oldest first.
pub fn recoverable_periods<'a>(snapshots: impl IntoIterator<Item = &'a Snapshot>) -> Vec<Period> {
    let mut periods = Vec::from_iter(snapshots.into_iter().filter_map(Snapshot::recoverable_period));
    periods.stable_sort();

    let mut merged = Vec::<Period>::new();
    for period in periods {
        match merged.last_mut() {
            Some(last) if last.contains(period.from) => last.to = last.to.max(period.to),
            Some(_) | None => merged.push(period),
        }
    }
    merged
}

/// The newest of these snapshots of one volume that can be recovered to `at`.
pub fn select_base<'a>(snapshots: impl IntoIterator<Item = &'a Snapshot>, at: Timestamp) -> Option<&'a Snapshot> {
    let snapshots = snapshots.into_iter();
    let bases = snapshots.filter(|snapshot| snapshot.recoverable_period().is_some_and(|period| period.contains(at)));
    bases.max_by_key(|snapshot| snapshot.at)
}
