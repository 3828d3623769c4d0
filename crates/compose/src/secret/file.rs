//! Converts the mounted files that are secrets as a whole: files with a password or a private key, and the certificates
//! of such keys. New replicas always receive the current secrets, so a certificate in the specification would meet the
//! wrong key after a rollback.

use orca_config::env_file::contains_secrets;
use orca_model::collections::StableSort as _;
use orca_model::limit::SECRET_LENGTH_MAX;
use orca_model::project::inputs::SecretValue;
use orca_model::spec::container::File;

use super::names::{Origin, SecretUse};
use super::store::Secrets;
use crate::write::{Item, Table};
use crate::{Files, PathKind, Request};

/// The number of files beside a certificate that are searched for a private key.
const KEY_CANDIDATES_MAX: usize = 16;

/// A file of the project that a service mounts.
pub struct MountedFile<'a> {
    pub request: &'a Request,
    pub files: &'a dyn Files,
    pub service: &'a str,
    /// Relative to the project's directory.
    pub path: &'a str,
    /// The path in the container.
    pub target: &'a str,
}

impl MountedFile<'_> {
    /// The `[[service.file]]` of a file that is a secret, or that is missing and was deployed as one. It has no
    /// permissions yet.
    pub fn convert_secret(&self, secrets: &mut Secrets) -> Option<Table> {
        let name = format!("FILE_{}", self.path.to_uppercase());
        let origin = Origin::MountedFile(self.path);
        let secret = SecretUse { service: self.service, variable: None, origin, name: &name, is_in_address: false };
        let mut table = Table::default();
        table.set("path", Item::text(self.target));

        if self.files.kind(self.path) == PathKind::Missing {
            let deployed = self.deployed_file().filter(|_| !self.request.drop_missing_inputs)?;
            let reference = secrets.insert(&secret, &secret_name(deployed)?, SecretValue::Missing);
            table.set("content", Item::text(reference));
            secrets.missing_files.insert(self.path.to_owned());
        } else {
            let text = self.files.read(self.path).ok()?.text;
            if !contains_secrets(&text) && !self.is_certificate_of_key(&text) {
                return None;
            }
            table.set("content", Item::text(secrets.add(&secret, Some(&text))));
        }
        Some(table)
    }

    fn deployed_file(&self) -> Option<&File> {
        let service = self.request.deployed.service(self.service)?;
        service.container.files.iter().find(|file| file.path == self.target)
    }

    /// A certificate that is deployed as plain text stays so until it is renewed.
    fn is_certificate_of_key(&self, text: &str) -> bool {
        let is_certificate = text.contains("-----BEGIN CERTIFICATE-----") && text.len() <= SECRET_LENGTH_MAX;
        if !is_certificate {
            return false;
        }

        match self.deployed_file() {
            Some(deployed) if secret_name(deployed).is_some() => true,
            Some(deployed) if deployed.content == text => false,
            Some(_) | None => self.has_key_in_directory(),
        }
    }

    fn has_key_in_directory(&self) -> bool {
        let directory = self.path.rfind('/').map_or("", |slash| &self.path[..=slash]);
        let mut names = self.files.list(directory.trim_end_matches('/')).unwrap_or_default();
        names.retain(|name| name.contains("key") || name.contains(".pem"));
        names.stable_sort();

        let mut sources =
            names.iter().take(KEY_CANDIDATES_MAX).map(|name| self.files.read(&format!("{directory}{name}")));
        sources.any(|source| source.is_ok_and(|source| source.text.contains("PRIVATE KEY-----")))
    }
}

/// The secret that is the whole content of a deployed file.
fn secret_name(file: &File) -> Option<String> {
    file.template().as_secret().map(str::to_owned)
}
