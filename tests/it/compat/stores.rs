//! The Raft logs and snapshots that releases wrote, read without a server.

use std::fs;
use std::path::Path;

use orca_cluster::apply::Apply as _;
use orca_model::command::Entry;
use orca_model::state::State;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, TableDefinition};
use serde_json::Value;

use super::compare::{assert_no_losses, losses, round_trip, to_json_value};
use super::release::{FORMAT_1, FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_5, Release};

/// The checksum, version and kind that precede the JSON of a stored value.
const FRAME_HEADER_BYTES: usize = 6;
/// The kind of a frame that contains length-prefixed parts: a snapshot, followed by its modules.
const ARCHIVE_KIND: u8 = 7;

struct Store {
    /// The commands in the log, with their indexes.
    entries: Vec<(u64, Value)>,
    /// The snapshot in the store, and those that `orca snapshot save` wrote.
    snapshots: Vec<Value>,
}

impl Store {
    fn load(release: Release) -> Store {
        let directory = tempfile::tempdir().unwrap();
        release.extract("n1", directory.path());
        let database = Database::open(directory.path().join("data/raft/raft.redb")).unwrap();
        let entries = read_table(&database, "log").iter().filter_map(command_of).collect();
        let mut snapshots = read_table(&database, "snapshot");
        assert_eq!(snapshots.len(), 1, "the store has a snapshot");
        snapshots.extend(saved_snapshots(directory.path()));
        Store { entries, snapshots }
    }
}

/// The index and the command of a log entry, unless the entry is internal to Raft.
fn command_of(entry: &Value) -> Option<(u64, Value)> {
    Some((entry["index"].as_u64()?, entry["payload"].get("change")?.clone()))
}

fn read_table(database: &Database, name: &str) -> Vec<Value> {
    let transaction = database.begin_read().unwrap();
    let table = transaction.open_table(TableDefinition::<u64, &[u8]>::new(name)).unwrap();
    let rows = table.iter().unwrap();
    rows.map(|row| decode_frame(row.unwrap().1.value())).collect()
}

fn saved_snapshots(directory: &Path) -> Vec<Value> {
    let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "orca"));
    files.map(|path| decode_frame(&fs::read(path).unwrap())).collect()
}

fn decode_frame(frame: &[u8]) -> Value {
    let (header, body) = frame.split_at(FRAME_HEADER_BYTES);
    if header.ends_with(&[ARCHIVE_KIND]) {
        let (length, parts) = body.split_first_chunk().unwrap();
        return decode_frame(&parts[..usize::try_from(u64::from_le_bytes(*length)).unwrap()]);
    }
    serde_json::from_slice(body).unwrap()
}

/// The wording of an event may change.
fn without_event_texts(mut state: Value) -> Value {
    for event in state["events"].as_array_mut().unwrap() {
        event["text"].take();
    }
    state
}

#[test]
fn released_logs_and_snapshots_survive_decoding_and_encoding() {
    for release in [FORMAT_1, FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_5] {
        let Store { entries, snapshots } = Store::load(release);
        let entries = entries.iter().flat_map(|(_, entry)| round_trip::<Entry>("entry", &entry.to_string()));
        let states = snapshots.iter().flat_map(|snapshot| round_trip::<State>("state", &snapshot["state"].to_string()));
        assert_no_losses(release.0, entries.chain(states));
    }
}

#[test]
fn replaying_a_released_log_gives_the_released_state() {
    for release in [FORMAT_1, FORMAT_2, FORMAT_3, FORMAT_4, FORMAT_5] {
        let Store { entries, snapshots } = Store::load(release);
        for snapshot in snapshots {
            let last = snapshot["last"]["index"].as_u64().unwrap();
            let mut state = State::default();
            for (index, entry) in entries.iter().take_while(|(index, _)| *index <= last) {
                state.apply(*index, serde_json::from_str(&entry.to_string()).unwrap());
            }

            let replayed = without_event_texts(to_json_value(&state));
            let released = without_event_texts(snapshot["state"].clone());
            let source = format!("the state of {} at index {last}", release.0);
            assert_no_losses(&source, losses("state", &released, &replayed));

            // A server that replays the log and one that loads the snapshot must agree on new fields too.
            let loaded: State = serde_json::from_str(&snapshot["state"].to_string()).unwrap();
            assert_no_losses(&source, losses("loaded", &replayed, &without_event_texts(to_json_value(&loaded))));
        }
    }
}
