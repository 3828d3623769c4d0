//! Reads and writes the recovery file. It is TOML, so that an operator can update changed credentials. It may have been
//! stored in a password manager or on Windows, so its encoding, line endings and mode are not restricted.

pub mod export;

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use orca_config::text::{self, EncodingError};
use orca_wire::message::recovery::{RECOVERY_FILE_VERSION, RecoveryFile};
use serde::Deserialize;
use zeroize::Zeroizing;

use crate::exit::Failure;

const HEADER: &str = "# An Orca recovery file. It decrypts every backup and every secret of the cluster, so store it
# as you store a root password, and outside the cluster. To use it:
#   orca backup recover --recovery-file FILE root@HOST...
";
/// Far more than any keys need.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The messages never quote the file, because it contains keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ParseError {
    #[error(transparent)]
    Encoding(#[from] EncodingError),
    #[error("line {0} is not valid")]
    InvalidLine(usize),
    #[error("it lacks `{0}`")]
    MissingKey(String),
    #[error("it has version {0}, which needs a newer release of Orca")]
    Version(u32),
}

#[derive(Deserialize)]
struct VersionField {
    version: u32,
}

pub fn read(path: &Path) -> Result<RecoveryFile, Failure> {
    let mut bytes = Zeroizing::new(Vec::new());
    File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)).map_err(|error| {
        Failure::invalid_input(format!("cannot read {}", path.display())).with_cause(error.to_string())
    })?;

    parse(&bytes).map_err(|error| {
        Failure::invalid_input(format!("{} is not a usable recovery file", path.display()))
            .with_cause(error.to_string())
            .with_fix(
                "use the file from `orca backup key --recovery-file`; docs/guides/disaster-recovery.md lists its keys",
            )
    })
}

fn has_same_keys(earlier: &RecoveryFile, file: &RecoveryFile) -> bool {
    earlier.root_key == file.root_key && earlier.repository_key == file.repository_key
}

fn format_file(file: &RecoveryFile) -> Result<Zeroizing<String>, toml::ser::Error> {
    let keys = Zeroizing::new(toml::to_string(file)?);
    Ok(Zeroizing::new(format!("{HEADER}{}", keys.as_str())))
}

fn parse(bytes: &[u8]) -> Result<RecoveryFile, ParseError> {
    let decoded = Zeroizing::new(text::decode(bytes)?);
    let text = decoded.as_str();

    // A later version may have other keys.
    let VersionField { version } = toml::from_str(text).map_err(|error| describe_error(text, &error))?;
    if version > RECOVERY_FILE_VERSION {
        return Err(ParseError::Version(version));
    }

    let file: RecoveryFile = toml::from_str(text).map_err(|error| describe_error(text, &error))?;
    if file.root_key.is_none() && file.unseal_key.is_none() {
        return Err(ParseError::MissingKey("root_key".to_owned()));
    }
    Ok(file)
}

fn describe_error(text: &str, error: &toml::de::Error) -> ParseError {
    if let Some(key) = error.message().strip_prefix("missing field ") {
        return ParseError::MissingKey(key.trim_matches('`').to_owned());
    }

    let offset = error.span().map_or(0, |span| span.start);
    ParseError::InvalidLine(text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str =
        "version = 1\ncluster = \"n1\"\nrepository = \"/mnt/b\"\nrepository_key = \"CANARY\"\nunseal_key = \"u\"\n";

    /// A seeded sequence of numbers.
    fn next_number(seed: &mut u64) -> usize {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*seed >> 33) as usize
    }

    #[test]
    fn any_key_survives_the_encodings_and_line_endings_of_windows() {
        let characters = ['a', '"', '\'', '\\', ' ', '#', '=', 'ü', '🐋', '$'];
        let mut seed = 1;
        for _ in 0..200 {
            let key: String = (0..12).map(|_| characters[next_number(&mut seed) % characters.len()]).collect();
            let file = RecoveryFile { secret_key: Some(key.into()), ..parse(MINIMAL.as_bytes()).unwrap() };

            let text = format_file(&file).unwrap();
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let little_endian: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big_endian: Vec<u8> = windows.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), windows.as_bytes(), little_endian.as_slice(), big_endian.as_slice()] {
                assert_eq!(parse(bytes).unwrap(), file);
            }
        }
    }

    #[test]
    fn an_error_names_the_problem_and_never_quotes_a_key() {
        let cases = [
            (MINIMAL.replace("version = 1", "version = 2"), ParseError::Version(2)),
            (MINIMAL.replace("cluster", "name"), ParseError::MissingKey("cluster".to_owned())),
            (MINIMAL.replace("unseal_key", "key"), ParseError::MissingKey("root_key".to_owned())),
            (MINIMAL.replace("\"CANARY\"", "CANARY"), ParseError::InvalidLine(4)),
        ];
        for (text, expected) in cases {
            assert_eq!(parse(text.as_bytes()).unwrap_err(), expected);
        }

        let mut seed = 2;
        for _ in 0..2_000 {
            let mut bytes = MINIMAL.as_bytes().to_vec();
            let position = next_number(&mut seed) % bytes.len();
            bytes[position] = next_number(&mut seed) as u8;

            let message = parse(&bytes).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(!message.contains("CANARY"), "{message}");
        }
    }
}
