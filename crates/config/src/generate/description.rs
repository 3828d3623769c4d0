//! Parses a description into services and their attributes. An attribute applies to the preceding service, or to the
//! first one if none precedes it. A number directly before a service is its replica count.

use orca_model::spec::Host;

use super::number::number;
use super::schedule::ScheduleParts;
use super::{TemplateEditor, quoted, schedule, templates};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Postgres,
    Mysql,
    Mariadb,
    Mongodb,
    Redis,
    Rabbitmq,
    Wordpress,
    N8n,
    Supabase,
    Static,
    Wasm,
    Worker,
    Job,
    Web,
}

/// How other services connect to a service.
#[derive(Debug, Clone, Copy)]
pub struct Address {
    pub service: &'static str,
    pub variable: &'static str,
    pub url: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub kind: Kind,
    /// The name used in the description, such as `api`.
    called: Option<String>,
    image: Option<String>,
    pub domain: Option<String>,
    pub path: Option<String>,
    replicas: Option<u32>,
    port: Option<u16>,
    memory: Option<String>,
    /// A requested volume, with its size as written, if any.
    volume: Option<Option<String>>,
    when: ScheduleParts,
    strategy: Option<&'static str>,
    health: Option<String>,
}

/// The words for each kind of service, in English and some German and French.
const KINDS: &[(Kind, &[&str])] = &[
    (Kind::Postgres, &["postgres", "postgresql", "pg", "database", "db", "datenbank"]),
    (Kind::Mysql, &["mysql"]),
    (Kind::Mariadb, &["mariadb"]),
    (Kind::Mongodb, &["mongo", "mongodb"]),
    (Kind::Redis, &["redis", "valkey", "cache"]),
    (Kind::Rabbitmq, &["rabbitmq", "rabbit"]),
    (Kind::Wordpress, &["wordpress"]),
    (Kind::N8n, &["n8n"]),
    (Kind::Supabase, &["supabase"]),
    (Kind::Static, &["static"]),
    (Kind::Wasm, &["wasm", "webassembly"]),
    (Kind::Worker, &["worker", "workers", "consumer", "consumers"]),
    (Kind::Job, &["job", "cronjob", "cron"]),
    (
        Kind::Web,
        &[
            "web",
            "app",
            "application",
            "api",
            "backend",
            "frontend",
            "website",
            "webapp",
            "webserver",
            "site",
            "dashboard",
            "blog",
            "shop",
            "service",
            "server",
            "anwendung",
            "webseite",
        ],
    ),
];

/// Words that add nothing to the preceding service, as in "postgres database" or "web app".
const GENERIC: &[&str] = &[
    "app",
    "application",
    "site",
    "website",
    "service",
    "services",
    "server",
    "servers",
    "database",
    "db",
    "cache",
    "module",
    "component",
    "job",
    "process",
    "container",
    "containers",
    "instance",
];

/// Words that negate the next item.
const NOT: &[&str] = &["no", "without", "ohne", "kein", "keine", "sans"];
/// Words that may occur between a negation and its item.
const ANY: &[&str] = &["a", "an", "any", "the", "persistent", "eine", "einen", "une", "un"];
/// Words that introduce another service.
const APART: &[&str] = &["and", "plus", "also", "behind", "und", "et"];
/// Words that may occur between "health" and its path.
const OF_HEALTH: &[&str] = &["check", "checks", "endpoint", "path", "probe", "at", "on", "is"];

/// Words that change nothing.
const FILLERS: &[&str] = &[
    "just",
    "only",
    "simple",
    "small",
    "node",
    "nodejs",
    "python",
    "utc",
    "a",
    "an",
    "the",
    "with",
    "and",
    "on",
    "at",
    "for",
    "of",
    "its",
    "it",
    "in",
    "to",
    "my",
    "me",
    "i",
    "we",
    "want",
    "need",
    "please",
    "run",
    "runs",
    "running",
    "deploy",
    "create",
    "make",
    "add",
    "that",
    "which",
    "is",
    "are",
    "by",
    "from",
    "as",
    "using",
    "uses",
    "use",
    "behind",
    "under",
    "plus",
    "also",
    "some",
    "has",
    "have",
    "image",
    "images",
    "domain",
    "port",
    "every",
    "each",
    "https",
    "tls",
    "ssl",
    "mit",
    "einer",
    "einem",
    "eine",
    "ein",
    "und",
    "auf",
    "für",
    "avec",
    "un",
    "une",
    "et",
    "sur",
    "pour",
    "limit",
    "size",
    "persistent",
    "named",
    "called",
];

