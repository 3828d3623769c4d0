//! Verifies that the output of `docker save` contains the image with a given content ID.
//!
//! A successful export does not prove that. Docker's containerd store omits the configuration and all layers of an
//! image if it lacks one of them, and the node that sends the archive may be faulty.

use std::io::{self, BufReader, PipeWriter, Read, Write};
use std::thread;

use aws_lc_rs::digest::{Context, SHA256};
use flate2::read::MultiGzDecoder;
use orca_model::collections::SortedMap;
use orca_transfer::image::Configuration;
use serde::Deserialize;

use crate::repository::{BackupError, Result};

/// The capacity of a pipe.
const BUFFER_BYTES: usize = 64 << 10;
/// An image has at most 127 layers, with a few entries each.
const ENTRIES_MAX: usize = 10_000;
/// The JSON files stay in memory, because the manifest that names the configuration is among the last entries.
const JSON_BYTES_MAX: u64 = 32 << 20;
/// The number of bytes from which the format of a file is detected.
const PREFIX_BYTES: u64 = 64;
const GZIP_MAGIC: [u8; 3] = [0x1f, 0x8b, 0x08];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// A reader that also writes its bytes to `copy`.
pub struct Tee<R> {
    pub source: R,
    pub copy: PipeWriter,
}

#[derive(Debug, thiserror::Error)]
enum ArchiveError {
    #[error("it is unreadable: {0}")]
    Unreadable(#[from] io::Error),
    #[error("it has too many files")]
    TooManyFiles,
    #[error("its manifest does not describe one image")]
    InvalidManifest,
    #[error("its configuration is missing")]
    MissingConfiguration,
    #[error("it contains another image")]
    OtherImage,
    #[error("layer {0} is missing or corrupt")]
    InvalidLayer(String),
}

/// What the verification needs of an archive's files, by their names.
#[derive(Default)]
struct ArchiveFiles {
    /// The digest of each file after decompression.
    digests: SortedMap<String, String>,
    /// Docker 20.10 writes a repeated layer as a link to `../ID/layer.tar`.
    link_targets: SortedMap<String, String>,
    json_files: SortedMap<String, Vec<u8>>,
    json_bytes: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    config: String,
    layers: Vec<String>,
}

struct DigestWriter(Context);

impl<R: Read> Read for Tee<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(buffer)?;
        self.copy.write_all(&buffer[..length])?;
        Ok(length)
    }
}

impl ArchiveFiles {
    fn read(archive: impl Read) -> std::result::Result<ArchiveFiles, ArchiveError> {
        let mut files = ArchiveFiles::default();
        let mut archive = tar::Archive::new(archive);

        for (index, entry) in archive.entries()?.enumerate() {
            if index == ENTRIES_MAX {
                return Err(ArchiveError::TooManyFiles);
            }

            let entry = entry?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let target = entry.link_name_bytes().map(|target| String::from_utf8_lossy(&target).into_owned());
            if let Some(target) = target {
                files.link_targets.insert(name, target.trim_start_matches("../").to_owned());
            } else {
                files.add_file(name, entry.size(), entry)?;
            }
        }
        Ok(files)
    }

    fn add_file(&mut self, name: String, size: u64, mut file: impl Read) -> io::Result<()> {
        let mut prefix = Vec::new();
        file.by_ref().take(PREFIX_BYTES).read_to_end(&mut prefix)?;

        let is_json = matches!(prefix.trim_ascii_start().first(), Some(b'{' | b'['));
        let is_kept = is_json && size <= JSON_BYTES_MAX - self.json_bytes;
        if is_kept {
            file.read_to_end(&mut prefix)?;
        }

        // A file that cannot be decompressed is an error only if the image needs it.
        if let Ok(digest) = hash_uncompressed(&prefix, file) {
            self.digests.insert(name.clone(), digest);
        }
        if is_kept {
            self.json_bytes += size;
            self.json_files.insert(name, prefix);
        }
        Ok(())
    }

