//! Hints for common usage errors: commands of Docker, Compose, Kubernetes and Kamal, and secret values passed as
//! arguments. All other usage errors keep clap's message.

use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::spelling::GLOBAL_FLAGS_WITH_VALUE;
use crate::commands::security::secrets::value_in_arguments_failure;
use crate::exit::Failure;
use crate::shell::quote;

const PROJECT_FLAGS: [&str; 2] = ["-p", "--project"];

/// Command names of other tools, and the equivalent Orca commands. `NAME` is replaced with the user's argument.
struct CommandAlias {
    foreign_names: &'static [&'static str],
    hints: &'static [&'static str],
}

const fn alias(foreign_names: &'static [&'static str], hints: &'static [&'static str]) -> CommandAlias {
    CommandAlias { foreign_names, hints }
}

const DEPLOY_HINTS: &[&str] = &["deploy the services in service.toml: orca deploy", "create a service.toml: orca init"];
const LIST_HINTS: &[&str] = &["list services: orca status", "list their replicas: orca ps"];
const REMOVE_HINTS: &[&str] = &["remove a service: orca rm NAME", "remove a whole project: orca rm PROJECT/"];
const EDIT_FILE_HINTS: &[&str] = &["change it in service.toml, then: orca deploy"];
const VALIDATE_HINT: &str = "validate the files and preview the changes: orca plan";
const EXPORT_HINT: &str = "print the running configuration: orca export NAME";
const SHELL_HINTS: &[&str] = &["open a shell in a replica: orca exec NAME"];
const NETWORK_HINTS: &[&str] =
    &["not needed: each project has its own network, and its services reach each other by name"];
const NODE_LIST_HINTS: &[&str] = &["list the nodes: orca nodes"];

const TOP_LEVEL_ALIASES: &[CommandAlias] = &[
    alias(&["apply", "create", "stack", "launch", "setup", "reload"], DEPLOY_HINTS),
    alias(
        &["upgrade"],
        &["deploy the services in service.toml: orca deploy", "upgrade Orca on all nodes: orca update"],
    ),
    alias(&["get", "services", "service", "svc", "details", "containers", "container", "pods"], LIST_HINTS),
    alias(&["destroy", "undeploy", "teardown"], REMOVE_HINTS),
    alias(
        &["describe", "inspect"],
        &["show the status of a service: orca status NAME", "diagnose a problem: orca why NAME", EXPORT_HINT],
    ),
    alias(
        &["pull"],
        &[
            "missing images are pulled during a deploy: orca deploy",
            "pull a tag again and replace the replicas: orca redeploy NAME",
        ],
    ),
    alias(
        &["build"],
        &[
            "set `build = \".\"` in service.toml, then build and deploy: orca deploy",
            "copy an image that Docker has built to the cluster: orca push IMAGE",
        ],
    ),
    alias(&["convert"], &["convert a Compose file to a service.toml: orca import compose"]),
    alias(&["validate", "lint", "check", "diff"], &[VALIDATE_HINT]),
    alias(&["config"], &[VALIDATE_HINT, EXPORT_HINT]),
    alias(&["kill"], &["stop a service: orca stop NAME"]),
    alias(&["pause", "unpause"], &["stop a service: orca stop NAME", "start it again: orca start NAME"]),
    alias(&["stats"], &["show resource usage: orca top"]),
    alias(&["attach"], &["follow the output of a service: orca logs NAME -f"]),
    alias(&["copy", "scp"], &["copy a file out of a replica: orca cp NAME:FILE ."]),
    alias(&["port"], &["show a service and its URLs: orca status NAME"]),
    alias(&["images", "image"], &["show services and their images: orca status"]),
    alias(&["network", "networks"], NETWORK_HINTS),
    alias(&["system", "prune"], &["remove unused images from the nodes: orca cleanup"]),
    alias(
        &["rollout"],
        &[
            "follow a rollout: orca status NAME -f",
            "roll back: orca rollback NAME",
            "list earlier rollouts: orca history NAME",
        ],
    ),
    alias(&["undo", "revert"], &["roll back to the previous revision: orca rollback NAME"]),
    alias(&["edit", "patch", "set", "expose", "autoscale", "annotate"], EDIT_FILE_HINTS),
    alias(&["cordon"], &["move all replicas off a node for maintenance: orca drain NAME"]),
    alias(&["uncordon"], &["allow replicas on a drained node again: orca undrain NAME"]),
    alias(&["taint", "label", "machine", "machines"], NODE_LIST_HINTS),
    alias(&["dump"], &["back up volumes: orca backup create", "save the cluster's state: orca snapshot save FILE"]),
    alias(&["shell", "sh", "bash", "ssh", "console"], SHELL_HINTS),
    alias(&["tls", "ssl", "acme"], &["list certificates: orca certs"]),
    alias(&["audit"], &["show the event log: orca events"]),
    alias(
        &["login", "logout", "registry"],
        &[
            "connect to a cluster: orca context add NAME --address HOST:PORT",
            "authenticate to a registry: add `[service.registry]` with `username` and `password` to service.toml",
        ],
    ),
    alias(&["daemon", "serve", "agent"], &["run a server: orca server"]),
    alias(&["new"], &["create a service.toml: orca init"]),
    alias(&["wait"], &["a deploy waits by default; to follow it again: orca status -f"]),
    alias(&["health", "info"], &["check this machine and the cluster: orca doctor"]),
];

