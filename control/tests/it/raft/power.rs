//! In-process simulation of disks that lose power, ignore syncs, corrupt data and fill up.
//!
//! A recorder replaces the file and logs every write, sync and acknowledgement in order. A power cut at any point of
//! that log preserves the synced data and a random selection of the remaining 512-byte sectors. The store must open on
//! every such image, and match its contents after some operation at or after the last acknowledged one: no acknowledged
//! write is lost, and no write is partial or reordered.

use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use orca_control::raft::{Fatal, ProposeError, Raft, RaftConfig, RaftId, ReadError};
use orca_control::store::frame::{self, Kind};
use orca_control::store::{FILE_NAME, OpenError, OpenMode, RecordKey, Store, StoreError, StoredSnapshot};
use orca_model::collections::SortedMap;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use redb::StorageBackend;

use crate::raft::support::{NoPeers, WAIT_TIMEOUT, entry, event_texts, member, wait_for_leadership};

/// The number of power cuts, enough to detect any missing fsync. A nightly run uses more.
const POWER_CUT_COUNT: usize = 10_000;
const BIT_FLIP_COUNT: usize = 3_000;

/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

#[derive(Debug, Clone)]
enum Event {
    Write {
        offset: u64,
        data: Vec<u8>,
    },
    /// The file was resized.
    Length(u64),
    Sync,
    /// The store acknowledged the operations up to this one as durable.
    Acknowledged(usize),
}

/// An in-memory disk that records its history.
#[derive(Debug, Clone, Default)]
struct Recorder {
    shared: Arc<Mutex<Recording>>,
}

#[derive(Debug, Default)]
struct Recording {
    bytes: Vec<u8>,
    events: Vec<Event>,
    /// After this many writes and syncs, all further ones fail with this error.
    fail_after: Option<(usize, io::ErrorKind)>,
}

impl Recorder {
    fn from_bytes(bytes: Vec<u8>) -> Recorder {
        Recorder { shared: Arc::new(Mutex::new(Recording { bytes, ..Recording::default() })) }
    }

    fn acknowledge(&self, operation: usize) {
        self.shared.lock().unwrap().events.push(Event::Acknowledged(operation));
    }

    fn bytes(&self) -> Vec<u8> {
        self.shared.lock().unwrap().bytes.clone()
    }

    fn events(&self) -> Vec<Event> {
        self.shared.lock().unwrap().events.clone()
    }

    fn record(&self, event: Event) -> io::Result<()> {
        let mut shared = self.shared.lock().unwrap();
        if let Some((remaining, kind)) = &mut shared.fail_after {
            if *remaining == 0 {
                return Err((*kind).into());
            }
            *remaining -= 1;
        }
        apply(&mut shared.bytes, &event);
        shared.events.push(event);
        Ok(())
    }
}

fn apply(bytes: &mut Vec<u8>, event: &Event) {
    match event {
        Event::Write { offset, data } => {
            let offset = usize::try_from(*offset).unwrap();
            if bytes.len() < offset + data.len() {
                bytes.resize(offset + data.len(), 0);
            }
            bytes[offset..offset + data.len()].copy_from_slice(data);
        }
        Event::Length(length) => bytes.resize(usize::try_from(*length).unwrap(), 0),
        Event::Sync | Event::Acknowledged(_) => {}
    }
}

