//! The classifier of log lines that `why` and `ask` share. [`classify`] recognizes the errors of operating systems,
//! runtimes, drivers and common images in one line, and [`advice()`] relates them to the other services.

mod advice;
mod rules;
mod settings;
mod startup;
mod structured;
mod text;

use orca_model::diagnosis::Code;

pub use self::advice::{Advice, ReachableService, advice};
use self::rules::Rule;
pub use self::rules::{Category, rule_causes};
pub use self::settings::adapt_to_settings;
pub use self::structured::simplify;
pub use self::text::{
    ERROR_SCORE_MIN, error_score, has_fatal_level, is_advisory, is_bug, is_exception, is_finished_work, is_harmless,
    is_noise, is_optional, is_warning, main_php_message, mentions_server, mentions_startup, quote, sanitize,
};

/// An error that a log line reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LineError {
    /// The peer refuses connections, or there is no route to it.
    Unreachable(Peer),
    /// The peer accepted the connection and then closed it.
    ConnectionClosed(Peer),
    /// The name does not resolve.
    NoSuchHost(Peer),
    /// The user name or password was rejected.
    LoginRefused,
    /// The server has no database of that name.
    NoDatabase(String),
    /// A required variable is not set.
    MissingVariable(String),
    /// The image lacks a library or package of the application's language.
    NoPackage(String),
    /// The binary was built with a newer C library than the image has: `GLIBC_2.38`.
    OldLibrary(String),
    /// The files belong to another major version of the application.
    OtherVersion {
        data_version: String,
        running_version: Option<String>,
    },
    /// The server has reached its client limit.
    TooManyClients,
    /// The language runtime reached its heap limit, which is below the container's memory limit.
    HeapExhausted,
    TooManyFiles,
    /// A peer responds with 429.
    Throttled,
    /// An error in a peer's certificate.
    PeerCertificate,
    /// The database lacks a table or column, or has it already.
    SchemaMismatch,
    /// The init process or the loader could not start the application.
    Startup {
        code: Code,
        cause: String,
        fix: String,
    },
    /// An error that is recognized by its wording alone.
    Rule(&'static Rule),
}

impl LineError {
    pub fn category(&self) -> Category {
        match self {
            LineError::TooManyClients | LineError::HeapExhausted | LineError::TooManyFiles => Category::Limit,
            LineError::ConnectionClosed(_) | LineError::LoginRefused | LineError::Throttled => Category::Ambiguous,
            LineError::Rule(rule) if matches!(rule.code, Some(Code::DiskFull | Code::ReadOnly)) => Category::Limit,
            LineError::Rule(_) if self.is_vague() => Category::Ambiguous,
            LineError::Rule(rule) => rule.category,
            LineError::Unreachable(_)
            | LineError::NoSuchHost(_)
            | LineError::NoDatabase(_)
            | LineError::MissingVariable(_)
            | LineError::NoPackage(_)
            | LineError::OldLibrary(_)
            | LineError::OtherVersion { .. }
            | LineError::PeerCertificate
            | LineError::SchemaMismatch
            | LineError::Startup { .. } => Category::Fault,
        }
    }

    /// Whether another line of the same failure is likely to be more specific.
    pub fn is_vague(&self) -> bool {
        if let LineError::Unreachable(peer) | LineError::NoSuchHost(peer) = self {
            return peer.host.is_none();
        }
        matches!(self, LineError::ConnectionClosed(_))
            || matches!(self, LineError::Rule(rule) if rules::GENERAL.contains(rule))
    }
}

/// A peer's address, to the extent that the line names it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peer {
    pub host: Option<String>,
    pub port: Option<u16>,
}

impl Peer {
    pub fn is_own_container(&self) -> bool {
        matches!(self.host.as_deref(), Some("localhost" | "127.0.0.1" | "::1" | "0.0.0.0"))
    }
}