/// Well-known applications, with their image and port.
const PROGRAMS: &[(&str, &str, u16)] = &[
    ("nginx", "nginx:1", 80),
    ("httpd", "httpd:2", 80),
    ("caddy", "caddy:2", 80),
    ("traefik", "traefik:3", 80),
    ("whoami", "traefik/whoami:v1.10", 80),
    ("grafana", "grafana/grafana:12.0.0", 3000),
    ("gitea", "gitea/gitea:1", 3000),
    ("ghost", "ghost:5", 2368),
    ("prometheus", "prom/prometheus:v3.0.0", 9090),
    ("uptime-kuma", "louislam/uptime-kuma:1", 3001),
];

/// The replica limit for a generated file, which has not been reviewed yet.
const REPLICAS_MAX: u32 = 100;

/// A sample of every word category, for tests.
#[cfg(test)]
pub const SOME: &[&str] = &[
    "postgres",
    "mysql",
    "mongodb",
    "redis",
    "wordpress",
    "n8n",
    "mariadb",
    "supabase",
    "static",
    "site",
    "wasm",
    "worker",
    "job",
    "web",
    "app",
    "api",
    "and",
    "with",
    "a",
    "3",
    "replicas",
    "10",
    "GB",
    "volume",
    "512MB",
    "memory",
    "example.com",
    "/api/*",
    "port",
    "8080",
    "ghcr.io/acme/api:7",
    "nginx:1.27",
    "nightly",
    "canary",
    "health",
    "/status",
    "17",
    "two",
    "frob",
    "0",
    "99999",
    "without",
    "every",
    "minutes",
    "at",
    "monday",
    "grafana",
    "rabbitmq",
    "example.com/shop",
];

impl Kind {
    pub fn template(self) -> &'static str {
        match self {
            Kind::Postgres => templates::POSTGRES,
            Kind::Mysql => templates::MYSQL,
            Kind::Mariadb => templates::MARIADB,
            Kind::Mongodb => templates::MONGODB,
            Kind::Redis => templates::REDIS,
            Kind::Rabbitmq => templates::RABBITMQ,
            Kind::Wordpress => templates::WORDPRESS,
            Kind::N8n => templates::N8N,
            Kind::Supabase => templates::SUPABASE,
            Kind::Static => templates::STATIC,
            Kind::Wasm => templates::WASM,
            Kind::Worker => templates::WORKER,
            Kind::Job => templates::JOB,
            Kind::Web => templates::WEB,
        }
    }

    pub fn has_routes(self) -> bool {
        matches!(self, Kind::Wordpress | Kind::N8n | Kind::Supabase | Kind::Static | Kind::Wasm | Kind::Web)
    }

    /// Whether this is the user's own application, which may depend on the other services.
    pub fn is_program(self) -> bool {
        matches!(self, Kind::Worker | Kind::Job | Kind::Web)
    }

    fn keeps_data(self) -> bool {
        matches!(
            self,
            Kind::Postgres
                | Kind::Mysql
                | Kind::Mariadb
                | Kind::Mongodb
                | Kind::Redis
                | Kind::Rabbitmq
                | Kind::Wordpress
                | Kind::N8n
                | Kind::Supabase
        )
    }

    pub fn address(self) -> Option<Address> {
        let (service, variable, url) = match self {
            Kind::Postgres => (
                "postgres",
                "DATABASE_URL",
                "postgres://postgres:${secrets.POSTGRES_PASSWORD|urlencode}@postgres:5432/app",
            ),
            Kind::Mysql => ("mysql", "MYSQL_URL", "mysql://app:${secrets.MYSQL_PASSWORD|urlencode}@mysql:3306/app"),
            Kind::Mariadb => {
                ("mariadb", "MYSQL_URL", "mysql://app:${secrets.MARIADB_PASSWORD|urlencode}@mariadb:3306/app")
            }
            Kind::Mongodb => ("mongodb", "MONGODB_URL", "mongodb://mongodb:27017/app"),
            Kind::Redis => ("redis", "REDIS_URL", "redis://default:${secrets.REDIS_PASSWORD|urlencode}@redis:6379"),
            Kind::Rabbitmq => {
                ("rabbitmq", "AMQP_URL", "amqp://app:${secrets.RABBITMQ_PASSWORD|urlencode}@rabbitmq:5672")
            }
            Kind::Wordpress
            | Kind::N8n
            | Kind::Supabase
            | Kind::Static
            | Kind::Wasm
            | Kind::Worker
            | Kind::Job
            | Kind::Web => {
                return None;
            }
        };
        Some(Address { service, variable, url })
    }
}

