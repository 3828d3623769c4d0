//! `webhooks`: manages the webhooks that deploy on a Git push or create previews for pull requests.

mod deploy;
pub mod output;
pub mod watch;

use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use orca_model::git::repo::{Branch, Repo};
use orca_model::git::webhook::PushOutcome;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::filter::EventFilter;
use orca_model::git::webhook::pull_request::PreviewRules;
use orca_model::git::webhook::status::StatusReporting;
use orca_model::id::{Label, OperationId};
use orca_model::secret::{SecretName, TokenId};
use orca_wire::message::call;
use orca_wire::message::client::{NewWebhook, WebhookInfo};
use orca_wire::message::output::{CreatedWebhook, WebhookTested};
use serde::Serialize;

use self::output::describe_commit;
use crate::commands::project::preview::parse_service_image;
use crate::commands::{connect_session, exit_success, other_project, report_change, terminal};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, RoleArg, ServiceArg};
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};
use crate::session::Session;
use crate::time;

#[derive(Debug, Subcommand)]
pub enum WebhookCommand {
    /// Create a webhook and print the settings to enter at the Git host
    Add(Box<WebhookAddArgs>),
    /// Let a service's admin webhook deploy it as an admin of the cluster
    Confirm(WebhookArgs),
    /// List webhooks with the result of the most recent push
    List,
    /// Remove a webhook
    Rm(WebhookArgs),
    /// Select the token with which a webhook reports its results as commit statuses
    Statuses(WebhookStatusesArgs),
    /// Check a push with the webhook's rights, and show the changes that it would apply now
    Test(WebhookTestArgs),
    /// Follow the current push or show an earlier one, with its build logs; exits like `orca deploy`
    Watch(watch::WatchArgs),
}

#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("reads_repo").args(["infra", "previews"])))]
pub struct WebhookAddArgs {
    /// Repository, as `owner/name` on GitHub or as an https://, ssh:// or http:// URL
    pub repo: Repo,
    /// Service to redeploy on a push; with --infra, the name of the webhook
    #[arg(required_unless_present = "reads_repo")]
    pub service: Option<String>,
    /// Deploy the projects defined in the repository
    #[arg(long)]
    pub infra: bool,
    /// Create a preview of this project for each pull request, except those from forks and bots
    #[arg(long, value_name = "PROJECT", conflicts_with = "service")]
    pub previews: Option<Label>,
    /// Branch to deploy, or the target branch of the pull requests; other branches are ignored
    #[arg(long, default_value_t)]
    pub branch: Branch,
    /// With --infra or --previews: repository directory that contains the projects; with --infra also Compose files,
    /// such as compose.yaml:compose.prod.yaml [default: the repository root]
    #[arg(long, value_name = "PATH", requires = "reads_repo")]
    pub path: Option<String>,
    /// With --infra or --previews: secret that holds the token or SSH key for a private repository
    #[arg(long, value_name = "SECRET", requires = "reads_repo")]
    pub credential: Option<SecretName>,
    /// Role that determines the permissions of a push
    #[arg(long, value_parser = RoleArg::parser_without_domains(), default_value = "deployer")]
    pub role: RoleArg,
    /// Prompt for the signing secret instead of generating one
    #[arg(long)]
    pub own_secret: bool,
    #[command(flatten)]
    pub rules: PreviewRuleArgs,
    #[command(flatten)]
    pub filter: EventFilterArgs,
}

