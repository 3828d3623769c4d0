//! `secrets`: sets, generates, lists, restores, removes and re-encrypts secrets. Values are never read back.

mod generation;
mod restart;
mod scope;

use std::fs;
use std::io::{self, IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_config::env_file;
use orca_model::collections::SortedSet;
use orca_model::command::Refusal;
use orca_model::human::count;
use orca_model::id::Label;
use orca_model::limit::SECRET_LENGTH_MAX;
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_wire::message::call;
use orca_wire::message::client::{Request, SecretInfo, SetSecret};
use orca_wire::message::output::{Whoami, token_projects};
use serde::Serialize;
use zeroize::Zeroizing;

use self::generation::SecretGeneration;
use self::restart::change_and_restart;
pub use self::scope::{SecretScope, SecretScopeArgs};
use crate::commands::{connect_session, connect_session_for_wait, exit_success, report_change, terminal};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};
use crate::scope::ProjectScope;
use crate::session::{Session, decode};
use crate::time;

/// The maximum size of a value or a .env file.
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub enum SecretsCommand {
    /// Set a secret from standard input, a prompt or a file
    Set(SecretSetArgs),
    /// Set secrets to random values, unless they are already set
    Generate(SecretGenerateArgs),
    /// List secrets with their versions and the services that use them; values are never shown
    List(ProjectArgs),
    /// Return a secret to the value that it had before its last change, within 7 days
    Restore(SecretRestoreArgs),
    /// Remove a secret and its previous value
    Rm(SecretRmArgs),
    /// Set secrets from a file of NAME=value lines
    Import(SecretImportArgs),
    /// Re-encrypt secrets with new data keys, without restarting services
    Rotate(ProjectArgs),
}

#[derive(Debug, Clone, Args)]
pub struct ProjectArgs {
    /// Only the secrets of this project [default: those of the current project, or else all secrets]
    #[arg(short, long)]
    pub project: Option<Label>,
    /// Only the secrets that belong to no project
    #[arg(long, conflicts_with = "project")]
    pub global: bool,
}

impl ProjectArgs {
    /// The selected project, or else the current one if it is certain.
    fn project(&self, scope: &ProjectScope) -> Option<Label> {
        let args = SecretScopeArgs { project: self.project.clone(), global: self.global, settings: false };
        match args.select(scope.current()) {
            SecretScope::Project(project) | SecretScope::CurrentProject(project) => Some(project),
            SecretScope::Global | SecretScope::Settings | SecretScope::Unknown(_) => None,
        }
    }
}

#[derive(Debug, Clone, Args)]
pub struct SecretSetArgs {
    /// Secret name, consisting of letters, digits and underscores
    pub name: String,
    /// Store the exact bytes of this file, or of standard input for `-`
    #[arg(long)]
    pub file: Option<PathBuf>,
    /// Restart the services that use an older value, and restore that value if they do not become ready
    #[arg(long, conflicts_with = "settings")]
    pub restart: bool,
    #[command(flatten)]
    pub scope: SecretScopeArgs,
}

#[derive(Debug, Clone, Args)]
pub struct SecretGenerateArgs {
    /// Secret names
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Number of letters and digits, 16 to 1024
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u16).range(16..=1024))]
    pub length: u16,
    /// Also set TOKEN to a JSON Web Token with this role, signed with NAME; can be repeated
    #[arg(long, value_name = "TOKEN=ROLE")]
    pub jwt: Vec<String>,
    #[command(flatten)]
    pub scope: SecretScopeArgs,
}

#[derive(Debug, Clone, Args)]
pub struct SecretRestoreArgs {
    /// Secret name
    pub name: String,
    /// Restart the services that use another value, and wait until they are ready
    #[arg(long, conflicts_with = "settings")]
    pub restart: bool,
    #[command(flatten)]
    pub scope: SecretScopeArgs,
}