impl Part {
    fn new(kind: Kind, called: Option<&str>) -> Part {
        Part {
            kind,
            called: called.map(str::to_owned),
            image: None,
            domain: None,
            path: None,
            replicas: None,
            port: None,
            memory: None,
            volume: None,
            when: ScheduleParts::default(),
            strategy: None,
            health: None,
        }
    }

    pub fn name(&self) -> String {
        self.called.clone().unwrap_or_else(|| self.kind.template_name().to_owned())
    }

    pub fn apply(&self, name: &str, text: &mut TemplateEditor, notes: &mut Vec<String>) {
        match &self.image {
            Some(image) => {
                text.set("image", &quoted(image));
                if self.kind == Kind::Worker {
                    // Use the image's default command.
                    text.remove("command");
                }
                if self.kind == Kind::Web {
                    // The health path is unknown, but a connection check works for any application.
                    text.remove("health");
                    text.set("readiness.tcp", "true");
                    let program = image.rsplit('/').next().unwrap_or(image).split(':').next().unwrap_or_default();
                    let known = PROGRAMS.iter().find(|(known, ..)| *known == program).map(|(.., port)| *port);
                    match known.or(self.port) {
                        Some(port) => text.set("port", &port.to_string()),
                        None => notes
                            .push(format!("set `port` of {name} to the port that {image} listens on; 8080 is a guess")),
                    }
                }
            }
            None if self.kind.is_program() || self.kind == Kind::Static => {
                notes.push(format!("replace the `image` of {name} with your own image"));
            }
            None => {}
        }
        if let Some(domain) = &self.domain {
            text.remove("routes");
            text.set("domain", &quoted(domain));
            text.set_public_url(&format!("https://{domain}"));
        }
        if let Some(path) = &self.path {
            text.set("routes", &format!("[{}]", quoted(path)));
        }
        if let Some(port) = self.port {
            text.set("port", &port.to_string());
        }
        if let Some(health) = &self.health {
            text.remove("readiness.tcp");
            text.set("health", &quoted(health));
        }
        if let Some(memory) = &self.memory {
            text.set_in("resources", "memory", &quoted(memory));
        }
        if self.kind == Kind::Job {
            match self.when.cron() {
                Some(cron) => text.set("schedule", &quoted(&cron)),
                None => {
                    text.remove("schedule");
                    notes.push(format!(
                        "{name} runs only when started with `orca job run {name}`: to run it \
                             regularly, add a `schedule` with five fields, in UTC: minute, hour, day, \
                             month, weekday"
                    ));
                }
            }
        }
        match self.strategy {
            Some(strategy) if self.volume.is_none() => text.set_in("deploy", "strategy", &quoted(strategy)),
            Some(strategy) => {
                notes.push(format!("{name} cannot use the {strategy} strategy: only one replica can use its volume"))
            }
            None => {}
        }
        // A job runs one instance at a time.
        if let Some(replicas) = self.replicas.filter(|_| self.kind != Kind::Job) {
            match self.kind.keeps_data() || self.volume.is_some() {
                true if replicas > 1 => {
                    notes.push(format!("{name} has one replica, not {replicas}: two processes cannot share one volume"))
                }
                _ => text.set("replicas", &replicas.to_string()),
            }
        }
        if let Some(size) = &self.volume {
            if !self.kind.keeps_data() {
                if self.replicas != Some(0) {
                    text.set("replicas", "1");
                }
                text.add_volume(&format!("{name}-data"), "/data");
                notes.push(format!(
                    "the volume of {name} is mounted at /data: change `path` to the application's \
                     data directory"
                ));
            }
            if let Some(size) = size {
                notes.push(format!(
                    "the volume of {name} has no size limit, so {size} was omitted: it can use \
                         all free disk space on its node"
                ));
            }
        }
    }
}

