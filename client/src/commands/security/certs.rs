//! `certs`: lists each certificate's host, issuer, expiry and issuance errors, retries orders, and installs the cluster
//! CA.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use clap::{Args, Subcommand};
use orca_model::certificate::status::{CertificateStatus, Origin};
use orca_model::certificate::{UntrustedReason, wildcard_of};
use orca_model::human::{age, count};
use orca_model::time::Timestamp;
use orca_wire::message::call;
use serde::Serialize;

use crate::commands::{connect_session, exit_success, report_change};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};
use crate::session::Session;
use crate::time;

/// The directory of local CA certificates on Debian, Ubuntu and Alpine.
const CA_DIRECTORY: &str = "/usr/local/share/ca-certificates";
/// The command that adds the certificates in that directory to the trust store.
const UPDATE_CA_COMMAND: &str = "update-ca-certificates";
/// A certificate that expires in fewer days is highlighted, because it should have been renewed already.
const EXPIRY_WARNING_DAYS: u64 = 7;

#[derive(Debug, Subcommand)]
pub enum CertsCommand {
    /// Retry a failed certificate order immediately
    Retry(CertsRetryArgs),
    /// Trust the cluster's certificates for localhost on this machine
    Trust(CertsTrustArgs),
}

#[derive(Debug, Clone, Args)]
pub struct CertsRetryArgs {
    /// Host name, as listed by `orca certs` [default: all hosts whose last order failed]
    pub host: Option<String>,
}

#[derive(Debug, Clone, Args)]
pub struct CertsTrustArgs {
    /// Print the CA certificate (PEM) instead of installing it
    #[arg(long)]
    pub print: bool,
    /// Print the CA certificate of the HTTP API, for `curl --cacert`
    #[arg(long, conflicts_with = "print")]
    pub api: bool,
}

pub async fn run(command: Option<CertsCommand>, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    if command.is_some() && global.selected_project.is_some() {
        return Err(Failure::invalid_input("-p applies only to the list of certificates").with_fix("omit it"));
    }

    let session = connect_session(global).await?;
    match command {
        None => list(&session, output).await,
        Some(CertsCommand::Retry(args)) => retry(&session, args.host, output).await,
        Some(CertsCommand::Trust(args)) => trust(&session, &args, output).await,
    }
}

async fn fetch(session: &Session) -> Result<Vec<CertificateStatus>, Failure> {
    Ok(session.call(call::Certificates).await?.certificates)
}

async fn retry(session: &Session, host: Option<String>, output: &Output) -> Result<ExitCode, Failure> {
    let request = call::RetryCertificates { host: host.clone() };
    if output.json {
        return report_change(output, session.call(request).await?, "");
    }

    let before = fetch(session).await?;
    session.call(request).await?;

    let after = fetch(session).await?;
    for line in retry_results(host.as_deref(), &before, &after, time::now()) {
        output.print(&format!("{line}.\n"));
    }
    exit_success()
}

/// Describes the effect of a retry, from the certificates before and after the request.
fn retry_results(
    host: Option<&str>,
    before: &[CertificateStatus],
    after: &[CertificateStatus],
    now: Timestamp,
) -> Vec<String> {
    let retried: Vec<&CertificateStatus> = match host {
        Some(host) => find_host(before, host).or_else(|| find_host(before, &wildcard_of(host)?)).into_iter().collect(),
        None => before.iter().filter(|certificate| certificate.failure.is_some()).collect(),
    };
    if retried.is_empty() {
        return vec!["No failed order to retry".to_owned()];
    }
    retried.into_iter().map(|old| describe_retry(old, after, now)).collect()
}

fn find_host<'a>(certificates: &'a [CertificateStatus], host: &str) -> Option<&'a CertificateStatus> {
    certificates.iter().find(|certificate| certificate.host == host)
}

fn describe_retry(old: &CertificateStatus, after: &[CertificateStatus], now: Timestamp) -> String {
    let host = &old.host;
    let new = after.iter().find(|new| new.host == *host).unwrap_or(old);
    let has_finished = new.failure != old.failure || new.not_after != old.not_after;

    match new.order_at.filter(|at| *at > now && !has_finished) {
        _ if old.ordering => format!("An order for {host} is already in progress; see `orca certs`"),
        Some(at) if new.not_after == Some(at) => {
            format!("No order for {host}: a staging certificate would replace its trusted one")
        }
        Some(at) => format!(
            "No order for {host} yet: the CA limits failed validations. The next one starts in {}",
            age(at.since(now))
        ),
        None => format!("Ordering a certificate for {host}; see `orca certs`"),
    }
}

