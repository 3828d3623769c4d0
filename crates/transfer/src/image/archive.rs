//! Selects the parts of a `docker save` archive that a receiver needs.
//!
//! The classic store accepts an archive without the layers that it has. The containerd store does so only for an OCI
//! layout, which Docker writes from version 25. One is added to an older archive: that store finds its files by digest,
//! whatever their names.

use std::fs::File;
use std::io::{self, Seek as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use serde::Deserialize;
use serde_json::json;
use tar::{Archive, EntryType, Header};

use super::identity::sha256;

const BLOCK_SIZE: usize = 512;
const MANIFEST_BYTES_MAX: u64 = 1 << 20;
/// An image has at most 127 layers, with a few entries each.
const ENTRIES_MAX: usize = 10_000;
/// The largest size in a ustar header. Larger ones need an extension.
const ENTRY_BYTES_MAX: u64 = (8 << 30) - 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// A range of the saved archive.
    Saved(Range<u64>),
    Added(Vec<u8>),
}

/// The contents of an archive with one image.
#[derive(Debug)]
pub struct Index {
    entries: Vec<Entry>,
    /// The entry of each layer, lowest first.
    layers: Vec<usize>,
    /// The entries that make the archive an OCI layout. Empty if it is one.
    layout: Vec<u8>,
}

#[derive(Debug)]
struct Entry {
    name: String,
    /// The target of a symbolic link.
    link: Option<String>,
    /// Includes the header and the padding.
    range: Range<u64>,
    size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    config: String,
    layers: Vec<String>,
}

impl Part {
    pub fn length(&self) -> u64 {
        match self {
            Part::Saved(range) => range.end - range.start,
            Part::Added(bytes) => bytes.len() as u64,
        }
    }
}

impl Index {
    /// Reads only the headers and the manifest. `digests` are those of the uncompressed layers.
    pub fn read(file: &File, digests: &[String]) -> io::Result<Index> {
        let entries = read_entries(file)?;

        let entry = &entries[find_entry(&entries, "manifest.json")?];
        let mut text = vec![0; entry.size.min(MANIFEST_BYTES_MAX) as usize];
        file.read_exact_at(&mut text, entry.range.start + BLOCK_SIZE as u64)?;
        let [manifest]: [Manifest; 1] = serde_json::from_slice(&text)?;

        let mut layers = Vec::new();
        for name in &manifest.layers {
            let layer = find_entry(&entries, name)?;
            // Docker 20.10 writes a repeated layer as a link to `../ID/layer.tar`.
            layers.push(match &entries[layer].link {
                Some(target) => find_entry(&entries, target.trim_start_matches("../"))?,
                None => layer,
            });
        }

        let mut layout = Vec::new();
        if find_entry(&entries, "oci-layout").is_err() {
            let config = format!("sha256:{}", manifest.config.trim_end_matches(".json"));
            let sizes = layers.iter().map(|layer| entries[*layer].size);
            layout = oci_layout(
                (config.as_str(), entries[find_entry(&entries, &manifest.config)?].size),
                digests.iter().zip(sizes),
            );
        }

        Ok(Index { entries, layers, layout })
    }

    /// The archive without the lowest `skip` layers, except for those that are also higher layers.
    pub fn select(&self, skip: usize) -> Vec<Part> {
        let (lower, upper) = self.layers.split_at(skip.min(self.layers.len()));
        let kept = self.entries.iter().enumerate().filter(|(index, _)| !lower.contains(index) || upper.contains(index));
        let mut parts: Vec<Part> = kept.map(|(_, entry)| Part::Saved(entry.range.clone())).collect();
        parts.push(Part::Added([self.layout.as_slice(), &[0; 2 * BLOCK_SIZE]].concat()));
        parts
    }
}

fn find_entry(entries: &[Entry], name: &str) -> io::Result<usize> {
    entries.iter().position(|entry| entry.name == name).ok_or_else(|| invalid(&format!("{name} is missing")))
}

fn read_entries(mut file: &File) -> io::Result<Vec<Entry>> {
    file.rewind()?;
    let mut archive = Archive::new(file);

    let mut entries = Vec::new();
    // In raw mode, every header is an entry, so the ranges have no gaps and no extension is read into memory.
    for entry in archive.entries_with_seek()?.raw(true) {
        entries.push(index_entry(&entry?)?);
        if entries.len() == ENTRIES_MAX {
            return Err(invalid("it has too many files"));
        }
    }

    // The iterator also ends without an error if the file ends within an entry or before the final block of zeros.
    let end = entries.last().map_or(0, |entry| entry.range.end);
    if file.metadata()?.len() < end + BLOCK_SIZE as u64 {
        return Err(invalid("it is truncated"));
    }

    Ok(entries)
}

fn index_entry(entry: &tar::Entry<'_, &File>) -> io::Result<Entry> {
    let kind = entry.header().entry_type();
    let size = entry.size();
    // An extended header applies to the next entry, and would apply to another if that entry were omitted.
    if kind.is_pax_local_extensions() || size > ENTRY_BYTES_MAX {
        return Err(invalid("a header has an unsupported format"));
    }

    let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
    let link = kind.is_symlink().then(|| entry.link_name_bytes().unwrap_or_default());
    let link = link.map(|target| String::from_utf8_lossy(&target).into_owned());
    let end = entry.raw_file_position() + size.next_multiple_of(BLOCK_SIZE as u64);

    Ok(Entry { name, link, range: entry.raw_header_position()..end, size })
}