#[derive(Debug, Clone, Args)]
pub struct SecretRmArgs {
    /// Secret name
    pub name: String,
    #[command(flatten)]
    pub scope: SecretScopeArgs,
}

#[derive(Debug, Clone, Args)]
pub struct SecretImportArgs {
    /// A .env file, or `-` for standard input
    #[arg(default_value = "-")]
    pub file: PathBuf,
    #[command(flatten)]
    pub scope: SecretScopeArgs,
}

pub async fn run(command: SecretsCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let projects = ProjectScope::new(None);
    let select = |scope: &SecretScopeArgs| scope.select(projects.current());
    match command {
        SecretsCommand::Set(args) => Box::pin(set(&args, &select(&args.scope), global, output)).await,
        SecretsCommand::Generate(args) => generate(&args, &select(&args.scope), global, output).await,
        SecretsCommand::Import(SecretImportArgs { file, scope }) => {
            let scope = select(&scope);
            let secrets = import(&file, &scope)?;
            let session = connect_session(global).await?;
            let names: Vec<SecretName> = secrets.iter().map(|(name, _)| name.clone()).collect();
            scope.check_unambiguous(&session, &names).await?;

            let secrets =
                secrets.into_iter().map(|(name, value)| SetSecret { name, value: value.to_string() }).collect();
            let change = session.call(call::SetSecrets { secrets, only_new: false }).await?;
            report_change(output, change, &summary(&session, "Set", &names).await)
        }
        SecretsCommand::List(args) => {
            list(&connect_session(global).await?, output, args.project(&projects), args.global).await
        }
        SecretsCommand::Restore(SecretRestoreArgs { name, restart, scope }) => {
            let scope = select(&scope);
            let name = scope.name(&name)?;
            let request = Request::RestoreSecret { name: name.clone() };
            Box::pin(change(name, &scope, &request, restart, global, output)).await
        }
        SecretsCommand::Rm(SecretRmArgs { name, scope }) => {
            let scope = select(&scope);
            let name = scope.name(&name)?;
            let session = connect_session(global).await?;
            // Do not prompt for a removal that the cluster will reject.
            scope.check_unambiguous(&session, std::slice::from_ref(&name)).await?;
            check_removable(&session, &name).await?;
            output.confirm(&format!("Remove secret {name}?"))?;
            report_change(
                output,
                session.call(call::RemoveSecret { name: name.clone() }).await?,
                &format!("Removed {name}"),
            )
        }
        SecretsCommand::Rotate(args) => {
            rotate(&connect_session(global).await?, output, args.project(&projects), args.global).await
        }
    }
}

async fn set(
    args: &SecretSetArgs,
    scope: &SecretScope,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    if args.name.contains('=') {
        return Err(value_in_arguments_failure(&args.name));
    }
    if args.name.parse::<SecretName>().is_err() {
        // Do not echo the argument, because it may be the secret value.
        return Err(Failure::invalid_input("this is not a valid secret name; nothing was set")
            .with_cause("use letters, digits and underscores, and do not start with a digit")
            .with_fix(
                "pass only the name, then type the value at a prompt or pipe it in: orca secrets set NAME --project PROJECT",
            ));
    }

    let name = scope.name(&args.name)?;
    let value = read_value(&name, args.file.as_deref())?;
    let request = match str::from_utf8(&value) {
        Ok(text) => {
            let secrets = vec![SetSecret { name: name.clone(), value: text.to_owned() }];
            Request::SetSecrets { secrets, only_new: false }
        }
        Err(_) => Request::SetBinarySecret { name: name.clone(), value: OpaqueBytes(value.to_vec()) },
    };
    Box::pin(change(name, scope, &request, args.restart, global, output)).await
}

