//! Notifications by e-mail.

use std::time::Duration;

use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, MIME_VERSION_1_0};
use lettre::transport::smtp::Error as SmtpError;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{Address, AsyncSmtpTransport, AsyncTransport as _, Message, Tokio1Executor};
use orca_model::report::log_export::ExportResult;
use orca_model::spec::notify::Email;
use orca_wire::cause::error_chain;
use tokio::time::{Instant, sleep, timeout};

/// The deadline for one message to all of its recipients. Later alerts to the same receiver wait for it.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay before retrying temporarily rejected recipients when others already have the mail. There is no further
/// retry. Other alerts wait meanwhile.
const RETRY_PAUSES: [Duration; 1] = [Duration::from_secs(2)];
/// The mail submission ports, without and with implicit TLS (RFC 8314).
const PORT: u16 = 587;
const PORT_TLS: u16 = 465;

/// The message that all recipients receive.
#[derive(Debug)]
pub struct MailMessage {
    /// Stable across retries, so that a recipient sees a duplicate only once.
    pub id: String,
    pub subject: String,
    pub body: String,
}

/// The reason why one recipient did not get the message.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Smtp(SmtpError),
    #[error("the mail server did not respond within {} s", .0.as_secs())]
    Timeout(Duration),
}

impl SendError {
    fn has_reply(&self) -> bool {
        matches!(self, SendError::Smtp(error) if error.status().is_some())
    }

    fn is_permanent(&self) -> bool {
        matches!(self, SendError::Smtp(error) if error.is_permanent())
    }
}

/// Uses one SMTP session for each recipient, because a rejected recipient aborts the session. `session_timeout` limits
/// each session as a whole; the transport's own timeout covers only the TCP connection.
pub async fn send(
    email: &Email,
    credentials: Option<(String, String)>,
    mail: MailMessage,
    session_timeout: Duration,
) -> Result<(), (ExportResult, String)> {
    const RETRY_LATER: ExportResult = ExportResult::RetryLater { after: None };
    let message = message(email, mail).map_err(|error| (ExportResult::Refused, error_chain(&*error)))?;
    // These error messages already include their causes.
    let transport = transport(email, credentials).map_err(|error| (RETRY_LATER, error.to_string()))?;
    let text = message.formatted();
    let from = message.envelope().from();
    let recipients = message.envelope().to();

    let mut accepted = 0;
    let mut failures = Vec::new();
    let mut pauses = RETRY_PAUSES.into_iter();
    let mut remaining: Vec<&Address> = recipients.iter().collect();
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    while !remaining.is_empty() {
        let mut transient_failures = Vec::new();
        for to in remaining {
            let envelope = Envelope::new(from.cloned(), vec![to.clone()]).expect("it has a recipient");
            let time_limit = session_timeout.min(deadline.saturating_duration_since(Instant::now()));
            let sent = match timeout(time_limit, transport.send_raw(&envelope, &text)).await {
                Ok(sent) => sent.map_err(SendError::Smtp),
                Err(_) => {
                    Err(SendError::Timeout(if time_limit < session_timeout { TOTAL_TIMEOUT } else { session_timeout }))
                }
            };

            match sent {
                Ok(_) => accepted += 1,
                // The server sent no reply, so the error is not specific to the recipient.
                Err(error) if !error.has_reply() && accepted == 0 => return Err((RETRY_LATER, error.to_string())),
                Err(error) if error.is_permanent() => failures.push((to, error)),
                Err(error) => transient_failures.push((to, error)),
            }
        }

        remaining = Vec::new();
        match pauses.next() {
            Some(pause) if accepted > 0 && !transient_failures.is_empty() => {
                remaining.extend(transient_failures.into_iter().map(|(to, _)| to));
                sleep(pause).await;
            }
            Some(_) | None => failures.extend(transient_failures),
        }
    }

    if failures.is_empty() {
        return Ok(());
    }
    let reason = failures.iter().map(|(to, error)| format!("{to}: {error}")).collect::<Vec<_>>().join("; ");
    if accepted > 0 {
        // A retry would send duplicates to the recipients that already have the mail.
        return Err((
            ExportResult::Accepted { rejected: failures.len() as u64 },
            format!("{reason}; the other recipients received the message"),
        ));
    }

    let is_final = failures.iter().all(|(_, error)| error.is_permanent());
    Err((if is_final { ExportResult::Refused } else { RETRY_LATER }, reason))
}

