//! Backups of images.

use std::collections::BTreeSet;
use std::fs;

use orca_model::backup::image::ImageBackup;
use orca_model::time::Timestamp;
use rand::rngs::StdRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::runtime::Runtime;

use super::{Fixture, HOST};
use crate::NewImage;
use crate::progress::ProgressReporter;
use crate::repository::{OpenRepository, RepositoryHandle};
use crate::tar_parts::tests::image_archive;

struct ImageFixture {
    fixture: Fixture,
    runtime: Runtime,
}

impl ImageFixture {
    fn new() -> ImageFixture {
        ImageFixture { fixture: Fixture::in_directory(), runtime: Runtime::new().unwrap() }
    }

    fn open(&self) -> OpenRepository {
        let handle =
            RepositoryHandle::new(self.fixture.access.clone(), ProgressReporter, self.runtime.handle().clone());
        handle.unwrap().open_or_create().unwrap()
    }

    fn create(&self, number: u64, archive: &[u8]) -> ImageBackup {
        let name = format!("build.orca.invalid/shop/web:{number}");
        let image = NewImage { host: HOST.to_owned(), at: Timestamp(number), content: content(number), name };
        self.open().create_image(&image, archive).unwrap()
    }

    fn read(&self, number: u64) -> Vec<u8> {
        let mut archive = Vec::new();
        self.open().read_image(&content(number), &mut archive).unwrap();
        archive
    }

    /// For each image of `host` that the repository has, whether it is complete.
    fn find(&self, host: &str) -> Vec<(u64, bool)> {
        let found = self.open().find_images(host, &contents()).unwrap();
        found.into_iter().rev().map(|image| (image.backup.at.0, image.error.is_none())).collect()
    }
}

fn content(number: u64) -> String {
    format!("sha256:{}", number.to_string().repeat(64))
}

fn contents() -> BTreeSet<String> {
    (1..=3).map(content).collect()
}

fn random_layer(seed: u64, length: usize) -> Vec<u8> {
    let mut layer = vec![0; length];
    StdRng::seed_from_u64(seed).fill_bytes(&mut layer);
    layer
}

#[test]
fn a_shared_layer_is_stored_once_at_any_position_of_the_archive() {
    let images = ImageFixture::new();
    let base = random_layer(1, 700_000);
    // A run of zeros ends a blob exactly at the end of its layer.
    let first = image_archive(&[&base, &vec![0; crate::chunker::SIZE_MIN]]);
    let second = image_archive(&[&random_layer(2, 3_000), &base]);

    assert!(images.create(1, &first).added_bytes > 700_000);
    let backup = images.create(2, &second);
    assert!(backup.added_bytes < 10_000, "{backup:?}");
    assert_eq!((backup.image.as_str(), backup.bytes), ("build.orca.invalid/shop/web:2", second.len() as u64));

    assert!(images.read(1) == first && images.read(2) == second && images.read(3).is_empty());
    assert!(images.fixture.list().is_empty(), "an image is not listed as a volume");

    assert_eq!(images.find("restored-cluster"), [(1, true), (2, true)]);
    assert_eq!(images.open().all_snapshots().unwrap().len(), 4, "each cluster has its own snapshots");
}

#[test]
fn an_image_with_a_lost_pack_is_reported_and_stored_again() {
    let images = ImageFixture::new();
    let archive = image_archive(&[&random_layer(1, 100_000)]);
    images.create(1, &archive);
    assert_eq!(images.find(HOST), [(1, true)]);

    let directories = fs::read_dir(images.fixture.repository_root.join("data")).unwrap();
    let packs = directories.flat_map(|directory| fs::read_dir(directory.unwrap().path()).unwrap());
    let largest = packs.map(Result::unwrap).max_by_key(|pack| pack.metadata().unwrap().len()).unwrap();
    fs::remove_file(largest.path()).unwrap();
    assert_eq!(images.find(HOST), [(1, false)]);
    assert!(images.open().verify_images(HOST, &contents()).unwrap()[0].error.is_some());

    images.create(1, &archive);
    assert_eq!(images.open().verify_images(HOST, &contents()).unwrap()[0].error, None);
    assert_eq!(images.open().all_snapshots().unwrap().len(), 1);
}