/// Returns the described services and the unrecognized words.
pub fn read(wanted: &str) -> (Vec<Part>, Vec<String>) {
    let words = words(&wanted.to_lowercase());
    let mut reader = Reader {
        parts: Vec::new(),
        before: Part::new(Kind::Web, None),
        unknown: Vec::new(),
        count: None,
        name: None,
        is_apart: false,
    };
    let mut at = 0;
    let mut last_named = None;
    while at < words.len() {
        let word = words[at].as_str();
        let count = reader.count;
        if last_named == Some(at) && GENERIC.contains(&word) {
            at += 1;
            last_named = Some(at);
        } else if matches!(word, "server" | "servers") && at > 0 && matches!(&*words[at - 1], "my" | "our" | "this") {
            // Where it runs.
            at += 1;
        } else if NOT.contains(&word) {
            at += 1 + unwanted(&words[at + 1..]);
        } else if let Some((when, used)) = schedule::read(&words[at..], reader.is_about_job()) {
            reader.plan(when, &words[at..at + used]);
            at += used;
            continue;
        } else if let Some(part) = named(word).filter(|_| !is_address(word, at.checked_sub(1).map(|at| &*words[at]))) {
            reader.begin(part);
            at += 1;
            last_named = Some(at);
        } else {
            reader.is_apart = APART.contains(&word) || reader.is_apart && word != "image";
            at += reader.read(word, words.get(at + 1).map(String::as_str), words.get(at + 2).map(String::as_str));
        }
        // A number is the replica count only of the service directly after it.
        let is_between = FILLERS.contains(&word) && !APART.contains(&word) || reader.name.is_some();
        if count.is_some() && reader.count == count && !is_between {
            reader.unknown.extend(reader.count.take().map(|count| count.to_string()));
        }
    }
    reader.finish()
}

/// Splits the description into lower-case words. A cron expression is one word, and a comma becomes "and".
fn words(wanted: &str) -> Vec<String> {
    const QUOTES: [char; 5] = ['"', '\'', '`', '(', ')'];
    let written: Vec<&str> = wanted.split_whitespace().collect();
    let mut words: Vec<String> = Vec::new();
    let mut at = 0;
    while at < written.len() {
        let fields = written[at..written.len().min(at + 5)].join(" ");
        let fields = fields.trim_matches(|c: char| QUOTES.contains(&c) || matches!(c, ',' | '.'));
        if schedule::is_cron(fields) {
            words.push(fields.to_owned());
            at += 5;
            continue;
        }
        let parts = written[at].split(|c: char| QUOTES.contains(&c) || matches!(c, ',' | ';'));
        let parts = parts.map(|word| word.trim_end_matches(['.', '!', '?', ':'])).filter(|word| !word.is_empty());
        for word in parts {
            let is_of_health = words.last().is_some_and(|last| last == "health") && OF_HEALTH.contains(&word);
            if !is_of_health {
                words.push(word.to_owned());
            }
        }
        if written[at].ends_with([',', ';']) {
            words.push("and".to_owned());
        }
        at += 1;
    }
    words
}

/// The number of words that a negation covers, as in "a database or redis".
fn unwanted(words: &[String]) -> usize {
    let mut at = 0;
    loop {
        at += words[at..].iter().take_while(|word| ANY.contains(&word.as_str())).count();
        let Some(word) = words.get(at) else { return at };
        at += 1;
        if named(word).is_some() {
            at += words[at..].iter().take_while(|word| GENERIC.contains(&word.as_str())).count();
        }
        match words.get(at).map(String::as_str) {
            Some("or" | "nor" | "oder" | "ou") => at += 1,
            _ => return at,
        }
    }
}