async fn list(session: &Session, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct CertificateList {
        certificates: Vec<CertificateStatus>,
    }

    let filter = session.resolve_filter(&[]).await?;
    let mut certificates = fetch(session).await?;
    certificates
        .retain(|certificate| filter.is_everything() || certificate.services.iter().any(|name| filter.contains(name)));
    if output.json {
        output.print_json("certificates", &CertificateList { certificates });
        return exit_success();
    }

    // A cluster of an older version refuses the request, and has no attached domains.
    let mut attached = session.call(call::ListDomains { service: None, host: None }).await.unwrap_or_default();
    attached.retain(|domain| filter.contains(&domain.service));
    if !certificates.is_empty() {
        output.print_lines(&rows(&output.screen(time::now()), &certificates));
    } else if attached.is_empty() {
        output.print_notice(&Text::plain("No domain uses a certificate of Orca"));
    }
    if !attached.is_empty() {
        let domains = count(attached.len() as u64, "attached domain");
        output.print_notice(&Text::plain(format!("`orca domain ls` lists {domains}")));
    }
    exit_success()
}

pub fn issuer_text(certificate: &CertificateStatus) -> Text {
    match (&certificate.issuer, certificate.origin) {
        (Some(issuer), _) => Text::plain(issuer.clone()),
        (None, Origin::Custom) => Text::styled(TextStyle::Red, "custom certificate (unreadable)"),
        (None, _) => Text::styled(TextStyle::Dim, "cluster CA"),
    }
}

/// Describes the failure of the certificate's last order, if it failed.
pub fn last_failure_text(screen: &Screen, certificate: &CertificateStatus) -> Option<Text> {
    let failure = certificate.failure.as_ref()?;
    let ago = screen.age_of(failure.at);
    Some(
        Text::styled(TextStyle::Red, failure.problem.to_string())
            .append(TextStyle::Dim, format!(", {ago} ago: {}", failure.detail)),
    )
}

fn rows(screen: &Screen, certificates: &[CertificateStatus]) -> Vec<Text> {
    let rows = certificates.iter().map(|certificate| {
        let issuer = issuer_text(certificate);
        vec![
            Text::plain(certificate.host.clone()),
            issuer,
            expiry_text(screen, certificate),
            next_order_text(screen, certificate),
        ]
    });
    let failures = certificates.iter().map(|certificate| {
        Vec::from_iter(last_failure_text(screen, certificate).map(|text| Text::plain("  ").concat(text)))
    });
    Table::new(screen, 0, &["HOST", "ISSUER", "EXPIRY", "NEXT ORDER"].map(left), rows.collect()).with_notes(failures)
}

/// The time until the certificate expires, or since it expired.
pub fn expiry_text(screen: &Screen, certificate: &CertificateStatus) -> Text {
    match certificate.not_after {
        None => Text::new(),
        Some(at) if at <= screen.now => Text::styled(TextStyle::Red, format!("expired {} ago", screen.age_of(at))),
        Some(at) => {
            let days = at.since(screen.now).as_secs() / 86_400;
            let style = if days < EXPIRY_WARNING_DAYS { TextStyle::Yellow } else { TextStyle::Plain };
            Text::styled(style, format!("{} left", age(at.since(screen.now))))
        }
    }
}

/// Whether the host is a local name, for which the cluster CA can be trusted.
fn is_local(host: &str) -> bool {
    host == "localhost" || host.ends_with(".localhost")
}

