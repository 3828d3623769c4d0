//! Repairs a repository, so that restic and retention accept it again.
//!
//! A repair deletes no data. It moves bad files, and the snapshots that cannot be restored, to a quarantine directory.
//! Each step writes its result before it removes what that replaces, so an interrupted repair can be run again.

mod salvage;

use std::collections::HashSet;

use orca_model::backup::repository::{BadFile, FileProblem, LostBackup, RepositoryReport};
use orca_model::collections::StableSort as _;
use rustic_core::repofile::{BlobType, SnapshotFile};
use rustic_core::{FileType, Id};

use self::salvage::{TreeSalvage, salvaged_snapshot};
use crate::archive::pack::PackWriter;
use crate::catalog::Catalog;
use crate::check::{REPORT_ENTRIES_MAX, find_incomplete, missing_index_file, reference};
use crate::codec::{Cipher, Encoder, hash};
use crate::corruption::{self, SnapshotListing};
use crate::lock::{Lock, Mode};
use crate::pack::{NewIndexFile, Pack};
use crate::quarantine;
use crate::repository::{BackupError, OpenRepository, Result};
use crate::store::{self, Store};
use crate::tags::{PARTIAL_TAG, SALVAGED_TAG};
use crate::trees::TreeReader;

/// A running repair, which holds the exclusive lock.
struct Repair<'a> {
    repository: &'a OpenRepository,
    store: &'a dyn Store,
    cipher: &'a Cipher,
    lock: Lock,
    encoder: Encoder,
    report: RepositoryReport,
}

/// The packs of a repository after all have been read.
#[derive(Default)]
struct VerifiedPacks {
    intact: Vec<Pack>,
    corrupt: Vec<Id>,
}

impl OpenRepository {
    pub fn repair(&self) -> Result<RepositoryReport> {
        // A corrupt lock would block the repair. If one of Orca's backups holds it, that backup notices the removal.
        let corrupt_locks = self.find_corrupt_locks()?;
        for lock in &corrupt_locks {
            quarantine::add_file(&*self.store, &lock.path)?;
        }

        let cipher = self.cipher();
        let mut repair = Repair {
            repository: self,
            store: &*self.store,
            cipher: &cipher,
            lock: self.lock(Mode::Exclusive)?,
            encoder: Encoder::new(cipher.clone(), self.repository.config().zstd()?)?,
            report: RepositoryReport { bad_files: corrupt_locks, ..RepositoryReport::default() },
        };

        repair.repair_key_files()?;
        let snapshots = repair.quarantine_corrupt_snapshots()?;
        let packs = repair.repair_packs(&snapshots)?;
        repair.repair_snapshots(snapshots, &packs)?;

        repair.report.truncate(REPORT_ENTRIES_MAX);
        Ok(repair.report)
    }
}

