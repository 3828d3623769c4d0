//! Refuses the parts of a build that would give it more access than its deployer has. The engine, not a container,
//! downloads the URL of an `ADD`, so it can read the node's loopback services. A custom *frontend*, which is the image
//! that a `# syntax=` directive selects to interpret the Dockerfile, can do the same, and can use the cache mounts of
//! other projects.

use orca_model::collections::SortedMap;

/// The size limit of a Dockerfile, which is checked in memory.
pub const DOCKERFILE_BYTES_MAX: u64 = 1 << 20;

/// The `BUILDKIT_` arguments that affect only the image. Others select the frontend or the cache namespace.
const ALLOWED_BUILDKIT_ARGUMENTS: [&str; 2] = ["BUILDKIT_INLINE_CACHE", "BUILDKIT_SANDBOX_HOSTNAME"];

/// The refused part of a build. Each message names an alternative.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    #[error("the build argument {0} is reserved; remove it")]
    ReservedArgument(String),
    #[error("only an admin can build with a frontend other than docker/dockerfile; change `# syntax`")]
    CustomFrontend,
    #[error("a build cannot use the node's network; remove `--network=host`")]
    HostNetwork,
    #[error(
        "only an admin can `ADD` a URL or a variable, because the node itself would download it; use `RUN curl` or \
         `COPY`"
    )]
    RemoteSource,
}

/// Checks a Dockerfile and its build arguments. `may_reach_host` is true for a build that an admin requested.
pub fn check(dockerfile: &str, args: &SortedMap<String, String>, may_reach_host: bool) -> Result<(), PolicyError> {
    if let Some(name) = args.keys().find(|name| is_reserved_argument(name)) {
        return Err(PolicyError::ReservedArgument(name.clone()));
    }

    // A byte order mark is not part of the first line, and instructions are case-insensitive.
    let text = dockerfile.trim_start_matches('\u{feff}').to_lowercase();
    if !may_reach_host && has_custom_frontend(&text) {
        return Err(PolicyError::CustomFrontend);
    }

    // A directive chooses one of two escape characters, so both interpretations are checked.
    for instruction in ['\\', '`'].into_iter().flat_map(|escape| instructions(&text, escape)) {
        let words: Vec<&str> = instruction.split_whitespace().skip_while(|word| *word == "onbuild").collect();
        match words.as_slice() {
            ["run", arguments @ ..] if has_host_network_flag(arguments) => return Err(PolicyError::HostNetwork),
            // The last word of an `ADD` is its destination.
            ["add", sources @ .., _] if !may_reach_host && sources.iter().copied().any(is_remote_source) => {
                return Err(PolicyError::RemoteSource);
            }
            _ => {}
        }
    }

    Ok(())
}

fn is_reserved_argument(name: &str) -> bool {
    name.starts_with("BUILDKIT_") && !ALLOWED_BUILDKIT_ARGUMENTS.contains(&name)
}

/// Whether the arguments of a `RUN` have `--network=host` among the flags that precede the command.
fn has_host_network_flag(arguments: &[&str]) -> bool {
    let mut flags = arguments.iter().take_while(|word| word.starts_with("--"));
    flags.any(|flag| *flag == "--network=host")
}

/// Whether the source of an `ADD` is a URL, a Git address, or a variable that could expand to one.
fn is_remote_source(source: &str) -> bool {
    let is_ssh = source.split_once('@').is_some_and(|(_, rest)| rest.contains(':'));
    let is_flag = source.starts_with("--");
    !is_flag && (is_ssh || source.contains("://") || source.contains('$'))
}

/// Whether the lowercase Dockerfile may select another frontend than `docker/dockerfile`.
fn has_custom_frontend(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("#!")).peekable();

    // BuildKit also reads the directive from a JSON document. That is not parsed here, so any such file counts.
    if lines.peek().is_some_and(|line| line.starts_with('{')) {
        return true;
    }

    // Directives are in the comments at the start of the file. BuildKit also accepts `//` comments.
    for line in lines {
        let Some(comment) = line.strip_prefix('#').or_else(|| line.strip_prefix("//")) else { break };
        let Some((key, value)) = comment.split_once('=') else { continue };

        let image = value.trim().trim_start_matches("docker.io/");
        let name_without_tag = image.split([':', '@']).next();
        if key.trim() == "syntax" && name_without_tag != Some("docker/dockerfile") {
            return true;
        }
    }

    false
}

/// The instructions, each on one line. Quotes and escapes are removed, because they could hide a URL.
fn instructions(text: &str, escape: char) -> Vec<String> {
    // A line that ends with the escape character continues on the next line that is not empty or a comment.
    let mut joined = String::new();
    for line in text.lines().filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#')) {
        match line.trim_end().strip_suffix(escape) {
            Some(start) => joined.push_str(start),
            None => joined.extend([line, "\n"]),
        }
    }

    // The JSON form, `ADD ["a","b"]`, needs no spaces between its words.
    let separated = joined.replace("\",", " ");
    // A JSON escape can encode any character, so it is treated like a variable.
    let marked = separated.replace("\\u", "$");
    let plain = marked.replace(['"', '\'', '\\', '`'], "");

    plain.lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a deployer and an admin may build it.
    fn permitted(dockerfile: &str, argument: Option<&str>) -> (bool, bool) {
        let args = argument.into_iter().map(|name| (name.to_owned(), "x".to_owned())).collect();
        (check(dockerfile, &args, false).is_ok(), check(dockerfile, &args, true).is_ok())
    }

    #[test]
    fn ordinary_dockerfiles_are_permitted() {
        let text = "# syntax=docker/dockerfile:1\nFROM node\n# ADD http://example.com/a /a\nADD --chown=$USER . $HOME\n\
                    RUN --mount=type=cache,target=/c curl https://example.com \\\n && echo --network=host\n";
        assert_eq!(permitted(text, Some("BUILDKIT_INLINE_CACHE")), (true, true));
        assert_eq!(permitted("FROM a\r\nADD logo-git@2x.png /a\r\n", None), (true, true));
    }

    #[test]
    fn downloads_by_the_node_and_custom_frontends_need_an_admin() {
        for text in [
            "FROM a\nADD http://example.com/a /a",
            "FROM a\nonbuild add \\\n# comment\n  ht\"tp:/\"/example.com/a /a",
            "FROM a\nADD deploy@example.com:shop.git /a",
            "# escape=`\nFROM a\nAD`\nD $URL /a",
            "FROM a\nADD [\"http:\\u002f/example.com/a\",\"/a\"]",
            "\u{feff}#!/bin/x\n#  Syntax = example.com/frontend\nFROM a",
            "// syntax=docker/dockerfile-other",
            "{\"syntax\": \"example.com/frontend\"}",
        ] {
            assert_eq!(permitted(text, None), (false, true), "{text}");
        }
    }

    #[test]
    fn the_host_network_and_reserved_arguments_are_always_refused() {
        assert_eq!(permitted("FROM a\nRUN --mount=type=cache,target=/c --network=\"host\" true", None), (false, false));
        for name in ["BUILDKIT_SYNTAX", "BUILDKIT_CACHE_MOUNT_NS"] {
            assert_eq!(permitted("FROM a", Some(name)), (false, false));
        }
    }
}
