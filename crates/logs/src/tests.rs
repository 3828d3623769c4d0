use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use orca_model::report::log_export::Loss;
use orca_model::time::Timestamp;
use orca_wire::clock::wall_now;
use rand::rngs::StdRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};

use super::block::{BlockFile, Stage};
use super::record::records;
use super::retention::Disk;
use super::*;

const REPLICA: ReplicaId = ReplicaId(7);
const GIB: u64 = 1 << 30;
const EMPTY_DISK: Disk = Disk { size: 100 * GIB, free: 100 * GIB };
const FULL_DISK: Disk = Disk { size: 100 * GIB, free: 1 << 20 };
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

struct Store {
    directory: tempfile::TempDir,
    logs: Logs,
}

#[derive(Debug)]
struct Literal(&'static str);

impl Filter for Literal {
    fn find_candidate(&self, block: &[u8], from: usize) -> Option<usize> {
        memchr::memmem::find(&block[from..], self.0.as_bytes()).map(|offset| from + offset)
    }

    fn is_match(&self, text: &[u8]) -> bool {
        self.find_candidate(text, 0).is_some()
    }
}

impl Store {
    fn new() -> Store {
        let directory = tempfile::tempdir().unwrap();
        Store { logs: Logs::open(directory.path()), directory }
    }

    /// The store as another process sees it.
    fn reopen(&self) -> Logs {
        Logs::open(self.directory.path())
    }

    fn writer(&self) -> Writer {
        self.logs.writer(&web(), REPLICA)
    }

    fn read(&self, query: Query) -> Vec<Line> {
        self.logs.read(&output(), query).unwrap()
    }

    fn texts(&self) -> Vec<String> {
        texts(self.read(Query::default()))
    }

    /// Sweeps the store like a process in its first hour.
    fn sweep(&self, budget: u64, time: Timestamp) {
        let mut retention = self.logs.retention(Some(budget));
        let start = Instant::now();
        retention.step(EMPTY_DISK, start, time);
        retention.step(EMPTY_DISK, start + HOUR, time);
    }

    fn files(&self) -> Vec<(Stage, PathBuf)> {
        let directory = output().directory(self.directory.path());
        let mut files = block::list(&directory).unwrap();
        files.sort();
        files.iter().map(|file| (file.stage, file.path(&directory))).collect()
    }
}

fn web() -> ServiceName {
    "shop/web".parse().unwrap()
}

fn output() -> LogName {
    LogName::Output(web())
}

fn write(writer: &Writer, at: u64, text: &str) {
    let mut batch = Batch::default();
    batch.push(Timestamp(at), Source::Stdout, text);
    writer.write(&batch);
}

fn texts(lines: Vec<Line>) -> Vec<String> {
    lines.into_iter().map(|line| line.text).collect()
}

/// The lines of one pass.
fn pass(reader: &mut Reader) -> Vec<String> {
    std::iter::from_fn(|| reader.read().unwrap()).flat_map(texts).collect()
}

fn period(since: u64, until: u64) -> Query {
    Query { since: Some(Timestamp(since)), until: Some(Timestamp(until)), ..Query::default() }
}

/// Text that compresses to half of its length.
fn noise(rng: &mut StdRng, length: usize) -> String {
    (0..length / 16).map(|_| format!("{:016x}", rng.next_u64())).collect()
}

fn size_on_disk(directory: &Path) -> u64 {
    let entries = block::entries(directory).unwrap().into_iter().map(|entry| (entry.path(), entry.metadata().unwrap()));
    entries.map(|(path, metadata)| if metadata.is_dir() { size_on_disk(&path) } else { metadata.len() }).sum()
}

#[test]
fn a_module_line_is_valid_text_of_bounded_length() {
    let store = Store::new();
    store.writer().bytes(Source::Stderr, b"two \xff\nthree\r");
    store.writer().bytes(Source::Stdout, &vec![b'x'; LINE_BYTES_MAX + 5]);

    let lines = store.read(Query::default());
    assert_eq!((lines[0].source, lines[0].text.as_str()), (Source::Stderr, "two \u{fffd} three "));
    assert!(lines[1].text.ends_with("x … (5 bytes more)"));
}

#[test]
fn module_lines_over_the_rate_limit_are_counted_even_if_no_line_follows() {
    let store = Store::new();
    let writer = store.writer();
    let start = Instant::now();
    for _ in 0..1_000 {
        writer.write_limited(Source::Stdout, &[b'x'; 1000], start, Timestamp(1_000));
    }
    assert!(!store.logs.retention(None).step(EMPTY_DISK, start + Duration::from_secs(1), wall_now()));

    let mut lines = store.read(Query::default());
    let notice = lines.pop().unwrap();
    assert!((1..=BYTES_PER_SECOND_MAX / 1000).contains(&lines.len()), "{} lines were kept", lines.len());
    assert!(notice.text.starts_with(&format!("orca: {} lines were lost", 1_000 - lines.len())), "{}", notice.text);
}

/// What `grep` and `tail` select from the lines of each replica, as `(time, is_context, starts_group)`.
fn expected_lines(written: &[(u64, ReplicaId, bool)], query: &Query) -> Vec<(u64, bool, bool)> {
    let in_period = written.iter().filter(|(at, ..)| (query.since..query.until).contains(&Some(Timestamp(*at))));
    let in_period: Vec<_> = in_period.collect();
    let matches = in_period.iter().filter(|(_, _, is_error)| *is_error || query.filter.is_none());
    let matches: SortedSet<u64> = matches.rev().take(query.tail.unwrap_or(usize::MAX)).map(|(at, ..)| *at).collect();

    let mut expected = Vec::new();
    for replica in (1..=3).map(ReplicaId) {
        let times: Vec<u64> = in_period.iter().filter(|line| line.1 == replica).map(|line| line.0).collect();
        let mut is_previous_selected = false;
        for (index, at) in times.iter().enumerate() {
            let nearby = &times[index.saturating_sub(query.after)..times.len().min(index + query.before + 1)];
            let is_selected = nearby.iter().any(|at| matches.contains(at));
            if is_selected {
                expected.push((*at, !matches.contains(at), query.has_context() && !is_previous_selected));
            }
            is_previous_selected = is_selected;
        }
    }
    expected.sort_unstable();
    expected
}

#[test]
fn any_query_selects_the_same_lines_as_grep_and_tail() {
    let mut rng = StdRng::seed_from_u64(1);
    let store = Store::new();
    let start = wall_now().0;
    let mut written = Vec::new();
    for block in 0..5_u64 {
        store.sweep(GIB, wall_now());
        let writers = [1, 2, 3].map(|replica| store.logs.writer(&web(), ReplicaId(replica)));
        for index in 0..60_u64 {
            let at = start + block * 60 + index;
            // Every block has more lines than a context.
            let replica = if index < 12 { index % 3 } else { rng.random_range(0..3) };
            let is_error = rng.random_ratio(1, 15);
            write(&writers[replica as usize], at, if is_error { "an error" } else { "nothing was lost here" });
            written.push((at, ReplicaId(replica + 1), is_error));
        }
    }

    for _ in 0..300 {
        let query = Query {
            tail: rng.random_bool(0.5).then(|| rng.random_range(0..30)),
            filter: rng.random_bool(0.7).then(|| Arc::new(Literal("error")) as Arc<dyn Filter>),
            before: rng.random_range(0..6_usize).saturating_sub(2),
            after: rng.random_range(0..6_usize).saturating_sub(2),
            ..period(start + rng.random_range(0..150_u64), start + rng.random_range(100..400_u64))
        };
        let lines = store.read(query.clone());
        let mut actual: Vec<_> = lines.iter().map(|line| (line.at.0, line.is_context, line.starts_group)).collect();
        if query.has_context() {
            // The lines before a match are known only when it is found.
            actual.sort_unstable();
        }
        assert_eq!(actual, expected_lines(&written, &query), "{query:?}");
    }
}

#[test]
fn a_search_finds_every_match_in_blocks_with_few_and_with_many() {
    let store = Store::new();
    let start = wall_now().0;
    let mut expected = Vec::new();
    for (block, match_count) in (0..).zip([1, 0, 2, 3_000, 1, 0, 3_000, 1]) {
        let writer = store.writer();
        write(&writer, start + block, "nothing");
        for number in 0..match_count {
            expected.push(format!("error {number} of block {block}"));
            write(&writer, start + block, expected.last().unwrap());
        }
        drop(writer);
        store.sweep(GIB, wall_now());
    }

    assert!(store.files().iter().all(|(stage, _)| matches!(stage, Stage::Compressed(_))));
    assert_eq!(texts(store.read(Query { filter: Some(Arc::new(Literal("error"))), ..Query::default() })), expected);
}

#[test]
fn lines_of_a_former_project_are_omitted_also_as_context() {
    let store = Store::new();
    write(&store.logs.writer(&web(), ReplicaId(1)), 1, "of the former project");
    write(&store.logs.writer(&web(), ReplicaId(1)), 6, "after");
    write(&store.writer(), 4, "of a current replica");
    write(&store.logs.writer(&"shop-web/web".parse().unwrap(), ReplicaId(9)), 7, "of another project");

    let query = Query { history_start: Some(Timestamp(5)), current: [REPLICA].into(), before: 5, ..Query::default() };
    assert_eq!(texts(store.read(query)), ["of a current replica", "after"]);
}

#[test]
fn a_follower_gets_each_line_once_across_compression_and_from_two_processes() {
    let store = Store::new();
    let start = wall_now().0;
    let old_process = store.writer();
    write(&old_process, start, "too old for the tail");
    write(&old_process, start + 1, "a");
    let mut reader = store.logs.reader(output(), Query { tail: Some(1), ..Query::default() });
    assert_eq!(pass(&mut reader), ["a"]);

    let other = store.reopen();
    let new_process = other.writer(&web(), REPLICA);
    write(&old_process, start + 2, "b");
    write(&new_process, start + 3, "c");
    drop(old_process);
    store.sweep(GIB, wall_now());
    assert!(matches!(store.files().as_slice(), [(Stage::Compressed(_), _), (Stage::Plain, _)]));
    assert_eq!(pass(&mut reader), ["b", "c"]);

    write(&new_process, start + 4, "d");
    assert_eq!(pass(&mut reader), ["d"]);
    assert!(pass(&mut reader).is_empty());
}

#[tokio::test]
async fn following_a_replica_ends_with_its_writer() {
    let store = Store::new();
    let writer = store.writer();
    write(&writer, 1, "first");
    let mut lines = Box::pin(store.logs.follow(output(), Query { replicas: [REPLICA].into(), ..Query::default() }));
    assert_eq!(lines.next().await.unwrap().unwrap().text, "first");

    write(&writer, 2, "last");
    drop(writer);
    assert_eq!(lines.next().await.unwrap().unwrap().text, "last");
    assert!(lines.next().await.is_none());
}

#[test]
fn only_one_process_collects_at_a_time() {
    let store = Store::new();
    let lock = store.logs.try_lock_collector().unwrap().unwrap();
    assert!(store.reopen().try_lock_collector().unwrap().is_none());
    drop(lock);
    assert!(store.reopen().try_lock_collector().unwrap().is_some());
}

#[test]
fn a_torn_tail_loses_only_itself_and_is_reported() {
    let store = Store::new();
    let start = wall_now().0;
    write(&store.writer(), start, "whole");
    OpenOptions::new().append(true).open(&store.files()[0].1).unwrap().write_all(b"177194 out to\0\0\0").unwrap();
    write(&store.reopen().writer(&web(), REPLICA), start + 1, "after");
    assert_eq!(store.texts(), ["whole", "after"]);

    store.sweep(GIB, wall_now());
    let texts = store.texts();
    assert!(texts.len() == 3 && texts[0] == "whole" && texts[2] == "after", "{texts:?}");
    assert!(texts[1].contains("incomplete or corrupt"), "{texts:?}");
}

#[test]
fn a_zero_filled_sector_within_a_block_is_reported() {
    let store = Store::new();
    let start = wall_now().0;
    let writer = store.writer();
    (0..10).for_each(|index| write(&writer, start + index, &"x".repeat(200)));
    drop(writer);

    let path = &store.files()[0].1;
    let mut bytes = fs::read(path).unwrap();
    bytes[512..1024].fill(0);
    fs::write(path, bytes).unwrap();

    store.sweep(GIB, wall_now());
    let lines = store.read(period(start + 3, start + 4));
    assert!(lines.len() == 1 && lines[0].text.contains("incomplete or corrupt"), "{lines:?}");
}

#[test]
fn a_corrupt_block_is_reported_only_for_its_period() {
    let store = Store::new();
    let start = wall_now().0;
    write(&store.writer(), start, "first");
    write(&store.writer(), start + 10, "second");
    store.sweep(GIB, wall_now());

    let path = &store.files()[0].1;
    let mut bytes = fs::read(path).unwrap();
    let index = bytes.len() - 6;
    bytes[index] ^= 1;
    fs::write(path, bytes).unwrap();

    let lines = store.read(Query { filter: Some(Arc::new(Literal("second"))), ..Query::default() });
    assert!(lines[0].source == Source::Loss && lines[0].text.contains("is corrupt"), "{lines:?}");
    assert_eq!(lines[1].text, "second");
    assert_eq!(texts(store.read(period(start + 1, start + 20))), ["second"]);
}

#[test]
fn a_loss_is_reported_to_every_reader_of_its_period() {
    let store = Store::new();
    let start = wall_now().0;
    let loss = Loss { lines: 3, is_count_incomplete: false, from: Timestamp(start), until: Timestamp(start + 100) };
    let mut batch = Batch::default();
    batch.push_loss(loss, "a test");
    store.writer().write(&batch);

    for _stage in ["plain", "compressed"] {
        let within =
            Query { filter: Some(Arc::new(Literal("other"))), tail: Some(1), ..period(start + 10, start + 20) };
        assert_eq!(store.read(within).len(), 1);
        assert!(store.read(period(0, start)).is_empty() && store.read(period(start + 100, u64::MAX)).is_empty());
        store.sweep(GIB, wall_now());
    }
}

#[test]
fn a_noisy_service_evicts_only_its_own_lines_and_the_loss_is_reported() {
    const BUDGET: u64 = 128 << 10;
    let mut rng = StdRng::seed_from_u64(2);
    let store = Store::new();
    let start = wall_now().0;
    let quiet: ServiceName = "shop/quiet".parse().unwrap();
    write(&store.logs.writer(&quiet, ReplicaId(1)), start, "the oldest line");

    for index in 1..=12_u64 {
        write(&store.writer(), start + index, &noise(&mut rng, 40 << 10));
        store.sweep(BUDGET, wall_now());
        assert!(size_on_disk(store.directory.path()) <= BUDGET);
    }

    assert_eq!(texts(store.logs.read(&LogName::Output(quiet), Query::default()).unwrap()), ["the oldest line"]);
    let lines = store.reopen().read(&output(), Query::default()).unwrap();
    assert!(lines[0].text.contains("disk limit") && lines[1..].iter().all(|line| line.source == Source::Stdout));
    assert_eq!(lines.last().unwrap().at, Timestamp(start + 12));
    assert_eq!(store.read(period(start, start + 2))[0].source, Source::Loss);
    assert_eq!(store.read(period(lines[1].at.0, u64::MAX)).len(), lines.len() - 1);
}

#[test]
fn lines_expire_after_a_week_except_the_last_block_of_a_running_replica() {
    let store = Store::new();
    let start = wall_now();
    write(&store.logs.writer(&web(), ReplicaId(1)), start.0, "removed");
    let running = store.writer();
    write(&running, start.0 + 1, "running");

    store.sweep(GIB, start + 7 * DAY);
    assert_eq!(store.texts(), ["removed", "running"]);
    store.sweep(GIB, start + 8 * DAY);
    assert_eq!(store.texts(), ["running"]);

    drop(running);
    store.sweep(GIB, start + 8 * DAY);
    assert!(store.texts().is_empty());
}

#[test]
fn a_clock_that_is_briefly_ahead_expires_nothing() {
    let store = Store::new();
    let start = wall_now();
    write(&store.writer(), start.0, "kept");

    let mut retention = store.logs.retention(None);
    let mut now = Instant::now();
    for (days_ahead, line_count) in [(30_u32, 1), (0, 1), (30, 1), (30, 0)] {
        retention.step(EMPTY_DISK, now, start + days_ahead * DAY);
        assert_eq!(store.texts().len(), line_count);
        now += HOUR;
    }
}

#[test]
fn blocks_from_before_the_clock_was_set_back_are_evicted_first() {
    let mut rng = StdRng::seed_from_u64(5);
    let store = Store::new();
    let now = wall_now();
    for at in [now + DAY, now] {
        write(&store.writer(), at.0, &noise(&mut rng, 40 << 10));
    }

    store.sweep(40 << 10, now);
    let kept = store.read(Query::default()).into_iter().filter(|line| line.source == Source::Stdout);
    assert_eq!(Vec::from_iter(kept.map(|line| line.at)), [now]);
}

#[test]
fn the_store_shrinks_when_the_disk_needs_its_space() {
    assert_eq!(EMPTY_DISK.limit(None, 0), 4 * GIB);
    assert_eq!(Disk { size: 20 * GIB, free: 10 * GIB }.limit(None, 0), GIB);
    assert_eq!(Disk { size: 20 * GIB, free: GIB }.limit(Some(50 * GIB), 3 * GIB), 2 * GIB);
    assert_eq!(FULL_DISK.limit(None, GIB), 16 << 20);
}

#[test]
fn on_a_full_disk_the_newest_lines_stay_readable_and_the_others_are_counted() {
    let store = Store::new();
    let start = wall_now().0;
    let mut retention = store.logs.retention(None);
    retention.step(FULL_DISK, Instant::now(), wall_now());

    let writer = store.writer();
    (0..200_u64).for_each(|index| write(&writer, start + index, &format!("{index:1000}")));
    drop(writer);
    assert_eq!(size_on_disk(store.directory.path()), 0);
    assert!(store.logs.write_error().unwrap().contains("nearly full"));

    let mut reader = store.logs.reader(output(), Query::default());
    let from_memory = pass(&mut reader);
    assert!(from_memory[0].starts_with(&format!("orca: {} lines were lost", 201 - from_memory.len())));
    assert_eq!(from_memory.last().unwrap().trim(), "199");

    assert!(!retention.step(EMPTY_DISK, Instant::now() + DAY, wall_now()));
    assert_eq!(store.logs.write_error(), None);
    assert_eq!(texts(store.reopen().read(&output(), Query::default()).unwrap()), from_memory);
    assert!(pass(&mut reader).is_empty());
}

#[test]
fn the_files_of_earlier_releases_stay_readable() {
    let store = Store::new();
    let root = store.directory.path();
    let at = wall_now().0;
    fs::create_dir(root.join("past")).unwrap();
    fs::write(root.join("past/shop.web.r1.log"), format!("{at} err removed\n")).unwrap();
    fs::write(root.join("past/shop.web.r2.part"), "interrupted").unwrap();
    fs::write(root.join("r7.previous.log"), format!("continued\n{} out previous\n", at + 5)).unwrap();
    fs::write(root.join("r7.log"), format!("continued\n{} orca current\n", at + 6)).unwrap();
    write(&store.reopen().writer(&web(), REPLICA), at + 7, "new");
    assert!(!root.join("past").exists());

    for _stage in ["plain", "compressed"] {
        let mut texts = store.texts();
        assert!(texts.remove(1).contains("were lost"), "{texts:?}");
        assert_eq!(texts, ["removed", "previous", "current", "new"]);
        store.sweep(GIB, wall_now() + DAY);
    }
    assert!(store.files().iter().all(|(stage, _)| *stage != Stage::Plain));
}

fn random_text(rng: &mut StdRng, pieces: &[&str]) -> String {
    (0..rng.random_range(0..12)).map(|_| pieces[rng.random_range(0..pieces.len())]).collect()
}

#[test]
fn any_request_is_one_line_with_the_same_fields() {
    let mut rng = StdRng::seed_from_u64(3);
    for _ in 0..500 {
        let path = format!("/{}", random_text(&mut rng, &["a", " ", "\n", "é", "\x1b", "-", " 200 "]));
        let request = Request {
            method: "GET",
            host: rng.random_bool(0.5).then_some("shop.test"),
            path: &path,
            status: rng.random_bool(0.5).then_some(502),
            bytes: rng.next_u64(),
            micros: rng.next_u64() >> rng.random_range(0..64_u32),
            client: "2001:db8::1",
            replica: rng.random_bool(0.5).then_some(REPLICA),
            id: "4f",
            reason: rng.random_bool(0.5).then_some("timeout"),
        };
        let mut batch = Batch::default();
        request.push_to(&mut batch, Timestamp(1));

        let lines: Vec<Line> = records(&batch.bytes).map(|record| record.unwrap().to_line(None)).collect();
        let [line] = lines.as_slice() else { panic!("{lines:?}") };
        let parsed = Request::parse(&line.text).unwrap();
        assert!(parsed.path.bytes().all(|byte| byte.is_ascii_graphic()), "{parsed:?}");
        assert_eq!(Request { path: &path, ..parsed }, request);
    }
}

#[test]
fn arbitrary_names_and_records_are_parsed_without_a_panic() {
    let mut rng = StdRng::seed_from_u64(4);
    let pieces = ["r1.2", "p", "7", "99999999999999999999", ".", ".log", ".3-4.zst", " out ", " lost ", " ", "é", "\n"];
    let mut valid_count = 0;
    for _ in 0..5_000 {
        let text = random_text(&mut rng, &pieces);
        if let Some(file) = BlockFile::parse(&text) {
            assert_eq!(BlockFile::parse(&file.to_string()), Some(file));
        }
        for record in records(text.as_bytes()).flatten() {
            assert!(!record.text.contains(&b'\n'));
            valid_count += 1;
        }
    }
    assert!(valid_count > 0);
}
