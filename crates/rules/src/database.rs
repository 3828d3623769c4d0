//! Recognizes the hosts of databases in a service's configuration. The rules are heuristics that cover the usual notations:
//! URLs, `host:port`, connection strings, and variables such as `PGHOST`.

use orca_model::collections::SortedSet;
use orca_model::spec::Service;
use orca_model::template::Template;

/// URL schemes of databases and queues.
const DATABASE_SCHEMES: &[&str] = &[
    "amqp",
    "amqps",
    "clickhouse",
    "cockroachdb",
    "mariadb",
    "mongodb",
    "mssql",
    "mysql",
    "mysql2",
    "postgis",
    "postgres",
    "postgresql",
    "redis",
    "rediss",
    "sqlserver",
];

/// Further words that name a database in the name of a variable.
const DATABASE_WORDS: &[&str] = &["database", "db", "mongo", "pg", "rabbitmq", "sql"];

/// Default ports of SQL Server, Oracle, MySQL, PostgreSQL, RabbitMQ, Redis, PgBouncer, CockroachDB and MongoDB.
const DATABASE_PORTS: &[&str] = &["1433", "1521", "3306", "5432", "5672", "6379", "6432", "26257", "27017"];

const HOST_SUFFIXES: &[&str] = &["HOST", "HOSTS", "HOSTNAME", "HOSTADDR", "SERVER", "ADDR", "ADDRESS"];

/// A database connection that is spread over variables with a common prefix, such as `PGHOST`, `PGPORT` and `PGPASSWORD`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connection {
    pub host_variable: String,
    /// The service need not set it.
    pub port_variable: String,
    /// `host`, or `host:port` if the service sets the port.
    pub address: Template,
    /// The secrets in all variables with the prefix.
    pub secrets: SortedSet<String>,
}

/// The connections that the variables of a service describe.
pub fn connections(spec: &Service) -> Vec<Connection> {
    spec.env.iter().filter_map(|(variable, host)| connection(spec, variable, host)).collect()
}

fn connection(spec: &Service, variable: &str, host: &Template) -> Option<Connection> {
    let prefix = host_prefix(variable)?;
    let port_variable = format!("{prefix}PORT");
    let port = spec.env.get(&port_variable).map(|port| format!(":{port}")).unwrap_or_default();

    let related = spec.env.iter().filter(|(name, _)| name.starts_with(prefix));
    let secrets = related.flat_map(|(_, value)| value.secrets()).map(str::to_owned).collect();
    let address = format!("{host}{port}").parse().ok()?;
    Some(Connection { host_variable: variable.to_owned(), port_variable, address, secrets })
}

/// `PG` of `PGHOST`, and `APP_DB_` of `APP_DB_HOST`. Nothing if the variable is not the host of a database.
fn host_prefix(variable: &str) -> Option<&str> {
    let prefix = HOST_SUFFIXES.iter().find_map(|suffix| variable.strip_suffix(*suffix))?;
    let word = prefix.trim_end_matches('_').rsplit('_').next()?.to_ascii_lowercase();
    (DATABASE_SCHEMES.contains(&word.as_str()) || DATABASE_WORDS.contains(&word.as_str())).then_some(prefix)
}

/// The database hosts in a text, in lower case. The host of a local socket is empty.
pub fn hosts(text: &str) -> Vec<String> {
    let mut hosts = Vec::new();
    for (offset, separator) in text.match_indices("://") {
        let scheme = text[..offset].rsplit(|c: char| !c.is_ascii_alphanumeric() && c != '+').next().unwrap_or_default();
        let scheme = scheme.split('+').next().unwrap_or_default().to_ascii_lowercase();
        if DATABASE_SCHEMES.contains(&scheme.as_str()) {
            hosts.push(host(text[offset + separator.len()..].split(char::is_whitespace).next().unwrap_or_default()));
        }
    }

    for (offset, _) in text.match_indices(':') {
        let after = &text[offset + 1..];
        let port = after.split(|c: char| !c.is_ascii_alphanumeric() && c != '@').next().unwrap_or_default();
        if DATABASE_PORTS.contains(&port) {
            hosts.push(last_word(&text[..offset]).to_ascii_lowercase());
        }
    }

    let lower = text.to_ascii_lowercase();
    let is_connection_string = ["dbname=", "database=", "initial catalog="].iter().any(|key| lower.contains(*key));
    for (offset, _) in text.match_indices('=') {
        let key = last_word(&text[..offset]);
        let is_host_key =
            ["host", "hostaddr", "server", "source"].iter().any(|host_key| key.eq_ignore_ascii_case(host_key));
        if (is_connection_string && is_host_key) || host_prefix(key).is_some() {
            let value = text[offset + 1..].trim_start_matches(['"', '\'']).trim_start_matches("tcp:");
            hosts.push(host(value.split([' ', '\n', '\r', '\t', ';', '&']).next().unwrap_or_default()));
        }
    }

    hosts
}

/// The first host of an address, which may have a scheme, credentials, a port and a path.
pub fn host(address: &str) -> String {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    // A password can contain any of the characters that end a host.
    let rest = address.rsplit('@').next().unwrap_or_default();
    rest.split([':', '/', '?', ';', ',', '"', '\'']).next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Whether a host name can contain this character.
pub fn is_host_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')
}

fn last_word(text: &str) -> &str {
    text.rsplit(|c: char| !is_host_character(c)).next().unwrap_or_default()
}