/// Names of other tools. The word after such a name is the command.
const TOOLS: [&str; 8] = ["compose", "docker", "docker-compose", "podman", "kubectl", "k8s", "kamal", "app"];

/// Subcommands and resource types of other tools, which precede the name: `rollout undo deployment/web`.
const QUALIFIERS: [&str; 16] = [
    "container",
    "deploy",
    "deployment",
    "history",
    "inspect",
    "list",
    "ls",
    "node",
    "pod",
    "pods",
    "restart",
    "rm",
    "service",
    "status",
    "svc",
    "undo",
];

const SECRETS_ALIASES: &[CommandAlias] = &[
    alias(
        &["get", "show", "cat", "read", "view", "export"],
        &[
            "values are never shown; to list the names: orca secrets list",
            "to set another value: orca secrets set NAME",
        ],
    ),
    alias(&["add", "create", "put", "new", "edit", "update"], &["orca secrets set NAME"]),
];

const NODE_ALIASES: &[CommandAlias] = &[
    alias(&["ps", "status"], NODE_LIST_HINTS),
    alias(
        &["join"],
        &["add a machine over SSH: orca node add USER@HOST", "or create a join token for it: orca token create --join"],
    ),
];

const CONTEXT_ALIASES: &[CommandAlias] = &[alias(&["set", "use-context"], &["orca context use NAME"])];

/// A command line, split into the command path and the remaining words.
struct CommandLine<'a> {
    /// The canonical names of the command and subcommands, down to the one whose arguments are invalid.
    path: Vec<&'a str>,
    /// The words after the path.
    rest: Vec<&'a str>,
}

impl<'a> CommandLine<'a> {
    fn parse(arguments: &'a [String], tree: &'a clap::Command) -> CommandLine<'a> {
        let mut path = Vec::new();
        let mut rest = Vec::new();
        let mut current = Some(tree);
        let mut words = arguments.iter().skip(1).map(String::as_str);

        while let Some(word) = words.next() {
            let found = current.filter(|_| rest.is_empty()).and_then(|tree| tree.find_subcommand(word));
            if let Some(found) = found {
                path.push(found.get_name());
                current = Some(found);
            } else if GLOBAL_FLAGS_WITH_VALUE.contains(&word) && current.is_some_and(clap::Command::has_subcommands) {
                words.next();
            } else if !word.starts_with('-') || current.is_some_and(|tree| !tree.has_subcommands()) {
                rest.push(word);
            }
        }

