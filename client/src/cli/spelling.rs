//! Alternative spellings of commands and flags, such as `ls` for `list` and `secret` for `secrets`.
//!
//! The synonyms apply to the whole command tree, so a new command accepts them too. They are hidden: the help, the hints
//! and the manual use one name for each command.

use std::ffi::OsString;

use clap::{Arg, Command};

/// Flags of every command that take the next word as their value.
pub const GLOBAL_FLAGS_WITH_VALUE: [&str; 2] = ["--context", "--timeout"];

/// A command with one name of a group also accepts the others, unless another command has that name.
const VERBS: &[&[&str]] = &[
    &["ls", "list"],
    &["rm", "remove", "delete", "revoke", "unset"],
    &["create", "add", "new"],
    &["use", "switch", "select"],
];

/// The words of [`VERBS`] that suit only some objects. They have synonyms, but are a synonym only in the named command.
const SPECIFIC_VERBS: [(&str, &str); 4] =
    [("revoke", "token"), ("unset", "secrets"), ("switch", "context"), ("select", "context")];

/// The singular and the plural, which are synonyms like [`VERBS`].
const NOUNS: &[&[&str]] = &[
    &["backup", "backups"],
    &["ban", "bans"],
    &["cert", "certs", "certificate", "certificates"],
    &["context", "contexts"],
    &["domain", "domains"],
    &["env", "envs", "preview", "previews"],
    &["event", "events"],
    &["job", "jobs"],
    &["log", "logs"],
    &["operation", "operations"],
    &["secret", "secrets"],
    &["snapshot", "snapshots"],
    &["token", "tokens"],
    &["volume", "volumes"],
    &["webhook", "webhooks"],
];

/// A command with one long flag of a group also accepts the other.
const FLAGS: &[&[&str]] = &[&["tail", "last"], &["expires", "ttl"]];

/// Adds the synonyms of all subcommands and flags below `command`.
pub fn add_synonyms(command: Command) -> Command {
    let parent = command.get_name().to_owned();
    let names: Vec<String> = command
        .get_subcommands()
        .flat_map(|subcommand| subcommand.get_all_aliases().chain([subcommand.get_name()]))
        .map(str::to_owned)
        .collect();
    let flags: Vec<String> = command.get_arguments().filter_map(Arg::get_long).map(str::to_owned).collect();

    let command = command.mut_args(|argument| {
        let synonyms = unused_synonyms(FLAGS, argument.get_long().unwrap_or_default(), &flags);
        argument.aliases(synonyms)
    });
    command.mut_subcommands(|subcommand| {
        let mut synonyms = unused_synonyms(&[VERBS, NOUNS].concat(), subcommand.get_name(), &names);
        synonyms.retain(|word| SPECIFIC_VERBS.iter().all(|(verb, owner)| verb != word || *owner == parent));
        add_synonyms(subcommand.aliases(synonyms))
    })
}