    fn verify(&self, content: &str) -> std::result::Result<(), ArchiveError> {
        let file = self.json_files.get("manifest.json");
        let manifests = file.and_then(|file| serde_json::from_slice::<[Manifest; 1]>(file).ok());
        let [manifest] = manifests.ok_or(ArchiveError::InvalidManifest)?;

        let configuration = self.json_files.get(&manifest.config).and_then(|file| Configuration::parse(file));
        let configuration = configuration.ok_or(ArchiveError::MissingConfiguration)?;
        if !configuration.has_content_id(content) || configuration.layers().len() != manifest.layers.len() {
            return Err(ArchiveError::OtherImage);
        }

        for (name, digest) in manifest.layers.iter().zip(configuration.layers()) {
            if self.digests.get(self.link_targets.get(name).unwrap_or(name)) != Some(digest) {
                return Err(ArchiveError::InvalidLayer(digest.clone()));
            }
        }
        Ok(())
    }
}

impl Write for DigestWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the result of `write_archive`, if the archive that it writes has this content ID.
pub fn verify_archive<T>(content: &str, write_archive: impl FnOnce(PipeWriter) -> Result<T>) -> Result<T> {
    let (mut reader, writer) = io::pipe().map_err(|source| BackupError::File { path: "a pipe".into(), source })?;

    thread::scope(|scope| {
        let verifier = scope.spawn(move || {
            let files = ArchiveFiles::read(&mut reader);
            // The writer must not fail, because its error would hide the cause.
            io::copy(&mut reader, &mut io::sink())?;
            files?.verify(content)
        });

        let output = write_archive(writer)?;
        match verifier.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Ok(()) => Ok(output),
            Err(error) => Err(BackupError::Volume(format!(
                "the archive cannot restore the image, because {error}; build or push the image again, and run `orca \
                 deploy`"
            ))),
        }
    })
}

/// The digest of the file that consists of `prefix` and `rest`. The containerd store exports compressed layers.
fn hash_uncompressed(prefix: &[u8], rest: impl Read) -> io::Result<String> {
    let file = prefix.chain(rest);
    if prefix.starts_with(&GZIP_MAGIC) {
        hash_file(MultiGzDecoder::new(file))
    } else if prefix.starts_with(&ZSTD_MAGIC) {
        hash_file(zstd::Decoder::new(file)?)
    } else {
        hash_file(file)
    }
}

fn hash_file(file: impl Read) -> io::Result<String> {
    let mut writer = DigestWriter(Context::new(&SHA256));
    io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, file), &mut writer)?;
    Ok(format!("sha256:{}", hex::encode(writer.0.finish())))
}

