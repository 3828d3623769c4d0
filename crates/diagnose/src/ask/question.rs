//! Parses a question: the services, nodes and domains that it names, allowing for variations in spelling, and the
//! keywords that indicate the kind of problem. A question that names nothing applies to everything that is unhealthy.

use orca_model::collections::SortedSet;
use orca_model::event::EventKind;
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::spec::Host;
use orca_model::time::Timestamp;

use super::facts::{Facts, ServiceFacts};
use super::intent::Intent;
use crate::line::is_file;

/// The maximum number of bytes of a question that are parsed.
pub const QUESTION_LENGTH_MAX: usize = 2_000;
/// The minimum length of a word that is treated as a misspelt name.
const MISSPELLING_LENGTH_MIN: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Question {
    pub services: SortedSet<ServiceName>,
    pub nodes: SortedSet<NodeId>,
    pub hosts: SortedSet<String>,
    pub topics: SortedSet<Topic>,
    /// HTTP statuses that clients get.
    pub statuses: SortedSet<u16>,
    /// Names in the question that match nothing.
    pub unknown_names: SortedSet<String>,
    /// Domains in the question that no service serves.
    pub unknown_hosts: SortedSet<String>,
    /// Set if the question is about past changes rather than a problem.
    pub history: Option<HistoryFilter>,
    pub intent: Intent,
}

/// A filter for the requested changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryFilter {
    pub from: Timestamp,
    pub until: Timestamp,
    /// Empty means all kinds.
    pub kinds: Vec<EventKind>,
}

/// A category of problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Backup,
    Certificate,
    Deploy,
    Disk,
    Errors,
    Image,
    Job,
    Memory,
    Network,
    Restart,
    Secret,
}

/// Word prefixes in English, German and French.
const TOPICS: &[(Topic, &[&str])] = &[
    (Topic::Backup, &["backup", "sicherung", "sauvegarde"]),
    (Topic::Certificate, &["certif", "https", "ssl", "tls", "zertifikat", "private", "secure", "sicher", "padlock"]),
    (
        Topic::Deploy,
        &["deploy", "rollout", "roll-out", "release", "version", "canary", "update", "upgrade", "ausgeroll", "live"],
    ),
    (Topic::Disk, &["disk", "space", "speicherplatz", "platte", "disque", "storage"]),
    (Topic::Errors, &["error", "500", "502", "503", "504", "5xx", "fehler", "erreur", "fail"]),
    (Topic::Image, &["image", "pull", "registry", "docker"]),
    (Topic::Job, &["job", "backup", "cron", "schedul", "nightly", "sicherung", "sauvegarde"]),
    (Topic::Memory, &["memory", "oom", "ram", "speicher", "mémoire", "memoire", "heap"]),
    (Topic::Network, &["connect", "reach", "network", "timeout", "dns", "verbind", "netz", "réseau", "connexion"]),
    (Topic::Restart, &["restart", "crash", "kill", "reboot", "stürzt", "abstürz", "neustart", "redémarr", "loop"]),
    (Topic::Secret, &["secret", "password", "passwort", "credential", "login", "mot de passe", "key"]),
];

/// Words for a service's role, and the names of images with that role.
const ROLES: &[(&[&str], &[&str])] = &[
    (
        &["database", "datenbank", "databases", "données", "donnees", "sql", "db"],
        &["postgres", "mysql", "mariadb", "mongo", "cockroach", "timescale", "mssql"],
    ),
    (&["cache", "session", "sessions"], &["redis", "valkey", "memcached", "dragonfly"]),
    (&["queue", "broker", "warteschlange"], &["rabbitmq", "nats", "kafka", "activemq"]),
];

/// Words that stand for an HTTP status.
const STATUSES: &[(&str, u16)] = &[("unauthorized", 401), ("forbidden", 403), ("blocked", 403), ("throttled", 429)];

