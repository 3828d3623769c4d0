//! The arguments of `orca logs`, and the lines that they select.

use std::str::FromStr;

use clap::{ArgGroup, Args};
use jiff::tz::TimeZone;
use orca_model::id::{Label, ReplicaId};
use orca_model::time::Timestamp;
use orca_wire::message::logs::{LogPattern, LogSelection, StatusRange};

use crate::options::ServiceArg;
use crate::time::{Period, PeriodText, TimeError, parse_period};

/// The number of earlier lines that are shown when following.
const DEFAULT_FOLLOW_TAIL: u32 = 100;
/// Text that suggests a regular expression.
const REGEX_SYNTAX: [&str; 12] = ["|", ".*", ".+", "]+", "]*", "]{", "[0-9", "(?", "\\d", "\\w", "\\s", "\\b"];

#[derive(Debug, Clone, Default, Args)]
#[command(group(ArgGroup::new("pattern").args(["grep", "regex"])))]
pub struct LogsArgs {
    /// Services or replicas, as `service`, `project/service` or `service/r12`, or `project/` for all services of a
    /// project [default: the project of the current directory; without one, a search covers all projects]
    #[arg(value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
    /// Project of the services that are named without one; without a service, show the whole project
    #[arg(short, long, conflicts_with = "node")]
    pub project: Option<Label>,
    /// Follow the log output
    #[arg(short, long)]
    pub follow: bool,
    /// Show lines since this time, such as 10m, 09:30, yesterday, 2026-01-31 (local time) or 2026-01-31T14:00:00Z
    #[arg(long, value_name = "WHEN")]
    pub since: Option<String>,
    /// Show lines before this time
    #[arg(long, value_name = "WHEN")]
    pub until: Option<String>,
    /// Number of lines to show from the end of each service's log, or `all` [default: 100 when following, otherwise
    /// all]
    #[arg(short = 'n', long, value_name = "LINES")]
    pub tail: Option<Tail>,
    /// Show only this replica, such as r12
    #[arg(long, value_name = "REPLICA")]
    pub replica: Option<ReplicaId>,
    /// Show only lines that contain this text
    #[arg(long, value_name = "TEXT")]
    pub grep: Option<String>,
    /// Show only lines that match this regular expression
    #[arg(short = 'E', long, value_name = "PATTERN")]
    pub regex: Option<String>,
    /// Ignore case in --grep and --regex
    #[arg(short, long, requires = "pattern")]
    pub ignore_case: bool,
    /// Also show this many lines after each match
    #[arg(short = 'A', long, value_name = "LINES")]
    pub after_context: Option<u32>,
    /// Also show this many lines before each match
    #[arg(short = 'B', long, value_name = "LINES")]
    pub before_context: Option<u32>,
    /// Also show this many lines before and after each match
    #[arg(short = 'C', long, value_name = "LINES")]
    pub context_lines: Option<u32>,
    /// Show HTTP requests instead of output; without a service, show all requests
    #[arg(long)]
    pub requests: bool,
    /// Show only requests with these statuses, such as 404,5xx or 500-504
    #[arg(long, value_name = "STATUS", value_delimiter = ',', requires = "requests")]
    pub status: Vec<StatusRange>,
    /// Show Orca's own log on this node (admins only)
    #[arg(long, value_name = "NODE", conflicts_with_all = ["services", "replica", "requests"])]
    pub node: Option<String>,
    /// Prefix each line with its timestamp
    #[arg(short, long)]
    pub timestamps: bool,
}

/// The number of lines to show from the end of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tail {
    All,
    Lines(u32),
}

#[derive(Debug, thiserror::Error)]
#[error("expected a number of lines, or `all`")]
pub struct InvalidTail;

impl FromStr for Tail {
    type Err = InvalidTail;

    fn from_str(text: &str) -> Result<Tail, InvalidTail> {
        match text {
            "all" => Ok(Tail::All),
            _ => text.parse().map(Tail::Lines).map_err(|_| InvalidTail),
        }
    }
}