/// `example.com/api` is a domain and a path, unless the context makes it an image. `ghcr.io/acme/api` is an image.
fn is_address(word: &str, before: Option<&str>) -> bool {
    let Some((host, path)) = word.split_once('/') else { return false };
    let is_placed = matches!(before, Some("on" | "at" | "under" | "domain" | "auf" | "unter" | "sur"));
    let is_made = matches!(before, Some("image" | "of" | "from" | "using" | "run" | "deploy" | "von"));
    let is_host = host.contains('.') && matches!(host.parse(), Ok(Host::Exact(_)));
    is_host && !path.contains([':', '@']) && (is_placed || !is_made && !path.contains('/'))
}

fn named(word: &str) -> Option<Part> {
    let kind = |word: &str| KINDS.iter().find(|(_, names)| names.contains(&word)).map(|(kind, _)| *kind);
    if let Some((name, image, _)) = PROGRAMS.iter().find(|(name, ..)| *name == word) {
        return Some(Part { image: Some((*image).to_owned()), ..Part::new(Kind::Web, Some(*name)) });
    }
    // "2 apis".
    let one = if kind(word).is_some() { word } else { word.strip_suffix('s').unwrap_or(word) };
    if let Some(kind) = kind(one) {
        // Some words are suitable service names, while others only give the kind.
        let called = matches!(one, "api" | "backend" | "frontend" | "dashboard" | "blog" | "shop");
        return Some(Part::new(kind, called.then_some(one)));
    }
    let image = image(word)?;
    let program = image.rsplit('/').next()?.split([':', '@']).next()?.to_owned();
    let known = KINDS.iter().find(|(kind, names)| !kind.is_program() && names.contains(&program.as_str()));
    let kind = known.map_or(Kind::Web, |(kind, _)| *kind);
    let label: String =
        program.chars().map(|c| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' }).collect();
    let label = label.trim_matches('-').to_owned();
    let called = (kind == Kind::Web && !label.is_empty()).then_some(label);
    Some(Part { image: Some(image), called, ..Part::new(kind, None) })
}

/// Recognizes an image such as `ghcr.io/acme/api:7` or `nginx:1.27`: it has a tag or a path, and is not another kind of
/// address.
fn image(word: &str) -> Option<String> {
    let is_part =
        |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '-' | '_' | '/' | ':' | '@');
    let (name, tag) = word.rsplit_once(':').unwrap_or((word, ""));
    let is_named = name.starts_with(|c: char| c.is_ascii_lowercase()) && name.len() > 1;
    let is_image =
        (name.contains('/') || !tag.is_empty()) && !word.contains("//") && !word.ends_with(['/', '.', '-', '_']);
    // A domain with a path or a port is not an image.
    let is_domain = !name.contains('/') && name.contains('.');
    (is_named && is_image && !is_domain && word.chars().all(is_part)).then(|| word.to_owned())
}

struct Reader {
    parts: Vec<Part>,
    /// The attributes that precede the first service.
    before: Part,
    unknown: Vec<String>,
    /// A number that may be the replica count of the next service.
    count: Option<u32>,
    /// The name of the next service, as in "backup job".
    name: Option<String>,
    /// The latest words refer to a different service than the previous one.
    is_apart: bool,
}

impl Reader {
    /// Whether a time would be that of a job.
    fn is_about_job(&self) -> bool {
        self.before.when.is_said() || self.parts.last().is_some_and(|part| part.kind == Kind::Job)
    }

    /// "A nightly job", "a job every night".
    fn plan(&mut self, when: ScheduleParts, words: &[String]) {
        let job = self.parts.last_mut().filter(|part| part.kind == Kind::Job);
        if !job.unwrap_or(&mut self.before).when.add(when) {
            self.unknown.push(words.join(" "));
        }
    }

