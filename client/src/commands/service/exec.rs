//! `exec`: runs a command in a replica, forwards its input and output, and exits with its exit code.

use std::io;
use std::process::ExitCode;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use orca_model::id::ReplicaId;
use orca_model::secret::OpaqueBytes;
use orca_wire::Stream;
use orca_wire::message::agent::{ExecEnvironment, ExecInput, ExecOutput};
use orca_wire::message::client::{Exec, Request};
use orca_wire::stream::Sender;
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::commands::{connect_session, other_project, terminal};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg};
use crate::session::{ResponseStream, Session};

/// The size of each read from standard input, which is enough for a pasted page.
const CHUNK_BYTES: usize = 16 * 1024;
const DEFAULT_SHELL: [&str; 3] = ["sh", "-c", "if command -v bash >/dev/null; then exec bash; else exec sh; fi"];

#[derive(Debug, Clone, Args)]
pub struct ExecArgs {
    /// Service or replica, as `service`, `project/service` or `service/r12`
    pub service: ServiceArg,
    /// Replica to run the command in, such as r12 [default: any ready replica]
    #[arg(long, value_name = "REPLICA")]
    pub replica: Option<ReplicaId>,
    /// User to run the command as, by name or ID [default: the user of the container]
    #[arg(short, long, value_name = "USER[:GROUP]", value_parser = NonEmptyStringValueParser::new())]
    pub user: Option<String>,
    /// Variable to set for the command; a name alone passes its value on this machine; can be repeated
    #[arg(short, long = "env", value_name = "NAME[=VALUE]", value_parser = NonEmptyStringValueParser::new())]
    pub env: Vec<String>,
    /// Working directory of the command [default: that of the container]
    #[arg(short, long, value_name = "DIR", value_parser = parse_working_directory)]
    pub workdir: Option<String>,
    /// Do not allocate a terminal
    #[arg(short = 'T', long)]
    pub no_tty: bool,
    /// Has no effect, because input is always forwarded
    #[arg(short, long, alias = "stdin", hide = true)]
    pub interactive: bool,
    /// Has no effect, because a terminal is detected
    #[arg(short, long, hide = true)]
    pub tty: bool,
    /// Command to run, with its arguments [default: bash if the image has it, otherwise sh]
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

fn parse_working_directory(text: &str) -> Result<String, &'static str> {
    if text.starts_with('/') { Ok(text.to_owned()) } else { Err("the path must start with a slash") }
}

/// Like Docker, it omits a name without a value that is not set on this machine.
fn with_value(variable: String) -> Option<String> {
    if variable.contains('=') {
        return Some(variable);
    }
    std::env::var(&variable).ok().map(|value| format!("{variable}={value}"))
}

pub async fn run(args: ExecArgs, global: &GlobalOptions) -> Result<ExitCode, Failure> {
    let ExecArgs { service: arg, replica, user, env, workdir, no_tty, interactive: _, tty: _, command } = args;
    let command = if command.is_empty() { DEFAULT_SHELL.map(str::to_owned).into() } else { command };
    let environment =
        ExecEnvironment { variables: env.into_iter().filter_map(with_value).collect(), working_directory: workdir };

    let session = connect_session(global).await?;
    let (service, named_replica) = session.resolve(&arg).await?;
    other_project::refuse(&session, &arg, &service.project).await?;
    let wants_terminal = !no_tty && terminal::is_interactive();
    let size = wants_terminal.then(terminal::window_size);
    let replica = replica.or(named_replica);
    let request = Exec { service, replica, command, terminal: size, stdin: true, user, environment };

    let mut stream = session.stream(&Request::Exec(request)).await?;
    // An interactive command may be idle for as long as its user is.
    stream.allow_long_pauses();

    let raw_mode = match size {
        Some(_) => Some(
            terminal::TerminalMode::raw()
                .map_err(|error| Failure::general("the terminal cannot be used").with_cause(error.to_string()))?,
        ),
        None => None,
    };
    let result = relay(&session, stream, size.is_some()).await;
    drop(raw_mode);
    result
}