impl LogsArgs {
    /// The services, completed with `--project`.
    pub fn qualified_services(&self) -> Vec<ServiceArg> {
        let Some(project) = &self.project else { return self.services.clone() };
        if self.services.is_empty() {
            return vec![ServiceArg::Project(project.clone())];
        }

        self.services.iter().map(|arg| arg.clone().in_project(project)).collect()
    }

    pub fn selection(&self, now: Timestamp, zone: &TimeZone) -> Result<LogSelection, TimeError> {
        let text = PeriodText { since: self.since.as_deref(), until: self.until.as_deref(), follows: self.follow };
        let Period { since, until } = parse_period(text, now, zone)?;
        let tail = match self.tail {
            Some(Tail::Lines(lines)) => Some(lines),
            Some(Tail::All) => None,
            None => (self.follow && since.is_none()).then_some(DEFAULT_FOLLOW_TAIL),
        };
        let pattern_text = self.regex.as_ref().or(self.grep.as_ref()).cloned();

        Ok(LogSelection {
            since,
            until,
            tail,
            follow: self.follow,
            pattern: pattern_text.map(|text| LogPattern {
                text,
                is_regex: self.regex.is_some(),
                ignore_case: self.ignore_case,
            }),
            before: self.before_context.or(self.context_lines).unwrap_or(0),
            after: self.after_context.or(self.context_lines).unwrap_or(0),
            statuses: self.status.clone(),
        })
    }

    /// Explains why `--grep` may have matched nothing.
    pub fn no_match_hint(&self) -> Option<String> {
        let text = self.grep.as_deref()?;
        let is_anchored = text.starts_with('^') || text.ends_with('$');
        if is_anchored || REGEX_SYNTAX.iter().any(|syntax| text.contains(syntax)) {
            Some(format!("no line contains `{text}`; --grep matches text literally, so use --regex for a pattern"))
        } else if !self.ignore_case && text.to_lowercase() != text.to_uppercase() {
            Some(format!("no line contains `{text}`; --grep is case-sensitive unless you add -i"))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: LogsArgs,
    }

    fn parse(line: &str) -> Result<LogsArgs, clap::Error> {
        Command::try_parse_from(["logs"].into_iter().chain(line.split_whitespace())).map(|command| command.args)
    }

    #[test]
    fn flags_that_would_have_no_effect_are_refused() {
        for line in ["", "a b -i -E x", "--requests", "a --requests --status 404,5xx", "--node one -f -i --grep x"] {
            assert!(parse(line).is_ok(), "{line}");
        }
        for line in ["a -i", "a --grep x -E y", "a --status 500", "a --node one", "--requests --status 5"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn one_side_of_the_context_overrides_both() {
        let selection = parse("a -E x -C 3 -A 0").unwrap().selection(Timestamp(0), &TimeZone::UTC).unwrap();
        assert_eq!((selection.before, selection.after), (3, 0));
    }

    #[test]
    fn a_literal_without_matches_is_explained() {
        for (flags, advice) in [
            ("--grep ERROR|WARN", Some("--regex for a pattern")),
            ("--grep ^GET -i", Some("--regex for a pattern")),
            ("--grep took.*ms", Some("--regex for a pattern")),
            ("--grep [error]", Some("add -i")),
            ("--grep error -i", None),
            ("--grep 10.0.0.7", None),
            ("-E ERROR|WARN", None),
        ] {
            let hint = parse(&format!("a {flags}")).unwrap().no_match_hint();
            assert_eq!(hint.is_some(), advice.is_some(), "{flags}");
            assert!(hint.zip(advice).is_none_or(|(hint, advice)| hint.ends_with(advice)), "{flags}");
        }
    }

    #[test]
    fn the_project_flag_completes_the_names_that_have_no_project() {
        for (line, expected) in [("-p shop", "shop/"), ("-p shop web db/r2 blog/web", "shop/web shop/db/r2 blog/web")] {
            assert_eq!(parse(line).unwrap().qualified_services(), parse(expected).unwrap().services);
        }
    }
}
