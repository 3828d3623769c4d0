//! Chooses the name of a secret in the cluster. A stored value outlives the files, so a name that moved to another origin
//! would give a service the password of another.
//!
//! A new secret is therefore named after its origin only, and a deployed service keeps the names that it has.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::DeployedProject;
use orca_model::secret::SECRET_NAME_LENGTH_MAX;
use orca_model::spec::Service;

use crate::label;

/// The length that leaves space for a number after a name.
const STEM_LENGTH_MAX: usize = SECRET_NAME_LENGTH_MAX - 8;

/// Where the value of a secret is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin<'a> {
    /// A variable of the project, which has the name of the secret.
    Variable,
    /// The address in this variable of the project.
    AddressVariable(&'a str),
    /// A line of this `env_file`.
    EnvFile(&'a str),
    /// The definition of the service.
    Service,
    /// This file of the top-level `secrets`.
    DeclaredFile(&'a str),
    MountedFile(&'a str),
}

/// One place at which a service needs a secret.
#[derive(Debug, Clone, Copy)]
pub struct SecretUse<'a> {
    pub service: &'a str,
    /// The variable of the service that receives the value, if any.
    pub variable: Option<&'a str>,
    pub origin: Origin<'a>,
    /// The name without any prefix.
    pub name: &'a str,
    /// Whether the value is the literal password of an address.
    pub is_in_address: bool,
}

/// Secret names by service, and then by [origin](SecretUse::origin_text).
pub type NamesByService = SortedMap<String, SortedMap<String, String>>;

#[derive(Debug)]
pub struct SecretNames {
    recorded: NamesByService,
    deployed: SortedMap<String, DeployedSecrets>,
    /// The names of this conversion.
    pub assigned: NamesByService,
    /// The origins that each name has in this conversion.
    assigned_origins: SortedMap<String, SortedSet<String>>,
    /// The first name of each origin, in the record or else in this conversion.
    shared: SortedMap<String, String>,
    /// The services and origins that each name has in the record.
    recorded_uses: SortedMap<String, Vec<RecordedUse>>,
}

#[derive(Debug)]
struct RecordedUse {
    service: String,
    origin: String,
}

/// The secrets that a deployed service refers to.
#[derive(Debug)]
struct DeployedSecrets {
    by_variable: SortedMap<String, SortedSet<String>>,
    /// The secret that ends the credentials of an address, by variable.
    address_passwords: SortedMap<String, String>,
    outside_variables: SortedSet<String>,
}

impl SecretUse<'_> {
    /// Identifies the value in the project, and describes it in messages. It is stored, so it must never change.
    pub fn origin_text(&self) -> String {
        let name = self.name;
        match self.origin {
            Origin::Variable => format!("variable {name}"),
            Origin::AddressVariable(variable) => format!("the address in variable {variable}"),
            Origin::EnvFile(path) => format!("{} in {path}", self.variable.unwrap_or(name)),
            Origin::Service => format!("{} of service {}", self.variable.unwrap_or(name), label(self.service)),
            Origin::DeclaredFile(path) | Origin::MountedFile(path) => format!("file {path}"),
        }
    }

    /// The name of a new secret. Two underscores follow a prefix, so that it does not produce the name of a variable.
    fn own_name(&self) -> String {
        match self.origin {
            Origin::Variable | Origin::DeclaredFile(_) | Origin::MountedFile(_) => to_secret_name(self.name),
            Origin::AddressVariable(variable) => to_secret_name(&format!("{variable}__PASSWORD")),
            Origin::EnvFile(path) => self.prefixed_name(path.trim_start_matches(['.', '/']), "__"),
            Origin::Service => self.prefixed_name(self.service, "__"),
        }
    }

    fn prefixed_name(&self, prefix: &str, separator: &str) -> String {
        to_secret_name(&format!("{}{separator}{}", prefix.to_ascii_uppercase(), self.name))
    }
}

impl SecretNames {
    pub fn new(project: &DeployedProject) -> SecretNames {
        let records = project.record.services.iter();
        let recorded: NamesByService =
            records.map(|(service, record)| (service.to_string(), record.inputs.secret_names.clone())).collect();

        let mut shared = SortedMap::new();
        let mut recorded_uses: SortedMap<String, Vec<RecordedUse>> = SortedMap::new();
        for (service, names) in &recorded {
            for (origin, name) in names {
                shared.entry(origin.clone()).or_insert_with(|| name.clone());
                let recorded_use = RecordedUse { service: service.clone(), origin: origin.clone() };
                recorded_uses.entry(name.clone()).or_default().push(recorded_use);
            }
        }

        let services = project.services.iter();
        SecretNames {
            recorded,
            deployed: services.map(|(name, service)| (name.to_string(), DeployedSecrets::of(service))).collect(),
            assigned: SortedMap::new(),
            assigned_origins: SortedMap::new(),
            shared,
            recorded_uses,
        }
    }

    /// The first name that `accepts` the value: one that the service has, the one that other services have for the same
    /// origin, or a new one.
    pub fn choose(&self, secret: &SecretUse<'_>, accepts: impl Fn(&str) -> bool) -> String {
        let service = label(secret.service);
        let origin = secret.origin_text();
        let shared = self.shared.get(&origin).cloned();
        if let Some(name) = self.existing_names(secret).into_iter().chain(shared).find(|name| accepts(name)) {
            return name;
        }

        let mut name = secret.own_name();
        let prefixed = secret.prefixed_name(secret.service, "__");
        let mut number = 1;
        while !accepts(&name) || self.has_other_origin(&name, &service, &origin) {
            name = if number == 1 { prefixed.clone() } else { format!("{prefixed}_{number}") };
            number += 1;
        }
        name
    }

    /// The names that the deployed service may have for this secret, the most certain one first.
    pub fn existing_names(&self, secret: &SecretUse<'_>) -> Vec<String> {
        let service = label(secret.service);
        let origin = secret.origin_text();
        let recorded = self.recorded.get(&service).filter(|names| !names.is_empty());
        let mut derived = self.deployed.get(&service).map(|deployed| deployed.find(secret)).unwrap_or_default();

        // In a service with a record, the value has a new origin. It must not take a name that others still use.
        derived.retain(|name| recorded.is_none() || !self.has_other_origin(name, &service, &origin));
        recorded.and_then(|names| names.get(&origin)).cloned().into_iter().chain(derived).collect()
    }

    pub fn assign(&mut self, secret: &SecretUse<'_>, name: &str) {
        let origin = secret.origin_text();
        let names = self.assigned.entry(label(secret.service)).or_default();
        names.entry(origin.clone()).or_insert_with(|| name.to_owned());
        self.shared.entry(origin.clone()).or_insert_with(|| name.to_owned());
        self.assigned_origins.entry(name.to_owned()).or_default().insert(origin);
    }

    /// Whether the name has another origin, in this conversion or in the record of another service.
    fn has_other_origin(&self, name: &str, service: &str, origin: &str) -> bool {
        let mut recorded = self.recorded_uses.get(name).into_iter().flatten();
        recorded.any(|other| other.service != service && other.origin != origin)
            || self.assigned_origins.get(name).is_some_and(|origins| !origins.contains(origin))
    }
}

impl DeployedSecrets {
    fn of(service: &Service) -> DeployedSecrets {
        let mut by_variable = SortedMap::new();
        let mut address_passwords = SortedMap::new();
        for (variable, template) in &service.env {
            let text = template.to_string();
            if let Some(name) = template.secrets().find(|name| text.contains(&format!(":${{secrets.{name}}}@"))) {
                address_passwords.insert(variable.clone(), name.to_owned());
            }
            by_variable.insert(variable.clone(), template.secrets().map(str::to_owned).collect());
        }

        let without_variables = Service { env: SortedMap::new(), ..service.clone() };
        let others = without_variables.secrets().into_iter().chain(service.build_secrets());
        DeployedSecrets { by_variable, address_passwords, outside_variables: others.map(str::to_owned).collect() }
    }

    /// The names at the place of this secret that it can have in a service without a record.
    fn find(&self, secret: &SecretUse<'_>) -> Vec<String> {
        let names = match secret.variable {
            // Such a password had the name of any secret with the same value.
            Some(variable) if secret.is_in_address => {
                return self.address_passwords.get(variable).cloned().into_iter().collect();
            }
            Some(variable) => self.by_variable.get(variable),
            None => Some(&self.outside_variables),
        };
        let Some(names) = names else { return Vec::new() };

        let prefixed = secret.prefixed_name(secret.service, "_");
        let numbered = names.iter().filter(|name| {
            let number = name.strip_prefix(&prefixed).and_then(|rest| rest.strip_prefix('_'));
            number.is_some_and(|number| number.parse::<u32>().is_ok())
        });

        let found = names.get(&to_secret_name(secret.name)).into_iter().chain(names.get(&prefixed)).chain(numbered);
        found.cloned().collect()
    }
}

fn to_secret_name(text: &str) -> String {
    let mut name: String = text.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    if name.starts_with(|c: char| c.is_ascii_digit()) {
        name.insert(0, '_');
    }
    if name.len() > SECRET_NAME_LENGTH_MAX {
        name.truncate(STEM_LENGTH_MAX);
    }
    name
}