#[derive(Debug, Clone, Args)]
pub struct EventFilterArgs {
    /// With --previews: account whose pull requests get a preview, or `*` for all except bots; can be repeated
    /// [default: *]
    #[arg(long = "author", value_name = "NAME", requires = "previews")]
    pub authors: Vec<String>,
    /// With --previews: create a preview only while the pull request has this label; can be repeated
    #[arg(long = "label", value_name = "LABEL", requires = "previews")]
    pub labels: Vec<String>,
    /// Deploy when the CI workflow with this name or file name succeeds, and ignore other workflows; can be repeated
    #[arg(long = "workflow", value_name = "NAME", conflicts_with = "infra")]
    pub workflows: Vec<String>,
    /// With --infra: deploy only this project, and do not apply cluster.toml; can be repeated. Otherwise, the project of
    /// the service
    #[arg(short = 'p', long = "project", value_name = "PROJECT", conflicts_with = "previews")]
    pub projects: Vec<Label>,
}

#[derive(Debug, Clone, Args)]
pub struct PreviewRuleArgs {
    /// With --previews: image of a service, in which `{number}`, `{commit}` and `{short_commit}` are replaced; can be
    /// repeated
    #[arg(long = "image", value_name = "SERVICE=IMAGE", value_parser = parse_service_image, requires = "previews")]
    pub images: Vec<(Label, String)>,
    /// With --previews: start each preview with copies of the project's volumes
    #[arg(long, requires = "previews")]
    pub with_data: bool,
    /// With --previews: lifetime of a preview after its last update [default: 3d]
    #[arg(long, value_name = "SPAN", value_parser = time::parse_duration, requires = "previews")]
    pub ttl: Option<Duration>,
    /// With --previews: start of the previews' names [default: pr]
    #[arg(long, value_name = "NAME", requires = "previews")]
    pub prefix: Option<Label>,
    /// With --previews: inherit this secret even though it gives access to the project's data; can be repeated
    #[arg(long, value_name = "SECRET", requires = "previews")]
    pub inherit: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub struct WebhookArgs {
    /// Webhook name or ID, as listed by `orca webhooks list`
    pub webhook: String,
}

#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("reporting").required(true).args(["credential", "automatic", "off"])))]
pub struct WebhookStatusesArgs {
    /// Webhook name or ID, as listed by `orca webhooks list`
    pub webhook: String,
    /// Secret that holds a token that may write commit statuses
    #[arg(long, value_name = "SECRET")]
    pub credential: Option<SecretName>,
    /// Git host that issued the token; required for github.com unless Orca fetches the repository
    #[arg(long, conflicts_with_all = ["automatic", "off"])]
    pub host: Option<String>,
    /// Use the token that reads the repository, if the Git host accepts it, as a new webhook does
    #[arg(long)]
    pub automatic: bool,
    /// Report no commit statuses
    #[arg(long)]
    pub off: bool,
}

#[derive(Debug, Clone, Args)]
pub struct WebhookTestArgs {
    /// Webhook name or ID, as listed by `orca webhooks list`
    pub webhook: String,
    /// Apply the changes and follow them like `watch`, even if the branch has no new commits, has failed or was rewritten; for
    /// previews, retry the failed ones
    #[arg(long)]
    pub deploy: bool,
    /// With --deploy: return immediately; the deploy continues in the cluster
    #[arg(long, requires = "deploy")]
    pub detach: bool,
}

#[derive(Serialize)]
struct WebhookTestOutput {
    commit: Option<Commit>,
    #[serde(rename = "would")]
    planned_changes: Vec<String>,
    /// The push that `--deploy --detach` has requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    operation: Option<OperationId>,
}

pub async fn run(command: WebhookCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        WebhookCommand::Add(mut args) => {
            let selected_project = if args.infra { None } else { args.filter.projects.pop() };
            if !args.infra && !args.filter.projects.is_empty() {
                return Err(Failure::invalid_input("a service has only one project").with_fix("pass --project once"));
            }

            let global = &GlobalOptions { selected_project, ..global.clone() };
            let secret = args.own_secret.then(|| terminal::read_secret("Webhook signing secret")).transpose()?;
            add(&connect_session(global).await?, output, *args, secret.map(|secret| secret.to_string())).await
        }
        WebhookCommand::Confirm(args) => {
            let session = connect_session(global).await?;
            output.confirm(&format!(
                "Let anyone who can push deploy the service of webhook {} as an admin of the cluster?",
                args.webhook
            ))?;
            let change = session.call(call::ConfirmWebhook { webhook: args.webhook.clone() }).await?;
            report_change(output, change, &format!("Confirmed {}", args.webhook))
        }
        WebhookCommand::List => list(&connect_session(global).await?, output).await,
        WebhookCommand::Rm(args) => {
            let session = connect_session(global).await?;
            output.confirm(&format!("Remove webhook {}?", args.webhook))?;
            let change = session.call(call::RemoveWebhook { webhook: args.webhook.clone() }).await?;
            report_change(output, change, &format!("Removed {}", args.webhook))
        }
        WebhookCommand::Statuses(args) => {
            let reporting = match args.credential {
                Some(name) => StatusReporting::Credential(name),
                None if args.off => StatusReporting::Off,
                None => StatusReporting::Automatic,
            };
            let session = connect_session(global).await?;
            let request = call::SetStatusReporting { webhook: args.webhook.clone(), reporting, host: args.host };
            let change = session.call(request).await?;
            report_change(output, change, &format!("Configured the commit statuses of {}", args.webhook))
        }
        WebhookCommand::Test(args) if args.deploy && !args.detach => {
            Box::pin(deploy::run(args.webhook, global, output)).await
        }
        WebhookCommand::Test(args) => test(&connect_session(global).await?, output, args).await,
        WebhookCommand::Watch(args) => Box::pin(watch::run(args, global, output)).await,
    }
}

