//! A sample of each value in its disk and wire format. If a golden file no longer decodes, existing stores no longer
//! open. After an intended change of format, run `ORCA_GOLDEN=write cargo nextest run -p orca-control golden`.
//!
//! A value is encoded as a *frame*: a 4-byte checksum, one byte for the format version, one for the kind of value, and
//! then JSON. A *change* is a command for the cluster state with its time and actor. It is one possible payload of a
//! Raft log [`Entry`]. The numbers and names in the samples are arbitrary.

use std::fs;
use std::path::PathBuf;

use orca_cluster::apply::Apply as _;
use orca_config::toml;
use orca_config::toml::SourceFile;
use orca_model::command::put::PutServices;
use orca_model::command::{Announcement, Command, CommandResult, Entry as ChangeEntry};
use orca_model::event::{Actor, EventKind};
use orca_model::git::webhook::WebhookUpdate;
use orca_model::git::webhook::delivery::{Commit, Push};
use orca_model::limit::Limits;
use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedDataKey, SealedValue, SecretName};
use orca_model::spec::{Project, Settings, Source};
use orca_model::time::Timestamp;
use orca_rules::check;
use proptest::prelude::*;

use super::*;

const LOG_ID: LogId = LogId { term: 3, index: 7 };
const VOTE: Vote = Vote { term: 3, node: RaftId(2), committed: true };

fn peer(id: u64) -> Peer {
    Peer { name: format!("n{id}"), address: format!("10.0.0.{id}:6880") }
}

/// A joint configuration, in which node 5 is becoming a voter. Node 9 is a learner.
fn membership() -> Membership {
    let ids = [RaftId(2), RaftId(5), RaftId(9)];
    Membership {
        voters: vec![SortedSet::from([RaftId(2)]), SortedSet::from([RaftId(2), RaftId(5)])],
        nodes: ids.into_iter().map(|id| (id, peer(id.0))).collect(),
    }
}

fn change() -> ChangeEntry {
    let announcement =
        Announcement { kind: EventKind::ScheduleRan, service: None, replica: None, text: "it ran".into() };
    ChangeEntry {
        at: Timestamp(1_700_000_000_000),
        actor: Actor::Orca,
        source: None,
        command: Command::Announce(vec![announcement]),
    }
}

fn ciphertext() -> Ciphertext {
    Ciphertext { nonce: OpaqueBytes(vec![1, 2]), bytes: OpaqueBytes(vec![3, 4]) }
}

/// Further kinds of change, each with the name of its golden file.
fn other_changes() -> Vec<(&'static str, ChangeEntry)> {
    let key = DataKeyId { scope: Scope::Global, version: 2 };
    let name: SecretName = "shop/A".parse().unwrap();
    let value = SealedValue { key: key.clone(), version: 3, value: ciphertext() };
    let data_key = SealedDataKey { id: key.clone(), root: 1, created: Timestamp(5), key: ciphertext() };
    let set = Command::SetSecret { name: name.clone(), version: 3, value: value.clone() };

    let commands = [
        ("entry-limited", Limits { tokens: 9, ..Limits::default() }.wrap_command(set)),
        ("entry-new-data-key", Command::NewDataKey { key: data_key, rotates: true }),
        ("entry-reseal-secrets", Command::ResealSecrets { key: key.clone(), values: SortedMap::from([(name, value)]) }),
        ("entry-finish-rotation", Command::FinishRotation { key }),
        ("entry-notified", Command::Notified(SortedMap::from([("https://hooks.example.com/orca".to_owned(), (7, 1))]))),
        ("entry-put-services", Command::PutServices(services())),
        ("entry-webhook", Command::Webhook(Box::new(webhook()))),
    ];
    commands.into_iter().map(|(name, command)| (name, ChangeEntry { command, ..change() })).collect()
}

/// A push that a webhook has accepted.
fn webhook() -> WebhookUpdate {
    let commit = Commit::new(&"a1".repeat(20), "Anna", "Fix the header", Timestamp(7)).unwrap();
    let push = Push {
        branch: "main".parse().unwrap(),
        repo: Some("myorg/infra".to_owned()),
        before: Some("b2".repeat(20)),
        commit_ids: vec![commit.id.clone()],
        commit,
    };
    WebhookUpdate::AcceptPush { id: "abcd2345".parse().unwrap(), delivery: Some("d1".to_owned()), push }
}

