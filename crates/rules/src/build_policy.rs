//! Refuses the parts of a build that would give it more access than its deployer has. The engine, not a container,
//! downloads the URL of an `ADD`, so it can read the node's loopback services. A custom frontend can do the same, and
//! can use the cache mounts of other projects.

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

    let text = dockerfile.trim_start_matches('\u{feff}').to_lowercase();
    if !may_reach_host && has_custom_frontend(&text) {
        return Err(PolicyError::CustomFrontend);
    }

    // A directive chooses one of two escape characters, so both interpretations are checked.
    for instruction in ['\\', '`'].into_iter().flat_map(|escape| instructions(&text, escape)) {
        let words: Vec<&str> = instruction.split_whitespace().skip_while(|word| *word == "onbuild").collect();
        match words.as_slice() {
            ["run", rest @ ..]
                if rest.iter().take_while(|word| word.starts_with("--")).any(|flag| *flag == "--network=host") =>
            {
                return Err(PolicyError::HostNetwork);
            }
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

/// Whether the source of an `ADD` is a URL, a Git address, or a variable that could expand to one.
fn is_remote_source(source: &str) -> bool {
    let is_ssh = source.split_once('@').is_some_and(|(_, rest)| rest.contains(':'));
    !source.starts_with("--") && (is_ssh || source.contains("://") || source.contains('$'))
}

fn has_custom_frontend(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("#!")).peekable();
    // BuildKit also reads the directive from a JSON document and from `//` comments.
    let is_json = lines.peek().is_some_and(|line| line.starts_with('{'));
    let comments = lines.map_while(|line| line.strip_prefix('#').or_else(|| line.strip_prefix("//")));
    let mut directives = comments.filter_map(|comment| comment.split_once('='));
    is_json
        || directives.any(|(key, value)| {
            let image = value.trim().trim_start_matches("docker.io/");
            key.trim() == "syntax" && image.split([':', '@']).next() != Some("docker/dockerfile")
        })
}

/// The instructions, each on one line. Quotes and escapes are removed, because they could hide a URL.
fn instructions(text: &str, escape: char) -> Vec<String> {
    let mut joined = String::new();
    for line in text.lines().filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#')) {
        match line.trim_end().strip_suffix(escape) {
            Some(start) => joined.push_str(start),
            None => joined.extend([line, "\n"]),
        }
    }

    // The JSON form needs no spaces, and can encode any character. Such a character counts as a variable.
    let plain = joined.replace("\",", " ").replace("\\u", "$").replace(['"', '\'', '\\', '`'], "");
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