async fn add(
    session: &Session,
    output: &Output,
    args: WebhookAddArgs,
    secret: Option<String>,
) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct WebhookOutput<'a> {
        id: &'a TokenId,
        name: &'a str,
        url: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        secret: Option<&'a str>,
    }

    let WebhookAddArgs { repo, service, infra, previews, branch, path, credential, role, own_secret: _, rules, filter } =
        args;
    let EventFilterArgs { authors, labels, workflows, projects } = filter;
    let filter = EventFilter { authors, labels, workflows, projects };
    let PreviewRuleArgs { images, with_data, ttl, prefix, inherit } = rules;
    let events = match (previews.is_some(), filter.workflows.is_empty()) {
        (true, true) => "pull request",
        (true, false) => "pull request and workflow run",
        (false, true) => "push",
        (false, false) => "workflow run or pipeline",
    };

    let service = match service {
        Some(text) if !infra => Some(Box::pin(qualify_service(session, text)).await?),
        name => name,
    };
    let service_name = previews.as_ref().map(ToString::to_string).or(service).unwrap_or_else(|| "infra".to_owned());
    let images = images.into_iter().collect();
    let lifetime_secs = ttl.map(|ttl| ttl.as_secs());
    let previews = previews.map(|_| PreviewRules { prefix, images, with_data, lifetime_secs, inherit });
    let role = Some(role.into());
    let webhook = NewWebhook { repo, service_name, branch, secret, infra, path, credential, role, previews, filter };

    let CreatedWebhook { id, name, url, secret } = session.call(call::AddWebhook(Box::new(webhook))).await?;
    if has_untrusted_certificate(&url) {
        output.warn(
            "the cluster has no domain, so a Git host will reject the certificate of this URL; set `domain` in \
             cluster.toml and take the new URL from `orca webhooks list --json`, or poll with [gitops]",
        );
    }

    if output.json {
        output.print_json("webhook", &WebhookOutput { id: &id, name: &name, url: &url, secret: secret.as_deref() });
        return exit_success();
    }

    output.print(&format!(
        "Created webhook {name}. Configure it for {events} events at the Git host:\n  URL     {url}\n"
    ));
    if let Some(secret) = &secret {
        output.print(&format!("  Secret  {secret}\n"));
        output.print_notice(&Text::styled(TextStyle::Dim, "The secret is shown only once."));
    }
    exit_success()
}