/// Words that directly precede the subject of a question: "why is api down", "what about api".
const SUBJECT_MARKERS: &[&str] = &[
    "about", "can", "cant", "couldn", "did", "didn", "didnt", "does", "doesn", "doesnt", "est", "geht", "has", "is",
    "isn", "isnt", "ist", "läuft", "startet", "was", "wasn", "with", "won", "wont",
];
/// Words that start a question.
const QUESTION_WORDS: &[&str] = &["how", "pourquoi", "s", "warum", "wieso", "what", "whats", "why", "whys", "wrong"];
/// Words that may precede a name.
const ARTICLES: &[&str] = &["a", "das", "der", "die", "la", "le", "mein", "meine", "my", "our", "s", "t", "the"];
/// Words that are too short to be names, or that refer to everything.
const PRONOUNS: &[&str] = &[
    "all", "any", "but", "es", "he", "i", "it", "its", "new", "no", "not", "old", "one", "she", "so", "up", "we", "you",
];

/// Words for actions, and the event kinds that record them. An empty list means all kinds.
const ACTIONS: &[(&[&str], &[EventKind])] = &[
    (
        &["deployed", "released", "updated", "upgraded", "ausgerollt", "déployé"],
        &[EventKind::Deployed, EventKind::Promoted, EventKind::RolledBack],
    ),
    (&["scaled", "skaliert"], &[EventKind::Scaled]),
    (&["stopped", "gestoppt", "arrêté"], &[EventKind::Stopped]),
    (&["restarted", "redémarré"], &[EventKind::Restarted]),
    (
        &["removed", "deleted", "gelöscht"],
        &[EventKind::ServiceRemoved, EventKind::SecretRemoved, EventKind::NodeRemoved],
    ),
    (&["changed", "changes", "geändert", "edited", "touched", "changé"], &[]),
];
/// Nouns that make a question about history when they accompany a word such as "last": "what was the last deploy".
const ACTION_NOUNS: &[&str] = &["change", "deploy", "deployment", "deployments", "deploys", "release"];
/// Prefixes of words that indicate a problem.
const PROBLEM_PREFIXES: &[&str] = &[
    "500", "502", "503", "504", "broke", "cant", "crash", "doesn", "down", "error", "fail", "fehler", "going", "hang",
    "isn", "kaputt", "offline", "slow", "stuck", "warum", "why", "wont", "wrong",
];
const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

/// Words that are never a misspelt name.
const COMMON_WORDS: &[&str] = &[
    "what",
    "when",
    "where",
    "which",
    "does",
    "doesnt",
    "dont",
    "isnt",
    "wont",
    "cant",
    "cannot",
    "could",
    "would",
    "down",
    "after",
    "before",
    "since",
    "still",
    "then",
    "than",
    "that",
    "this",
    "there",
    "these",
    "they",
    "them",
    "with",
    "without",
    "wrong",
    "work",
    "works",
    "working",
    "start",
    "starts",
    "started",
    "stop",
    "stops",
    "stopped",
    "keep",
    "keeps",
    "have",
    "been",
    "being",
    "from",
    "into",
    "only",
    "some",
    "more",
    "most",
    "much",
    "many",
    "every",
    "everything",
    "nothing",
    "something",
    "anything",
    "happen",
    "happened",
    "happens",
    "going",
    "gone",
    "service",
    "services",
    "server",
    "servers",
    "node",
    "nodes",
    "site",
    "website",
    "page",
    "slow",
    "time",
    "times",
    "hour",
    "hours",
    "minute",
    "minutes",
    "today",
    "yesterday",
    "night",
    "last",
    "week",
    "changed",
    "change",
    "broken",
    "warum",
    "wieso",
    "nicht",
    "geht",
    "läuft",
    "laeuft",
    "startet",
    "ist",
    "sind",
    "seit",
    "pourquoi",
    "marche",
    "fonctionne",
    "est",
    "sont",
    "depuis",
    "help",
    "please",
    "running",
    "again",
    "should",
    "other",
    "over",
    "under",
    "because",
    "make",
    "cluster",
    "customers",
    "dead",
    "everybody",
    "found",
    "issue",
    "latency",
    "nobody",
    "problem",
    "problems",
    "prod",
    "production",
    "requests",
    "stack",
    "status",
    "stuck",
    "stuff",
    "system",
    "things",
    "traffic",
    "unavailable",
    "unhealthy",
    "users",
    "anybody",
    "anyone",
    "browser",
    "causing",
    "clients",
    "curl",
    "eating",
    "happening",
    "health",
    "healthy",
    "loading",
    "people",
    "performance",
    "response",
    "someone",
    "taking",
    "using",
    "visitors",
];

