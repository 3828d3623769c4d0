//! Enables automatic certificates, so that the first deploy to a new cluster is served over HTTPS.
//!
//! `Cluster::set_settings` replaces all settings of a cluster, so it is used only while the cluster has the defaults.

use std::io;

use orca_model::spec::Settings;
use orca_rules::check;

use super::arguments::NodeAddArgs;
use super::cluster::Cluster;
use crate::exit::Failure;
use crate::output::Output;
use crate::shell;

/// The settings that the flags request, if any.
pub fn requested_settings(args: &NodeAddArgs) -> Result<Option<Settings>, Failure> {
    args.acme_email.as_deref().map(|email| settings(email, args.acme_directory.as_deref())).transpose()
}

/// Prompts until the address is valid. An empty line declines.
pub fn prompt(output: &Output) -> Option<Settings> {
    output.print_to_stderr("An e-mail address enables HTTPS certificates from Let's Encrypt, and accepts its terms.\n");
    loop {
        output.print_to_stderr("E-mail address (empty to skip): ");
        let mut line = String::new();
        if io::stdin().read_line(&mut line).is_err() || line.trim().is_empty() {
            return None;
        }
        match settings(line.trim(), None) {
            Ok(settings) => return Some(settings),
            Err(failure) => output.warn(&failure.to_string()),
        }
    }
}

/// The next step after a failure. Once the cluster exists, a repeated command does not prompt for the address.
pub fn retry_hint(args: &NodeAddArgs, settings: Option<&Settings>) -> String {
    let email = settings.and_then(|settings| settings.acme_email.clone());
    let flag = match email {
        // The address was entered at the prompt, so the repeated command needs it as a flag.
        Some(email) if args.acme_email.is_none() => format!(" with --acme-email {}", shell::quote_command(&[email])),
        Some(_) | None => String::new(),
    };
    format!("repeat this command{flag}; it skips the steps that are complete")
}

/// Stores the settings if the cluster still has the defaults. Other settings are kept, with a warning.
pub async fn enable(cluster: &Cluster, settings: &Settings, output: &Output) -> Result<(), Failure> {
    if cluster.has_settings(settings).await? {
        return Ok(());
    }
    if cluster.has_settings(&Settings::default()).await? {
        return cluster.set_settings(settings).await;
    }
    output.warn("the cluster already has settings, which were not changed; set `acme_email` in its cluster.toml");
    Ok(())
}

/// The default settings with this ACME account. An error names the flag that has the invalid value.
fn settings(email: &str, directory: Option<&str>) -> Result<Settings, Failure> {
    let acme_directory = directory.filter(|url| *url != Settings::ACME_DIRECTORY).map(str::to_owned);
    let settings = Settings { acme_email: Some(email.to_owned()), acme_directory, ..Settings::default() };
    let Some(violation) = check::settings(&settings).into_iter().next() else { return Ok(settings) };

    // The flags are named after the keys: `cluster.acme_email` is `--acme-email`.
    let key = violation.at.to_string();
    let flag = key.trim_start_matches("cluster.").replace('_', "-");
    let failure = Failure::invalid_input(format!("invalid --{flag}: {}", violation.message));
    Err(violation.hint.into_iter().fold(failure, Failure::with_fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_message(email: &str, directory: Option<&str>) -> String {
        settings(email, directory).unwrap_err().to_string()
    }

    #[test]
    fn an_invalid_value_is_reported_with_its_flag() {
        assert!(error_message("ops", None).contains("invalid --acme-email"));
        assert!(error_message("ops@example.com", Some("http://ca.example.com")).contains("invalid --acme-directory"));
    }

    #[test]
    fn an_address_from_the_prompt_is_not_lost_after_a_failure() {
        let prompted = settings("ops@example.com", None).unwrap();
        let mut args = NodeAddArgs::default();
        assert!(retry_hint(&args, Some(&prompted)).contains("with --acme-email ops@example.com;"));
        assert!(retry_hint(&args, None).starts_with("repeat this command;"));
        args.acme_email = Some("ops@example.com".to_owned());
        assert!(retry_hint(&args, Some(&prompted)).starts_with("repeat this command;"));
    }

    #[test]
    fn the_default_directory_is_stored_as_in_cluster_toml() {
        let explicit = settings("ops@example.com", Some(Settings::ACME_DIRECTORY)).unwrap();
        assert_eq!(explicit, settings("ops@example.com", None).unwrap());
    }
}