/// Sends the request that sets or restores one secret.
async fn change(
    name: SecretName,
    scope: &SecretScope,
    request: &Request,
    restart: bool,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let session = if restart { connect_session_for_wait(global).await? } else { connect_session(global).await? };
    let names = std::slice::from_ref(&name);
    scope.check_unambiguous(&session, names).await?;

    let verb = if matches!(request, Request::RestoreSecret { .. }) { "Restored" } else { "Set" };
    if restart {
        let summary = format!("{verb} {name}{}", readers_note(names));
        return Box::pin(change_and_restart(&session, &name, request, &summary, global, output)).await;
    }

    let change = decode(session.request(request).await?)?;
    report_change(output, change, &summary(&session, verb, names).await)
}

/// The error for a secret value on the command line. It never repeats the value, because others may see the screen.
pub fn value_in_arguments_failure(argument: &str) -> Failure {
    let name = argument.split(['=', ':']).next().unwrap_or_default();

    let project = argument.contains('/').then(|| name.split_once('/')).flatten();
    let name = match project {
        Some((project, name)) if is_secret_name(name) && is_project_name(project) => format!("{project}/{name}"),
        Some(_) => "NAME".to_owned(),
        None if is_secret_name(name) => name.to_owned(),
        None => "NAME".to_owned(),
    };

    Failure::invalid_input("do not pass the value of a secret as an argument; nothing was set")
        .with_cause("arguments are visible to all users of this machine (`ps`) and are saved in the shell history")
        .with_fix(format!("enter it at a hidden prompt: orca secrets set {name}"))
        .with_fix(format!("or pipe it in: orca secrets set {name} < FILE"))
        .with_fix("to set several secrets, import a file of NAME=value lines: orca secrets import FILE")
}

fn is_secret_name(name: &str) -> bool {
    let first = name.bytes().next();
    first.is_some_and(|c| c.is_ascii_alphabetic() || c == b'_')
        && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_')
}

fn is_project_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
}

async fn generate(
    args: &SecretGenerateArgs,
    scope: &SecretScope,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct GeneratedSecrets {
        generated: Vec<SecretName>,
        kept: Vec<SecretName>,
    }

    let generation = parse_generation_request(args, scope)?;
    let session = connect_session(global).await?;
    scope.check_unambiguous(&session, &generation.all().cloned().collect::<Vec<_>>()).await?;
    let (generated, kept) = match store_generated(&session, &generation).await {
        // A concurrent command has set one of the secrets, whose value is now kept.
        Err(failure) if failure.exit == Exit::Conflict => store_generated(&session, &generation).await?,
        result => result?,
    };

    if output.json {
        output.print_json("generated_secrets", &GeneratedSecrets { generated, kept });
        return exit_success();
    }
    for name in &generated {
        output.print(&format!("Generated {name}{}.\n", readers_note(std::slice::from_ref(name))));
    }
    for name in &kept {
        output.print(&format!("Kept {name}, which is already set.\n"));
    }
    exit_success()
}

/// Returns the names of the secrets that were generated, and of those that were already set.
async fn store_generated(
    session: &Session,
    generation: &SecretGeneration,
) -> Result<(Vec<SecretName>, Vec<SecretName>), Failure> {
    let (secrets, kept) = generation.values(&list_secrets(session, None).await?, time::now())?;
    let generated = secrets.iter().map(|secret| secret.name.clone()).collect();
    if !secrets.is_empty() {
        session.call(call::SetSecrets { secrets, only_new: true }).await?;
    }
    Ok((generated, kept))
}

fn parse_generation_request(args: &SecretGenerateArgs, scope: &SecretScope) -> Result<SecretGeneration, Failure> {
    let names = args.names.iter().map(|text| parse_generated_name(scope, text)).collect::<Result<_, _>>()?;
    let tokens = args.jwt.iter().map(|text| parse_jwt_option(scope, text)).collect::<Result<_, _>>()?;
    SecretGeneration::new(names, tokens, usize::from(args.length))
}

fn parse_generated_name(scope: &SecretScope, text: &str) -> Result<SecretName, Failure> {
    match text.contains('=') {
        true => Err(value_in_arguments_failure(text)),
        false => scope.name(text),
    }
}