/// Resolution error phrases that follow the host name or omit it. None of their words is the host name.
const RESOLUTION_ERRORS: [&str; 11] = [
    "failed to lookup address information",
    "no address associated with hostname",
    "name has no usable address",
    "name or service not known",
    "failure in name resolution",
    "no such host is known",
    "no such host",
    "nodename nor servname",
    "name does not resolve",
    "host not found",
    "getaddrinfo failed",
];

pub fn classify(line: &str) -> Option<LineError> {
    let line = sanitize(line);
    if is_noise(&line) {
        return None;
    }

    let lowercase = line.to_lowercase();
    startup::classify(&line)
        .or_else(|| rules::find(rules::SPECIFIC, &lowercase).map(LineError::Rule))
        .or_else(|| parse(&line, &lowercase))
        .or_else(|| rules::find(rules::GENERAL, &lowercase).map(LineError::Rule))
}

/// Errors whose details or meaning depend on more than the wording. `lowercase` is the line in lower case.
fn parse(line: &str, lowercase: &str) -> Option<LineError> {
    if text::contains_any(
        lowercase,
        &[
            "password authentication failed",
            "access denied for user",
            "wrongpass",
            "noauth authentication",
            "authentication failed",
            "invalid username or password",
            "login failed for user",
            "access_refused",
            "requires authentication",
            "bad auth",
            "invalid password",
        ],
    ) || lowercase.contains("role \"") && lowercase.contains("\" does not exist")
    {
        return Some(LineError::LoginRefused);
    }

    if let Some(name) = missing_database(line) {
        return Some(LineError::NoDatabase(name));
    }

    if text::contains_any(
        lowercase,
        &["not compatible with this version", "database files are incompatible", "incompatible data version"],
    ) {
        let mut versions = version_numbers(line, "version ");
        return versions
            .next()
            .map(|data_version| LineError::OtherVersion { data_version, running_version: versions.next() });
    }

    if text::contains_any(
        lowercase,
        &[
            "too many clients",
            "too many connections",
            "remaining connection slots",
            "max number of clients reached",
            "max_user_connections",
        ],
    ) {
        return Some(LineError::TooManyClients);
    }

    // These codes are case-sensitive, so that `ModuleNotFoundError` does not match.
    if line.contains("ENOTFOUND")
        || line.contains("EAI_AGAIN")
        || text::contains_any(lowercase, &RESOLUTION_ERRORS)
        || text::contains_any(
            lowercase,
            &[
                "name resolution",
                "could not translate host name",
                "could not resolve host",
                "failed to resolve '",
                "failed to resolve host",
                "server host '",
                "bad address '",
                "getaddrinfo for ",
                "connecting with your hostname",
                "unknown host",
                "unknownhostexception",
            ],
        )
    {
        return Some(LineError::NoSuchHost(parse_peer(&remove_phrases(line, &RESOLUTION_ERRORS))));
    }

    if text::contains_any(
        lowercase,
        &[
            "econnrefused",
            "connection refused",
            "ehostunreach",
            "no route to host",
            "could not connect to server",
            "can't connect to",
            "can't reach database server",
            "connection timed out",
            "etimedout",
            "failed to connect to",
            "communications link failure",
            "connect: network is unreachable",
        ],
    ) || lowercase.contains("connection to ") && lowercase.contains(" refused")
        || lowercase.contains("dial tcp") && lowercase.contains("i/o timeout")
    {
        return Some(LineError::Unreachable(parse_peer(line)));
    }

    if text::contains_any(
        lowercase,
        &[
            "connection reset",
            "connectionreset",
            "econnreset",
            "closed the connection unexpectedly",
            "connection closed unexpectedly",
            "lost connection to",
            "server has gone away",
        ],
    ) {
        return Some(LineError::ConnectionClosed(parse_peer(line)));
    }

    if text::contains_any(
        lowercase,
        &[
            "heap out of memory",
            "java.lang.outofmemoryerror",
            "reached heap limit",
            "memoryerror",
            "outofmemoryexception",
        ],
    ) {
        return Some(LineError::HeapExhausted);
    }

    if text::contains_any(lowercase, &["too many open files", "emfile"]) {
        return Some(LineError::TooManyFiles);
    }

    if text::contains_any(
        lowercase,
        &[
            "too many requests",
            "rate limit exceeded",
            "ratelimiterror",
            "status 429",
            "status code 429",
            "quota exceeded",
        ],
    ) {
        return Some(LineError::Throttled);
    }

    if text::contains_any(
        lowercase,
        &[
            "certificate has expired",
            "certificate verify failed",
            "x509: certificate",
            "self-signed certificate",
            "self signed certificate",
            "unable to get local issuer certificate",
            "unable to verify the first certificate",
            "pkix path building failed",
            "unknownissuer",
            "remote certificate is invalid",
            "certificate chain was issued by an authority",
        ],
    ) {
        return Some(LineError::PeerCertificate);
    }

    if lowercase.contains("not found")
        && let Some(version) =
            line.split(|c: char| !is_variable_part(c) && c != '.').find(|word| is_library_version(word))
    {
        return Some(LineError::OldLibrary(version.to_owned()));
    }

    if let Some(package) = missing_package(line) {
        return Some(LineError::NoPackage(package));
    }

    if text::contains_any(
        lowercase,
        &[
            "does not exist",
            "already exists",
            "no such table",
            "unknown column",
            "no such column",
            "pending migration",
            "pendingmigration",
            "migrations are pending",
            "doesn't exist",
        ],
    ) && text::contains_any(lowercase, &["relation", "table", "column", "migration"])
    {
        return Some(LineError::SchemaMismatch);
    }

    missing_variable(line).map(LineError::MissingVariable)
}

