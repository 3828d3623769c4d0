//! The checkpoint: the last desired state on disk, from which a node restores its replicas after a reboot without
//! contacting a control node. Its secrets are sealed to the node's key. Messages call it the local state file.
//!
//! ```text
//!   orca-ledger 2
//!   LENGTH CRC CRC-OF-BOTH     one record: the desired state, as JSON
//!   {…}
//!   LENGTH CRC CRC-OF-BOTH     any number of records: changes to that state, as JSON
//!   {…}
//! ```
//!
//! A state with hundreds of replicas often changes in only one of them. Changes are therefore appended until they are
//! as large as the state. The file is then rewritten, as it is at every start and after every failure. Each write
//! returns only when its record is on disk.
//!
//! A full disk must not keep the node from applying routes and stops. The file therefore has allocated space beyond its
//! end, and changes are appended there for as long as a new file does not fit. When that space is used up, the file is
//! deleted, so that the next process cannot start a replica that this one has stopped.
//!
//! A truncated last record was never acknowledged or applied, and is ignored. A file that is corrupt in any other way
//! is renamed and logged. The node then leaves running replicas untouched until a control node sends its desired state.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use orca_model::desired::{DesiredState, DesiredStateDelta};
use orca_wire::codec::MESSAGE_LENGTH_MAX;
use orca_wire::identity::file;
use orca_wire::message::agent::large::DESIRED_STATE_LENGTH_MAX;
use rustix::fs::{FallocateFlags, fallocate};
use serde::Serialize;
use serde::de::DeserializeOwned;

const FILE: &str = "ledger";
const FORMAT: &str = "orca-ledger 2\n";
/// The original format: a single desired state with no change records.
const FIRST_FORMAT: &str = "orca-ledger 1";

/// `LENGTH CRC CRC-OF-BOTH` and the end of the line: three numbers of eight hexadecimal digits.
const HEADER_LENGTH: usize = 27;
/// The length of the first two numbers, which the third checksums.
const HEADER_CHECKED_LENGTH: usize = 17;

/// The bytes allowed for change records, however small the desired state is.
const CHANGES_LENGTH_MIN: u64 = 64 << 10;

/// The space that is allocated beyond the end of a new file.
const RESERVE_BYTES: u64 = 8 << 20;

/// Allows for the largest desired state, one message of changes, and framing.
const LENGTH_MAX: u64 = (DESIRED_STATE_LENGTH_MAX + MESSAGE_LENGTH_MAX) as u64 + 1024;

/// The file that stores the node's last desired state.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    path: PathBuf,
}

/// Writes desired states in sequence. Only one writer exists at a time.
#[derive(Debug)]
pub struct CheckpointWriter {
    checkpoint: Checkpoint,
    /// `None` initially and after a failure, when the file's content is unknown and the file is replaced.
    last: Option<LastWrite>,
}