/// Parses `TOKEN=ROLE`.
fn parse_jwt_option(scope: &SecretScope, text: &str) -> Result<(SecretName, String), Failure> {
    match text.split_once('=').filter(|(_, role)| !role.is_empty()) {
        Some((name, role)) => scope.name(name).map(|name| (name, role.to_owned())),
        None => Err(Failure::invalid_input(format!("`--jwt {text}` has no role"))
            .with_fix("use TOKEN=ROLE, such as ANON_KEY=anon")),
    }
}

/// Re-encrypts the secrets of one project, or of every scope that the caller may change, one scope at a time.
async fn rotate(
    session: &Session,
    output: &Output,
    project: Option<Label>,
    is_global: bool,
) -> Result<ExitCode, Failure> {
    let scopes =
        if project.is_some() || is_global { SortedSet::from([project]) } else { writable_scopes(session).await? };

    let mut rotated: Vec<String> = Vec::new();
    let mut last_change = None;
    for project in scopes {
        let scope =
            project.as_ref().map_or_else(|| "global secrets".to_owned(), |project| format!("project {project}"));
        last_change = Some(session.call(call::RotateSecrets { project }).await.map_err(|failure| {
            let failure = failure.with_cause(format!("re-encryption failed for {scope}"));
            if rotated.is_empty() {
                failure
            } else {
                failure.with_cause(format!("already re-encrypted: {}", rotated.join(", ")))
            }
        })?);
        rotated.push(scope);
    }

    let last_change = last_change.expect("there is one scope at least");
    report_change(output, last_change, &format!("Secrets re-encrypted with new keys: {}", rotated.join(", ")))
}

/// The scopes that the caller may change. Each is a project, or `None` for the global secrets.
async fn writable_scopes(session: &Session) -> Result<SortedSet<Option<Label>>, Failure> {
    let Whoami { project, projects, .. } = session.call(call::Whoami).await?;
    // A project-scoped caller also sees the global secrets, but may not change them.
    if let Some(own) = token_projects(project, projects) {
        return Ok(own.names().iter().cloned().map(Some).collect());
    }
    let secrets = list_secrets(session, None).await?;
    Ok(secrets.iter().map(|secret| secret.name.project().cloned()).chain([None]).collect())
}

/// The value for `secrets set`: from a file, a prompt or standard input.
fn read_value(name: &SecretName, file: Option<&Path>) -> Result<Zeroizing<Vec<u8>>, Failure> {
    if file.is_none() && io::stdin().is_terminal() {
        let typed = terminal::read_secret(&format!("Value of {name}"))?;
        if terminal::discard_input() {
            return Err(Failure::invalid_input("the prompt accepts only one line; nothing was set")
                .with_fix(format!("read the value from a file: orca secrets set {name} --file FILE")));
        }
        return Ok(Zeroizing::new(typed.as_bytes().to_vec()));
    }

    let path = file.unwrap_or(Path::new("-"));
    let mut bytes = read(path, &source_name(path))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(Failure::invalid_input(format!("a secret can have at most {SECRET_LENGTH_MAX} bytes"))
            .with_fix("keep large data in a volume"));
    }
    if file.is_none() {
        let length = without_line_end(&bytes).len();
        bytes.truncate(length);
    }
    if bytes.is_empty() {
        return Err(Failure::invalid_input("the value is empty").with_fix("pipe it in, or type it at the prompt"));
    }
    Ok(bytes)
}

/// Removes the line end that `echo` adds to a single line of text. In any other value, the last bytes are data.
fn without_line_end(bytes: &[u8]) -> &[u8] {
    let line = bytes.strip_suffix(b"\r\n").or_else(|| bytes.strip_suffix(b"\n")).unwrap_or(bytes);
    let is_text = str::from_utf8(line).is_ok_and(|text| text.chars().all(|c| c == '\t' || !c.is_control()));
    if is_text { line } else { bytes }
}