/// The version number after each occurrence of `marker`.
fn version_numbers<'a>(line: &'a str, marker: &'a str) -> impl Iterator<Item = String> + 'a {
    let remainders = line.match_indices(marker).map(move |(index, _)| &line[index + marker.len()..]);
    let words =
        remainders.map(|rest| rest.split([' ', ',', ';']).next().unwrap_or_default().trim_end_matches('.').to_owned());
    words.filter(|word| word.starts_with(|c: char| c.is_ascii_digit()))
}

/// `Cannot find module 'x'`, `No module named x`, `cannot load such file -- x`.
fn missing_package(line: &str) -> Option<String> {
    const PREFIXES: [&str; 7] = [
        "ClassNotFoundException: ",
        "NoClassDefFoundError: ",
        "Cannot find module ",
        "Cannot find package ",
        "No module named ",
        "cannot load such file -- ",
        "Could not find or load main class ",
    ];
    let rest = PREFIXES.iter().find_map(|prefix| Some(line.split_once(prefix)?.1))?;
    let name = rest.trim_start_matches(['\'', '"', '`']).split(['\'', '"', '`', ' ', ';']).next()?;
    (!name.is_empty()).then(|| name.to_owned())
}

/// `database "shop" does not exist`, `Unknown database 'shop'`.
fn missing_database(line: &str) -> Option<String> {
    const QUOTES: [char; 2] = ['"', '\''];
    let postgres = line.split_once("database \"").filter(|(_, rest)| rest.contains("\" does not exist"));
    let (_, rest) = postgres.or_else(|| {
        ["Unknown database '", "Cannot open database \""].iter().find_map(|prefix| line.split_once(prefix))
    })?;
    rest.split(QUOTES).next().filter(|name| !name.is_empty()).map(str::to_owned)
}