/// The service `old` lacks `response_timeout_secs`, as if it was stored before that key existed. `web` has the key.
fn services() -> PutServices {
    let text = "[[service]]\nname = \"old\"\nimage = \"a\"\nport = 80\n\
                [[service]]\nname = \"web\"\nimage = \"a\"\nport = 80\nresponse_timeout_secs = 90\n";
    let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
    put_project(toml::project(&file, &"shop".parse().unwrap()).unwrap())
}

/// A deploy of this project without any options.
fn put_project(Project { name: project, services, .. }: Project) -> PutServices {
    PutServices {
        project,
        services,
        prune: false,
        replace: false,
        if_generation: None,
        settings: None,
        cancels_removal: false,
        allocates_addresses: false,
        record: None,
        secrets: None,
        images: SortedMap::new(),
        built_images: SortedMap::new(),
        resolved_images: SortedMap::new(),
        may_move_data: false,
        host_nodes: Default::default(),
    }
}

fn entry(payload: Payload) -> Entry {
    Entry { term: LOG_ID.term, index: LOG_ID.index, payload }
}

fn snapshot() -> Snapshot {
    let mut state = State { version: ClusterVersion::V1, ..State::default() };
    state.apply(LOG_ID.index, change());
    Snapshot { last: Some(LOG_ID), membership_at: Some(LogId { term: 1, index: 0 }), membership: membership(), state }
}

fn ballot() -> Ballot {
    Ballot { vote: Vote { committed: false, ..VOTE }, last: Some(LOG_ID), transfer: true }
}

fn request(body: RequestBody) -> Request {
    Request { to: RaftId(5), body }
}

/// A name, the current encoding, and a function that decodes bytes and encodes them again.
type Sample = (&'static str, Vec<u8>, fn(&[u8]) -> Result<Vec<u8>, CodecError>);

fn sample<T: Framed + Serialize + DeserializeOwned>(name: &'static str, value: T) -> Sample {
    (name, encode(&value), |bytes| decode::<T>(bytes).map(|value| encode(&value)))
}

fn samples() -> Vec<Sample> {
    let changes = other_changes().into_iter().map(|(name, change)| sample(name, entry(Payload::Change(change.into()))));

    let values = vec![
        sample("entry-blank", entry(Payload::Blank)),
        sample("entry-change", entry(Payload::Change(change().into()))),
        sample("entry-membership", entry(Payload::Membership(membership()))),
        sample("vote", VOTE),
        sample("committed", Committed(Some(LOG_ID))),
        sample("purged", Purged(LOG_ID)),
        sample("snapshot", snapshot()),
        sample("identity", Identity { cluster: "c1".into(), id: RaftId(2) }),
        sample(
            "request-append",
            request(RequestBody::Append {
                vote: VOTE,
                previous: Some(LogId { term: 3, index: 6 }),
                committed: None,
                entries: vec![entry(Payload::Change(change().into()))],
            }),
        ),
        sample("request-pre-vote", request(RequestBody::PreVote(ballot()))),
        sample("request-vote", request(RequestBody::Vote(ballot()))),
        sample("request-snapshot", request(RequestBody::Snapshot { vote: VOTE, snapshot: Box::new(snapshot()) })),
        sample("request-transfer", request(RequestBody::Transfer { from: VOTE, to: RaftId(5), last: Some(LOG_ID) })),
        sample("response-append-all", Response::Append(AppendResult::All)),
        sample("response-append-upto", Response::Append(AppendResult::Upto(Some(LOG_ID)))),
        sample("response-append-conflict", Response::Append(AppendResult::Conflict)),
        sample("response-append-higher-vote", Response::Append(AppendResult::HigherVote(VOTE))),
        sample("response-vote", Response::Vote { vote: VOTE, granted: true, last: Some(LOG_ID) }),
        sample("response-snapshot", Response::Snapshot { vote: VOTE }),
        sample("response-transferred", Response::Transferred { accepted: true }),
        sample("response-refused", Response::Refused("this is another node".into())),
    ];

    values.into_iter().chain(changes).collect()
}

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(format!("{name}.v1"))
}