async fn summary(session: &Session, verb: &str, names: &[SecretName]) -> String {
    let action = match names {
        [name] => format!("{verb} {name}"),
        several => format!("{verb} {}", count(several.len() as u64, "secret")),
    };
    // The secrets are set, so a failure to list their users must not fail the command.
    let may_be_used = list_secrets(session, None)
        .await
        .ok()
        .is_none_or(|secrets| secrets.iter().any(|secret| names.contains(&secret.name) && !secret.used_by.is_empty()));
    let restart_hint = if may_be_used { ". Running services keep the old value until `orca restart`" } else { "" };
    format!("{action}{}{restart_hint}", readers_note(names))
}

fn readers_note(names: &[SecretName]) -> &'static str {
    if names.iter().any(SecretName::is_global) { ", readable by every project" } else { "" }
}

async fn check_removable(session: &Session, name: &SecretName) -> Result<(), Failure> {
    let secrets = list_secrets(session, name.project().cloned()).await?;
    match secrets.into_iter().find(|secret| secret.name == *name) {
        None => Err(Failure::new(Exit::NotFound, Refusal::NoSecret(name.clone()).to_string())
            .with_fix("`orca secrets list` lists all secrets")),
        Some(SecretInfo { used_by, settings, .. }) if used_by.is_empty() && settings.is_empty() => Ok(()),
        Some(SecretInfo { name, used_by, settings, .. }) if used_by.is_empty() => {
            let users = settings.join(", ");
            Err(Failure::new(Exit::Conflict, format!("secret {name} is used by {users}"))
                .with_fix("first remove it from the settings (`orca deploy -f cluster.toml`), or remove the webhook"))
        }
        Some(SecretInfo { name, used_by: by, .. }) => {
            Err(Failure::new(Exit::Conflict, Refusal::SecretInUse { name, by }.to_string()))
        }
    }
}

pub async fn list_secrets(session: &Session, project: Option<Label>) -> Result<Vec<SecretInfo>, Failure> {
    let listed = session.call(call::ListSecrets { project }).await?;
    Ok([listed.secrets, listed.settings_secrets].concat())
}

async fn list(
    session: &Session,
    output: &Output,
    project: Option<Label>,
    is_global: bool,
) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct SecretList {
        secrets: Vec<SecretInfo>,
    }

    let mut secrets = list_secrets(session, project).await?;
    secrets.retain(|secret| !is_global || secret.name.project().is_none());
    if output.json {
        output.print_json("secrets", &SecretList { secrets });
    } else {
        if secrets.is_empty() {
            output.print_notice(&Text::styled(TextStyle::Dim, "No secrets are set."));
        }
        output.print_lines(&rows(&output.screen(time::now()), &secrets));
    }
    exit_success()
}

fn rows(screen: &Screen, secrets: &[SecretInfo]) -> Vec<Text> {
    let rows = secrets.iter().map(|secret| {
        let settings = secret.settings.iter().cloned();
        let used: Vec<String> = secret.used_by.iter().map(ToString::to_string).chain(settings).collect();
        let used = if used.is_empty() { Text::styled(TextStyle::Dim, "unused") } else { Text::plain(used.join(", ")) };
        vec![
            Text::plain(secret.name.to_string()),
            Text::styled(TextStyle::Dim, screen.cell("version ", secret.version, "")),
            Text::styled(TextStyle::Dim, format!("{} ago by {}", screen.age_of(secret.at), secret.by)),
            used,
        ]
    });
    Table::new(screen, 0, &["NAME", "VERSION", "CHANGED", "USED BY"].map(left), rows.collect()).into_lines()
}