        CommandLine { path, rest }
    }

    /// The words that are neither a flag nor the value of a flag.
    fn names(&self) -> impl Iterator<Item = &'a str> {
        let mut is_value = false;
        self.rest.iter().copied().filter(move |word| {
            let is_name = !is_value && !word.starts_with('-');
            is_value = !is_value && (GLOBAL_FLAGS_WITH_VALUE.contains(word) || PROJECT_FLAGS.contains(word));
            is_name
        })
    }
}

/// Explains a usage error. Returns `None` if clap's own message is sufficient.
pub fn explain_usage_error(error: &clap::Error, arguments: &[String], tree: &clap::Command) -> Option<Failure> {
    let command_line = CommandLine::parse(arguments, tree);

    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let word = error_context(error, ContextKind::InvalidSubcommand)?;
            let aliases = match command_line.path.as_slice() {
                [] => TOP_LEVEL_ALIASES,
                // The word may contain a secret.
                ["secrets", ..] if word.contains(['=', ':']) => return Some(value_in_arguments_failure(word)),
                ["secrets", ..] => SECRETS_ALIASES,
                ["node", ..] => NODE_ALIASES,
                ["context", ..] => CONTEXT_ALIASES,
                _ => return None,
            };

            let following = command_line.names().skip_while(|name| *name != word).skip(1);
            explain_foreign_command(aliases, word, following.collect())
        }
        ErrorKind::UnknownArgument
        | ErrorKind::InvalidValue
        | ErrorKind::ValueValidation
        | ErrorKind::MissingRequiredArgument
        | ErrorKind::TooManyValues => {
            let argument = error_context(error, ContextKind::InvalidArg).unwrap_or_default();
            // clap has recognized a misspelled Orca option.
            let is_misspelling = error.get(ContextKind::SuggestedArg).is_some() && argument.starts_with("--");

            match command_line.path.as_slice() {
                ["secrets", "set"] if error.kind() == ErrorKind::UnknownArgument && !is_misspelling => {
                    Some(value_in_arguments_failure(command_line.names().next().unwrap_or_default()))
                }
                ["scale"] if !is_misspelling => explain_scale(&command_line),
                ["deploy" | "plan"] => {
                    let value = error_context(error, ContextKind::InvalidValue).unwrap_or(argument);
                    let is_path = [".toml", ".yml", ".yaml"].iter().any(|end| value.ends_with(end))
                        || value.starts_with(['.', '/', '~']);
                    let command = command_line.path[0];
                    is_path.then(|| {
                        Failure::invalid_input(format!("`{value}` is not a valid service name"))
                            .with_cause("specify files and directories with -f")
                            .with_fix(format!("orca {command} -f {}", quote(value)))
                    })
                }
                ["up"] if matches!(argument, "-d" | "--detach") => Some(
                    Failure::invalid_input("`orca up` stays in the foreground, because it includes the server")
                        .with_fix("run the server separately, for example with systemd: orca server")
                        .with_fix("then deploy; the command exits when all services are running: orca deploy"),
                ),
                ["rm"] if matches!(argument, "-f" | "--force") => {
                    let name = command_line.names().find(|name| is_name(name)).unwrap_or("NAME");
                    let failure = Failure::invalid_input(format!("`orca rm` has no `{argument}`"));
                    Some(failure.with_fix(format!("to skip the confirmation prompt: orca rm {name} -y")))
                }
                path if is_only_missing_argument(error, "<SERVICE>") => {
                    let command = path.join(" ");
                    Some(
                        Failure::invalid_input(format!("`orca {command}` needs the name of a service"))
                            .with_fix(format!("orca {command} NAME"))
                            .with_fix("list services: orca status"),
                    )
                }
                _ => None,
            }
        }
        _ => None,
    }
}

fn error_context(error: &clap::Error, kind: ContextKind) -> Option<&str> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    }
}

