//! Selects the commands that print stale data when the cluster has no quorum, and their exit code in that case.

use std::process::ExitCode;

use crate::cli::{BackupSubcommand, ClientCommand, Command};
use crate::commands::integrations::webhooks::WebhookCommand;
use crate::commands::project::preview::EnvCommand;
use crate::commands::security::secrets::SecretsCommand;
use crate::commands::security::token::TokenCommand;
use crate::commands::service::job::JobCommand;
use crate::commands::storage::backup::BackupCommand;
use crate::commands::storage::snapshot::SnapshotCommand;
use crate::commands::storage::volume::VolumeCommand;
use crate::exit::{Exit, Failure};

/// The behaviour of a command without quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StalePolicy {
    /// The command acts on its reads or waits for changes, so it must not see stale data.
    Refuse,
    /// The command prints stale data and exits with `Exit::NoQuorum` (11).
    Print,
    /// The command succeeds with a warning.
    Accept,
}

impl StalePolicy {
    pub fn of(command: &Command) -> StalePolicy {
        let Command::Client(command) = command else { return StalePolicy::Refuse };
        let only_prints = match command {
            ClientCommand::Snapshot { command: SnapshotCommand::Save(_) } => return StalePolicy::Accept,
            ClientCommand::Status(args) => !args.follow,
            ClientCommand::Logs(args) => !args.follow,
            ClientCommand::Events(args) => !args.follow,
            ClientCommand::Job { command: JobCommand::Logs(args) } => !args.follow,
            ClientCommand::Top(args) => args.once,
            ClientCommand::Ps(_)
            | ClientCommand::Ls
            | ClientCommand::Nodes
            | ClientCommand::Why(_)
            | ClientCommand::Ask(_)
            | ClientCommand::History(_)
            | ClientCommand::Export(_)
            | ClientCommand::Job { command: JobCommand::Ls(_) | JobCommand::History(_) }
            | ClientCommand::Env { command: EnvCommand::List }
            | ClientCommand::Secrets { command: SecretsCommand::List(_) }
            | ClientCommand::Token { command: TokenCommand::List }
            | ClientCommand::Certs { command: None }
            | ClientCommand::Webhooks { command: WebhookCommand::List }
            | ClientCommand::Volume { command: VolumeCommand::Ls(_) }
            | ClientCommand::Backup { command: BackupSubcommand::Cluster(BackupCommand::List(_)) } => true,
            _ => false,
        };

        if only_prints { StalePolicy::Print } else { StalePolicy::Refuse }
    }

    /// The result of a command that has read stale data.
    pub fn apply_to_result(self, result: Result<ExitCode, Failure>) -> Result<ExitCode, Failure> {
        match result {
            Ok(code) if self == StalePolicy::Accept || code != ExitCode::from(Exit::Success) => Ok(code),
            Ok(_) => Err(Failure::new(Exit::NoQuorum, "no server with a quorum can be reached; the output is stale")
                .with_fix("start the stopped servers, or restore UDP connectivity between the servers")
                .with_see_also("orca doctor")),
            // The object may exist in the current state.
            Err(mut failure) if failure.exit == Exit::NotFound => {
                failure.exit = Exit::NoQuorum;
                Err(failure.with_cause("no server with a quorum can be reached, so this result is stale"))
            }
            Err(failure) => Err(failure),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;
    use crate::cli::{self, Cli};

    fn policy(line: &str) -> StalePolicy {
        let matches = cli::command().try_get_matches_from(["orca"].into_iter().chain(line.split(' '))).unwrap();
        StalePolicy::of(&Cli::from_arg_matches(&matches).unwrap().command)
    }

    #[test]
    fn commands_that_act_or_follow_never_read_stale_data() {
        for line in ["status", "nodes", "why api", "logs api", "top --once", "secrets list", "certs", "volume ls"] {
            assert_eq!(policy(line), StalePolicy::Print, "{line}");
        }
        for line in ["deploy", "plan", "stop api", "status -f", "logs -f api", "top", "tui", "certs trust"] {
            assert_eq!(policy(line), StalePolicy::Refuse, "{line}");
        }
        assert_eq!(policy("snapshot save state"), StalePolicy::Accept);
    }

    #[test]
    fn a_stale_read_exits_with_11_and_a_stale_snapshot_with_0() {
        let done = ExitCode::from(Exit::Success);
        assert_eq!(StalePolicy::Print.apply_to_result(Ok(done)).unwrap_err().exit, Exit::NoQuorum);
        assert_eq!(StalePolicy::Accept.apply_to_result(Ok(done)).unwrap(), done);
        assert_eq!(exit_after_stale_read(Exit::NotFound), Exit::NoQuorum);
        assert_eq!(exit_after_stale_read(Exit::Unauthorised), Exit::Unauthorised);
    }

    fn exit_after_stale_read(exit: Exit) -> Exit {
        StalePolicy::Print.apply_to_result(Err(Failure::new(exit, "failed"))).unwrap_err().exit
    }
}
