//! Builds the `orca exec` command that has the effect of a Docker-style `exec` or `cp`.

use crate::exit::Failure;
use crate::shell::{quote, quote_command};

const TERMINAL_FLAGS: [&str; 7] = ["-i", "-t", "-it", "-ti", "--interactive", "--tty", "--stdin"];
const VARIABLE_FLAGS: [&str; 2] = ["-e", "--env"];
const DIRECTORY_FLAGS: [&str; 2] = ["-w", "--workdir"];

/// The words of an invalid `exec`, by their meaning.
#[derive(Debug, Default)]
struct ExecWords {
    /// The service and Orca's own flags.
    accepted: Vec<String>,
    has_service: bool,
    /// The first flag that only Docker has.
    docker_flag: Option<String>,
    variables: Vec<String>,
    directory: Option<String>,
    command: Vec<String>,
}

impl ExecWords {
    /// Returns `None` for a flag that has no equivalent.
    fn parse(words: &[&str], tree: &clap::Command) -> Option<ExecWords> {
        let mut parsed = ExecWords::default();
        let mut words = words.iter().map(|word| (*word).to_owned()).peekable();

        while let Some(word) = words.next_if(|word| word.starts_with('-') || !parsed.has_service) {
            if word == "--" {
                break;
            }
            if word.starts_with('-') {
                parsed.add_flag(word, &mut words, tree)?;
            } else {
                parsed.has_service = true;
                parsed.accepted.push(word);
            }
        }

        parsed.command = words.collect();
        Some(parsed)
    }

    fn add_flag(&mut self, word: String, rest: &mut impl Iterator<Item = String>, tree: &clap::Command) -> Option<()> {
        let (flag, attached) = word.split_once('=').map_or((word.as_str(), None), |(flag, value)| (flag, Some(value)));
        let attached = attached.map(str::to_owned);

        if VARIABLE_FLAGS.contains(&flag) {
            self.variables.push(attached.or_else(|| rest.next())?);
        } else if DIRECTORY_FLAGS.contains(&flag) {
            self.directory = Some(attached.or_else(|| rest.next())?);
        } else if !TERMINAL_FLAGS.contains(&flag) {
            let needs_value = find_flag(tree, flag)?.get_action().takes_values() && attached.is_none();
            self.accepted.push(word);
            self.accepted.extend(rest.take(usize::from(needs_value)));
            return Some(());
        }

        self.docker_flag.get_or_insert_with(|| flag.to_owned());
        Some(())
    }

    /// The command line that Orca accepts.
    fn corrected(&self) -> String {
        if !self.has_service {
            return "orca exec NAME -- sh".to_owned();
        }

        let mut command = if self.command.is_empty() { "sh".to_owned() } else { quote_command(&self.command) };
        if !self.variables.is_empty() {
            command = format!("env {} {command}", quote_command(&self.variables));
        }
        if let Some(directory) = &self.directory {
            command = format!("sh -c {}", quote(&format!("cd {} && exec {command}", quote(directory))));
        }
        format!("orca exec {} -- {command}", quote_command(&self.accepted))
    }
}

/// Explains an `exec` that lacks `--` before the command, or that has Docker's flags. `words` follow `exec`.
pub(super) fn explain_exec(words: &[&str], tree: &clap::Command) -> Option<Failure> {
    let parsed = ExecWords::parse(words, tree)?;

    let failure = match parsed.docker_flag.as_deref() {
        Some(flag) if TERMINAL_FLAGS.contains(&flag) => Failure::invalid_input(format!("`orca exec` has no `{flag}`"))
            .with_cause("standard input is always forwarded, and a terminal is allocated automatically"),
        Some(flag) => Failure::invalid_input(format!("`orca exec` has no `{flag}`"))
            .with_cause("the command itself sets variables and the working directory"),
        None if parsed.has_service => Failure::invalid_input("write `--` before the command to run")
            .with_cause("`--` separates Orca's own arguments from the command and its arguments"),
        None => Failure::invalid_input("`orca exec` needs a service, then `--`, then a command to run in it"),
    };
    Some(failure.with_fix(parsed.corrected()))
}

/// A flag of `exec`, or a global one.
fn find_flag<'a>(tree: &'a clap::Command, flag: &str) -> Option<&'a clap::Arg> {
    let mut arguments = tree.find_subcommand("exec")?.get_arguments().chain(tree.get_arguments());
    arguments.find(|argument| match flag.strip_prefix("--") {
        Some(long) => argument.get_long() == Some(long),
        None => argument.get_short().is_some_and(|short| flag == format!("-{short}")),
    })
}

/// The equivalent of `cp SOURCE DESTINATION`, if exactly one of them is `SERVICE:PATH`.
pub(super) fn explain_copy(arguments: &[&str]) -> Option<String> {
    let [source, destination] = arguments else { return None };

    match (source.split_once(':'), destination.split_once(':')) {
        (Some((service, path)), None) => {
            let local = destination_file(path, destination);
            Some(format!("orca exec {} -- cat {} > {}", quote(service), quote(path), quote(&local)))
        }
        (None, Some((service, path))) => {
            let script = format!("cat > {}", quote(&destination_file(source, path)));
            Some(format!("orca exec {} -- sh -c {} < {}", quote(service), quote(&script), quote(source)))
        }
        (Some(_), Some(_)) | (None, None) => None,
    }
}

/// Appends the name of the source file to a destination that is written as a directory.
fn destination_file(source: &str, destination: &str) -> String {
    let name = source.rsplit('/').next().unwrap_or(source);
    match destination.rsplit('/').next() {
        Some("") => format!("{destination}{name}"),
        Some("." | "..") => format!("{destination}/{name}"),
        Some(_) | None => destination.to_owned(),
    }
}