#[cfg(test)]
pub mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};
    use serde_json::json;
    use tar::{Builder, EntryType, Header};

    use super::*;

    /// An image, and the files that `docker save` writes for it.
    #[derive(Clone)]
    pub struct SavedImage {
        pub content: String,
        files: SortedMap<String, Vec<u8>>,
        link_targets: SortedMap<String, String>,
        /// The name of each layer's file.
        pub layer_names: Vec<String>,
        config_name: String,
    }

    impl SavedImage {
        /// The format of Docker 20.10.
        pub fn classic(layers: &[&[u8]]) -> SavedImage {
            let mut image = SavedImage::without_layers(layers);
            for (index, layer) in layers.iter().enumerate() {
                let name = format!("{index}/layer.tar");
                if let Some(first) = layers[..index].iter().position(|lower| lower == layer) {
                    image.link_targets.insert(name.clone(), format!("../{first}/layer.tar"));
                } else {
                    image.files.insert(name.clone(), layer.to_vec());
                }
                image.layer_names.push(name);
            }
            image
        }

        /// The OCI layout of the containerd store. The layers alternate between gzip and zstd.
        pub fn containerd(layers: &[&[u8]]) -> SavedImage {
            let mut image = SavedImage::without_layers(layers);
            for (index, layer) in layers.iter().enumerate() {
                let mut blob = Vec::new();
                if index.is_multiple_of(2) {
                    GzEncoder::new(*layer, Compression::fast()).read_to_end(&mut blob).unwrap();
                } else {
                    blob = zstd::encode_all(*layer, 1).unwrap();
                }
                image.layer_names.push(blob_name(&blob));
                image.files.insert(blob_name(&blob), blob);
            }

            let attestation = br#"{"predicateType": "https://slsa.dev/provenance/v0.2"}"#;
            image.files.insert(blob_name(attestation), attestation.to_vec());
            image.files.insert("index.json".to_owned(), br#"{"schemaVersion": 2}"#.to_vec());
            image.files.insert("oci-layout".to_owned(), br#"{"imageLayoutVersion": "1.0.0"}"#.to_vec());
            image
        }

        fn without_layers(layers: &[&[u8]]) -> SavedImage {
            let digests = Vec::from_iter(layers.iter().map(|layer| hash_file(*layer).unwrap()));
            let root = json!({"Type": "layers", "Layers": digests});
            let inspection = json!({"Os": "linux", "Architecture": "amd64", "RootFS": root});
            let content = orca_transfer::image::content_id(&serde_json::from_value(inspection).unwrap()).unwrap();

            let config = json!({"os": "linux", "architecture": "amd64", "rootfs": {"diff_ids": digests}}).to_string();
            let config_name = blob_name(config.as_bytes());
            let files = SortedMap::from([(config_name.clone(), config.into_bytes())]);
            SavedImage { content, files, link_targets: SortedMap::new(), layer_names: Vec::new(), config_name }
        }

        pub fn without_file(&self, name: &str) -> SavedImage {
            let mut image = self.clone();
            image.files.remove(name);
            image
        }

        pub fn archive(&self) -> Vec<u8> {
            let mut builder = Builder::new(Vec::new());
            append_entry(&mut builder, "blobs/", EntryType::Directory, &[]);
            for (name, file) in &self.files {
                append_entry(&mut builder, name, EntryType::Regular, file);
            }
            for (name, target) in &self.link_targets {
                builder.append_link(&mut new_header(EntryType::Symlink, 0), name, target).unwrap();
            }

            let manifest = json!([{"Config": self.config_name, "RepoTags": null, "Layers": self.layer_names}]);
            append_entry(&mut builder, "manifest.json", EntryType::Regular, manifest.to_string().as_bytes());
            builder.into_inner().unwrap()
        }
    }

    fn blob_name(blob: &[u8]) -> String {
        format!("blobs/{}", hash_file(blob).unwrap().replace(':', "/"))
    }

    fn append_entry(builder: &mut Builder<Vec<u8>>, name: &str, kind: EntryType, content: &[u8]) {
        builder.append_data(&mut new_header(kind, content.len() as u64), name, content).unwrap();
    }

    fn new_header(kind: EntryType, size: u64) -> Header {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_size(size);
        header
    }

    fn verify(content: &str, archive: &[u8]) -> Result<()> {
        verify_archive(content, |mut writer| {
            writer.write_all(archive).unwrap();
            Ok(())
        })
    }

    #[test]
    fn an_archive_of_either_store_needs_its_configuration_and_every_layer() {
        let layers: [&[u8]; 3] = [b"base", b"[ is a file name", b"base"];

        for image in [SavedImage::classic(&layers), SavedImage::containerd(&layers)] {
            verify(&image.content, &image.archive()).unwrap();

            let mut swapped = image.clone();
            swapped.layer_names.swap(0, 1);
            for (invalid, expected) in [
                (image.without_file(&image.config_name), "its configuration is missing"),
                (image.without_file(&image.layer_names[1]), "is missing or corrupt"),
                (swapped, "is missing or corrupt"),
                (SavedImage::classic(&layers[..2]), "it contains another image"),
            ] {
                let error = verify(&image.content, &invalid.archive()).unwrap_err().to_string();
                assert!(error.contains(expected), "{error}");
            }
        }
    }

    #[test]
    fn a_changed_layer_is_refused_and_a_changed_archive_causes_no_panic() {
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let layer = vec![b'a'; random.random_range(1..2000)];
            let mut image = SavedImage::classic(&[&layer]);
            image.files.get_mut("0/layer.tar").unwrap()[random.random_range(0..layer.len())] = b'b';
            assert!(verify(&image.content, &image.archive()).is_err(), "seed {seed}");

            let mut archive = SavedImage::containerd(&[&layer, b"other"]).archive();
            let position = random.random_range(0..archive.len());
            archive[position] = random.random();
            assert!(verify(&image.content, &archive).is_err(), "seed {seed}");
        }
    }

    #[test]
    fn the_writer_finishes_after_an_invalid_header() {
        let error = verify("sha256:1", &vec![b'z'; 4 * BUFFER_BYTES]).unwrap_err().to_string();
        assert!(error.contains("it is unreadable"), "{error}");
    }
}
