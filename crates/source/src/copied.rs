//! Determines which entries at the top of a build context a Dockerfile can read.

/// Ignore patterns that exclude every other entry. [`None`] if the Dockerfile may read any path. That includes one that
/// copies nothing, because it probably relies on the `ONBUILD` triggers of its base image.
pub fn ignore_patterns(dockerfile: &str) -> Option<String> {
    let mut names = Vec::new();
    for line in instructions(dockerfile).lines() {
        let mut words = line.split_whitespace();
        let instruction = words.next().unwrap_or_default().to_ascii_uppercase();
        let words: Vec<&str> = words.collect();
        let (flags, paths) = words.split_at(words.iter().take_while(|word| word.starts_with("--")).count());

        match instruction.as_str() {
            "COPY" if flags.iter().any(|flag| flag.starts_with("--from=")) => {}
            "COPY" | "ADD" => {
                for source in paths.split_last()?.1 {
                    names.push(format!("!{}", first_component(source)?));
                }
            }
            "RUN" if flags.iter().any(|flag| is_context_bind_mount(flag)) => return None,
            "ONBUILD" => return None,
            _ => {}
        }
    }

    (!names.is_empty()).then(|| format!("*\n{}", names.join("\n")))
}

/// Whether this flag of `RUN` mounts the build context.
fn is_context_bind_mount(flag: &str) -> bool {
    let is_other_mount_type =
        ["type=cache", "type=secret", "type=tmpfs", "from="].iter().any(|part| flag.contains(*part));
    flag.starts_with("--mount") && !is_other_mount_type
}

/// The text without comments, with each instruction on one line.
pub fn instructions(dockerfile: &str) -> String {
    let lines = dockerfile.trim_start_matches('\u{feff}').lines().map(str::trim);
    let lines: Vec<&str> = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    lines.join("\n").replace("\\\n", " ")
}

/// The first component of a path, unless the path has variables, quotes, escapes or `..`.
fn first_component(path: &str) -> Option<&str> {
    let is_plain = !path.contains(['$', '"', '\'', '\\', '`', '[']) && !path.contains("..");
    path.split('/').find(|name| !matches!(*name, "" | ".")).filter(|_| is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sources_of_every_stage_are_included() {
        let text = "FROM a\r\ncopy --chown=1 package*.json \\\r\n\r\n ./src/app /app/\r\n# COPY . .\r\n\
                    RUN --mount=type=cache,target=/c true\r\nFROM b\r\nCOPY --from=0 . .\r\nADD /lib.tar /";
        assert_eq!(ignore_patterns(text).as_deref(), Some("*\n!package*.json\n!src\n!lib.tar"));
    }

    #[test]
    fn nothing_is_excluded_if_any_path_may_be_read() {
        assert_eq!(ignore_patterns("FROM a"), None);
        for line in ["COPY ./ .", "COPY $DIR .", "COPY [\"a b\", \".\"]", "COPY a/../b .", "RUN --mount=target=. make"]
        {
            assert_eq!(ignore_patterns(&format!("FROM a\nCOPY src .\n{line}")), None, "{line}");
        }
    }
}
