//! Size limits for a process's arguments and environment. Linux allows 128 KiB for one argument or one variable
//! (including its name, `=` and the trailing NUL), and a quarter of the stack, usually 2 MiB, in total. Exceeding them
//! fails with "argument list too long", which does not identify the cause. Sizes are measured after secrets are
//! substituted.
//!
//! Files and the sum of all substituted secrets have limits too, because a node keeps them in memory.

use orca_model::collections::SortedMap;
use orca_model::spec::edge::Tls;
use orca_model::spec::size::{ExpandedPart, OversizedPart, TooLong};
use orca_model::spec::{SecretsAs, Service, Source};
use orca_model::template::Template;

/// Maximum bytes of one variable or argument, with its NUL (`MAX_ARG_STRLEN`).
pub const STRING_BYTES_MAX: usize = 128 << 10;
/// Maximum total bytes. This is half the usual Linux limit, because the image has its own variables.
pub const TOTAL_BYTES_MAX: usize = 1 << 20;
/// Maximum total size of a service's files. Their content is stored in the Raft log and sent to the nodes.
pub const FILE_CONTENT_BYTES_MAX: usize = 256 << 10;
/// Maximum bytes of all secrets that are substituted in a service: enough to use every secret of a scope once.
pub const SERVICE_SECRET_BYTES_MAX: usize = 2 << 20;
/// Maximum bytes of secrets that a node substitutes for a replica. It leaves room for URL encoding, which can triple a
/// value, and for deployed services that exceed a limit.
pub const REPLICA_SECRET_BYTES_MAX: usize = 8 << 20;
/// The kernel's overhead per string: a NUL and a pointer.
const STRING_OVERHEAD_BYTES: usize = 1 + 8;

/// A part that exceeds its limit after secrets are substituted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpandedExcess {
    pub part: ExpandedPart,
    pub bytes: usize,
    pub bytes_max: usize,
}

/// The first part of a service that exceeds the process limits, given the size of each secret. Modules are exempt.
pub fn find_too_long(service: &Service, secret_size: impl Fn(&str) -> usize) -> Option<TooLong> {
    match service.source {
        Source::Image(_) => too_long_for_process(&service.env, &service.command, service.secrets_as, secret_size),
        Source::Module(_) => None,
    }
}

/// The parts of a service that exceed their limits, given the size of each secret. No value is substituted.
pub fn find_expanded_excesses(service: &Service, secret_size: impl Fn(&str) -> usize) -> Vec<ExpandedExcess> {
    let file_bytes = service.container.files.iter().map(|file| file.template().length(&secret_size)).sum();

    // `templates` omits a custom certificate and its key, but their secrets count too.
    let mut templates = service.templates();
    if let Tls::Custom { certificate, key } = &service.edge.tls {
        templates.extend([certificate.clone(), key.clone()]);
    }
    let secret_bytes = templates.iter().flat_map(Template::secrets).map(&secret_size).sum();

    let mut excesses = vec![
        ExpandedExcess { part: ExpandedPart::Files, bytes: file_bytes, bytes_max: FILE_CONTENT_BYTES_MAX },
        ExpandedExcess { part: ExpandedPart::Secrets, bytes: secret_bytes, bytes_max: SERVICE_SECRET_BYTES_MAX },
    ];
    excesses.retain(|excess| excess.bytes > excess.bytes_max);

    if let Some(TooLong { part, bytes, max }) = find_too_long(service, secret_size) {
        excesses.push(ExpandedExcess { part: ExpandedPart::Process(part), bytes, bytes_max: max });
    }
    excesses
}

fn too_long_for_process(
    env: &SortedMap<String, Template>,
    command: &[String],
    secrets_as: SecretsAs,
    secret_size: impl Fn(&str) -> usize,
) -> Option<TooLong> {
    let variables =
        env.iter().filter(|(_, template)| !is_mounted_as_file(template, secrets_as)).map(|(name, template)| {
            let bytes = name.len() + "=".len() + template.length(&secret_size);
            (OversizedPart::Variable(name.clone()), bytes)
        });
    let arguments = command.iter().enumerate().map(|(index, text)| {
        let bytes = Template::parse_stored_argument(text).length(&secret_size);
        (OversizedPart::Argument(index), bytes)
    });
    first_too_long(variables.chain(arguments))
}