#[test]
fn golden_files_match_the_current_encoding() {
    for (name, written, reencode) in samples() {
        if std::env::var_os("ORCA_GOLDEN").is_some_and(|mode| mode == "write") {
            fs::write(path(name), &written).unwrap();
        }

        let golden = fs::read(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
        let read = reencode(&golden).unwrap_or_else(|error| panic!("{name}: {error}"));
        // The version of an entry's frame is that of the oldest supported release, and the checksum covers it.
        let content = |frame: &[u8]| String::from_utf8_lossy(&frame[5..]).into_owned();
        assert_eq!(content(&golden), content(&read), "{name} read");
        assert_eq!(content(&golden), content(&written), "{name} written");
    }
}

#[test]
fn a_stored_specification_without_a_newer_key_uses_its_default() {
    let golden = fs::read(path("entry-put-services")).unwrap();
    let Payload::Change(entry) = decode::<Entry>(&golden).unwrap().payload else { panic!("it is a change") };
    let Command::PutServices(PutServices { services, .. }) = entry.into_entry().command else {
        panic!("it is a deploy")
    };
    let seconds: Vec<u64> = services.values().map(|service| service.response_timeout().as_secs()).collect();
    // The service `old` has no `response_timeout_secs`, whose default is 60.
    assert_eq!(seconds, [60, 90]);
}

#[test]
fn openraft_values_survive_a_round_trip() {
    for payload in [Payload::Blank, Payload::Change(change().into()), Payload::Membership(membership())] {
        let raft = RaftEntry::try_from(entry(payload)).unwrap();
        let encoded = encode(&Entry::from(raft.clone()));
        let decoded = RaftEntry::try_from(decode::<Entry>(&encoded).unwrap()).unwrap();
        assert_eq!(raft, decoded);
    }

    let (meta, state) = snapshot().open().unwrap();
    let round_tripped = Snapshot::new(&meta, state.clone()).open().unwrap();
    assert_eq!((meta, state), round_tripped);
    assert_eq!(Vote::from(&RaftVote::from(VOTE)), VOTE);
}

/// Data accepted by an earlier version must stay readable, even if current validation would reject it.
#[test]
fn stricter_validation_does_not_prevent_the_store_from_opening() {
    let file =
        SourceFile { name: "service.toml".to_owned(), text: "[[service]]\nname = \"web\"\nimage = \"a\"\n".into() };
    let Project { name, mut services, .. } = toml::project(&file, &"shop".parse().unwrap()).unwrap();
    for service in services.values_mut() {
        service.replicas = u32::MAX;
        service.source = Source::Image("NOT/an image".to_owned());
    }

    // The current validation rejects this project and these settings.
    let project = Project::new(name, services);
    let sent = serde_json::to_string(&project).unwrap();
    assert!(
        serde_json::from_str::<check::ValidProject>(&sent).is_err(),
        "the same project is rejected as client input"
    );
    let settings = Settings { domain: Some("NOT a domain".to_owned()), ..Settings::default() };
    assert!(!check::settings(&settings).is_empty());

    // Both values can nevertheless be read from a log entry, applied, and read from a snapshot.
    let put = put_project(project);
    let mut state = State::default();
    for (index, command) in (1..).zip([Command::PutServices(put), Command::SetSettings(Box::new(settings))]) {
        let entry = ChangeEntry { command, ..change() };
        let stored = encode(&Entry { term: 1, index, payload: Payload::Change(entry.into()) });
        let Payload::Change(entry) = decode::<Entry>(&stored).unwrap().payload else { panic!("it was a change") };
        assert!(matches!(state.apply(index, entry.into_entry()), CommandResult::Done { .. }));
    }

    let snapshot = Snapshot { state: state.clone(), ..snapshot() };
    assert_eq!(decode::<Snapshot>(&encode(&snapshot)).unwrap().state, state);
}

#[test]
fn an_entry_is_stored_and_forwarded_with_the_fields_that_this_build_does_not_know() {
    // This build knows neither `later` nor `how`.
    let change = r#"{"later":[1, 2],"at":1,"actor":"orca","source":null,"command":{"stop":{"service":"a/b","how":0}}}"#;
    let payload = format!(r#"{{"term":3,"index":7,"payload":{{"change":{change}}}}}"#);
    let received = frame::seal_for(ClusterVersion::OLDEST, Kind::Entry, payload.as_bytes());
    let stored = RaftEntry::try_from(decode::<Entry>(&received).unwrap()).unwrap();
    assert_eq!(encode(&Entry::from(stored.clone())), received);

    // The entry is also unchanged when it is replicated to another server.
    let append = RequestBody::Append { vote: VOTE, previous: None, committed: None, entries: vec![stored.into()] };
    let RequestBody::Append { entries, .. } = decode::<Request>(&encode(&request(append))).unwrap().body else {
        panic!()
    };
    assert_eq!(encode(&entries[0]), received);
}

#[test]
fn older_releases_reject_every_frame_that_raises_the_cluster_version() {
    let command = Command::RaiseVersion { parent: State::default().generation, to: ClusterVersion::NEWEST };
    let raise = ChangeEntry { command, ..change() };
    let mut state = State::default();
    state.apply(LOG_ID.index, raise.clone());

    // A frame can contain the entry or the resulting state, each on its own or in a request.
    let raise = entry(Payload::Change(raise.into()));
    let raised = Snapshot { state, ..snapshot() };
    let entries = vec![entry(Payload::Blank), raise.clone()];
    let frames = [
        encode(&raise),
        encode(&raised),
        encode(&request(RequestBody::Append { vote: VOTE, previous: None, committed: None, entries })),
        encode(&request(RequestBody::Snapshot { vote: VOTE, snapshot: Box::new(raised.clone()) })),
    ];
    // Byte 4 of a frame is its format version. An older release rejects a version that it does not know.
    assert_eq!(frames.map(|frame| frame[4]), [ClusterVersion::NEWEST.0; 4]);

    // This build likewise rejects a frame of the next version.
    let future = State { version: ClusterVersion(frame::VERSION + 1), ..State::default() };
    let refused = decode::<Snapshot>(&encode(&Snapshot { state: future, ..raised })).unwrap_err();
    assert!(matches!(refused, CodecError::Newer { .. }), "{refused}");
}

#[test]
fn a_membership_with_an_unknown_voter_is_rejected() {
    let mut invalid = membership();
    invalid.voters[0].insert(RaftId(77));
    let refused = RaftMembership::try_from(invalid).unwrap_err();
    assert!(matches!(refused, CodecError::Contradiction { subject: "membership", .. }), "{refused}");
}

/// Applies each mutation, which is an offset, an operation (truncate, insert, remove or flip bits) and a byte.
fn mutate_bytes(bytes: &mut Vec<u8>, mutations: &[(usize, u8, u8)]) {
    for (offset, operation, byte) in mutations {
        let offset = offset % (bytes.len() + 1);
        match operation % 4 {
            0 => bytes.truncate(offset),
            1 => bytes.insert(offset, *byte),
            2 if offset < bytes.len() => drop(bytes.remove(offset)),
            _ if offset < bytes.len() => bytes[offset] ^= byte,
            _ => {}
        }
    }
}

proptest! {
    #[test]
    fn corrupt_bytes_are_rejected_without_a_panic(
        sample_index in 0..samples().len(),
        mutations in prop::collection::vec((0..100_000_usize, 0..4_u8, 1..=255_u8), 1..4),
    ) {
        let (name, original, reencode) = samples().swap_remove(sample_index);
        let mut mutated = original.clone();
        mutate_bytes(&mut mutated, &mutations);

        match reencode(&mutated) {
            // Truncating and appending can reproduce the original.
            Ok(_) => prop_assert!(mutated == original, "{name} was corrupted without an error"),
            Err(CodecError::Corrupt { .. }) => {}
            Err(other) => prop_assert!(false, "{name}: {other}"),
        }
    }

    /// Intact frames with invalid content, as a faulty peer or another version might send.
    #[test]
    fn invalid_content_with_a_valid_checksum_never_causes_a_panic(
        sample_index in 0..samples().len(),
        mutations in prop::collection::vec((0..100_000_usize, 0..4_u8, 1..=255_u8), 1..4),
    ) {
        let (_, original, reencode) = samples().swap_remove(sample_index);
        // The first 6 bytes are the header of the frame, which `seal` writes again.
        let mut payload = original[6..].to_vec();
        mutate_bytes(&mut payload, &mutations);

        for kind in [Kind::Entry, Kind::Vote, Kind::Snapshot, Kind::Request, Kind::Response] {
            let sealed = frame::seal(kind, &payload);
            // Any result is acceptable. Only a panic fails the test.
            let _ = reencode(&sealed);
            if let Ok(entry) = decode::<Entry>(&sealed) {
                let _ = RaftEntry::try_from(entry);
            }
            if let Ok(snapshot) = decode::<Snapshot>(&sealed) {
                let _ = snapshot.open();
            }
        }
    }
}