impl Repair<'_> {
    fn repair_key_files(&mut self) -> Result<()> {
        let key = &self.repository.key;
        check_readable(&key.bad_files)?;
        key.store_spares(self.store)?;

        for file in key.bad_files.iter().filter(|file| file.problem == FileProblem::Corrupt) {
            self.quarantine(&file.path)?;
        }
        key.restore_originals(self.store)?;

        self.report.bad_files.extend(key.bad_files.iter().cloned());
        Ok(())
    }

    /// Returns the intact snapshots.
    fn quarantine_corrupt_snapshots(&mut self) -> Result<Vec<SnapshotFile>> {
        let SnapshotListing { snapshots, bad_files } = SnapshotListing::read(self.store, self.cipher)?;
        check_readable(&bad_files)?;

        for file in &bad_files {
            self.quarantine(&file.path)?;
        }

        self.report.bad_files.extend(bad_files);
        Ok(snapshots)
    }

    /// Reads all packs, and replaces the corrupt ones and the index. Returns the packs that remain.
    fn repair_packs(&mut self, snapshots: &[SnapshotFile]) -> Result<Vec<Pack>> {
        let mut catalog = Catalog::load(self.store, self.cipher)?;
        let VerifiedPacks { intact: mut packs, corrupt } = verify_packs(&mut catalog)?;
        let mut bad_files = catalog.bad_files();
        bad_files.extend(catalog.missing_expiring_packs());
        check_readable(&bad_files)?;

        let indexed_packs = packs.iter().filter(|pack| catalog.indexed.contains_key(&pack.id));
        let mut reader = TreeReader::new(self.store, self.cipher, indexed_packs);
        let has_incomplete_snapshots = !find_incomplete(&mut reader, snapshots.to_vec())?.is_empty();
        drop(reader);

        let has_unindexed_packs = catalog.unindexed_packs().next().is_some();
        if bad_files.is_empty() && has_incomplete_snapshots && has_unindexed_packs {
            self.report.bad_files.push(missing_index_file());
        }

        let is_index_wrong = catalog.has_duplicates || has_unindexed_packs || has_incomplete_snapshots;
        if is_index_wrong || !bad_files.is_empty() {
            let salvaged_packs = self.salvage_blobs(&catalog, &corrupt, &packs)?;
            packs.extend(salvaged_packs);
            self.replace_index(&catalog, &packs)?;
        } else {
            // The others are about to be deleted by a prune.
            packs.retain(|pack| catalog.indexed.contains_key(&pack.id));
        }

        for id in &corrupt {
            self.quarantine(&store::path(FileType::Pack, id))?;
        }
        // This includes the markers of packs that were replaced from a copy of the repository.
        for id in &catalog.stored.marked {
            corruption::unmark_pack(self.store, id)?;
        }

        self.report.bad_files.extend(bad_files);
        Ok(packs)
    }

    /// Copies the intact blobs of corrupt packs into new packs, unless an intact pack has them.
    fn salvage_blobs(&mut self, catalog: &Catalog<'_>, corrupt: &[Id], intact: &[Pack]) -> Result<Vec<Pack>> {
        let stored_blobs = intact.iter().flat_map(|pack| &pack.blobs);
        let mut stored: HashSet<(BlobType, Id)> = stored_blobs.map(|blob| (blob.kind, blob.id)).collect();
        let mut writer = self.pack_writer();

        for id in corrupt {
            let pack = catalog.read_pack(id)?;
            let pack =
                pack.map_err(|problem| BackupError::Unreadable(corruption::bad_file(FileType::Pack, id, problem)))?;
            for blob in &pack.intact_blobs {
                if let Some(content) = blob.decode(self.cipher, &pack.content)
                    && stored.insert((blob.kind, blob.id))
                {
                    writer.add(&mut self.encoder, blob.kind, blob.id, &content)?;
                    self.report.salvaged_blobs += 1;
                }
            }
        }

        Ok(writer.finish(&self.encoder)?)
    }

    fn replace_index(&mut self, catalog: &Catalog<'_>, packs: &[Pack]) -> Result<()> {
        self.write_index(packs.iter().cloned())?;

        for file in &catalog.bad_index_files {
            self.quarantine(&file.path)?;
        }
        for id in &catalog.index_files {
            self.lock.confirm()?;
            self.store.remove(FileType::Index, id, false)?;
        }
        Ok(())
    }

    /// Sets aside the snapshots that cannot be restored, and takes back those that can be again.
    fn repair_snapshots(&mut self, snapshots: Vec<SnapshotFile>, packs: &[Pack]) -> Result<()> {
        let mut reader = TreeReader::new(self.store, self.cipher, packs);
        let mut salvaged_snapshots = Vec::new();
        for snapshot in &snapshots {
            if snapshot.tags.contains(SALVAGED_TAG) && reader.is_complete(&snapshot.tree)? {
                salvaged_snapshots.push(snapshot.clone());
            }
        }

        for snapshot in &snapshots {
            if reader.is_complete(&snapshot.tree)? {
                continue;
            }
            if !snapshot.tags.contains(PARTIAL_TAG) && find_salvaged(&salvaged_snapshots, snapshot).is_none() {
                salvaged_snapshots.extend(self.salvage_snapshot(&mut reader, snapshot)?);
            }
            self.quarantine(&store::path(FileType::Snapshot, &snapshot.id))?;
        }

        for snapshot in self.read_quarantined_snapshots()? {
            let salvaged = find_salvaged(&salvaged_snapshots, &snapshot);
            if reader.is_complete(&snapshot.tree)? {
                self.recover_snapshot(&snapshot, salvaged)?;
            } else {
                let salvaged_snapshot = salvaged.map(|salvaged| salvaged.id.to_hex().as_str().to_owned());
                self.report.lost_backups.push(LostBackup { backup: reference(&snapshot), salvaged_snapshot });
            }
        }
        Ok(())
    }

    /// Stores a snapshot of the files that remain, if there are any. It also keeps retention from deleting their data.
    fn salvage_snapshot(
        &mut self,
        reader: &mut TreeReader<'_>,
        snapshot: &SnapshotFile,
    ) -> Result<Option<SnapshotFile>> {
        let mut salvage = TreeSalvage::new(reader);
        let Some(tree) = salvage.rewrite_tree(&snapshot.tree)? else { return Ok(None) };

        let mut writer = self.pack_writer();
        for (id, json) in &salvage.new_trees {
            writer.add(&mut self.encoder, BlobType::Tree, *id, json)?;
        }
        let packs = writer.finish(&self.encoder)?;
        self.write_index(packs)?;

        let salvaged = salvaged_snapshot(snapshot, tree);
        let id = self.write_file(FileType::Snapshot, &salvaged)?;
        Ok(Some(SnapshotFile { id: id.into(), ..salvaged }))
    }

    /// The backups that this repair or an earlier one has set aside, newest first.
    fn read_quarantined_snapshots(&self) -> Result<Vec<SnapshotFile>> {
        let quarantined = quarantine::load_snapshots(self.store, self.cipher)?;
        let mut snapshots = Vec::from_iter(quarantined.into_iter().filter_map(|snapshot| snapshot.backup));
        snapshots.stable_sort_by(|left, right| right.time.cmp(&left.time));
        Ok(snapshots)
    }

    /// Moves a snapshot out of the quarantine. Its salvaged form is then redundant.
    fn recover_snapshot(&mut self, snapshot: &SnapshotFile, salvaged: Option<&SnapshotFile>) -> Result<()> {
        self.lock.confirm()?;
        quarantine::recover_snapshot(self.store, &snapshot.id)?;
        if let Some(salvaged) = salvaged {
            self.store.remove(FileType::Snapshot, &salvaged.id, false)?;
        }

        self.report.recovered_backups.push(reference(snapshot));
        Ok(())
    }

    fn pack_writer(&self) -> PackWriter {
        PackWriter::new(&self.repository.store, self.repository.repository.config())
    }

    fn write_index(&mut self, packs: impl IntoIterator<Item = Pack>) -> Result<()> {
        NewIndexFile::split(packs).iter().try_for_each(|file| self.write_file(FileType::Index, file).map(drop))
    }

    fn write_file(&mut self, file_type: FileType, file: &impl serde::Serialize) -> Result<Id> {
        self.lock.confirm()?;
        let content = self.encoder.encode_file(file)?;
        let id = hash(&content);
        self.store.write_bytes(file_type, &id, false, content.into())?;
        Ok(id)
    }

    fn quarantine(&self, path: &str) -> Result<()> {
        self.lock.confirm()?;
        Ok(quarantine::add_file(self.store, path)?)
    }
}

fn verify_packs(catalog: &mut Catalog<'_>) -> Result<VerifiedPacks> {
    let mut packs = VerifiedPacks::default();
    for (id, size) in catalog.stored.sizes.clone() {
        match catalog.verify_pack(&id)? {
            Some(blobs) => packs.intact.push(Pack { id, blobs, size, written_at: None }),
            None => packs.corrupt.push(id),
        }
    }
    Ok(packs)
}

/// A file that cannot be read may be intact, so the repair must not decide anything without it.
fn check_readable(files: &[BadFile]) -> Result<()> {
    match files.iter().find(|file| matches!(file.problem, FileProblem::Unreadable(_))) {
        Some(file) => Err(BackupError::Unreadable(file.clone())),
        None => Ok(()),
    }
}

fn find_salvaged<'a>(salvaged_snapshots: &'a [SnapshotFile], original: &SnapshotFile) -> Option<&'a SnapshotFile> {
    salvaged_snapshots.iter().find(|salvaged| salvaged.original == Some(original.id))
}