impl Question {
    pub fn parse(text: &str, facts: &Facts) -> Question {
        let text = text[..text.floor_char_boundary(QUESTION_LENGTH_MAX)].to_lowercase();
        let mut question = Question::default();
        let words = text.split(|c| !is_word_char(c)).map(|word| word.trim_matches(['.', '-', '/']));
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();

        for word in &words {
            question.match_name(word, facts);
        }
        // "the status page" is `status-page`.
        for pair in words.windows(2) {
            question.match_name(&pair.join("-"), facts);
        }
        question.narrow_to_named_project(&words);

        question.topics = TOPICS
            .iter()
            .filter(|(_, prefixes)| has_word_with_prefix(&words, prefixes))
            .map(|(topic, _)| *topic)
            .collect();
        let named_statuses = STATUSES.iter().filter(|(word, _)| words.contains(word)).map(|(_, status)| *status);
        let numbers =
            words.iter().filter_map(|word| word.parse::<u16>().ok()).filter(|status| (400..600).contains(status));
        question.statuses = numbers.chain(named_statuses).collect();
        question.history = parse_history(&words, facts.now);
        question.intent = Intent::of(&words);
        if question.has_named_target() {
            return question;
        }

        question.match_catch_all_hosts(&words, facts);
        if question.has_named_target() || !question.unknown_hosts.is_empty() {
            return question;
        }

        // No name matches exactly. The word may be a misspelling, part of a name, or a service's role.
        for word in
            words.iter().filter(|word| word.chars().count() >= MISSPELLING_LENGTH_MIN && !COMMON_WORDS.contains(word))
        {
            let misspelt = facts.services.keys().filter(|name| is_misspelt(word, name.service.as_str()));
            question.services.extend(misspelt.cloned());
        }
        if question.services.is_empty() {
            question.match_roles(&words, facts);
        }
        if question.services.is_empty() {
            // A project name selects all of its services.
            question.services =
                facts.services.keys().filter(|name| words.contains(&name.project.as_str())).cloned().collect();
        }
        if question.services.is_empty() {
            for word in words.iter().copied().filter(|word| word.len() >= 3 && may_be_name(word)) {
                let matching = facts.services.iter().filter(|(name, service)| is_partial_name(name, service, word));
                question.services.extend(matching.map(|(name, _)| name.clone()));
            }
        }

        if question.services.is_empty() && question.history.is_none() {
            question.unknown_names = unknown_names(&words);
        }
        question
    }

    /// "The api of north" and "north api" exclude the api of project south.
    fn narrow_to_named_project(&mut self, words: &[&str]) {
        let projects: Vec<&str> = words.iter().copied().filter(|word| !self.has_service_named(word)).collect();
        let is_in_named_project = |name: &ServiceName| projects.iter().any(|word| label_matches(&name.project, word));
        if self.services.iter().any(is_in_named_project) {
            self.services.retain(is_in_named_project);
        }
    }

    fn has_service_named(&self, word: &str) -> bool {
        self.services.iter().any(|name| label_matches(&name.service, word))
    }

    /// Handles domains that no service lists. A service may serve all hosts.
    fn match_catch_all_hosts(&mut self, words: &[&str], facts: &Facts) {
        let hosts = words.iter().filter_map(|word| word.split('/').next()).filter(|host| is_domain(host));
        let hosts: SortedSet<String> = hosts.map(str::to_owned).collect();
        if hosts.is_empty() {
            return;
        }

        self.services = facts
            .services
            .values()
            .filter(|service| serves_all_hosts(service))
            .map(|service| service.status.name.clone())
            .collect();
        match self.services.is_empty() {
            true => self.unknown_hosts = hosts,
            false => self.hosts = hosts,
        }
    }

    fn match_name(&mut self, word: &str, facts: &Facts) {
        self.services.extend(facts.services.keys().filter(|name| names_service(name, word)).cloned());
        self.nodes.extend(facts.nodes.iter().filter(|node| node.name.to_lowercase() == word).map(|node| node.id));

        let host = word.split('/').next().unwrap_or_default();
        if host.contains('.') {
            let serving: Vec<ServiceName> = facts
                .services
                .values()
                .filter(|service| serves_host(service, host))
                .map(|service| service.status.name.clone())
                .collect();
            if !serving.is_empty() {
                self.hosts.insert(host.to_owned());
            }
            self.services.extend(serving);
        }
    }