/// Whether this argument is the only one that is missing.
fn is_only_missing_argument(error: &clap::Error, argument: &str) -> bool {
    error.kind() == ErrorKind::MissingRequiredArgument
        && matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::Strings(missing)) if missing == &[argument])
}

/// Suggests the equivalent of another tool's command. `following` holds the names after `word`.
fn explain_foreign_command(aliases: &[CommandAlias], word: &str, following: Vec<&str>) -> Option<Failure> {
    let find_alias = |word: &str| aliases.iter().find(|alias| alias.foreign_names.contains(&word));
    let (command, names) = match following.as_slice() {
        // `orca compose up -d`
        [next, names @ ..] if TOOLS.contains(&word) => (*next, names),
        names => (word, names),
    };

    let failure = Failure::invalid_input(format!("there is no command `{word}`"));
    let Some(alias) = find_alias(command) else {
        return TOOLS.contains(&word).then(|| {
            // Orca may have a command of the same name.
            let hint = match command == word {
                true => "list all commands: orca --help".to_owned(),
                false if command == "up" => DEPLOY_HINTS[0].to_owned(),
                false => format!("without `{word}`: orca {command} --help"),
            };
            failure.with_cause(format!("`{word}` is a command of another tool")).with_fix(hint)
        });
    };

    let failure = failure.with_cause("Orca uses a different command for this");
    let name = service_name(names);
    Some(alias.hints.iter().map(|hint| with_name(hint, name)).fold(failure, Failure::with_fix))
}

/// The name of the service among the arguments of another tool's command.
fn service_name<'a>(names: &[&'a str]) -> Option<&'a str> {
    let name = names.iter().copied().find(|name| !QUALIFIERS.contains(name))?;
    let name = name.split_once('/').filter(|(kind, _)| QUALIFIERS.contains(kind)).map_or(name, |(_, name)| name);
    is_name(name).then_some(name)
}

fn with_name(hint: &str, name: Option<&str>) -> String {
    let Some(name) = name else { return hint.to_owned() };
    let hint = hint.replace("NAME", name);
    match name.split_once('/') {
        Some((project, _)) => hint.replace("PROJECT/", &format!("{project}/")),
        None => hint,
    }
}

/// Whether the word can be used as a service name in a hint.
fn is_name(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '/'))
}

/// Explains a `scale` whose arguments are not a service and a number.
fn explain_scale(command_line: &CommandLine<'_>) -> Option<Failure> {
    let names: Vec<&str> = command_line.names().collect();
    let pairs: Vec<(&str, &str)> = names.iter().filter_map(|word| word.split_once('=')).collect();
    let flag_index = command_line.rest.iter().position(|word| word.starts_with("--replicas"));
    let flag_value = flag_index.and_then(|at| match command_line.rest[at].split_once('=') {
        Some((_, number)) => Some(number),
        None => command_line.rest.get(at + 1).copied(),
    });

    let failure = Failure::invalid_input("`orca scale` needs a service and a number of replicas");
    if !pairs.is_empty() {
        let lines = pairs.iter().map(|(name, number)| match is_name(name) && is_number(number) {
            true => format!("orca scale {name} {number}"),
            false => "orca scale NAME 3".to_owned(),
        });
        return Some(lines.fold(failure.with_cause("pass them as two arguments, without `=`"), Failure::with_fix));
    }

    let name = names.iter().find(|word| is_name(word) && !is_number(word)).copied().unwrap_or("NAME");
    let number = flag_value.into_iter().chain(names.iter().copied()).find(|word| is_number(word)).unwrap_or("3");
    let invalid = names.iter().filter(|word| **word != name).find(|word| !is_number(word));
    let negative = command_line.rest.iter().find(|word| word.starts_with('-') && is_number(&word[1..]));

    let failure = match (invalid, negative) {
        (Some(invalid), _) => failure.with_cause(format!("`{invalid}` is not a number; use digits")),
        (None, Some(invalid)) => failure.with_cause(format!("`{invalid}` is negative; `0` stops all replicas")),
        (None, None) => failure,
    };
    Some(failure.with_fix(format!("orca scale {name} {number}")))
}

