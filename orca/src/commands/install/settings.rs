//! The flags of `orca server` in the unit. They are the only record of the settings, so a repeated installation reads them
//! from the installed unit and applies the given flags on top.

use std::path::Path;

use clap::{Args as _, FromArgMatches as _};
use orca_client::exit::Failure;
use orca_client::host::{InstallArgs, ServerArgs};
use orca_client::options::LogFormat;

const LABEL: &str = "--label";
const TRUSTED_PROXY: &str = "--trusted-proxy";
const LOG_FORMAT: &str = "--log-format";
/// These identify the node, so `--reset` keeps them.
const LOCATION_FLAGS: [&str; 2] = ["--data-dir", "--unseal-key"];

/// A flag and its value.
type Setting = (&'static str, String);

#[derive(Debug)]
pub struct MergedSettings {
    pub server: ServerArgs,
    /// The arguments that were taken from the installed unit.
    pub kept: Vec<String>,
}

/// Arguments that `orca server` rejects. The message is the first line of clap's, without its usage text.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.to_string().lines().next().unwrap_or_default().trim_start_matches("error: "))]
pub struct InvalidArguments(clap::Error);

/// Applies the given flags to the earlier settings. `has_log_format` tells `--log-format text` from the flag's default.
pub fn merge(
    earlier: Option<&ServerArgs>,
    args: &InstallArgs,
    has_log_format: bool,
) -> Result<MergedSettings, Failure> {
    let mut kept = earlier.map(settings).unwrap_or_default();
    let labels = args.remove_labels.iter().map(|key| (LABEL, key.clone()));
    let proxies = args.remove_trusted_proxies.iter().map(|network| (TRUSTED_PROXY, network.to_string()));
    for removed in labels.chain(proxies) {
        let count = kept.len();
        kept.retain(|setting| key(setting) != key(&removed));
        if kept.len() == count {
            return Err(Failure::invalid_input(format!("the installed unit has no {} {}", removed.0, removed.1))
                .with_fix("`systemctl cat orca` shows the current settings"));
        }
    }

    let given = settings(&args.server);
    kept.retain(|setting| {
        let is_replaced =
            given.iter().any(|new| key(new) == key(setting)) || (setting.0 == LOG_FORMAT && has_log_format);
        !is_replaced && (!args.reset || LOCATION_FLAGS.contains(&setting.0))
    });

    let kept = flatten(kept);
    let server = parse(&[kept.clone(), flatten(given)].concat()).map_err(|error| {
        Failure::invalid_input("the given flags conflict with the settings of the installed unit")
            .with_cause(error.to_string())
    })?;
    Ok(MergedSettings { server, kept })
}

/// Two settings with the same key replace each other.
fn key((flag, value): &Setting) -> (&'static str, &str) {
    match *flag {
        LABEL => (flag, value.split_once('=').map_or(value.as_str(), |(key, _)| key)),
        TRUSTED_PROXY => (flag, value.as_str()),
        _ => (flag, ""),
    }
}

/// Parses the arguments that follow `orca server`.
pub fn parse(arguments: &[String]) -> Result<ServerArgs, InvalidArguments> {
    let command = ServerArgs::augment_args(clap::Command::new("server").no_binary_name(true));
    let parsed = command.try_get_matches_from(arguments).and_then(|matches| ServerArgs::from_arg_matches(&matches));
    parsed.map_err(InvalidArguments)
}

/// The arguments of `orca server` that reproduce these settings.
pub fn arguments(server: &ServerArgs) -> Vec<String> {
    flatten(settings(server))
}

fn flatten(settings: Vec<Setting>) -> Vec<String> {
    settings.into_iter().flat_map(setting_words).collect()
}

/// A value that starts with a hyphen is attached to its flag, because it would otherwise be parsed as a flag.
fn setting_words((flag, value): Setting) -> Vec<String> {
    match value.starts_with('-') {
        true => vec![format!("{flag}={value}")],
        false => vec![flag.to_owned(), value],
    }
}

/// The service has another working directory than the command that installs it.
fn absolute_path(path: &Path) -> String {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string()
}

fn settings(server: &ServerArgs) -> Vec<Setting> {
    let ServerArgs {
        data_dir,
        name,
        labels,
        http,
        https,
        trusted_proxies,
        listen,
        advertise,
        public_address,
        unseal_key,
        module_memory,
        take_over: _,
        access_log,
        request_log,
        log_budget,
        log_format,
    } = server;

    let mut settings = Vec::new();
    let mut add = |flag: &'static str, value: Option<String>| settings.extend(value.map(|value| (flag, value)));

    add("--data-dir", data_dir.as_deref().map(absolute_path));
    add("--unseal-key", unseal_key.as_deref().map(absolute_path));
    add("--name", name.clone());
    labels.iter().for_each(|(key, value)| add(LABEL, Some(format!("{key}={value}"))));
    add("--listen", listen.map(|address| address.to_string()));
    add("--advertise", advertise.clone());
    add("--public-address", public_address.clone());
    add("--http", http.map(|address| address.to_string()));
    add("--https", https.map(|address| address.to_string()));
    trusted_proxies.iter().for_each(|network| add(TRUSTED_PROXY, Some(network.to_string())));
    add("--module-memory", module_memory.map(|memory| memory.to_string()));
    add("--access-log", access_log.as_deref().map(absolute_path));
    add("--request-log", request_log.map(|is_enabled| is_enabled.to_string()));
    add("--log-budget", log_budget.map(|budget| budget.to_string()));
    add(
        LOG_FORMAT,
        match log_format {
            LogFormat::Text => None,
            LogFormat::Json => Some("json".to_owned()),
        },
    );
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "--data-dir /srv/orca --unseal-key /k --name n1 --label zone=a --label disk=ssd \
                       --listen 10.0.0.5:6880 --advertise 10.0.0.5:6880 --http 0.0.0.0:80 --https 0.0.0.0:443 \
                       --trusted-proxy 10.0.0.0/8 --module-memory 1Gi --access-log /var/log/a.log \
                       --request-log false --log-budget 2Gi --log-format json";

    fn merged(earlier: &str, given: &str) -> String {
        let earlier = parse(&earlier.split_whitespace().map(str::to_owned).collect::<Vec<_>>()).unwrap();
        let command = InstallArgs::augment_args(clap::Command::new("install-service").no_binary_name(true));
        let args = InstallArgs::from_arg_matches(&command.get_matches_from(given.split_whitespace())).unwrap();
        match merge(Some(&earlier), &args, given.contains(LOG_FORMAT)) {
            Ok(merged) => arguments(&merged.server).join(" "),
            Err(failure) => failure.message.clone(),
        }
    }

    #[test]
    fn every_setting_is_kept_unless_it_is_replaced_or_removed() {
        assert_eq!(merged(ALL, ""), ALL);
        assert_eq!(merged("", ALL), ALL);
        assert_eq!(merged(ALL, ALL), ALL);
        assert_eq!(merged(ALL, "--reset --name n2"), "--data-dir /srv/orca --unseal-key /k --name n2");
        let earlier = "--label zone=a --label disk=ssd --listen 10.0.0.5:1 --trusted-proxy 10.0.0.1 --log-format json";
        assert_eq!(
            merged(earlier, "--label zone=b --listen 10.0.0.6:1 --trusted-proxy 10.0.0.2 --log-format text"),
            "--label disk=ssd --label zone=b --listen 10.0.0.6:1 --trusted-proxy 10.0.0.1/32 --trusted-proxy 10.0.0.2/32"
        );
        assert_eq!(
            merged(earlier, "--remove-label zone --remove-trusted-proxy 10.0.0.1"),
            "--label disk=ssd --listen 10.0.0.5:1 --log-format json"
        );
        assert_eq!(merged(earlier, "--remove-label rack"), "the installed unit has no --label rack");
    }
}