fn transport(
    email: &Email,
    credentials: Option<(String, String)>,
) -> Result<AsyncSmtpTransport<Tokio1Executor>, SmtpError> {
    let (uses_implicit_tls, server) = match email.smtp.strip_prefix("smtps://") {
        Some(server) => (true, server),
        None => (false, email.smtp.trim_start_matches("smtp://")),
    };
    let port = server.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = port.unwrap_or((server, if uses_implicit_tls { PORT_TLS } else { PORT }));
    // The brackets belong to the URL, not to the address.
    let host = host.trim_matches(['[', ']']);

    let tls = TlsParameters::builder(host.to_owned());
    let tls = match (uses_implicit_tls, &credentials) {
        (true, _) => Tls::Wrapper(tls.build()?),
        // A password must not be sent in plain text.
        (false, Some(_)) => Tls::Required(tls.build()?),
        // An attacker who could present a forged certificate here could equally strip TLS.
        (false, None) => {
            let tls = tls.dangerous_accept_invalid_certs(true).dangerous_accept_invalid_hostnames(true);
            Tls::Opportunistic(tls.build()?)
        }
    };

    let transport = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(host).port(port).tls(tls);
    let transport = transport.hello_name(hello_name(&rustix::system::uname().nodename().to_string_lossy()));
    let transport = match credentials {
        Some((username, password)) => transport.credentials(Credentials::new(username, password)),
        None => transport,
    };
    Ok(transport.build())
}

/// Mail servers often reject the default, `[127.0.0.1]`, so it is used only if the host name is not a valid domain.
fn hello_name(host: &str) -> ClientId {
    let is_valid = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.'));
    if is_valid { ClientId::Domain(host.to_owned()) } else { ClientId::default() }
}

fn message(email: &Email, mail: MailMessage) -> Result<Message, Box<dyn std::error::Error + Send + Sync + 'static>> {
    let from: Mailbox = email.from.parse()?;
    let id = format!("<{}@{}>", mail.id, from.email.domain());
    let mut message = Message::builder().from(from).subject(mail.subject.replace(['\r', '\n'], " "));
    for to in &email.to {
        message = message.to(to.parse()?);
    }
    let message = message.message_id(Some(id)).header(MIME_VERSION_1_0).header(ContentType::TEXT_PLAIN);
    Ok(message.body(mail.body)?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Ignores the first connection, accepts a message on the second, and returns the lines that it received.
    async fn stalling_server(listener: TcpListener) -> Vec<String> {
        let _stalled = listener.accept().await.unwrap();
        let (reader, mut writer) = listener.accept().await.unwrap().0.into_split();
        writer.write_all(b"220 ready\r\n").await.unwrap();

        let mut lines = BufReader::new(reader).lines();
        let mut received = Vec::new();
        let mut is_data = false;
        while let Some(line) = lines.next_line().await.unwrap() {
            if line == "DATA" {
                is_data = true;
                writer.write_all(b"354 continue\r\n").await.unwrap();
            } else if !is_data || line == "." {
                is_data = false;
                writer.write_all(b"250 ok\r\n").await.unwrap();
            }
            received.push(line);
        }
        received
    }

    #[tokio::test]
    async fn a_stalled_connection_times_out_and_the_retry_is_delivered() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let email = Email {
            to: ["ops@example.test".to_owned()].into(),
            from: "orca@example.test".to_owned(),
            smtp: format!("smtp://{}", listener.local_addr().unwrap()),
            username: None,
            password: None,
        };
        let server = tokio::spawn(stalling_server(listener));
        let mail = || MailMessage { id: "orca.1".to_owned(), subject: "down".to_owned(), body: "b".to_owned() };

        let (result, reason) = Box::pin(send(&email, None, mail(), Duration::from_secs(1))).await.unwrap_err();
        assert!(matches!(result, ExportResult::RetryLater { after: None }));
        assert_eq!(reason, "the mail server did not respond within 1 s");

        Box::pin(send(&email, None, mail(), TOTAL_TIMEOUT)).await.unwrap();
        let received = server.await.unwrap();
        assert_eq!(received[0], format!("EHLO {}", hello_name(&rustix::system::uname().nodename().to_string_lossy())));
        assert!(received.iter().any(|line| line == "Subject: down"), "{received:?}");
    }

    #[test]
    fn ehlo_has_the_host_name_if_it_is_valid() {
        assert_eq!(hello_name("n1.example.com").to_string(), "n1.example.com");
        assert_eq!(hello_name("(none)").to_string(), "[127.0.0.1]");
    }

    #[test]
    fn a_mail_has_the_headers_that_spam_filters_require() {
        let email = Email {
            to: ["root@localhost".to_owned()].into(),
            from: "Orca <orca@example.com>".to_owned(),
            smtp: "smtp://[::1]:2525".to_owned(),
            username: None,
            password: None,
        };
        assert!(transport(&email, None).is_ok());

        let mail = MailMessage { id: "orca.1".to_owned(), subject: "a\nb".to_owned(), body: "größer".to_owned() };
        let text = String::from_utf8(message(&email, mail).unwrap().formatted()).unwrap();
        for header in [
            "Message-ID: <orca.1@example.com>",
            "MIME-Version: 1.0",
            "Content-Type: text/plain; charset=utf-8",
            "From: Orca <orca@example.com>",
            "To: root@localhost",
            "Subject: a b",
        ] {
            assert!(text.lines().any(|line| line == header), "{header} is not in {text}");
        }
    }
}