/// Describes the next order or renewal, or the reason why there is none.
pub fn next_order_text(screen: &Screen, certificate: &CertificateStatus) -> Text {
    match (certificate.origin, certificate.order_at) {
        (Origin::Acme, _) if certificate.ordering => Text::styled(TextStyle::Yellow, "order in progress"),
        (Origin::Acme, Some(at)) if certificate.failure.is_some() => {
            Text::styled(TextStyle::Yellow, format!("next attempt {}", relative_time(screen, at)))
        }
        (Origin::Acme, Some(at)) if certificate.issuer.is_some() => {
            Text::styled(TextStyle::Dim, format!("renews {}", relative_time(screen, at)))
        }
        (Origin::Acme, _) => Text::styled(TextStyle::Yellow, "order queued"),
        (Origin::Custom, _) => Text::styled(TextStyle::Dim, "from the service's secrets"),
        (Origin::Edge, _) => match certificate.untrusted {
            None | Some(UntrustedReason::NotPublic) if is_local(&certificate.host) => {
                Text::styled(TextStyle::Dim, "local name; run `orca certs trust` to trust it on this machine")
            }
            None | Some(UntrustedReason::NotPublic) => Text::styled(
                TextStyle::Dim,
                "no public CA issues certificates for this name; use NAME.localhost, or provide a certificate with `tls`",
            ),
            Some(UntrustedReason::NoEmail) => Text::styled(
                TextStyle::Yellow,
                "set `acme_email` in cluster.toml to get a publicly trusted certificate",
            ),
            Some(UntrustedReason::Wildcard) => Text::styled(
                TextStyle::Yellow,
                "add its zone to [[acme.dns]] in cluster.toml, or provide a certificate with `tls`",
            ),
        },
    }
}

fn relative_time(screen: &Screen, at: Timestamp) -> String {
    match at <= screen.now {
        true => "now".to_owned(),
        false => format!("in {}", age(at.since(screen.now))),
    }
}

async fn trust(session: &Session, args: &CertsTrustArgs, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct TrustOutput<'a> {
        certificate: &'a str,
        /// The file in which the certificate was installed.
        #[serde(rename = "installed")]
        installed_file: Option<&'a Path>,
    }

    let certificates = session.call(call::Certificates).await?;
    let authority = if args.api { certificates.api_authority } else { certificates.authority };
    let authority = authority.ok_or_else(|| {
        Failure::new(Exit::Conflict, "the cluster CA has not been created yet").with_fix("try again in a moment")
    })?;

    let only_prints = args.print || args.api;
    if only_prints && !output.json {
        output.print(&authority);
        return exit_success();
    }

    let cluster = session.call(call::Whoami).await?.cluster;
    let file = Path::new(CA_DIRECTORY).join(format!("orca-{cluster}.crt"));
    let can_install = !only_prints && rustix::process::geteuid().is_root() && Path::new(CA_DIRECTORY).is_dir();
    let installed = if can_install { Some(install(file.clone(), &authority)?) } else { None };

    if output.json {
        output.print_json("authority", &TrustOutput { certificate: &authority, installed_file: installed.as_deref() });
        return exit_success();
    }
    match installed {
        Some(file) => {
            output.print(&format!("This machine now trusts the cluster's local certificates ({})\n", file.display()))
        }
        None => {
            let file = file.display();
            output.print(&format!(
                "To trust the cluster's certificates for localhost on this machine:\n  orca certs trust --print | sudo \
                 tee {file} >/dev/null && sudo {UPDATE_CA_COMMAND}\nOn macOS:\n  orca certs trust --print >orca.pem && sudo \
                 security add-trusted-cert -d -k /Library/Keychains/System.keychain orca.pem\n"
            ));
        }
    }
    output.print_notice(&Text::styled(
        TextStyle::Dim,
        "Firefox and Chromium on Linux use their own trust store; import the file in their certificate settings",
    ));
    exit_success()
}

fn install(file: PathBuf, authority: &str) -> Result<PathBuf, Failure> {
    std::fs::write(&file, authority).map_err(|error| {
        Failure::general(format!("{} cannot be written", file.display())).with_cause(error.to_string())
    })?;

    let updated = Command::new(UPDATE_CA_COMMAND).output().map_err(|error| update_failure(error.to_string()))?;
    match updated.status.success() {
        true => Ok(file),
        false => Err(update_failure(String::from_utf8_lossy(&updated.stderr).trim().to_owned())),
    }
}