fn is_mounted_as_file(template: &Template, secrets_as: SecretsAs) -> bool {
    secrets_as == SecretsAs::Files && template.secrets().next().is_some()
}

/// The first string that is too long, or else their total if that is too large. The given sizes exclude the NUL.
pub fn first_too_long(strings: impl Iterator<Item = (OversizedPart, usize)>) -> Option<TooLong> {
    let mut total = 0;
    for (part, bytes) in strings {
        if bytes + 1 > STRING_BYTES_MAX {
            return Some(TooLong { part, bytes, max: STRING_BYTES_MAX - 1 });
        }
        total += bytes + STRING_OVERHEAD_BYTES;
    }
    (total > TOTAL_BYTES_MAX).then_some(TooLong { part: OversizedPart::All, bytes: total, max: TOTAL_BYTES_MAX })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn env_with_value(text: String) -> SortedMap<String, Template> {
        SortedMap::from([("BIG".to_owned(), text.parse::<Template>().unwrap())])
    }

    fn env_with_secret(padding: usize) -> SortedMap<String, Template> {
        env_with_value(format!("${{secrets.A}}{}", "x".repeat(padding)))
    }

    /// Checks an environment in which each secret has 1,000 bytes.
    fn check_env(env: &SortedMap<String, Template>, secrets_as: SecretsAs) -> Option<TooLong> {
        too_long_for_process(env, &[], secrets_as, |_| 1_000)
    }

    /// Checks arguments in which each secret has 70,000 bytes.
    fn check_arguments(arguments: &[String]) -> Option<TooLong> {
        too_long_for_process(&SortedMap::new(), arguments, SecretsAs::Env, |_| 70_000)
    }

    fn text_of_length(bytes: usize) -> String {
        "x".repeat(bytes)
    }

    fn oversized_argument(index: usize, bytes: usize) -> Option<TooLong> {
        Some(TooLong { part: OversizedPart::Argument(index), bytes, max: 131_071 })
    }

    #[test]
    fn the_size_of_a_variable_includes_its_name_its_secrets_and_the_nul() {
        // With `BIG=` and the NUL, the first value has exactly 128 KiB, and the second has one byte more.
        let fits = STRING_BYTES_MAX - "BIG=\0".len();
        assert_eq!(check_env(&env_with_value("x".repeat(fits)), SecretsAs::Env), None);
        let too_long = TooLong { part: OversizedPart::Variable("BIG".to_owned()), bytes: 131_072, max: 131_071 };
        assert_eq!(check_env(&env_with_value("x".repeat(fits + 1)), SecretsAs::Env), Some(too_long.clone()));

        // The secret adds 1,000 bytes to the padding.
        assert_eq!(check_env(&env_with_secret(fits - 1_000), SecretsAs::Env), None);
        assert_eq!(check_env(&env_with_secret(fits - 999), SecretsAs::Env), Some(too_long));

        // A variable that has a secret is mounted as a file, and is exempt. One without a secret is still limited.
        assert_eq!(check_env(&env_with_secret(fits), SecretsAs::Files), None);
        assert!(check_env(&env_with_value("x".repeat(fits + 1)), SecretsAs::Files).is_some());
    }

    #[test]
    fn arguments_are_limited_individually_and_in_total() {
        assert_eq!(check_arguments(&[text_of_length(131_071)]), None);
        assert_eq!(check_arguments(&["a".to_owned(), text_of_length(131_072)]), oversized_argument(1, 131_072));
        assert_eq!(check_arguments(&["${secrets.A}${secrets.A}".to_owned()]), oversized_argument(0, 140_000));

        // Each of these arguments fits, but nine of them exceed 1 MiB.
        let too_long = check_arguments(&vec![text_of_length(131_000); 9]).unwrap();
        assert_eq!((too_long.part, too_long.bytes), (OversizedPart::All, 9 * (131_000 + STRING_OVERHEAD_BYTES)));
    }
}
