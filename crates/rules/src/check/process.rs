//! Validation of a service's image, arguments, environment and resources.

use orca_model::collections::SortedMap;
use orca_model::image;
use orca_model::resource::{MEMORY_MIN, Resources};
use orca_model::spec::size::{OversizedPart, TooLong};
use orca_model::spec::{ModuleLimits, SecretsAs};
use orca_model::template::Template;

use super::{
    ARGUMENT_BYTES_MAX, ARGUMENTS_MAX, CPU_MAX, CPU_MIN, ENV_NAME_LENGTH_MAX, KeyPath, MODULE_ENV_BYTES_MAX,
    MODULE_MEMORY_MAX, SpecValidator,
};

impl SpecValidator {
    pub(super) fn check_image(&mut self, image: &str) {
        if let Err(error) = image::check(image) {
            let hint = match &error {
                image::ImageError::Scheme(scheme) => format!("write `{}`", &image[scheme.len()..]),
                image::ImageError::UpperCase(_) => format!("write `{}`", image.to_lowercase()),
                _ => "for example `redis:7` or `ghcr.io/org/app:1.4.2`".to_owned(),
            };
            self.add("image", error.to_string()).with_hint(hint);
        }
    }

    pub(super) fn check_arguments(&mut self, at: &'static str, arguments: &[String], secrets_as: SecretsAs) {
        self.check_count(at, arguments.len(), ARGUMENTS_MAX, "arguments");
        let bytes: usize = arguments.iter().map(String::len).sum();
        if bytes > ARGUMENT_BYTES_MAX {
            self.push(at, format!("the arguments total {bytes} bytes; the limit is {ARGUMENT_BYTES_MAX}"));
        }

        for (index, argument) in arguments.iter().enumerate().take(ARGUMENTS_MAX) {
            let key_path = KeyPath::of(at).index(index);
            match Template::parse_argument(argument) {
                Err(error) => {
                    self.add_at(key_path, error.to_string())
                        .with_hint("write `${secrets.NAME}` for a secret, or `$${secrets.` for a literal `${secrets.`");
                }
                Ok(template) => {
                    if secrets_as == SecretsAs::Files
                        && let Some(name) = template.secrets().next()
                    {
                        let message = format!(
                            "with `secrets_as = \"files\"` ${{secrets.{name}}} cannot be an argument: Docker stores \
                             arguments on disk and displays them"
                        );
                        let hint = "put it in `env`, and have the command read the file /run/secrets/VARIABLE";
                        self.add_at(key_path, message).with_hint(hint).related_to(&["secrets_as"]);
                    }
                }
            }
        }

        if arguments.iter().any(|argument| argument.contains('\0')) {
            self.push(at, "an argument cannot contain a NUL character".to_owned());
        }
        if arguments.first().is_some_and(String::is_empty) {
            self.push(at, "the first argument cannot be empty".to_owned());
        }
    }

    pub(super) fn check_env(&mut self, env: &SortedMap<String, Template>, is_module: bool) {
        let mut bytes = 0;
        for (name, value) in env {
            let value = value.to_string();
            bytes += name.len() + value.len();
            if !is_env_name(name) {
                self.add_at(KeyPath::of("env").key(name.clone()), format!("`{name}` is not a valid variable name"))
                    .point_at_key()
                    .with_hint("use letters, digits, `_`, `.` and `-`, and do not start with a digit, `.` or `-`");
            }
            if value.contains('\0') {
                self.add_at(KeyPath::of("env").key(name.clone()), "a value cannot contain a NUL character");
            }
        }

        // The environment of a container is subject to the kernel's limits instead, which `crate::size` checks.
        if is_module && bytes > MODULE_ENV_BYTES_MAX {
            let message = format!(
                "the environment of a module can have at most {MODULE_ENV_BYTES_MAX} bytes, this one has {bytes}"
            );
            self.add("env", message).with_hint("store large values elsewhere, and have the module fetch them");
        }
    }

    pub(super) fn check_resources(&mut self, resources: &Resources, limits: &ModuleLimits, is_module: bool) {
        let Resources { memory, cpu, gpu: _ } = *resources;

        // `resources.memory` is also the key of a module's instance memory, so only one error is reported for both.
        let mut amounts = memory.into_iter().chain([limits.memory]);
        if let Some(amount) = amounts.find(|amount| *amount < MEMORY_MIN) {
            self.add("resources.memory", format!("{amount} of memory is below the minimum of {MEMORY_MIN}"));
        }

        if is_module && limits.memory > MODULE_MEMORY_MAX {
            self.push("resources.memory", format!("a module can use at most {MODULE_MEMORY_MAX} of memory"));
        }

        if let Some(cpu) = cpu
            && (cpu < CPU_MIN || cpu > CPU_MAX)
        {
            self.push("resources.cpu", format!("{cpu} CPUs is out of range: {CPU_MIN} to {CPU_MAX}"));
        }
    }
}

/// The key at which an oversized variable or argument is reported.
pub fn oversized_key(too_long: &TooLong) -> KeyPath {
    match &too_long.part {
        OversizedPart::Variable(name) => KeyPath::of("env").key(name.clone()),
        OversizedPart::Argument(index) => KeyPath::of("command").index(*index),
        OversizedPart::All => KeyPath::of("env"),
    }
}

/// Whether this is a valid variable name. It allows more than a shell does, because names such as `discovery.type` are
/// needed.
pub fn is_env_name(text: &str) -> bool {
    text.len() <= ENV_NAME_LENGTH_MAX
        && text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}