/// The variable that a line reports as missing: an uppercase name next to words that indicate absence.
fn missing_variable(line: &str) -> Option<String> {
    // MySQL's image lists the variables that it accepts on separate lines. This is one of them.
    const MYSQL_LISTED_VARIABLE: &str = "MYSQL_ROOT_PASSWORD";
    const ABSENCE_PHRASES: [&str; 22] = [
        "unbound variable",
        "must be defined",
        "must be provided",
        "please set",
        "must not be empty",
        "cannot be empty",
        "must specify",
        "need to specify",
        "not configured",
        "keyerror",
        "not set",
        "not defined",
        "undefined",
        "missing",
        "required",
        "must be set",
        "must set",
        "is empty",
        "not found",
        "not provided",
        "unset",
        "environment variable",
    ];

    if line.trim().strip_prefix("- ") == Some(MYSQL_LISTED_VARIABLE) {
        return Some(MYSQL_LISTED_VARIABLE.to_owned());
    }

    let lowercase = line.to_lowercase();
    // "no NAME" is too common to count outside an error message.
    let is_absent = ABSENCE_PHRASES.iter().any(|words| lowercase.contains(words))
        || lowercase.contains(" no ") && error_score(line) >= ERROR_SCORE_MIN;
    if !is_absent || lowercase.contains("no such file") {
        return None;
    }

    line.split(|c| !is_variable_part(c)).find(|word| is_variable_name(word, line)).map(str::to_owned)
}

/// Whether `word` of `line` has the form of an environment variable's name.
fn is_variable_name(word: &str, line: &str) -> bool {
    const KEY_PREFIXES: [&str; 3] = ["KeyError: '", "not found: \"", "variable "];
    (word.contains('_') || KEY_PREFIXES.iter().any(|prefix| line.contains(&format!("{prefix}{word}"))))
&& word.len() >= 4
&& word.starts_with(|c: char| c.is_ascii_uppercase())
&& !word.contains(|c: char| c.is_ascii_lowercase())
// These are error codes of the C library and of runtimes.
&& !word.starts_with("ERR_")
&& !word.starts_with("ER_")
&& !word.ends_with("_NOT_FOUND")
&& !word.ends_with("_ERROR")
&& !is_library_version(word)
}

fn is_variable_part(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Symbol versions of the C and C++ libraries.
fn is_library_version(word: &str) -> bool {
    ["GLIBC_", "GLIBCXX_", "CXXABI_"].iter().any(|library| word.starts_with(library))
}

/// The line without `phrases`, which must be lowercase.
fn remove_phrases(line: &str, phrases: &[&str]) -> String {
    let mut rest = line.to_owned();
    for phrase in phrases {
        while let Some(index) = rest.to_ascii_lowercase().find(phrase) {
            rest.replace_range(index..index + phrase.len(), "");
        }
    }
    rest
}

/// `server at "db" (10.0.0.3), port 5432 failed`, `server on 'db'`, "server at `db`:`5432`".
fn quoted_server(line: &str) -> Option<Peer> {
    const QUOTES: [char; 3] = ['"', '\'', '`'];
    let line = line.replace("`:`", ":");
    let rest = ["server at ", "server on "].iter().find_map(|prefix| Some(line.split_once(prefix)?.1))?;
    let (address, rest) = rest.strip_prefix(QUOTES)?.split_once(QUOTES)?;
    let (host, port) = address.split_once(':').unwrap_or((address, ""));
    (!host.is_empty())
        .then(|| Peer { host: Some(host.to_owned()), port: port.parse().ok().or_else(|| port_after_keyword(rest)) })
}

/// The host and port that a line names: `db:5432`, `127.0.0.1:5432`, `host "db"`, `lookup db on`.
fn parse_peer(line: &str) -> Peer {
    const PREFIXES: [&str; 5] = ["getaddrinfo for ", "bad address '", "your hostname: ", "host='", "`host="];

    let line = &line.replace("[::1]:", "localhost:").replace(" ::1:", " localhost:");
    if let Some(server) = quoted_server(line) {
        return server;
    }

    if let Some((_, rest)) = PREFIXES.iter().find_map(|prefix| line.split_once(prefix)) {
        let host = rest.split([' ', '\'', ':']).next().map(|host| host.trim_end_matches('.').to_owned());
        let digits = rest.split_once("port=").and_then(|(_, port)| port.split(|c: char| !c.is_ascii_digit()).next());
        return Peer { host, port: digits.and_then(|digits| digits.parse().ok()) };
    }

    // The DNS server is not the host that was looked up.
    let with_port = address_words(line).filter_map(host_and_port).find(|peer| peer.port != Some(53));
    let is_lookup = line.contains("lookup ");
    match (with_port, is_lookup) {
        (Some(peer), false) => peer,
        (peer, _) => host_after_keyword(line).or(peer).unwrap_or_default(),
    }
}

/// Splits a line into the words that could be a host name or an address.
fn address_words(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|c: char| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':')));
    words.map(|word| word.trim_matches([':', '.'])).filter(|word| !word.is_empty())
}