    fn begin(&mut self, mut part: Part) {
        // In "an app acme/web:2", the image belongs to the preceding application. An application with its own name,
        // such as an api, is not a well-known one.
        let is_known = part.image.as_ref().is_some_and(|image| PROGRAMS.iter().any(|(_, known, _)| known == image));
        let lacks_image = |last: &&mut Part| {
            let is_own = last.kind.is_program() || last.kind == Kind::Static;
            is_own && last.image.is_none() && !(is_known && last.called.is_some())
        };
        if part.kind == Kind::Web
            && part.image.is_some()
            && self.count.is_none()
            && !self.is_apart
            && let Some(last) = self.parts.last_mut().filter(lacks_image)
        {
            last.image = part.image;
            if last.kind == Kind::Web && last.called.is_none() {
                last.called = part.called;
            }
            return;
        }
        self.is_apart = false;
        // A database that is named again is the same one.
        let is_known = |known: &Part| known.kind == part.kind && part.kind.keeps_data();
        if let Some(at) = self.parts.iter().position(is_known) {
            let mut known = self.parts.remove(at);
            known.image = part.image.or(known.image);
            return self.parts.push(known);
        }
        part.replicas = self.count.take().filter(|count| *count <= REPLICAS_MAX);
        if part.kind == Kind::Job {
            part.when = std::mem::take(&mut self.before.when);
        }
        part.called = self.name.take().or(part.called);
        if part.kind.has_routes() {
            part.domain = self.before.domain.take();
            part.path = self.before.path.take();
        }
        self.parts.push(part);
    }

    fn part(&mut self) -> &mut Part {
        self.parts.last_mut().unwrap_or(&mut self.before)
    }

    /// Reads one word or phrase, and returns the number of words consumed.
    fn read(&mut self, word: &str, next: Option<&str>, after: Option<&str>) -> usize {
        if let Some((amount, used)) = size(word, next) {
            let noun = if used == 2 { after } else { next };
            return used + self.read_size(&amount, noun);
        }
        if let Some(number) = number(word) {
            if number > REPLICAS_MAX {
                self.unknown.push(word.to_owned());
                return 1;
            }
            if let Some("replicas" | "replica" | "instances" | "copies" | "times" | "replikate") = next {
                // "3 replicas of api", "api with 3 replicas".
                match after {
                    Some("of" | "von" | "de") => self.count = Some(number),
                    _ if self.parts.is_empty() => self.count = Some(number),
                    _ => self.part().replicas = Some(number),
                }
                return 2;
            }
            // "postgres 17".
            let tag = self.parts.last().filter(|part| part.image.is_none() && part.kind.address().is_some());
            if let Some(name) = tag.and_then(|part| part.kind.template().split_once("image = \"")?.1.split(':').next())
                && word.parse::<u32>().is_ok_and(|major| (3..100).contains(&major))
                && next.and_then(named).is_none()
            {
                let image = format!("{name}:{word}");
                self.part().image = Some(image);
                return 1;
            }
            self.count = Some(number);
            return 1;
        }
        let low = word.trim_start_matches("https://").trim_start_matches("http://");
        match word {
            "port" => {
                if let Some(port) = next.and_then(|next| next.parse().ok()).filter(|port| *port > 0)
                    && self.parts.last().is_some_and(|part| part.kind.is_program() && part.kind != Kind::Job)
                {
                    self.part().port = Some(port);
                    return 2;
                }
            }
            "health" | "healthcheck" | "readiness" => {
                if let Some(path) = next.filter(|next| next.starts_with('/') && is_path(next))
                    && self.parts.last().is_some_and(|part| part.kind == Kind::Web)
                {
                    self.part().health = Some(path.to_owned());
                    return 2;
                }
                // The template has one.
                if self.parts.last().is_some_and(|part| part.kind == Kind::Web && part.image.is_none()) {
                    return 1;
                }
            }
            "volume" | "volumes" | "disk" | "storage"
                if self.parts.last().is_some_and(|part| part.kind != Kind::Wasm && part.kind != Kind::Job) =>
            {
                self.part().volume.get_or_insert(None);
                return 1;
            }
            "canary" | "blue-green" | "rolling"
                if self.parts.last().is_some_and(|part| part.kind == Kind::Web && part.volume.is_none()) =>
            {
                self.part().strategy = ["canary", "blue-green", "rolling"].into_iter().find(|known| *known == word);
                return 1;
            }
            _ => {}
        }
        // `example.com/api` routes everything below that path.
        let (address, path) = low.split_once('/').unwrap_or((low, ""));
        let path = Some(format!("/{}/*", path.trim_end_matches('*').trim_matches('/')));
        let path = path.filter(|path| path != "//*");
        if let Ok(Host::Exact(host)) = address.parse::<Host>()
            && path.as_ref().is_none_or(|path| is_path(path))
            && host.contains('.')
            && host.rsplit('.').next().is_some_and(|end| end.chars().all(|c| c.is_ascii_alphabetic()))
        {
            // The domain applies to the last externally reachable service.
            let taken = self.parts.iter().any(|part| part.domain.as_ref() == Some(&host));
            if let Some(part) = self.parts.iter_mut().rev().find(|part| part.kind.has_routes() && part.domain.is_none())
                && !taken
            {
                part.domain = Some(host);
                part.path = path.or(part.path.take());
                return 1;
            }
            if self.parts.is_empty() && self.before.domain.is_none() {
                self.before.domain = Some(host);
                self.before.path = path;
                return 1;
            }
        } else if word.starts_with('/')
            && is_path(word)
            && let Some(part) = self.parts.last_mut().filter(|part| part.kind.has_routes() && part.path.is_none())
        {
            part.path = Some(word.to_owned());
            return 1;
        }
        if FILLERS.contains(&word) {
            return 1;
        }
        let is_next = next.and_then(named).is_some_and(|part| matches!(part.kind, Kind::Job | Kind::Worker));
        if is_next && word.len() > 1 && word.chars().all(|c| c.is_ascii_lowercase()) {
            self.name = Some(word.to_owned());
        } else {
            self.unknown.push(word.to_owned());
        }
        1
    }