    fn match_roles(&mut self, words: &[&str], facts: &Facts) {
        for (role_words, images) in ROLES {
            if !words.iter().any(|word| role_words.contains(word)) {
                continue;
            }
            self.services.extend(
                facts
                    .services
                    .values()
                    .filter(|service| runs_any_image(service, images))
                    .map(|service| service.status.name.clone()),
            );
        }
    }

    pub fn has_named_target(&self) -> bool {
        !self.services.is_empty() || !self.nodes.is_empty()
    }

    /// The services that the answer is about.
    pub fn targets(&self, facts: &Facts) -> SortedSet<ServiceName> {
        if !self.services.is_empty() {
            return self.services.clone();
        }
        if !self.nodes.is_empty() {
            return facts
                .services
                .values()
                .filter(|service| runs_on_any_node(service, &self.nodes))
                .map(|service| service.status.name.clone())
                .collect();
        }
        facts.services.keys().filter(|name| facts.is_unhealthy(name)).cloned().collect()
    }
}

/// Matches `api`, `shop/api` and `shop/api/r12`.
fn names_service(name: &ServiceName, word: &str) -> bool {
    let mut parts = word.split('/');
    let first = parts.next().unwrap_or_default();
    match parts.next() {
        Some(service) if label_matches(&name.project, first) => label_matches(&name.service, service),
        Some(replica) => label_matches(&name.service, first) && replica.starts_with('r'),
        None => label_matches(&name.service, first) || is_full_name(name, first),
    }
}

/// Whether `word` is one hyphen-separated part of the service's name, or the name of its image.
fn is_partial_name(name: &ServiceName, service: &ServiceFacts, word: &str) -> bool {
    name.service.hyphenated().split('-').any(|part| part == word) || image_name(&service.status.source) == word
}

/// Whether `host` is one of the service's domains, or a subdomain of one.
fn serves_host(service: &ServiceFacts, host: &str) -> bool {
    service
        .hosts
        .iter()
        .any(|domain| domain == host || host.strip_suffix(domain.as_str()).is_some_and(|prefix| prefix.ends_with('.')))
}

fn label_matches(label: &Label, word: &str) -> bool {
    Label::new(word).is_ok_and(|word| word == *label)
}

/// Matches the container names `shop-api` and `shop_api`, and the host name `api.shop`.
fn is_full_name(name: &ServiceName, word: &str) -> bool {
    word.match_indices(['-', '_', '.']).any(|(index, separator)| {
        let before = &word[..index];
        let after = &word[index + separator.len()..];
        label_matches(&name.project, before) && label_matches(&name.service, after)
            || separator == "." && label_matches(&name.service, before) && label_matches(&name.project, after)
    })
}

fn has_word_with_prefix(words: &[&str], prefixes: &[&str]) -> bool {
    words.iter().any(|word| prefixes.iter().any(|prefix| word.starts_with(prefix)))
}

fn is_domain(word: &str) -> bool {
    let top_level = word.rsplit('.').next().unwrap_or_default();
    word.contains('.')
        && top_level.len() >= 2
        && top_level.chars().all(|c| c.is_ascii_alphabetic())
        && !is_file(word)
        && matches!(word.parse(), Ok(Host::Exact(_)))
}

/// `postgres` of `docker.io/library/postgres:17`.
fn image_name(source: &str) -> &str {
    let name = source.rsplit('/').next().unwrap_or(source);
    name.split([':', '@']).next().unwrap_or(name)
}

/// Whether a word has no known meaning and may therefore be a name.
fn may_be_name(word: &str) -> bool {
    let vocabularies = [SUBJECT_MARKERS, QUESTION_WORDS, ARTICLES, PRONOUNS, COMMON_WORDS, PROBLEM_PREFIXES];
    let is_role = ROLES.iter().any(|(role_words, _)| role_words.contains(&word));
    let is_topic = TOPICS.iter().any(|(_, prefixes)| has_word_with_prefix(&[word], prefixes));
    !is_role
        && !is_topic
        && !vocabularies.iter().any(|vocabulary| vocabulary.contains(&word))
        && word.parse::<f64>().is_err()
}