pub fn import(path: &Path, scope: &SecretScope) -> Result<Vec<(SecretName, Zeroizing<String>)>, Failure> {
    let source = source_name(path);
    // This is an unlikely file name and may be a secret passed by mistake.
    if path.to_string_lossy().contains('=') && !path.exists() {
        return Err(value_in_arguments_failure(&path.to_string_lossy()));
    }

    let bytes = read(path, &source)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        // The truncated input may end in the middle of a value.
        return Err(Failure::invalid_input(format!("{source} is larger than {} KiB", FILE_BYTES_MAX >> 10))
            .with_cause("nothing was set")
            .with_fix("split it into several files"));
    }

    let text = orca_config::text::decode(&bytes).map(Zeroizing::new).map_err(|_| {
        Failure::invalid_input(format!("{source} is not UTF-8 text"))
            .with_cause("nothing was set")
            .with_fix("save it as UTF-8; to set a binary value: orca secrets set NAME --file FILE")
    })?;
    let pairs = env_file::assignments(&text).map_err(|line| {
        // Report only the line number, because the line may contain a secret.
        Failure::new(Exit::InvalidInput, format!("{source}:{line}: expected NAME=value"))
            .with_cause("nothing was set")
            .with_fix("put a multi-line value in quotes, and close every quote")
    })?;
    if pairs.is_empty() {
        return Err(Failure::invalid_input(format!("{source} contains no NAME=value lines")));
    }

    pairs.into_iter().map(|(name, value)| Ok((scope.name(name)?, Zeroizing::new(value)))).collect()
}

fn source_name(path: &Path) -> String {
    if path == Path::new("-") { "standard input".to_owned() } else { path.display().to_string() }
}

/// A file, or standard input for `-`. Reads one byte more than the limit, so that the caller can detect an excess.
fn read(path: &Path, source: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let mut bytes = Zeroizing::new(Vec::new());
    let result = match path == Path::new("-") {
        true => io::stdin().lock().take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes),
        false => fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)),
    };
    result.map_err(|error| Failure::invalid_input(format!("{source} cannot be read")).with_cause(error.to_string()))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_too_long_sets_nothing_instead_of_half_a_value() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let longest = format!("A={}", "x".repeat(usize::try_from(FILE_BYTES_MAX).unwrap() - 2));
        fs::write(file.path(), &longest).unwrap();
        assert_eq!(import(file.path(), &SecretScope::Global).unwrap()[0].1.len(), longest.len() - 2);
        fs::write(file.path(), longest + "x").unwrap();
        let failure = import(file.path(), &SecretScope::Global).unwrap_err();
        assert!(failure.message.contains("larger than 1024 KiB"), "{}", failure.message);
    }

    #[test]
    fn a_file_is_imported_in_the_encodings_that_editors_use() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}export KEY=\"\u{e4}\r\nb\r\n\"\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), utf16.as_slice()] {
            fs::write(file.path(), bytes).unwrap();
            let secrets = import(file.path(), &SecretScope::Global).unwrap();
            assert_eq!((secrets[0].0.name(), secrets[0].1.as_str()), ("KEY", "\u{e4}\nb\n"));
        }
        fs::write(file.path(), b"KEY=\xe4\n").unwrap();
        assert!(import(file.path(), &SecretScope::Global).unwrap_err().message.contains("is not UTF-8"));
    }

    #[test]
    fn only_a_single_line_of_text_loses_its_line_end() {
        for line in ["a b\tc", "a b\tc\n", "a b\tc\r\n"] {
            assert_eq!(without_line_end(line.as_bytes()), b"a b\tc");
        }
        let exact: [&[u8]; 6] = [b"a\nb\n", b"a\r\nb\r\n", b"a\nb", b"a\n\n", b"\xff\n", b"a\0b\n"];
        for bytes in exact {
            assert_eq!(without_line_end(bytes), bytes);
        }
    }

    #[test]
    fn a_value_from_a_file_is_exact() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "line\r\n").unwrap();
        assert_eq!(read_value(&"KEY".parse().unwrap(), Some(file.path())).unwrap().as_slice(), b"line\r\n");
    }
}