impl StorageBackend for Recorder {
    fn len(&self) -> io::Result<u64> {
        Ok(self.shared.lock().unwrap().bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let shared = self.shared.lock().unwrap();
        let start = usize::try_from(offset).unwrap();
        let found = start.checked_add(out.len()).and_then(|end| shared.bytes.get(start..end));
        out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.record(Event::Length(length))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.record(Event::Sync)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.record(Event::Write { offset, data: data.to_vec() })
    }
}

/// The disk image after a power cut: `durable`, plus some of the sectors written since.
fn image_after_cut(durable: &[u8], pending: &[Event], random: &mut StdRng) -> Vec<u8> {
    let mut image = durable.to_vec();
    // The surviving fraction ranges from almost none to almost all.
    let survival_rate = random.random_range(0.0..=1.0);
    for event in pending {
        match event {
            Event::Write { offset, data } => {
                for (n, sector) in data.chunks(SECTOR).enumerate() {
                    if random.random_bool(survival_rate) {
                        let offset = offset + (n * SECTOR) as u64;
                        apply(&mut image, &Event::Write { offset, data: sector.to_vec() });
                    }
                }
            }
            Event::Length(_) if random.random_bool(survival_rate) => apply(&mut image, event),
            Event::Length(_) | Event::Sync | Event::Acknowledged(_) => {}
        }
    }
    image
}

/// Everything a store holds.
#[derive(Debug, Clone, Default, PartialEq)]
struct Contents {
    log: SortedMap<u64, Vec<u8>>,
    /// Excludes the committed record, which is a hint and is not ordered with the rest.
    records: SortedMap<u8, Vec<u8>>,
    snapshot: Option<StoredSnapshot>,
}

impl Contents {
    fn read(store: &Store) -> Result<Contents, StoreError> {
        let entries = store.entries(0..u64::MAX, usize::MAX)?;
        let mut records = SortedMap::new();
        for record_key in [RecordKey::Vote, RecordKey::Purged] {
            if let Some(record) = store.record(record_key)? {
                records.insert(record_key as u8, record);
            }
        }
        let log = entries.into_iter().map(|(index, frame)| (index, frame.to_vec())).collect();
        Ok(Contents { log, records, snapshot: store.snapshot()? })
    }

    fn next_index(&self) -> u64 {
        let purged = self.snapshot.as_ref().and_then(|snapshot| snapshot.up_to).map_or(0, |up_to| up_to + 1);
        self.log.keys().next_back().map_or(purged, |last| last + 1)
    }

    fn after(&self, operation: &Operation) -> Contents {
        let mut after = self.clone();
        match operation {
            Operation::Append(entries) => after.log.extend(entries.iter().cloned()),
            Operation::Truncate(from) => after.log.retain(|index, _| index < from),
            Operation::Purge(up_to, record) => {
                after.log.retain(|index, _| index > up_to);
                after.records.insert(RecordKey::Purged as u8, record.clone());
            }
            Operation::Vote(record) => drop(after.records.insert(RecordKey::Vote as u8, record.clone())),
            Operation::Committed(_) => {}
            Operation::Snapshot(snapshot) => {
                if after.snapshot.as_ref().is_none_or(|current| current.up_to < snapshot.up_to) {
                    after.snapshot = Some(snapshot.clone());
                }
            }
        }
        after
    }
}

#[derive(Debug, Clone)]
enum Operation {
    Append(Vec<(u64, Vec<u8>)>),
    Truncate(u64),
    Purge(u64, Vec<u8>),
    Vote(Vec<u8>),
    Committed(Vec<u8>),
    Snapshot(StoredSnapshot),
}

impl Operation {
    /// A random operation that openraft might request from a store with these contents.
    fn random(contents: &Contents, serial: usize, random: &mut StdRng) -> Operation {
        let seal = |kind| frame::seal(kind, format!("{serial}").as_bytes());
        let first = contents.log.keys().next().copied();
        match (random.random_range(0..10), first) {
            (0..=4, _) | (7..=9, None) => {
                let next = contents.next_index();
                let entries = (next..next + random.random_range(1..5)).map(|index| {
                    let size = *[10, 300, 3_000, 9_000].choose(random).unwrap();
                    (index, frame::seal(Kind::Entry, format!("{serial}.{index}{}", "x".repeat(size)).as_bytes()))
                });
                Operation::Append(entries.collect())
            }
            (5, _) => Operation::Vote(seal(Kind::Vote)),
            (6, _) => Operation::Committed(seal(Kind::Committed)),
            // Entries that a snapshot covers are committed and never truncated.
            (7, Some(first)) => {
                let covered =
                    contents.snapshot.as_ref().and_then(|snapshot| snapshot.up_to).map_or(0, |up_to| up_to + 1);
                Operation::Truncate(random.random_range(first.max(covered)..=contents.next_index()))
            }
            (8, Some(_)) => {
                let size = random.random_range(0..40_000);
                let payload = format!("{serial}{}", "s".repeat(size));
                let up_to = Some(contents.next_index() - 1);
                Operation::Snapshot(StoredSnapshot { up_to, frame: frame::seal(Kind::Snapshot, payload.as_bytes()) })
            }
            (_, Some(first)) => match contents.snapshot.as_ref().and_then(|snapshot| snapshot.up_to) {
                Some(up_to) if up_to >= first => {
                    Operation::Purge(random.random_range(first..=up_to), seal(Kind::Purged))
                }
                Some(_) | None => Operation::Vote(seal(Kind::Vote)),
            },
            (_, None) => unreachable!("the first arm has these"),
        }
    }