/// Parses `host:port`.
fn host_and_port(word: &str) -> Option<Peer> {
    let (host, port) = word.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    // A time of day or a file position is not a host.
    let is_host = host.contains(|c: char| c.is_ascii_alphabetic()) || host.parse::<std::net::IpAddr>().is_ok();
    (is_host && !is_file(host)).then(|| Peer { host: Some(host.to_owned()), port: Some(port) })
}

/// The host that follows a keyword such as "lookup" or "host".
fn host_after_keyword(line: &str) -> Option<Peer> {
    // These words may appear between the keyword and the host.
    const FILLER_WORDS: [&str; 8] = ["address", "at", "host", "in", "name", "on", "to", "upstream"];

    let mut words = address_words(line);
    words.find(|word| {
        let word = word.to_ascii_lowercase();
        matches!(word.as_str(), "lookup" | "host" | "enotfound" | "eai_again" | "name" | "resolve" | "upstream")
            || word.ends_with("unknownhostexception")
    })?;

    let host = words.find(|word| !FILLER_WORDS.contains(word))?;
    let host = host.split(':').next().unwrap_or(host);
    Some(Peer { host: Some(host.to_owned()), port: None })
}

pub fn is_file(word: &str) -> bool {
    const EXTENSIONS: [&str; 16] = [
        ".js", ".ts", ".py", ".rb", ".go", ".rs", ".java", ".php", ".conf", ".mjs", ".cjs", ".c", ".toml", ".yml",
        ".yaml", ".json",
    ];
    EXTENSIONS.iter().any(|extension| word.ends_with(extension))
}