fn unused_synonyms(groups: &[&[&'static str]], word: &str, used: &[String]) -> Vec<&'static str> {
    let synonyms = groups.iter().filter(|group| group.contains(&word)).flat_map(|group| group.iter().copied());
    synonyms.filter(|synonym| !used.iter().any(|name| name == synonym)).collect()
}

/// Rewrites the spellings that clap cannot express, because the command is elsewhere in the tree: `node ls` is `nodes`.
/// `arguments` starts with the name of the binary.
pub fn normalize(mut arguments: Vec<OsString>, tree: &Command) -> Vec<OsString> {
    let Some(first) = next_word(&arguments, 1) else { return arguments };
    let second = next_word(&arguments, first + 1);

    let word = arguments[first].to_string_lossy().into_owned();
    let verb = second.map(|index| arguments[index].to_string_lossy().into_owned());
    let command = tree.find_subcommand(&word);
    let requests_help = arguments.iter().any(|argument| argument == "-h" || argument == "--help");

    match (command.map_or(word.as_str(), Command::get_name), second.zip(verb.as_deref())) {
        ("help", _) => {
            arguments.remove(first);
            arguments.push("--help".into());
            // The command may have another spelling too.
            return normalize(arguments, tree);
        }
        ("node" | "nodes", Some((second, "ls" | "list"))) => {
            arguments[first] = "nodes".into();
            arguments.remove(second);
        }
        ("certs", Some((second, "ls" | "list"))) => {
            arguments.remove(second);
        }
        ("node" | "nodes", Some((_, "drain" | "undrain"))) => {
            arguments.remove(first);
        }
        ("nodes", Some(_)) => arguments[first] = "node".into(),
        ("project" | "projects", Some((_, "ls" | "list"))) => {
            arguments.remove(first);
        }
        ("projects", None) => arguments[first] = "ls".into(),
        // A plural alone lists the objects, as `nodes` and `certs` do.
        (_, None) if word.ends_with('s') && !requests_help && command.is_some_and(has_list) => {
            arguments.insert(first + 1, "ls".into());
        }
        _ => {}
    }
    arguments
}

/// The index of the first argument from `start` that is neither a flag nor the value of a global flag.
fn next_word(arguments: &[OsString], start: usize) -> Option<usize> {
    let mut index = start;
    loop {
        match arguments.get(index)?.to_string_lossy().as_ref() {
            "--" => return None,
            flag if GLOBAL_FLAGS_WITH_VALUE.contains(&flag) => index += 2,
            flag if flag.starts_with('-') => index += 1,
            _ => return Some(index),
        }
    }
}

fn has_list(command: &Command) -> bool {
    command.find_subcommand("ls").is_some()
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::super::examples::EXAMPLES;
    use super::super::{Cli, command};
    use super::*;

    /// The parsed command line, or the help or error that it prints.
    fn parse(tree: &mut Command, line: &str) -> Result<String, String> {
        let arguments = normalize(line.split_whitespace().map(OsString::from).collect(), tree);
        let matches = tree.try_get_matches_from_mut(arguments).map_err(|error| error.to_string())?;
        Ok(format!("{:?}", Cli::from_arg_matches(&matches).unwrap()))
    }

    #[track_caller]
    fn assert_same(tree: &mut Command, line: &str, canonical: &str) {
        let expected = parse(tree, canonical).unwrap();
        assert_eq!(parse(tree, line), Ok(expected), "{line}");
    }

    #[test]
    fn every_command_accepts_the_synonyms_of_its_verb_and_of_its_flags() {
        let groups: [&[&str]; 5] = [
            &["ls", "list"],
            &["rm", "remove", "delete"],
            &["create", "add"],
            &["--tail", "--last"],
            &["--expires", "--ttl"],
        ];
        let mut tree = command();
        let mut count = 0;

        for (path, examples) in EXAMPLES {
            let words: Vec<&str> = examples[0].split(' ').collect();
            let position = path.split_whitespace().count();
            let group = groups.iter().find(|group| group.contains(&words[position]));
            for synonym in group.into_iter().copied().flatten() {
                let line = [&words[..position], &[*synonym], &words[position + 1..]].concat().join(" ");
                assert_same(&mut tree, &line, examples[0]);
                count += 1;
            }

            let command = path.split_whitespace().fold(&tree, |command, name| command.find_subcommand(name).unwrap());
            let flags = command
                .get_arguments()
                .flat_map(|flag| flag.get_all_aliases().into_iter().flatten().chain(flag.get_long()));
            let flags: Vec<String> = flags.map(|flag| format!("--{flag}")).collect();
            for group in groups {
                let accepted = group.iter().filter(|flag| flags.iter().any(|known| known == *flag)).count();
                assert!(accepted == 0 || accepted == group.len(), "`{path}` accepts only a part of {group:?}");
            }
        }
        assert!(count > 40, "{count}");
    }

    #[test]
    fn every_command_group_accepts_its_singular_and_its_plural() {
        const WITHOUT_PLURAL: [&str; 5] = ["import", "maintenance", "notify", "dataplane", "standby"];
        let mut tree = command();

        for (path, examples) in EXAMPLES {
            let Some((group, _)) = path.split_once(' ').filter(|(group, _)| !WITHOUT_PLURAL.contains(group)) else {
                continue;
            };
            let singular = group.trim_end_matches('s');
            for name in [singular.to_owned(), format!("{singular}s")] {
                assert_same(&mut tree, &examples[0].replacen(group, &name, 1), examples[0]);
            }

            if path.ends_with(" ls") || path.ends_with(" list") {
                assert_same(&mut tree, &format!("orca {singular}s"), &format!("orca {path}"));
            }
        }
    }

    #[test]
    fn a_command_is_found_under_the_object_that_it_acts_on() {
        let mut tree = command();
        for (line, canonical) in [
            ("orca node ls", "orca nodes"),
            ("orca --context ls nodes --timeout 5s list --json", "orca --context ls --timeout 5s nodes --json"),
            ("orca node drain n1 --detach", "orca drain n1 --detach"),
            ("orca nodes undrain n1", "orca undrain n1"),
            ("orca cert ls", "orca certs"),
            ("orca project list", "orca ls"),
            ("orca projects", "orca ls"),
            ("orca token rm ci", "orca token revoke ci"),
            ("orca secret unset KEY -p shop", "orca secrets rm KEY -p shop"),
            ("orca context switch prod", "orca context use prod"),
            ("orca log web --last 5", "orca logs web --tail 5"),
            ("orca events --tail 5", "orca events --last 5"),
        ] {
            assert_same(&mut tree, line, canonical);
        }
    }

    #[test]
    fn help_is_a_command_and_a_plural_keeps_its_help() {
        let mut tree = command();
        for (line, usage) in [
            ("orca help", "Usage: orca [OPTIONS] <COMMAND>"),
            ("orca help job run", "Usage: orca job run"),
            ("orca help node ls", "Usage: orca nodes"),
            ("orca secrets --help", "Usage: orca secrets [OPTIONS] <COMMAND>"),
        ] {
            let help = parse(&mut tree, line).unwrap_err();
            assert!(help.contains(usage) && !help.starts_with("error"), "{line}: {help}");
        }
    }

    #[test]
    fn arguments_and_unrelated_verbs_are_not_synonyms() {
        let mut tree = command();
        for line in ["orca exec nodes -- ls", "orca logs node ls", "orca --context help status", "orca node rm ls"] {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert_eq!(normalize(arguments.clone(), &tree), arguments);
        }
        for line in ["orca revoke web", "orca volume unset shop/data", "orca secrets add KEY"] {
            assert!(parse(&mut tree, line).is_err(), "{line}");
        }
    }
}