fn update_failure(reason: String) -> Failure {
    Failure::general(format!("`{UPDATE_CA_COMMAND}` failed")).with_cause(reason).with_fix("run it manually as root")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use expect_test::expect;
    use jiff::tz::TimeZone;
    use orca_model::certificate::{CertificateFailure, Problem};

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn order_failure(at: Timestamp) -> Option<CertificateFailure> {
        Some(CertificateFailure { at, problem: Problem::Dns, detail: String::new(), retry_at: None })
    }

    #[test]
    fn retry_reports_an_order_only_if_one_starts() {
        let now = Timestamp(1_800_000_000_000);
        let later = Some(now + Duration::from_secs(11 * 60));
        let waiting = CertificateStatus {
            host: "a.test".to_owned(),
            origin: Origin::Acme,
            untrusted: None,
            services: Vec::new(),
            issuer: None,
            not_after: None,
            order_at: later,
            ordering: false,
            failure: order_failure(now - DAY),
        };
        let ordering = CertificateStatus { ordering: true, order_at: None, ..waiting.clone() };
        let failed_again = CertificateStatus { failure: order_failure(now), ..waiting.clone() };
        let healthy = CertificateStatus { failure: None, ..waiting.clone() };

        let cases = [
            (&waiting, &ordering),
            (&waiting, &failed_again),
            (&waiting, &waiting),
            (&ordering, &ordering),
            (&healthy, &healthy),
        ];
        let lines = cases.map(|(before, after)| {
            retry_results(None, std::slice::from_ref(before), std::slice::from_ref(after), now).concat() + "\n"
        });
        expect![[r#"
            Ordering a certificate for a.test; see `orca certs`
            Ordering a certificate for a.test; see `orca certs`
            No order for a.test yet: the CA limits failed validations. The next one starts in 11m
            An order for a.test is already in progress; see `orca certs`
            No failed order to retry
        "#]]
        .assert_eq(&lines.concat());
    }

    fn host(host: &str, origin: Origin) -> CertificateStatus {
        CertificateStatus {
            host: host.to_owned(),
            origin,
            untrusted: None,
            services: Vec::new(),
            issuer: None,
            not_after: None,
            order_at: None,
            ordering: false,
            failure: None,
        }
    }

    #[test]
    fn each_host_is_listed_with_its_issuer_and_next_order() {
        let now = Timestamp(1_800_000_000_000);
        let screen = Screen { width: 100, colour: false, is_piped: true, now, zone: TimeZone::UTC };
        let failure = CertificateFailure {
            at: now - Duration::from_secs(180),
            problem: Problem::Dns,
            detail: "NXDOMAIN looking up A for new.example.com".to_owned(),
            retry_at: None,
        };

        let certificates = [
            CertificateStatus {
                issuer: Some("Let's Encrypt R11".to_owned()),
                not_after: Some(now + 62 * DAY),
                order_at: Some(now + 32 * DAY),
                ..host("shop.example.com", Origin::Acme)
            },
            CertificateStatus {
                order_at: Some(now + Duration::from_secs(57 * 60)),
                failure: Some(failure),
                ..host("new.example.com", Origin::Acme)
            },
            CertificateStatus { ordering: true, ..host("api.example.com", Origin::Acme) },
            CertificateStatus {
                issuer: Some("Example Corp CA".to_owned()),
                not_after: Some(now + 3 * DAY),
                ..host("intra.example.com", Origin::Custom)
            },
            host("shop.localhost", Origin::Edge),
            CertificateStatus { untrusted: Some(UntrustedReason::NoEmail), ..host("blog.example.com", Origin::Edge) },
        ];

        let lines: String = rows(&screen, &certificates).iter().map(|line| line.render(false) + "\n").collect();
        expect![[r#"
            shop.example.com   Let's Encrypt R11  62d left  renews in 32d
            new.example.com    cluster CA                   next attempt in 57m
              the name does not resolve, 3m ago: NXDOMAIN looking up A for new.example.com
            api.example.com    cluster CA                   order in progress
            intra.example.com  Example Corp CA    3d left   from the service's secrets
            shop.localhost     cluster CA                   local name; run `orca certs trust` to trust it on this machine
            blog.example.com   cluster CA                   set `acme_email` in cluster.toml to get a publicly trusted certificate
        "#]]
        .assert_eq(&lines);
    }
}