/// The subjects of the question that are not common words. Most subjects are not names: "orders are not being
/// processed".
fn unknown_names(words: &[&str]) -> SortedSet<String> {
    const WORDS_MAX: usize = 3;
    if words.len() <= WORDS_MAX && words.iter().all(|word| word.len() >= 3 && may_be_name(word)) {
        return words.iter().map(|word| (*word).to_owned()).collect();
    }

    let subject = words.iter().enumerate().find_map(|(index, word)| {
        let starts_question = index == 0 || QUESTION_WORDS.contains(&words[index - 1]);
        let mut after = words[index + 1..].iter().filter(|word| !ARTICLES.contains(word));
        let next = after.next().filter(|_| starts_question && SUBJECT_MARKERS.contains(word))?;
        (next.len() >= 2 && !SUBJECT_MARKERS.contains(next)).then_some(*next)
    });
    subject.into_iter().filter(|word| may_be_name(word)).map(str::to_owned).collect()
}

/// Recognizes "what changed yesterday" or "who deployed api", unless the question also mentions a problem.
fn parse_history(words: &[&str], now: Timestamp) -> Option<HistoryFilter> {
    // "Was" is a question word only in German.
    let is_question =
        has_any_word(words, &["who", "what", "when", "wer", "wann", "qui", "quand"]) || words.first() == Some(&"was");
    let actions: Vec<&[EventKind]> =
        ACTIONS.iter().filter(|(verbs, _)| has_any_word(words, verbs)).map(|(_, kinds)| *kinds).collect();
    let is_about_latest =
        has_any_word(words, &["last", "latest", "recent", "letzte", "letzten"]) && has_any_word(words, ACTION_NOUNS);
    if !is_question
        || actions.is_empty() && !is_about_latest
        || has_word_with_prefix(words, PROBLEM_PREFIXES)
        || has_any_word(words, &["but", "not", "nicht"])
    {
        return None;
    }

    // These words refer to user actions only if the question asks "who".
    if has_any_word(words, &["working", "restarted", "redémarré"]) && !has_any_word(words, &["who", "wer", "qui"]) {
        return None;
    }

    let today = now.0 - now.0 % DAY;
    let (from, until) = match () {
        () if has_any_word(words, &["yesterday", "gestern", "hier"]) => (today.saturating_sub(DAY), today),
        () if has_any_word(words, &["today", "heute", "aujourd"]) => (today, now.0),
        () if has_any_word(words, &["hour", "stunde", "heure"]) => (now.0.saturating_sub(HOUR), now.0),
        () if has_any_word(words, &["night", "nacht", "nuit"]) => (now.0.saturating_sub(DAY), now.0),
        () if has_any_word(words, &["week", "woche", "semaine"]) => (now.0.saturating_sub(7 * DAY), now.0),
        () => (0, now.0),
    };

    let secrets = [EventKind::SecretSet, EventKind::SecretRemoved, EventKind::SecretsRotated];
    let kinds = match has_word_with_prefix(words, &["secret", "password", "passwort"]) {
        true => secrets.to_vec(),
        // "changed" selects all kinds, even if other actions are named.
        false if actions.iter().any(|kinds| kinds.is_empty()) => Vec::new(),
        false if actions.is_empty() => ACTIONS[0].1.to_vec(),
        false => actions.concat(),
    };

    Some(HistoryFilter { from: Timestamp(from), until: Timestamp(until), kinds })
}

/// Allows one typo, or two in a long word.
fn is_misspelt(word: &str, name: &str) -> bool {
    let typos_max = if name.len() >= 8 { 2 } else { 1 };
    name.len() >= MISSPELLING_LENGTH_MIN && strsim::osa_distance(word, name) <= typos_max
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '-' | '_' | '.' | '/')
}

/// A route without a host is displayed as its path alone.
fn serves_all_hosts(service: &ServiceFacts) -> bool {
    service.status.routes.iter().any(|route| route.starts_with('/'))
}

fn runs_any_image(service: &ServiceFacts, images: &[&str]) -> bool {
    images.iter().any(|image| service.status.source.contains(image))
}

fn runs_on_any_node(service: &ServiceFacts, nodes: &SortedSet<NodeId>) -> bool {
    service.status.replicas.iter().any(|replica| nodes.contains(&replica.node))
}

fn has_any_word(words: &[&str], keywords: &[&str]) -> bool {
    words.iter().any(|word| keywords.contains(word))
}