/// The entries that describe an image, given the digest and size of its configuration and of its layers.
fn oci_layout<'a>(config: (&str, u64), layers: impl Iterator<Item = (&'a String, u64)>) -> Vec<u8> {
    let layers: Vec<_> = layers.map(|(digest, size)| descriptor("layer.v1.tar", digest, size)).collect();
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": media_type("manifest.v1+json"),
        "config": descriptor("config.v1+json", config.0, config.1),
        "layers": layers,
    })
    .to_string();

    let digest = sha256(&manifest);
    let manifests = [descriptor("manifest.v1+json", &digest, manifest.len() as u64)];
    let index = json!({"schemaVersion": 2, "manifests": manifests}).to_string();

    [
        file_entry(&format!("blobs/{}", digest.replace(':', "/")), manifest.as_bytes()),
        file_entry("index.json", index.as_bytes()),
        file_entry("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#),
    ]
    .concat()
}

fn media_type(kind: &str) -> String {
    format!("application/vnd.oci.image.{kind}")
}

fn descriptor(kind: &str, digest: &str, size: u64) -> serde_json::Value {
    json!({"mediaType": media_type(kind), "digest": digest, "size": size})
}

/// A regular file in the ustar format. Its name is relative and has at most 100 bytes.
fn file_entry(name: &str, data: &[u8]) -> Vec<u8> {
    let mut header = Header::new_ustar();
    header.set_path(name).expect("the name is relative and short");
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o644);
    header.set_size(data.len() as u64);
    header.set_cksum();

    let mut bytes = [header.as_bytes().as_slice(), data].concat();
    bytes.resize(bytes.len().next_multiple_of(BLOCK_SIZE), 0);
    bytes
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn file(bytes: &[u8]) -> File {
        // The position stays at the end, as it does after an image was saved.
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn empty_entry(name: &str, kind: EntryType, link: Option<&str>) -> Vec<u8> {
        let mut header = Header::new_ustar();
        header.set_path(name).unwrap();
        header.set_entry_type(kind);
        header.set_size(0);
        if let Some(target) = link {
            header.set_link_name(target).unwrap();
        }
        header.set_cksum();
        header.as_bytes().to_vec()
    }

    fn select(archive: &[u8], skip: usize) -> Vec<u8> {
        let digests = ["sha256:a", "sha256:b", "sha256:b"].map(str::to_owned);
        let parts = Index::read(&file(archive), &digests).unwrap().select(skip);
        let contents = parts.into_iter().flat_map(|part| match part {
            Part::Saved(range) => archive[range.start as usize..range.end as usize].to_vec(),
            Part::Added(bytes) => bytes,
        });
        contents.collect()
    }

    fn names(archive: &[u8]) -> Vec<String> {
        let names = read_entries(&file(archive)).unwrap().into_iter().map(|entry| entry.name);
        names.filter(|name| !name.starts_with("blobs/sha256/")).collect()
    }

    #[test]
    fn lower_layers_are_omitted_and_an_old_archive_becomes_an_oci_layout() {
        let manifest = br#"[{"Config":"1.json","Layers":["a/layer.tar","b/layer.tar","c/layer.tar"]}]"#;
        let entries = [
            file_entry("a/layer.tar", &[1; 5000]),
            file_entry("b/layer.tar", &[2; 512]),
            empty_entry("c/layer.tar", EntryType::Symlink, Some("../b/layer.tar")),
            file_entry("1.json", b"{}"),
            file_entry("manifest.json", manifest),
            vec![0; 2 * BLOCK_SIZE],
        ];

        let partial = select(&entries.concat(), 2);
        let expected = ["b/layer.tar", "c/layer.tar", "1.json", "manifest.json", "index.json", "oci-layout"];
        assert_eq!(names(&partial), expected);
        assert!(String::from_utf8_lossy(&partial).contains(r#""size":5000"#), "the manifest lists every layer");

        let complete = select(&entries.concat(), 0);
        assert_eq!(names(&complete)[0], "a/layer.tar");
        assert_eq!(select(&complete, 0), complete, "an OCI layout is not changed");
    }

    #[test]
    fn truncated_extended_and_overlong_archives_are_not_indexed() {
        let entry = file_entry("a", &[1; 600]);
        let end_marker = vec![0; 2 * BLOCK_SIZE];
        let extended = [empty_entry("a", EntryType::XHeader, None), entry.clone(), end_marker.clone()].concat();
        let overlong = [file_entry("a", &[]).repeat(ENTRIES_MAX), end_marker].concat();

        for (archive, expected) in [
            (&entry[..700], "it is truncated"),
            (&entry[..], "it is truncated"),
            (&extended[..], "a header has an unsupported format"),
            (&overlong[..], "it has too many files"),
        ] {
            assert_eq!(read_entries(&file(archive)).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn invalid_archives_are_errors() {
        for archive in [&[b'z'; BLOCK_SIZE][..], &[0; BLOCK_SIZE], &file_entry("manifest.json", b"[]")] {
            assert!(Index::read(&file(archive), &[]).is_err());
        }
    }
}