    /// Determines which resource an amount refers to, and returns the number of words consumed.
    fn read_size(&mut self, amount: &str, noun: Option<&str>) -> usize {
        match noun {
            Some("memory" | "ram" | "speicher") => {
                match self.parts.last_mut().filter(|part| part.kind != Kind::Wasm) {
                    Some(part) => part.memory = Some(amount.to_owned()),
                    None => self.unknown.push(format!("{amount} memory")),
                }
                1
            }
            Some("volume" | "disk" | "storage" | "space" | "data")
                if self.parts.last().is_some_and(|part| part.kind != Kind::Wasm && part.kind != Kind::Job) =>
            {
                self.part().volume = Some(Some(amount.to_owned()));
                1
            }
            _ => {
                self.unknown.push(amount.to_owned());
                0
            }
        }
    }

    fn finish(mut self) -> (Vec<Part>, Vec<String>) {
        if let Some(count) = self.count {
            self.unknown.push(count.to_string());
        }
        self.unknown.extend(self.before.domain.take());
        if self.before.when.is_said() {
            self.unknown.push("the schedule".to_owned());
        }
        // Two parts with the same route cannot be told apart.
        let mut paths = Vec::new();
        for part in &mut self.parts {
            let route = (part.domain.clone(), part.path.clone());
            if part.path.is_some() && paths.contains(&route) {
                self.unknown.extend(part.path.take());
            }
            paths.push(route);
        }
        (self.parts, self.unknown)
    }
}

fn is_path(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '/' | '-' | '_' | '*' | '.'))
        && text.find('*').is_none_or(|at| at == text.len() - 1 && text.ends_with("/*"))
        && !text.contains("//")
        && !text.contains("/.")
}

/// Parses `10 GB` or `512MB`. Returns the amount in the file's notation and the number of words consumed.
fn size(word: &str, next: Option<&str>) -> Option<(String, usize)> {
    let digits = word.find(|c: char| !c.is_ascii_digit()).unwrap_or(word.len());
    let (number, unit) = word.split_at(digits);
    let number: u64 = number.parse().ok().filter(|number| (1..100_000).contains(number))?;
    let (unit, used) = if unit.is_empty() { (next?, 2) } else { (unit, 1) };
    let unit = match unit {
        "gb" | "gib" | "gi" | "g" | "go" => "Gi",
        "mb" | "mib" | "mi" | "m" | "mo" => "Mi",
        "tb" | "tib" => return Some((format!("{}Gi", number * 1024), used)),
        _ => return None,
    };
    Some((format!("{number}{unit}"), used))
}