async fn relay(session: &Session, stream: Stream, forwards_resizes: bool) -> Result<ExitCode, Failure> {
    let Stream { mut sender, receiver } = stream;
    let mut responses = ResponseStream::new(receiver);
    // These signals would otherwise exit without restoring the terminal.
    let mut terminated = listen(SignalKind::terminate())?;
    let mut hung_up = listen(SignalKind::hangup())?;

    let forwarding = forward_input(&mut sender, forwards_resizes);
    tokio::pin!(forwarding);
    let mut is_input_closed = false;
    loop {
        tokio::select! {
            next = responses.next::<ExecOutput>() => match next {
                Ok(Some(ExecOutput::Stdout(bytes))) => write(&mut io::stdout().lock(), &bytes)?,
                Ok(Some(ExecOutput::Stderr(bytes))) => write(&mut io::stderr().lock(), &bytes)?,
                Ok(Some(ExecOutput::Exit { code })) => {
                    // An exit code that does not fit in a byte becomes a general failure.
                    return Ok(ExitCode::from(u8::try_from(code).unwrap_or(Exit::General.code())));
                }
                Ok(Some(ExecOutput::Failed { reason })) => {
                    return Err(Failure::general("the command could not be run").with_cause(reason));
                }
                Ok(None) => return Err(Failure::general("the connection closed before the command finished")),
                Err(error) => return Err(error.into_failure(session)),
            },
            result = &mut forwarding, if !is_input_closed => {
                is_input_closed = true;
                // The command's remaining output matters more than the reason it stopped accepting input.
                if let Err(error) = result {
                    tracing::info!(%error, "stopped forwarding input");
                }
            }
            _ = terminated.recv() => return Ok(Exit::Interrupted.into()),
            _ = hung_up.recv() => return Ok(Exit::Interrupted.into()),
        }
    }
}

fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::general("cannot install a signal handler").with_cause(error.to_string()))
}

/// Sends standard input and, if `forwards_resizes` is set, each change of the window size.
async fn forward_input(sender: &mut Sender, forwards_resizes: bool) -> io::Result<()> {
    let mut stdin = tokio::io::stdin();
    let mut resized = signal(SignalKind::window_change())?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let input = tokio::select! {
            read = stdin.read(&mut chunk) => match read? {
                0 => ExecInput::End,
                length => ExecInput::Bytes(OpaqueBytes(chunk[..length].to_vec())),
            },
            _ = resized.recv(), if forwards_resizes => ExecInput::Resize(terminal::window_size()),
        };
        let is_last = matches!(input, ExecInput::End);
        sender.send(&input).await.map_err(io::Error::other)?;
        if is_last {
            return sender.finish().await.map_err(io::Error::other);
        }
    }
}

fn write(out: &mut impl io::Write, bytes: &OpaqueBytes) -> Result<(), Failure> {
    let written = out.write_all(&bytes.0).and_then(|()| out.flush());
    written.map_err(|error| Failure::general("cannot write the output of the command").with_cause(error.to_string()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        args: ExecArgs,
    }

    #[test]
    fn flags_end_at_the_command_with_or_without_two_dashes() {
        for (line, user, command) in [
            ("exec web", None, ""),
            ("exec -it web sh", None, "sh"),
            ("exec web ls -la -u x", None, "ls -la -u x"),
            ("exec web -u postgres psql --user app", Some("postgres"), "psql --user app"),
            ("exec --stdin --tty web -u 0 -- git log -- file", Some("0"), "git log -- file"),
            ("exec web git log -- file", None, "git log -- file"),
        ] {
            let args = CommandLine::try_parse_from(line.split(' ')).unwrap().args;
            assert_eq!((args.user.as_deref(), args.command.join(" ").as_str()), (user, command), "{line}");
        }
    }
}
