//! The disk cache of compiled modules. Compiling takes about a second; loading the result takes less time than a
//! request.
//!
//! A file is identified by the module's digest and by a key derived from wasmtime's version and every setting that
//! affects the code. A checksum covers both and the code. A file that fails any check is a cache miss, and the module
//! is compiled again.

use std::fs::{DirBuilder, File};
use std::hash::{Hash, Hasher};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};
use orca_model::collections::SortedSet;
use orca_source::component::interfaces::WasiVersion;
use parking_lot::Mutex;

use super::module_files;

const MAGIC_BYTES: usize = 16;
const HEADER_BYTES: usize = MAGIC_BYTES + SHA256_OUTPUT_LEN;
/// Largest compiled module that is read: four times what the largest known interpreters compile to.
pub(super) const CODE_BYTES_MAX: u64 = 512 << 20;

/// Machine code that is safe to run: the output of `precompile_component` from this version of wasmtime, with the
/// settings of one of its engines. [`TrustedCode::from_compiler`] wraps the output of Orca's own compiler.
/// [`Cache::read`] returns the content of a file only if the file
///
/// 1. carries a checksum over its content, its module's digest and the key of the engine (wasmtime's version and every
///    setting that shapes code), so it is complete and was compiled from this module with these settings; and
/// 2. belongs to this process's user and is not writable by others. An attacker who can forge such a file can also
///    replace the Orca binary.
///
/// The bytes are read into memory before they are checked, so they cannot change between the check and their use.
pub(super) struct TrustedCode {
    /// Selects the engine that can load the code.
    version: WasiVersion,
    bytes: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Cache {
    directory: PathBuf,
    /// Identifies the compiler. Only its own output is usable.
    compiler_id: String,
    /// The error from the last attempt to write to the cache.
    write_error: Mutex<Option<String>>,
}

impl Cache {
    /// Opens the cache. An unwritable directory is not an error, because it only makes module loading slower.
    pub(super) fn open(directory: PathBuf, engine: &wasmtime::Engine) -> io::Result<Cache> {
        let write_error = create_directory(&directory).err().map(|error| describe_error(&directory, &error));
        if let Some(message) = &write_error {
            tracing::warn!(
                fault = message,
                "compiled modules cannot be saved; each is compiled again when it is loaded"
            );
        }

        let mut compiler_id = hex::encode(compiler_key(engine));
        compiler_id.truncate(16);
        Ok(Cache { directory, compiler_id, write_error: Mutex::new(write_error) })
    }

    /// The code for a module, if it is cached, intact and owned by this user.
    pub(super) fn read(&self, module_digest: &str) -> io::Result<Option<TrustedCode>> {
        let path = self.path(module_digest);
        let mut file = match File::open(&path) {
            Ok(file) => file,
            // A cache path that is not a directory is also a miss.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };

        let metadata = file.metadata()?;
        // Code that another user could have put here is never run.
        let is_trusted = metadata.uid() == rustix::process::geteuid().as_raw() && metadata.mode() & 0o022 == 0;
        if !is_trusted || metadata.len() > CODE_BYTES_MAX {
            return Ok(None);
        }

        if metadata.len() < HEADER_BYTES as u64 {
            return Ok(None);
        }

        let mut header = [0; HEADER_BYTES];
        file.read_exact(&mut header)?;
        let version = if header.starts_with(magic(WasiVersion::P3)) { WasiVersion::P3 } else { WasiVersion::P2 };
        let mut code = TrustedCode { version, bytes: Vec::with_capacity(usize::try_from(metadata.len()).unwrap_or(0)) };
        file.read_to_end(&mut code.bytes)?;
        if header != self.header(module_digest, &code) {
            return Ok(None);
        }

        Ok(Some(code))
    }

    /// Writes the code of a module atomically, even on power loss.
    pub(super) fn write(&self, module_digest: &str, code: &TrustedCode) -> io::Result<()> {
        let written = self.try_write(module_digest, code);
        let write_error = written.as_ref().err().map(|error| describe_error(&self.directory, error));
        *self.write_error.lock() = write_error;
        written
    }

    pub(super) fn write_error(&self) -> Option<String> {
        self.write_error.lock().clone()
    }

    fn try_write(&self, module_digest: &str, code: &TrustedCode) -> io::Result<()> {
        create_directory(&self.directory)?;
        orca_files::replace_with(&self.path(module_digest), orca_files::PRIVATE, |file| {
            file.write_all(&self.header(module_digest, code))?;
            file.write_all(&code.bytes)
        })
    }

    fn header(&self, module_digest: &str, code: &TrustedCode) -> [u8; HEADER_BYTES] {
        let mut context = Context::new(&SHA256);
        for part in [self.compiler_id.as_bytes(), module_digest.as_bytes(), &code.bytes] {
            // The length prefix keeps different lists of parts from producing the same bytes.
            context.update(&(part.len() as u64).to_le_bytes());
            context.update(part);
        }

        let mut header = [0; HEADER_BYTES];
        header[..MAGIC_BYTES].copy_from_slice(magic(code.version));
        header[MAGIC_BYTES..].copy_from_slice(context.finish().as_ref());
        header
    }

    pub(super) fn path(&self, module_digest: &str) -> PathBuf {
        self.directory.join(format!("{module_digest}{}", self.suffix()))
    }

    fn suffix(&self) -> String {
        format!("-{}.cwasm", self.compiler_id)
    }

    /// Deletes the code of modules that are no longer needed, and code compiled by another version.
    pub(super) fn sweep(&self, desired_digests: &SortedSet<String>) -> io::Result<()> {
        module_files::sweep(&self.directory, &self.suffix(), desired_digests)
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }
}

/// The first bytes of a file, which identify its layout and its engine.
fn magic(version: WasiVersion) -> &'static [u8; MAGIC_BYTES] {
    match version {
        WasiVersion::P2 => b"orca compiled 1\n",
        WasiVersion::P3 => b"orca async 1   \n",
    }
}

fn create_directory(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

fn describe_error(directory: &Path, error: &io::Error) -> String {
    format!("compiled modules in {}: {error}", directory.display())
}

impl TrustedCode {
    /// Wraps code that this engine's compiler, in this process or a child, returned through memory or a private pipe.
    pub(super) fn from_compiler(version: WasiVersion, bytes: Vec<u8>) -> TrustedCode {
        TrustedCode { version, bytes }
    }

    pub(super) fn version(&self) -> WasiVersion {
        self.version
    }
}

impl AsRef<[u8]> for TrustedCode {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A hash of wasmtime's version, the target and every setting that affects the code, including the enabled features.
pub(super) fn compiler_key(engine: &wasmtime::Engine) -> [u8; SHA256_OUTPUT_LEN] {
    let mut hasher = Sha256(Context::new(&SHA256));
    engine.precompile_compatibility_hash().hash(&mut hasher);
    hasher.0.finish().as_ref().try_into().expect("SHA-256 has this length")
}

/// The hex SHA-256 that identifies a module.
pub fn module_digest(module: &[u8]) -> String {
    hex::encode(digest(&SHA256, module))
}

struct Sha256(Context);

impl Hasher for Sha256 {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(&self) -> u64 {
        unreachable!("the whole digest is taken, not 64 bits of it")
    }
}