/// The last state written, and its file.
#[derive(Debug)]
struct LastWrite {
    desired: DesiredState,
    file: File,
    length: u64,
    /// The maximum file length.
    length_max: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error(transparent)]
    File(#[from] file::PrivateFileError),
    #[error("the local state file {} is corrupt ({reason}); it was saved as {}", path.display(), saved_path.display())]
    Corrupt { path: PathBuf, reason: &'static str, saved_path: PathBuf },
    /// No checkpoint exists now, so the desired state may be applied.
    #[error("the disk is full, and after a restart this node serves only once it has reached a server")]
    Deleted(#[source] file::PrivateFileError),
    #[error("cannot rename the corrupt local state file {}", path.display())]
    Rename {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl Checkpoint {
    pub fn in_directory(directory: &Path) -> Checkpoint {
        Checkpoint { path: directory.join(FILE) }
    }

    /// Returns the last desired state written, if any.
    pub fn read(&self) -> Result<Option<DesiredState>, CheckpointError> {
        let bytes = match file::read_with_limit(&self.path, LENGTH_MAX) {
            Ok(bytes) => bytes,
            Err(file::PrivateFileError::Missing { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        match decode(&bytes) {
            Ok(desired) => Ok(Some(desired)),
            Err(reason) => {
                let saved_path = self.path.with_extension("damaged");
                std::fs::rename(&self.path, &saved_path)
                    .map_err(|source| CheckpointError::Rename { path: self.path.clone(), source })?;
                Err(CheckpointError::Corrupt { path: self.path.clone(), reason, saved_path })
            }
        }
    }

    /// Reads the file of another process, and leaves it alone if it cannot be decoded.
    pub fn read_without_repair(&self) -> Option<DesiredState> {
        decode(&file::read_with_limit(&self.path, LENGTH_MAX).ok()?).ok()
    }

    /// Opens the file for further changes, unless it is corrupt or ends with a partial record.
    fn reopen(&self) -> Option<LastWrite> {
        let bytes = file::read_with_limit(&self.path, LENGTH_MAX).ok()?;
        let (desired, rest) = decode_records(&bytes).ok()?;
        let file = OpenOptions::new().append(true).open(&self.path).ok().filter(|_| rest.is_empty())?;
        Some(LastWrite { desired, file, length: bytes.len() as u64, length_max: LENGTH_MAX })
    }

    pub fn writer(&self) -> CheckpointWriter {
        CheckpointWriter { checkpoint: self.clone(), last: None }
    }
}

impl CheckpointWriter {
    /// Returns when the desired state is on disk.
    pub fn write(&mut self, desired: &DesiredState) -> Result<(), CheckpointError> {
        let path = &self.checkpoint.path;
        if let Some(mut last) = self.last.take()
            && last.append(desired, path)
        {
            self.last = Some(last);
            return Ok(());
        }

        let content = encode(desired);
        if let Err(error) = file::replace(path, &content) {
            if !is_out_of_space(&error) {
                return Err(error.into());
            }
            if self.append_to_reserve(desired) {
                return Ok(());
            }

            // The new file may fit into the space of the old one.
            let path = &self.checkpoint.path;
            delete(path).map_err(|_| error)?;
            file::replace(path, &content).map_err(CheckpointError::Deleted)?;
        }

        let path = &self.checkpoint.path;
        // The write succeeded. If the file cannot be opened for appending, the next write replaces it again.
        let Ok(file) = OpenOptions::new().append(true).open(path) else { return Ok(()) };
        let length = content.len() as u64;
        // Without a reserve, the file still works while the disk has space.
        let _ = fallocate(&file, FallocateFlags::KEEP_SIZE, length, RESERVE_BYTES);

        let length_max = length + length.max(CHANGES_LENGTH_MIN).min(MESSAGE_LENGTH_MAX as u64);
        self.last = Some(LastWrite { desired: desired.clone(), file, length, length_max });
        Ok(())
    }

    /// Returns whether the desired state was stored.
    fn append_to_reserve(&mut self, desired: &DesiredState) -> bool {
        let Some(mut last) = self.checkpoint.reopen() else { return false };
        if !last.append(desired, &self.checkpoint.path) {
            return false;
        }

        // A new file, which restores the reserve, is attempted again after a few more changes.
        last.length_max = LENGTH_MAX.min(last.length + CHANGES_LENGTH_MIN);
        self.last = Some(last);
        true
    }
}

impl LastWrite {
    /// Returns whether the desired state was stored. If not, the file may end with a partial record.
    fn append(&mut self, desired: &DesiredState, path: &Path) -> bool {
        let record = encode_record(&DesiredStateDelta::between(&self.desired, desired));
        let length = self.length + record.len() as u64;
        if length > self.length_max || !self.is_at(path) {
            return false;
        }

        // Errors are reported by the fallback, which replaces the file.
        if self.file.write_all(&record).and_then(|()| self.file.sync_data()).is_err() {
            return false;
        }

        self.length = length;
        self.desired = desired.clone();
        true
    }

    /// Whether the open file is unchanged and is the one the next start will read. It may have been removed or
    /// restored, and data appended to an unlinked file is lost.
    fn is_at(&self, path: &Path) -> bool {
        let Ok(opened) = self.file.metadata() else { return false };
        let Ok(at_path) = std::fs::symlink_metadata(path) else { return false };

        (opened.dev(), opened.ino(), opened.len()) == (at_path.dev(), at_path.ino(), self.length)
    }
}

fn is_out_of_space(error: &file::PrivateFileError) -> bool {
    let file::PrivateFileError::Write { source, .. } = error else { return false };
    matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn delete(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => orca_files::sync_parent(path),
    }
}

fn encode(desired: &DesiredState) -> Vec<u8> {
    [FORMAT.as_bytes(), &encode_record(desired)].concat()
}

fn encode_record(content: &impl Serialize) -> Vec<u8> {
    let json = serde_json::to_vec(content).expect("a desired state has only text keys and finite numbers");
    let checked_part = format!("{:08x} {:08x}", json.len(), crc32c::crc32c(&json));
    let mut bytes = format!("{checked_part} {:08x}\n", crc32c::crc32c(checked_part.as_bytes())).into_bytes();
    bytes.extend_from_slice(&json);
    bytes.push(b'\n');
    bytes
}

fn decode(bytes: &[u8]) -> Result<DesiredState, &'static str> {
    if let Some(rest) = bytes.strip_prefix(FIRST_FORMAT.as_bytes()) {
        return decode_first_format(rest);
    }
    decode_records(bytes).map(|(desired, _)| desired)
}

/// Returns the last desired state, and the partial record that follows it.
fn decode_records(bytes: &[u8]) -> Result<(DesiredState, &[u8]), &'static str> {
    let mut rest = bytes.strip_prefix(FORMAT.as_bytes()).ok_or("unknown format")?;
    let mut desired: DesiredState = take_record(&mut rest)?.ok_or("the desired state record is truncated")?;
    while let Some(changes) = take_record::<DesiredStateDelta>(&mut rest)? {
        if !changes.apply_to(&mut desired) {
            return Err("a change record does not match the stored desired state");
        }
    }
    Ok((desired, rest))
}

/// Returns the next record, or `None` if it is missing or incomplete.
fn take_record<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<Option<T>, &'static str> {
    let Some((header, after)) = rest.split_at_checked(HEADER_LENGTH) else { return Ok(None) };
    let header = std::str::from_utf8(header).map_err(|_| "a record header is not valid UTF-8")?;

    let checked_part = header.get(..HEADER_CHECKED_LENGTH).unwrap_or_default();
    // Without this check, a corrupt record could be mistaken for a truncated one, and the previous desired state for
    // the latest.
    if header_number(header, 18)? != crc32c::crc32c(checked_part.as_bytes()) || !header.ends_with('\n') {
        return Err("a record header has a wrong checksum");
    }

    let length = header_number(header, 0)? as usize;
    let Some((json, after)) = after.split_at_checked(length) else { return Ok(None) };
    let Some((end, after)) = after.split_first() else { return Ok(None) };
    if *end != b'\n' || header_number(header, 9)? != crc32c::crc32c(json) {
        return Err("its checksum is wrong");
    }

    *rest = after;
    serde_json::from_slice(json).map(Some).map_err(|_| "a record cannot be decoded")
}

/// Parses the eight hexadecimal digits at `offset` in a record header.
fn header_number(header: &str, offset: usize) -> Result<u32, &'static str> {
    let digits = header.get(offset..offset + 8).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
    digits.and_then(|digits| u32::from_str_radix(digits, 16).ok()).ok_or("a record header is malformed")
}

fn decode_first_format(bytes: &[u8]) -> Result<DesiredState, &'static str> {
    let end = bytes.iter().position(|byte| *byte == b'\n').ok_or("it has no header")?;
    let checksum = bytes.get(..end).unwrap_or_default();
    let json = bytes.get(end + 1..).unwrap_or_default();

    let checksum = std::str::from_utf8(checksum).map_err(|_| "its header is not text")?;
    let checksum = u32::from_str_radix(checksum.trim(), 16).map_err(|_| "its checksum is not a number")?;
    if crc32c::crc32c(json) != checksum {
        return Err("its checksum is wrong");
    }

    serde_json::from_slice(json).map_err(|_| "the desired state cannot be decoded")
}

#[cfg(test)]
mod tests {
    use orca_model::id::{DesiredStateVersion, ServiceName};
    use orca_model::route::RouteKey;
    use orca_model::secret::{NodeSealedValue, OpaqueBytes};
    use proptest::prelude::*;

    use super::*;

    /// Each state has its own route and the routes of a few preceding states.
    fn desired(count: u64) -> DesiredState {
        let number = DesiredStateVersion { term: 3, count };
        let service: ServiceName = "app/web".parse().unwrap();
        let route = |index: u64| (RouteKey::try_from(format!("a.test/{index}")).unwrap(), service.clone());
        let mut desired = DesiredState { number, ..DesiredState::default() };
        desired.tables.routes = (count.saturating_sub(3)..=count).map(route).collect();
        desired
    }

    fn length(directory: &Path) -> u64 {
        std::fs::metadata(directory.join(FILE)).unwrap().len()
    }

    #[test]
    fn a_read_returns_the_last_written_state_or_none() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoint::in_directory(directory.path());
        assert_eq!(checkpoint.read().unwrap(), None);
        let mut writer = checkpoint.writer();
        for count in [7, 7, 8, 9] {
            writer.write(&desired(count)).unwrap();
            assert_eq!(checkpoint.read().unwrap(), Some(desired(count)));
        }
    }

    #[test]
    fn a_large_desired_state_is_read_back_before_and_after_a_small_one() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoint::in_directory(directory.path());
        let sealed =
            |number: usize| (format!("A{number}").parse().unwrap(), NodeSealedValue(OpaqueBytes(vec![7; 64 << 10])));
        let full = DesiredState { secrets: (0..100).map(sealed).collect(), ..desired(8) };
        let mut writer = checkpoint.writer();
        for next in
            [&full, &desired(9), &DesiredState { number: DesiredStateVersion { term: 3, count: 10 }, ..full.clone() }]
        {
            writer.write(next).unwrap();
            assert_eq!(checkpoint.read().unwrap().as_ref(), Some(next));
        }
    }

    #[test]
    fn changes_are_appended_until_they_are_as_long_as_the_desired_state() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoint::in_directory(directory.path());
        let mut writer = checkpoint.writer();

        let mut rewrite_count = 0;
        let mut previous_length = 0;
        for count in 1..2_000 {
            writer.write(&desired(count)).unwrap();
            let current_length = length(directory.path());
            rewrite_count += u32::from(current_length < previous_length);
            assert!(current_length < 2 * CHANGES_LENGTH_MIN, "{current_length}");
            previous_length = current_length;
        }

        assert!((2..20).contains(&rewrite_count), "{rewrite_count}");
        assert_eq!(checkpoint.read().unwrap(), Some(desired(1_999)));
    }

    #[test]
    fn a_file_that_was_changed_externally_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoint::in_directory(directory.path());
        let path = directory.path().join(FILE);
        let mut writer = checkpoint.writer();
        writer.write(&desired(1)).unwrap();

        std::fs::remove_file(&path).unwrap();
        writer.write(&desired(2)).unwrap();
        assert_eq!(checkpoint.read().unwrap(), Some(desired(2)));

        // The file is restored in place.
        std::fs::write(&path, encode(&desired(1))).unwrap();
        writer.write(&desired(3)).unwrap();
        assert_eq!(checkpoint.read().unwrap(), Some(desired(3)));

        // Another process writes the file. It started with its own desired state.
        let mut other = checkpoint.writer();
        other.write(&desired(4)).unwrap();
        writer.write(&desired(5)).unwrap();
        assert_eq!(checkpoint.read().unwrap(), Some(desired(5)));
    }

    #[test]
    fn the_file_is_replaced_when_an_append_fails() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoint::in_directory(directory.path());
        let mut writer = checkpoint.writer();
        writer.write(&desired(1)).unwrap();

        let last = writer.last.as_mut().unwrap();
        // Simulates a full disk: half a record is written, and further writes fail.
        last.file.write_all(b"00000010 0000").unwrap();
        last.length += 13;
        last.file = File::open(directory.path().join(FILE)).unwrap();
        assert_eq!(checkpoint.read().unwrap(), Some(desired(1)));
        writer.write(&desired(2)).unwrap();
        assert_eq!(checkpoint.read().unwrap(), Some(desired(2)));
        writer.write(&desired(3)).unwrap();
        assert_eq!(checkpoint.read().unwrap(), Some(desired(3)));
    }

    #[test]
    fn a_new_writer_appends_to_the_reserve_only_after_a_complete_record() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoint::in_directory(directory.path());
        checkpoint.writer().write(&desired(1)).unwrap();
        assert!(checkpoint.writer().append_to_reserve(&desired(2)));
        assert_eq!(checkpoint.read().unwrap(), Some(desired(2)));

        checkpoint.reopen().unwrap().file.write_all(b"00000010 0000").unwrap();
        assert!(!checkpoint.writer().append_to_reserve(&desired(3)));
        assert_eq!(checkpoint.read().unwrap(), Some(desired(2)));
    }

    #[test]
    fn the_first_format_is_still_readable() {
        let json = serde_json::to_vec(&desired(7)).unwrap();
        let content = [format!("{FIRST_FORMAT} {:08x}\n", crc32c::crc32c(&json)).as_bytes(), &json].concat();

        assert_eq!(decode(&content), Ok(desired(7)));
        assert!(decode(&content[..60]).is_err());
    }

    /// Returns the file content after three writes (a desired state and its changes), and its length after each.
    fn content_after_three_writes() -> (Vec<u8>, [usize; 3]) {
        let first = encode(&desired(7));
        let second = [first.clone(), encode_record(&DesiredStateDelta::between(&desired(7), &desired(8)))].concat();
        let third = [second.clone(), encode_record(&DesiredStateDelta::between(&desired(8), &desired(9)))].concat();
        let ends = [first.len(), second.len(), third.len()];
        (third, ends)
    }

    #[test]
    fn a_write_truncated_at_any_offset_leaves_the_previous_desired_state() {
        let (content, [first, second, third]) = content_after_three_writes();
        for length in 0..=third {
            let read = decode(&content[..length]);
            match length {
                _ if length < first => assert!(read.is_err(), "{length}"),
                _ if length < second => assert_eq!(read, Ok(desired(7)), "{length}"),
                _ if length < third => assert_eq!(read, Ok(desired(8)), "{length}"),
                _ => assert_eq!(read, Ok(desired(9))),
            }
        }
    }

    #[test]
    fn a_corrupt_checkpoint_is_renamed_and_never_used() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoint::in_directory(directory.path());
        let (content, _) = content_after_three_writes();
        for bit in 0..content.len() * 8 {
            let mut bytes = content.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            if let Ok(read) = decode(&bytes) {
                // A flipped bit goes undetected only if it changes the case of a hex digit.
                assert_eq!(read, desired(9), "bit {bit}");
            }
        }

        file::replace(&directory.path().join(FILE), &encode(&desired(7))[..100]).unwrap();
        assert!(matches!(checkpoint.read(), Err(CheckpointError::Corrupt { .. })));
        assert_eq!(checkpoint.read().unwrap(), None);
        assert!(directory.path().join("ledger.damaged").exists());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_decode_to_the_written_state_or_an_error(
            start in 0..3usize,
            bytes in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            let start = [Vec::new(), FORMAT.as_bytes().to_vec(), encode(&desired(7))][start].clone();
            // Decoding must not panic or return a state that was never written.
            if let Ok(read) = decode(&[start, bytes].concat()) {
                prop_assert_eq!(read, desired(7));
            }
        }
    }
}