/// The number that follows the word "port".
fn port_after_keyword(text: &str) -> Option<u16> {
    text.split_once("port ")?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer_at(host: &str, port: Option<u16>) -> Peer {
        Peer { host: Some(host.to_owned()), port }
    }

    #[test]
    fn the_unreachable_peer_is_parsed_from_driver_messages() {
        for (line, expected) in [
            ("Error: connect ECONNREFUSED 127.0.0.1:5432", peer_at("127.0.0.1", Some(5432))),
            ("dial tcp 10.210.0.3:6379: connect: connection refused", peer_at("10.210.0.3", Some(6379))),
            ("12:01:07 could not connect to server: Connection refused (db:5432)", peer_at("db", Some(5432))),
            (
                "main.py:12 redis.exceptions.ConnectionError: Error 111 connecting to cache:6379. Connection refused.",
                peer_at("cache", Some(6379)),
            ),
        ] {
            assert_eq!(classify(line), Some(LineError::Unreachable(expected)), "{line}");
        }

        for (line, expected) in [
            ("getaddrinfo ENOTFOUND mysql.internal mysql.internal:3306", peer_at("mysql.internal", Some(3306))),
            ("Error: getaddrinfo ENOTFOUND postgres", peer_at("postgres", None)),
            ("dial tcp: lookup cache on 127.0.0.11:53: no such host", peer_at("cache", None)),
            ("could not translate host name \"pg\" to address: Name or service not known", peer_at("pg", None)),
            (
                "nginx: [emerg] host not found in upstream \"app:9000\" in /etc/nginx/conf.d/default.conf:4",
                peer_at("app", Some(9000)),
            ),
            ("nginx: [emerg] host not found in upstream \"app\" in /etc/nginx/nginx.conf:4", peer_at("app", None)),
            ("socket.gaierror: [Errno -2] Name or service not known", Peer::default()),
            ("socket.gaierror: [Errno -3] Temporary failure in name resolution", Peer::default()),
            ("Error -2 connecting to store:6379. Name or service not known.", peer_at("store", Some(6379))),
            ("java.net.UnknownHostException: store: Name or service not known", peer_at("store", None)),
            ("curl: (6) Could not resolve host: store", peer_at("store", None)),
        ] {
            assert_eq!(classify(line), Some(LineError::NoSuchHost(expected)), "{line}");
        }

        for (line, expected) in [
            ("Can't reach database server at `db`:`5432`", peer_at("db", Some(5432))),
            ("Can't reach database server at `db:5432`", peer_at("db", Some(5432))),
            (
                "connection to server at \"db\" (10.210.0.3), port 5432 failed: Connection refused",
                peer_at("db", Some(5432)),
            ),
            ("Can't connect to MySQL server on 'mysql' ([Errno 111] Connection refused)", peer_at("mysql", None)),
        ] {
            assert_eq!(classify(line), Some(LineError::Unreachable(expected)), "{line}");
        }

        for line in ["ConnectionResetError: [Errno 104] Connection reset by peer", "Error: read ECONNRESET"] {
            assert_eq!(classify(line), Some(LineError::ConnectionClosed(Peer::default())), "{line}");
        }
    }

    #[test]
    fn the_name_of_a_missing_variable_is_parsed() {
        for (line, variable) in [
            ("KeyError: 'STRIPE_KEY'", "STRIPE_KEY"),
            ("fatal: no DATABASE_URL", "DATABASE_URL"),
            ("Error: environment variable APP_SECRET must be set", "APP_SECRET"),
            ("ImproperlyConfigured: The SECRET_KEY setting must not be empty.", "SECRET_KEY"),
            ("You must specify POSTGRES_PASSWORD to a non-empty value for the", "POSTGRES_PASSWORD"),
            ("    - MYSQL_ROOT_PASSWORD", "MYSQL_ROOT_PASSWORD"),
        ] {
            assert_eq!(classify(line), Some(LineError::MissingVariable(variable.to_owned())), "{line}");
        }

        for line in ["listening on PORT 80", "GET /a_b 200", "Error [ERR_MODULE_NOT_FOUND]: oops", "no error"] {
            assert_eq!(classify(line), None, "{line}");
        }
    }

    #[test]
    fn versions_packages_and_limits_are_read() {
        let line = "./app: /lib/x86_64-linux-gnu/libc.so.6: version `GLIBC_2.38' not found (required by ./app)";
        assert_eq!(classify(line), Some(LineError::OldLibrary("GLIBC_2.38".to_owned())));

        let line = "The data directory was initialized by PostgreSQL version 16, which is not compatible with this \
                    version 17.5.";
        let other = LineError::OtherVersion { data_version: "16".to_owned(), running_version: Some("17.5".to_owned()) };
        assert_eq!(classify(line), Some(other));

        for line in ["FATAL:  database \"shop\" does not exist", "ER_BAD_DB_ERROR: Unknown database 'shop'"] {
            assert_eq!(classify(line), Some(LineError::NoDatabase("shop".to_owned())), "{line}");
        }

        assert_eq!(
            classify("ModuleNotFoundError: No module named 'flask'"),
            Some(LineError::NoPackage("flask".to_owned()))
        );
        assert_eq!(classify("FATAL: sorry, too many clients already"), Some(LineError::TooManyClients));
        assert_eq!(
            classify("FATAL:  database files are incompatible with server"),
            None,
            "which version is in the next line"
        );
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_lines_cause_no_panic(line in "\\PC{0,120}") {
            let _ = (classify(&line), error_score(&line), quote(&format!("pwd={line} token=\"{line}")));
        }
    }
}