/// Adds the project to a short name. An unknown name is left to the server, whose error has the next step.
async fn qualify_service(session: &Session, text: String) -> Result<String, Failure> {
    let Ok(arg @ ServiceArg::Bare(_)) = text.parse::<ServiceArg>() else { return Ok(text) };
    let name = match session.resolve(&arg).await {
        Ok((name, _)) => name,
        Err(failure) if failure.exit == Exit::NotFound => return Ok(text),
        Err(failure) => return Err(failure),
    };

    other_project::refuse(session, &arg, &name.project).await?;
    Ok(name.to_string())
}

/// Without a domain, the URL has the address and port of a server, whose certificate is from the cluster's own CA.
fn has_untrusted_certificate(url: &str) -> bool {
    let authority = url.strip_prefix("https://").and_then(|rest| rest.split('/').next());
    authority.is_some_and(|authority| authority.contains(':'))
}

async fn list(session: &Session, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct WebhookList {
        webhooks: Vec<WebhookInfo>,
    }

    let webhooks = session.call(call::ListWebhooks).await?;
    if output.json {
        output.print_json("webhooks", &WebhookList { webhooks });
        return exit_success();
    }

    if webhooks.is_empty() {
        output.print_notice(&Text::styled(
            TextStyle::Dim,
            "There are no webhooks. Create one: orca webhooks add OWNER/REPO --infra",
        ));
    }
    output.print_lines(&rows(&output.screen(time::now()), &webhooks));

    for webhook in webhooks.iter().filter(|webhook| webhook.confirmed == Some(false)) {
        let name = &webhook.name;
        let notice =
            format!("{name} has no host access until an admin of the cluster runs: orca webhooks confirm {name}");
        output.print_notice(&Text::styled(TextStyle::Dim, notice));
    }
    for webhook in &webhooks {
        if let Some(error) = &webhook.status_error {
            output.warn(&format!("{} cannot report commit statuses: {error}", webhook.name));
        }
    }
    exit_success()
}

fn rows(screen: &Screen, webhooks: &[WebhookInfo]) -> Vec<Text> {
    let rows = webhooks.iter().map(|webhook| {
        vec![
            Text::plain(webhook.name.clone()),
            Text::styled(TextStyle::Dim, webhook.id.to_string()),
            Text::plain(format!("{} {}", webhook.repo, webhook.branch)),
            Text::plain(webhook.describe_action()),
            last_push_text(screen, webhook),
        ]
    });
    Table::new(screen, 0, &["NAME", "ID", "REPOSITORY", "ACTION", "LAST PUSH"].map(left), rows.collect()).into_lines()
}

pub fn last_push_text(screen: &Screen, webhook: &WebhookInfo) -> Text {
    match &webhook.last {
        _ if webhook.is_deploying() => Text::styled(TextStyle::Cyan, "a push is being deployed"),
        None => Text::styled(TextStyle::Dim, "no push yet"),
        Some(last) => {
            let style = if last.status == PushOutcome::Failed { TextStyle::Red } else { TextStyle::Plain };
            Text::styled(style, last.summary.clone())
                .append(TextStyle::Dim, format!(", {} ago", screen.age_of(last.at)))
        }
    }
}

async fn test(session: &Session, output: &Output, args: WebhookTestArgs) -> Result<ExitCode, Failure> {
    let WebhookTestArgs { webhook, deploy, detach: _ } = args;
    let WebhookTested { commit, planned_changes, operation } =
        session.call(call::TestWebhook { webhook, deploy }).await?;
    if output.json {
        output.print_json("test", &WebhookTestOutput { commit, planned_changes, operation });
        return exit_success();
    }

    if let Some(commit) = &commit {
        output.print(&format!("{}\n", describe_commit(commit)));
    }
    planned_changes.iter().for_each(|line| output.print(&format!("  {line}\n")));
    exit_success()
}
