//! Backups of images.

use std::fs;

use orca_model::backup::image::ImageBackup;
use orca_model::collections::SortedSet;
use orca_model::time::Timestamp;
use rand::rngs::StdRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::runtime::Runtime;

use super::{Fixture, HOST};
use crate::NewImage;
use crate::image::verify::tests::SavedImage;
use crate::progress::ProgressReporter;
use crate::repository::{BackupError, OpenRepository, RepositoryHandle};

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

    fn create(&self, number: u64, image: &SavedImage) -> Result<ImageBackup, BackupError> {
        let name = format!("build.orca.invalid/shop/web:{number}");
        let new = NewImage { host: HOST.to_owned(), at: Timestamp(number), content: image.content.clone(), name };
        self.open().create_image(&new, image.archive().as_slice())
    }

    fn read(&self, image: &SavedImage) -> Vec<u8> {
        let mut archive = Vec::new();
        self.open().read_image(&image.content, &mut archive).unwrap();
        archive
    }

    /// For each of these images that the repository has, whether it is complete.
    fn find(&self, host: &str, images: &[&SavedImage]) -> Vec<(u64, bool)> {
        let contents = SortedSet::from_iter(images.iter().map(|image| image.content.clone()));
        let found = self.open().find_images(host, &contents).unwrap();
        found.into_iter().rev().map(|image| (image.backup.at.0, image.error.is_none())).collect()
    }

    /// The error that a drill reports.
    fn drill(&self, image: &SavedImage) -> Option<String> {
        self.open().verify_images(HOST, &SortedSet::from([image.content.clone()])).unwrap().remove(0).error
    }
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
    let first = SavedImage::classic(&[&base, &vec![0; crate::chunker::SIZE_MIN]]);
    let second = SavedImage::classic(&[&random_layer(2, 3_000), &base]);

    assert!(images.create(1, &first).unwrap().added_bytes > 700_000);
    let backup = images.create(2, &second).unwrap();
    assert!(backup.added_bytes < 10_000, "{backup:?}");
    assert_eq!((backup.image.as_str(), backup.bytes), ("build.orca.invalid/shop/web:2", second.archive().len() as u64));

    let absent = SavedImage::classic(&[&base]);
    assert!(images.read(&first) == first.archive() && images.read(&second) == second.archive());
    assert!(images.read(&absent).is_empty());
    assert!(images.fixture.list().is_empty(), "an image is not listed as a volume");

    assert_eq!(images.find("restored-cluster", &[&first, &second, &absent]), [(1, true), (2, true)]);
    assert_eq!(images.open().all_snapshots().unwrap().len(), 4, "each cluster has its own snapshots");
}

#[test]
fn an_image_with_a_lost_pack_is_reported_and_stored_again() {
    let images = ImageFixture::new();
    let image = SavedImage::classic(&[&random_layer(1, 100_000)]);
    images.create(1, &image).unwrap();
    assert_eq!(images.find(HOST, &[&image]), [(1, true)]);

    let directories = fs::read_dir(images.fixture.repository_root.join("data")).unwrap();
    let packs = directories.flat_map(|directory| fs::read_dir(directory.unwrap().path()).unwrap());
    let largest = packs.map(Result::unwrap).max_by_key(|pack| pack.metadata().unwrap().len()).unwrap();
    fs::remove_file(largest.path()).unwrap();
    assert_eq!(images.find(HOST, &[&image]), [(1, false)]);
    assert!(images.drill(&image).is_some());

    images.create(1, &image).unwrap();
    assert_eq!(images.drill(&image), None);
    assert_eq!(images.open().all_snapshots().unwrap().len(), 1);
}

#[test]
fn an_archive_of_the_containerd_store_is_stored_only_if_it_is_complete() {
    let images = ImageFixture::new();
    let base = random_layer(1, 200_000);
    let image = SavedImage::containerd(&[&base, &random_layer(2, 3_000)]);
    let incomplete = image.without_file(&image.layer_names[1]);

    let error = images.create(1, &incomplete).unwrap_err().to_string();
    assert!(error.contains("is missing or corrupt"), "{error}");
    assert!(images.find(HOST, &[&image]).is_empty());

    images.create(1, &image).unwrap();
    assert!(images.create(2, &incomplete).is_err());
    assert!(images.read(&image) == image.archive(), "a refused archive replaces nothing");
    assert_eq!(images.drill(&image), None);

    let backup = images.create(3, &SavedImage::containerd(&[&base])).unwrap();
    assert!(backup.added_bytes < 10_000, "{backup:?}");
}