    /// Submits the operation to the store. Like openraft, it does not wait for appends.
    async fn submit(self, store: &Store, serial: usize, disk: &Recorder) -> Result<(), StoreError> {
        match self {
            Operation::Append(entries) => {
                let disk = disk.clone();
                let done = move |result: Result<(), _>| {
                    if result.is_ok() {
                        disk.acknowledge(serial);
                    }
                };
                return store.append(entries, done).await;
            }
            Operation::Committed(record) => return store.save_committed(record),
            Operation::Truncate(from) => store.truncate(from).await?,
            Operation::Purge(up_to, record) => store.purge(up_to, record).await?,
            Operation::Vote(record) => store.save(RecordKey::Vote, record).await?,
            Operation::Snapshot(snapshot) => store.save_snapshot(snapshot).await?,
        }
        disk.acknowledge(serial);
        Ok(())
    }
}

/// A recorded run: the initial disk, the events, and the expected contents after each operation.
struct Run {
    base: Vec<u8>,
    events: Vec<Event>,
    /// The disk after a clean shutdown.
    closed: Vec<u8>,
    /// `history[n]` is the contents after the operations before `n`.
    history: Vec<Contents>,
}

fn record_run(operations: usize, random: &mut StdRng) -> Run {
    let disk = Recorder::default();
    let name = "a disk in memory";
    let store = Store::open_on(disk.clone(), name, OpenMode::Create).unwrap();
    let base = disk.bytes();
    disk.shared.lock().unwrap().events.clear();

    let mut history = vec![Contents::default()];
    block_on(async {
        for serial in 0..operations {
            let operation = Operation::random(history.last().unwrap(), serial, random);
            history.push(history.last().unwrap().after(&operation));
            operation.submit(&store, serial, &disk).await.unwrap();
        }
        // Waits for the last appends.
        store.save(RecordKey::Vote, frame::seal(Kind::Vote, b"the end")).await.unwrap();
    });
    let last = history.last().unwrap().after(&Operation::Vote(frame::seal(Kind::Vote, b"the end")));
    history.push(last);

    let events = disk.events();
    close(store);
    Run { base, events, closed: disk.bytes(), history }
}

/// In redb's one-phase commit, the header references the new pages before they are known to be on disk, and a checksum
/// verifies them after a crash. Corruption then looks like a torn commit, so redb silently rolls back and loses
/// acknowledged writes. With two phases the new pages are synced before the header references them, and corruption is
/// an error. The header records which mode was used.
#[test]
fn every_commit_is_in_two_phases() {
    /// The byte of flags, after redb's magic number, and the flag.
    const FLAGS_OFFSET: u64 = 9;
    const TWO_PHASES: u8 = 4;
    let run = record_run(60, &mut StdRng::seed_from_u64(0x2fa5e));
    let mut flags = vec![run.base[FLAGS_OFFSET as usize]];
    flags.extend(run.events.iter().filter_map(|event| match event {
        Event::Write { offset, data } => {
            FLAGS_OFFSET.checked_sub(*offset).and_then(|at| data.get(usize::try_from(at).unwrap())).copied()
        }
        Event::Length(_) | Event::Sync | Event::Acknowledged(_) => None,
    }));
    flags.push(run.closed[FLAGS_OFFSET as usize]);
    assert!(flags.len() > 5, "only {} headers were written", flags.len());
    for (number, flags) in flags.iter().enumerate() {
        assert!(flags & TWO_PHASES != 0, "header {number} has the flags {flags:#010b}");
    }
}

/// Returns when the store has released its disk.
fn close(store: Store) {
    let mut failures = store.failures();
    drop(store);
    block_on(async { while failures.changed().await.is_ok() {} });
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(work)
}

/// Whether a disk honors sync requests.
#[derive(Clone, Copy, PartialEq)]
enum SyncBehavior {
    HonorsSync,
    IgnoresSync,
}

struct CutResults {
    cuts: usize,
    violations: Vec<String>,
}

/// Cuts the power at random points of a run, and sometimes again while the store recovers.
fn simulate_power_cuts(run: &Run, disk: SyncBehavior, cuts: usize, random: &mut StdRng, results: &mut CutResults) {
    let mut points: Vec<usize> = (0..cuts).map(|_| random.random_range(0..=run.events.len())).collect();
    points.sort_unstable();
    let mut durable = run.base.clone();
    let mut pending: Vec<Event> = Vec::new();
    let mut acknowledged = 0;
    let mut replayed = 0;

    for point in points {
        for event in &run.events[replayed..point] {
            match event {
                Event::Sync if disk == SyncBehavior::HonorsSync => {
                    pending.drain(..).for_each(|event| apply(&mut durable, &event));
                }
                Event::Acknowledged(operation) => acknowledged = operation + 1,
                event => pending.push(event.clone()),
            }
        }
        replayed = point;

        let mut image = image_after_cut(&durable, &pending, random);
        if results.cuts.is_multiple_of(8) {
            // A second power cut, before the store has opened.
            let recovering = Recorder::from_bytes(image.clone());
            let opened = Store::open_on(recovering.clone(), "recovering", OpenMode::Existing);
            let recovery = recovering.events();
            drop(opened);
            let up_to = random.random_range(0..=recovery.len());
            let synced = recovery[..up_to]
                .iter()
                .rposition(|event| matches!(event, Event::Sync))
                .map_or(0, |position| position + 1);
            recovery[..synced].iter().for_each(|event| apply(&mut image, event));
            image = image_after_cut(&image, &recovery[synced..up_to], random);
        }

        results.cuts += 1;
        if let Err(reason) = check_image(image, &run.history[acknowledged..]) {
            results
                .violations
                .push(format!("cut at {point} of {}, {acknowledged} acknowledged: {reason}", run.events.len()));
        }
    }
}

/// Checks that the store on this disk image has one of the allowed contents.
fn check_image(image: Vec<u8>, allowed: &[Contents]) -> Result<(), Box<dyn Error>> {
    let store = Store::open_on(Recorder::from_bytes(image), "after a power cut", OpenMode::Existing)?;
    let found = Contents::read(&store)?;
    match allowed.contains(&found) {
        true => Ok(()),
        false => Err(format!("holds entries {:?}, which it should not", found.log.keys()).into()),
    }
}

fn simulate_runs(disk: SyncBehavior, cuts: usize, seed: u64) -> CutResults {
    let mut random = StdRng::seed_from_u64(seed);
    let mut results = CutResults { cuts: 0, violations: Vec::new() };
    while results.cuts < cuts {
        let operations = random.random_range(1..60);
        let run = record_run(operations, &mut random);
        simulate_power_cuts(&run, disk, 100.min(cuts - results.cuts), &mut random, &mut results);
    }
    results
}

#[test]
fn nothing_acknowledged_is_lost_when_the_power_fails() {
    let started_at = Instant::now();
    let results = simulate_runs(SyncBehavior::HonorsSync, POWER_CUT_COUNT, 1);
    eprintln!("{} power cuts in {:?}", results.cuts, started_at.elapsed());
    assert!(results.cuts >= 2_000);
    assert!(
        results.violations.is_empty(),
        "{} violations; the first: {}",
        results.violations.len(),
        results.violations[0]
    );
}

/// Guards against a vacuous check, which would also pass with a disk that ignores syncs.
#[test]
fn a_disk_that_ignores_syncs_is_detected() {
    let results = simulate_runs(SyncBehavior::IgnoresSync, 200, 2);
    assert!(
        results.violations.len() > results.cuts / 2,
        "only {} of {} noticed",
        results.violations.len(),
        results.cuts
    );
}

/// Corrupts a disk in many ways. Returns how often the store detected it, and fails if it missed corruption that it
/// should have detected.
fn count_detected_corruptions(image: &[u8], expected: &Contents, attempts: usize, random: &mut StdRng) -> usize {
    let mut detected = 0;
    for _ in 0..attempts {
        let mut corrupted = image.to_vec();
        let at = random.random_range(0..corrupted.len());
        match random.random_range(0..10) {
            0 => corrupted.truncate(at),
            1 => corrupted[at..].iter_mut().take(SECTOR).for_each(|byte| *byte = 0),
            _ => corrupted[at] ^= 1 << random.random_range(0..8),
        }
        match Store::open_on(Recorder::from_bytes(corrupted), "rotten", OpenMode::Existing) {
            Ok(store) => assert!(Contents::read(&store).unwrap() == *expected, "damage at {at} was not noticed"),
            Err(OpenError::Corrupt { .. }) => detected += 1,
            Err(other) => panic!("damage at {at}: {other:?}"),
        }
    }
    detected
}

#[test]
fn a_flipped_bit_is_detected_or_harmless_after_a_clean_shutdown() {
    let mut random = StdRng::seed_from_u64(3);
    let mut detected = 0;
    for _ in 0..BIT_FLIP_COUNT / 100 {
        let run = record_run(20, &mut random);
        detected += count_detected_corruptions(&run.closed, run.history.last().unwrap(), 100, &mut random);
    }
    eprintln!("{detected} of {BIT_FLIP_COUNT} noticed, the others hit nothing");
    assert!(detected > BIT_FLIP_COUNT / 20);
}

#[test]
fn a_flipped_bit_is_detected_or_harmless_after_a_power_cut() {
    let mut random = StdRng::seed_from_u64(4);
    let mut detected = 0;
    for _ in 0..BIT_FLIP_COUNT / 100 {
        let Run { base, events, history, .. } = record_run(20, &mut random);
        let mut image = base;
        events.iter().for_each(|event| apply(&mut image, event));
        detected += count_detected_corruptions(&image, history.last().unwrap(), 100, &mut random);
    }
    eprintln!("{detected} of {BIT_FLIP_COUNT} noticed, the others hit nothing");
    assert!(detected > BIT_FLIP_COUNT / 20);
}

#[test]
fn an_empty_or_foreign_file_is_corrupt_and_not_a_new_store() {
    for (name, bytes) in [("empty", Vec::new()), ("foreign", b"not a database ".repeat(1_000))] {
        let refused = Store::open_on(Recorder::from_bytes(bytes), name, OpenMode::Existing).unwrap_err();
        assert!(matches!(refused, OpenError::Corrupt { .. }), "{name}: {refused:?}");
    }
    // The same with an empty file in a real directory.
    let dir = tempfile::tempdir().unwrap();
    close(Store::open(dir.path()).unwrap());
    std::fs::write(dir.path().join(FILE_NAME), b"").unwrap();
    let refused = Store::open(dir.path()).unwrap_err();
    assert!(matches!(refused, OpenError::Corrupt { .. }), "{refused:?}");
}

#[test]
fn a_store_of_a_newer_orca_is_not_touched() {
    let disk = Recorder::default();
    let store = Store::open_on(disk.clone(), "new", OpenMode::Create).unwrap();
    let mut vote = frame::seal(Kind::Vote, b"{}");
    vote[4] = frame::VERSION + 1;
    let checksum = crc32c::crc32c(&vote[4..]).to_le_bytes();
    vote[..4].copy_from_slice(&checksum);
    block_on(store.save(RecordKey::Vote, vote)).unwrap();
    let refused = Store::open_on(Recorder::from_bytes(disk.bytes()), "new", OpenMode::Existing).unwrap_err();
    assert!(matches!(refused, OpenError::NewerFormat { found, .. } if found == frame::VERSION + 1), "{refused:?}");
}

#[test]
fn a_failing_disk_stops_the_store_permanently() {
    for kind in [io::ErrorKind::StorageFull, io::ErrorKind::Other] {
        let mut failed = 0;
        for successful_writes in 0..40 {
            let disk = Recorder::default();
            let store = Store::open_on(disk.clone(), "failing", OpenMode::Create).unwrap();
            disk.shared.lock().unwrap().fail_after = Some((successful_writes, kind));
            block_on(async {
                let mut first_error = None;
                let mut acknowledged_count = 0;
                for index in 0..10 {
                    let (done, written) = tokio::sync::oneshot::channel();
                    let sent =
                        store.append(one_entry(index, &[b'e'; 5_000]), move |result| done.send(result).unwrap()).await;
                    let result = match sent {
                        Ok(()) => written.await.unwrap(),
                        Err(error) => Err(error),
                    };
                    match result {
                        Ok(()) => {
                            assert!(first_error.is_none(), "a store that has failed wrote again");
                            acknowledged_count = index + 1;
                        }
                        Err(error) => first_error = first_error.or(Some(error)),
                    }
                }

                let Some(error) = first_error else { return };
                failed += 1;
                assert_eq!(matches!(error, StoreError::Full), kind == io::ErrorKind::StorageFull, "{error}");
                let failure = tokio::time::timeout(Duration::from_secs(5), store.failure());
                assert_eq!(failure.await.unwrap().to_string(), error.to_string());

                // With free space again, or on another disk, the acknowledged writes are present.
                let reopened = Store::open_on(Recorder::from_bytes(disk.bytes()), "again", OpenMode::Existing).unwrap();
                assert!(reopened.entries(0..100, usize::MAX).unwrap().len() as u64 >= acknowledged_count);
            });
        }
        assert!(failed > 10, "the disk failed {failed} times only");
    }
}

#[test]
fn a_gap_in_the_log_or_a_purge_beyond_the_snapshot_is_refused() {
    let store = Store::open_on(Recorder::default(), "strict", OpenMode::Create).unwrap();
    block_on(async {
        store.append(one_entry(0, b"e"), |_| ()).await.unwrap();
        let refused = store.purge(0, frame::seal(Kind::Purged, b"0")).await.unwrap_err();
        assert!(matches!(refused, StoreError::Refused(_)), "{refused}");
    });
    let store = Store::open_on(Recorder::default(), "strict", OpenMode::Create).unwrap();
    block_on(async {
        store.append(one_entry(0, b"e"), |_| ()).await.unwrap();
        let (done, written) = tokio::sync::oneshot::channel();
        store.append(one_entry(2, b"e"), move |result| done.send(result).unwrap()).await.unwrap();
        assert!(matches!(written.await.unwrap(), Err(StoreError::Refused(_))));
    });
}

#[tokio::test]
async fn a_failing_disk_stops_raft_with_the_reason() {
    let disk = Recorder::default();
    let store = Store::open_on(disk.clone(), "failing", OpenMode::Create).unwrap();
    let config = RaftConfig::new(RaftId(1), "test", "failing");
    let raft = Raft::start_on(config, store, NoPeers).await.unwrap();
    raft.initialise(member(1)).await.unwrap();
    raft.propose(entry("safe")).await.unwrap();
    disk.shared.lock().unwrap().fail_after = Some((0, io::ErrorKind::StorageFull));
    let refused = raft.propose(entry("lost")).await.unwrap_err();
    assert!(matches!(refused, ProposeError::Fatal(Fatal::Store(StoreError::Full))), "{refused:?}");

    let failure = tokio::time::timeout(WAIT_TIMEOUT, raft.fatal()).await.unwrap();
    assert!(matches!(failure, Fatal::Store(StoreError::Full)), "{failure:?}");
    assert!(matches!(raft.read().await, Err(ReadError::Fatal(_))));

    let mut leadership = raft.leadership();
    tokio::time::timeout(WAIT_TIMEOUT, leadership.wait_for(Option::is_none)).await.unwrap().unwrap();
    raft.shutdown().await;

    let reopened = Store::open_on(Recorder::from_bytes(disk.bytes()), "again", OpenMode::Existing).unwrap();
    let raft = Raft::start_on(RaftConfig::new(RaftId(1), "test", "again"), reopened, NoPeers).await.unwrap();
    wait_for_leadership(&raft).await;
    assert_eq!(event_texts(&raft.read().await.unwrap())[0], "safe");
    raft.shutdown().await;
}

#[test]
fn a_file_that_is_mostly_empty_is_compacted_when_opened() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(FILE_NAME);
    let store = Store::open(dir.path()).unwrap();
    block_on(async {
        let entries = (0..90).map(|index| (index, frame::seal(Kind::Entry, &vec![b'e'; 1 << 20]))).collect();
        store.append(entries, |result| result.unwrap()).await.unwrap();
        // The last entry stays, at the end of the file.
        let snapshot = StoredSnapshot { up_to: Some(88), frame: frame::seal(Kind::Snapshot, b"s") };
        store.save_snapshot(snapshot).await.unwrap();
        store.purge(88, frame::seal(Kind::Purged, b"p")).await.unwrap();
    });
    close(store);
    let before = file.metadata().unwrap().len();
    let store = Store::open(dir.path()).unwrap();
    let after = file.metadata().unwrap().len();
    assert!(after < before / 4, "{before} bytes became {after}");
    assert_eq!(store.entries(0..100, usize::MAX).unwrap().len(), 1);
    close(store);
}

fn one_entry(index: u64, payload: &[u8]) -> Vec<(u64, Vec<u8>)> {
    vec![(index, frame::seal(Kind::Entry, payload))]
}