fn is_number(word: &str) -> bool {
    word.parse::<u32>().is_ok()
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;
    use crate::output::render_failure;

    fn render_error(line: &str) -> String {
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let mut tree = super::super::command();
        let error = tree.try_get_matches_from_mut(&arguments).expect_err(line);
        match explain_usage_error(&error, &arguments, &tree) {
            Some(failure) => render_failure(&failure).iter().map(|line| line.render(false) + "\n").collect(),
            None => format!("clap: {}\n", error.to_string().lines().next().unwrap_or_default()),
        }
    }

    fn check(line: &str, expect: Expect) {
        expect.assert_eq(&render_error(line));
    }

    #[test]
    fn commands_of_other_tools_get_a_hint_with_the_equivalent() {
        check(
            "orca --json compose up -d",
            expect![[r#"
            error: there is no command `compose`
              why   `compose` is a command of another tool
              fix   deploy the services in service.toml: orca deploy
        "#]],
        );
        check(
            "orca docker-compose ps",
            expect![[r#"
            error: there is no command `docker-compose`
              why   `docker-compose` is a command of another tool
              fix   without `docker-compose`: orca ps --help
        "#]],
        );
        check(
            "orca kubectl get pods",
            expect![[r#"
            error: there is no command `kubectl`
              why   Orca uses a different command for this
              fix   list services: orca status
                    list their replicas: orca ps
        "#]],
        );
        check(
            "orca --context prod destroy shop/web",
            expect![[r#"
            error: there is no command `destroy`
              why   Orca uses a different command for this
              fix   remove a service: orca rm shop/web
                    remove a whole project: orca rm shop/
        "#]],
        );
        check(
            "orca up -d",
            expect![[r#"
            error: `orca up` stays in the foreground, because it includes the server
              fix   run the server separately, for example with systemd: orca server
                    then deploy; the command exits when all services are running: orca deploy
        "#]],
        );
        check(
            "orca rm -f web",
            expect![[r#"
            error: `orca rm` has no `-f`
              fix   to skip the confirmation prompt: orca rm web -y
        "#]],
        );
        check(
            "orca deploy ./docker-compose.yml",
            expect![[r#"
            error: `./docker-compose.yml` is not a valid service name
              why   specify files and directories with -f
              fix   orca deploy -f ./docker-compose.yml
        "#]],
        );
        check(
            "orca redeploy",
            expect![[r#"
                clap: error: the following required arguments were not provided:
            "#]],
        );
        // clap handles misspellings of Orca's own names.
        check(
            "orca statsu",
            expect![[r#"
            clap: error: unrecognized subcommand 'statsu'
        "#]],
        );
        for word in [
            "apply",
            "get",
            "pull",
            "build",
            "logs-tail",
            "create",
            "config",
            "inspect",
            "kill",
            "stats",
            "rollout",
            "images",
            "network",
            "copy",
            "shell",
            "audit",
            "login",
        ] {
            let message = render_error(&format!("orca {word} web"));
            assert!(word == "logs-tail" || message.contains("\n  fix   "), "{word}: {message}");
        }
    }

    #[test]
    fn no_alias_is_duplicated_or_is_an_orca_command() {
        let tree = super::super::command();
        for (aliases, path) in [
            (TOP_LEVEL_ALIASES, ""),
            (SECRETS_ALIASES, "secrets"),
            (NODE_ALIASES, "node"),
            (CONTEXT_ALIASES, "context"),
        ] {
            let tree = tree.find_subcommand(path).unwrap_or(&tree);
            let mut all: Vec<&str> = aliases.iter().flat_map(|alias| alias.foreign_names).copied().collect();
            for word in &all {
                assert!(tree.find_subcommand(word).is_none(), "{path} {word}");
            }

            let count = all.len();
            all.sort_unstable();
            all.dedup();
            assert_eq!(all.len(), count, "{path}");
        }
    }

    #[test]
    fn a_secret_on_the_command_line_is_not_echoed() {
        check(
            "orca secrets set DB_URL hunter2",
            expect![[r#"
            error: do not pass the value of a secret as an argument; nothing was set
              why   arguments are visible to all users of this machine (`ps`) and are saved in the shell history
              fix   enter it at a hidden prompt: orca secrets set DB_URL
                    or pipe it in: orca secrets set DB_URL < FILE
                    to set several secrets, import a file of NAME=value lines: orca secrets import FILE
        "#]],
        );
        for line in [
            "orca secrets set DB_URL hunter2",
            "orca secrets set DB_URL -shunter2",
            "orca secrets set DB_URL --hunter2",
            "orca secrets set DB_URL --value=hunter2",
            "orca secrets set DB_URL -p shop -- hunter2",
            "orca secrets set -p shop DB_URL hunter2 more",
            "orca secrets DB_URL=hunter2",
            "orca secret set DB_URL hunter2",
            "orca secret DB_URL=hunter2",
        ] {
            let message = render_error(line);
            assert!(!message.contains("hunter") && message.contains("orca secrets set DB_URL"), "{line}: {message}");
        }
        assert!(value_in_arguments_failure("hunter2!").fixes[0].ends_with(" NAME"));
        assert!(value_in_arguments_failure("shop/KEY=hunter2").fixes[0].ends_with(" shop/KEY"));
    }

    #[test]
    fn a_hint_keeps_the_meaning_of_the_command() {
        for (line, fix) in [
            ("orca rollout undo deployment/web", "roll back: orca rollback web"),
            ("orca kubectl describe pod web", "diagnose a problem: orca why web"),
            ("orca destroy web", "remove a whole project: orca rm PROJECT/"),
            ("orca system prune", "remove unused images from the nodes: orca cleanup"),
        ] {
            let message = render_error(line);
            assert!(message.contains(&format!("  {fix}\n")), "{line}: {message}");
        }

        for line in ["orca exec -d web -- sh", "orca exec --replica first web -- sh"] {
            assert!(render_error(line).starts_with("clap: "), "{line}");
        }
    }

    #[test]
    fn the_scale_hint_shows_a_service_and_a_number() {
        check(
            "orca scale web two",
            expect![[r#"
            error: `orca scale` needs a service and a number of replicas
              why   `two` is not a number; use digits
              fix   orca scale web 3
        "#]],
        );
        check(
            "orca scale web=2",
            expect![[r#"
            error: `orca scale` needs a service and a number of replicas
              why   pass them as two arguments, without `=`
              fix   orca scale web 2
        "#]],
        );
        check(
            "orca scale web=2 shop/db=3",
            expect![[r#"
            error: `orca scale` needs a service and a number of replicas
              why   pass them as two arguments, without `=`
              fix   orca scale web 2
                    orca scale shop/db 3
        "#]],
        );
        check(
            "orca scale web",
            expect![[r#"
            error: `orca scale` needs a service and a number of replicas
              fix   orca scale web 3
        "#]],
        );
        check(
            "orca scale web --replicas 4",
            expect![[r#"
            error: `orca scale` needs a service and a number of replicas
              fix   orca scale web 4
        "#]],
        );
        check(
            "orca scale web --replicas=4",
            expect![[r#"
            error: `orca scale` needs a service and a number of replicas
              fix   orca scale web 4
        "#]],
        );
        check(
            "orca scale web -1",
            expect![[r#"
            error: `orca scale` needs a service and a number of replicas
              why   `-1` is negative; `0` stops all replicas
              fix   orca scale web 3
        "#]],
        );
        check(
            "orca scale 2 web",
            expect![[r#"
            error: `orca scale` needs a service and a number of replicas
              fix   orca scale web 2
        "#]],
        );
    }
}
