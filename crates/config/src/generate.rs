//! Generates a service.toml from a description such as "postgres with a 10 GB volume and a web app on example.com".
//! Recognized words select and modify [templates](mod@templates); unrecognized words are reported. Every file that this
//! module returns has passed the parser. A language model, if configured, receives the same draft and rules.

mod description;
mod number;
mod schedule;
pub mod secrets;
pub mod templates;

use orca_model::id::Label;
use orca_model::spec::Project;

use self::description::{Kind, Part};
use crate::toml;
use crate::toml::SourceFile;

/// The result of applying the templates to a description.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Draft {
    /// `None` if nothing in the description was recognized.
    pub file: Option<String>,
    /// Next steps, omissions and unrecognized words.
    pub notes: Vec<String>,
}

pub fn draft(wanted: &str, project: &Label) -> Draft {
    let (parts, unknown) = description::read(wanted);
    let mut notes = Vec::new();
    let text = compose(&parts, &mut notes);
    if !unknown.is_empty() {
        notes.push(format!("not recognized, and omitted from the file: {}", unknown.join(", ")));
    }
    if parts.is_empty() {
        return Draft { file: None, notes };
    }
    let file = SourceFile { name: "service.toml".to_owned(), text };
    match toml::project(&file, project) {
        Ok(read) => {
            let mut steps = steps(&read);
            steps.extend(notes);
            Draft { file: Some(file.text), notes: steps }
        }
        // Two of the requirements conflict.
        Err(problems) => {
            notes.extend(
                problems
                    .iter()
                    .map(|problem| format!("{} conflicts with the rest of the description", problem.message)),
            );
            Draft { file: None, notes }
        }
    }
}

/// The commands that have to come before `orca deploy`.
pub fn steps(project: &Project) -> Vec<String> {
    secrets::commands(project).iter().map(|command| format!("run before the deploy: {command}")).collect()
}

fn compose(parts: &[Part], notes: &mut Vec<String>) -> String {
    let mut names: Vec<String> = Vec::new();
    let mut texts = Vec::new();
    let mut paths: Vec<String> =
        parts.iter().filter(|part| part.domain.is_none()).filter_map(|part| part.path.clone()).collect();
    for part in parts {
        let mut name = part.name();
        let mut count = 2;
        while names.contains(&name) {
            name = format!("{}-{count}", part.name());
            count += 1;
        }
        let mut text = TemplateEditor::new(part.kind.template());
        if name != part.kind.template_name() {
            text.set("name", &quoted(&name));
        }
        part.apply(&name, &mut text, notes);
        if part.kind.has_routes() && part.domain.is_none() && part.path.is_none() {
            // One service can have all paths; the others get some.
            let free = ["/*".to_owned(), format!("/{name}/*"), format!("/{name}-{}/*", names.len())];
            if let Some(path) = free.into_iter().find(|path| !paths.contains(path)) {
                if path != "/*" {
                    text.set("routes", &format!("[{}]", quoted(&path)));
                }
                paths.push(path);
            }
        }
        if part.kind.is_program() {
            for other in parts.iter().filter_map(|other| other.kind.address()) {
                text.set_variable(other.variable, &quoted(other.url));
                text.depend_on(other.service);
            }
        }
        names.push(name);
        texts.push(text.text);
    }
    texts.join("\n")
}

/// A template that is being changed. Comments stay where they are.
struct TemplateEditor {
    text: String,
    /// The parent of the template's tables: `service` or `job`.
    owner: &'static str,
}

impl TemplateEditor {
    fn new(template: &str) -> TemplateEditor {
        let owner = if template.contains("[[job]]") { "job" } else { "service" };
        // The placeholder for the project's name occurs only in comments.
        TemplateEditor { text: template.replace(" --project {project}", ""), owner }
    }

    /// Where the keys of the service itself end.
    fn end_of_keys(&self) -> usize {
        let tables = [format!("\n[{}.", self.owner), format!("\n[[{}.", self.owner)];
        tables.iter().filter_map(|table| self.text.find(table)).min().map_or(self.text.len(), |at| at + 1)
    }

    fn line_of(&self, key: &str, until: usize) -> Option<(usize, usize)> {
        let mut at = 0;
        for line in self.text[..until].split_inclusive('\n') {
            let written = line.split_once('=').map(|(written, _)| written.trim());
            if written == Some(key) {
                return Some((at, at + line.len()));
            }
            at += line.len();
        }
        None
    }

    fn remove(&mut self, key: &str) {
        if let Some((start, end)) = self.line_of(key, self.end_of_keys()) {
            self.text.replace_range(start..end, "");
        }
    }

    fn set(&mut self, key: &str, value: &str) {
        let until = self.end_of_keys();
        let line = format!("{key} = {value}\n");
        match self.line_of(key, until) {
            Some((start, end)) => self.text.replace_range(start..end, &line),
            None => {
                let after = ["port", "image", "module", "name"].iter().find_map(|before| self.line_of(before, until));
                let at = after.map_or(until, |(_, end)| end);
                self.text.insert_str(at, &line);
            }
        }
    }

    /// Sets a key in a subtable of the service, creating the table if necessary.
    fn set_in(&mut self, table: &str, key: &str, value: &str) {
        let header = format!("[{}.{table}]\n", self.owner);
        let Some(at) = self.text.find(&header) else {
            let end = self.end_of_keys();
            let gap = if self.text[..end].ends_with("\n\n") { "" } else { "\n" };
            let after = if end == self.text.len() { "" } else { "\n" };
            return self.text.insert_str(end, &format!("{gap}{header}{key} = {value}\n{after}"));
        };
        let start = at + header.len();
        let end = self.text[start..].find("\n[").map_or(self.text.len(), |end| start + end + 1);
        let mut line = start;
        for text in self.text[start..end].to_owned().split_inclusive('\n') {
            let written = text.trim_start_matches(['#', ' ']).split_once('=').map(|(written, _)| written.trim());
            if written == Some(key) {
                return self.text.replace_range(line..line + text.len(), &format!("{key} = {value}\n"));
            }
            line += text.len();
        }
        self.text.insert_str(start, &format!("{key} = {value}\n"));
    }

    fn set_variable(&mut self, name: &str, value: &str) {
        self.set_in("env", name, value);
    }

    /// Replaces the placeholder in the variables that tell an application its own URL.
    fn set_public_url(&mut self, url: &str) {
        self.text = self.text.replace("\"http://localhost\"", &quoted(url));
    }

    fn depend_on(&mut self, service: &str) {
        let until = self.end_of_keys();
        let list = self.line_of("depends_on", until).map(|(start, end)| self.text[start..end].to_owned());
        let names = list.as_deref().and_then(|line| line.split_once('[')?.1.split_once(']')).map(|(names, _)| names);
        let names = match names.filter(|names| !names.is_empty()) {
            Some(names) => format!("{names}, {}", quoted(service)),
            None => quoted(service),
        };
        self.set("depends_on", &format!("[{names}]"));
    }

    fn add_volume(&mut self, name: &str, path: &str) {
        let gap = if self.text.ends_with("\n\n") { "" } else { "\n" };
        self.text += &format!("{gap}[[{}.volume]]\nname = {}\npath = {}\n", self.owner, quoted(name), quoted(path));
    }
}

/// Quotes a TOML string. Parsed words never contain quotes.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace(['"', '\\'], ""))
}

/// The instructions that a language model receives before it writes a file.
pub fn rules() -> String {
    const KEYS: &str = include_str!("../../../docs/service.toml");
    format!(
        "You write service.toml files for Orca. Answer with one TOML file in a code block, and nothing else. Use only keys \
         of the reference below. Write no passwords or keys into the file: refer to secrets as ${{secrets.NAME}}. Use exact \
         image tags, give databases a volume, and add short comments where a person has to decide something. Leave out \
         what was not asked for and has a good default.\n\nReference, with every key and its default:\n\n{KEYS}"
    )
}

/// The description, with the draft to start from.
pub fn request(wanted: &str, draft: &Draft) -> String {
    match &draft.file {
        Some(file) => format!("{wanted}\n\nA draft made of templates, which may lack something:\n\n```toml\n{file}```"),
        None => wanted.to_owned(),
    }
}

/// Extracts the file from a response: its first code block, or else the whole text.
pub fn file_in(said: &str) -> String {
    let inner = said.split_once("```").map(|(_, after)| after.split_once("```").map_or(after, |(inner, _)| inner));
    let inner = inner.map(|inner| inner.split_once('\n').map_or(inner, |(_, file)| file));
    inner.unwrap_or(said).trim().to_owned() + "\n"
}

impl Kind {
    fn template_name(self) -> &'static str {
        let line = self.template().lines().find_map(|line| line.strip_prefix("name = \""));
        line.map_or("", |rest| rest.trim_end_matches('"'))
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;

    fn check(wanted: &str, expect: &Expect) {
        let Draft { file, notes } = draft(wanted, &Label::new("shop").unwrap());
        expect.assert_eq(&format!("{}---\n{}\n", file.unwrap_or_default(), notes.join("\n")));
    }

    #[test]
    fn a_database_and_a_web_app_are_connected() {
        check(
            "postgres with a 10 GB volume and a web app on example.com",
            &expect![[r##"
            # PostgreSQL. Other services of this project reach it at postgres:5432.

            [[service]]
            name = "postgres"
            image = "postgres:17"
            port = 5432
            stop_signal = "SIGINT"             # SIGTERM would wait for the clients to disconnect

            [service.env]
            POSTGRES_PASSWORD = "${secrets.POSTGRES_PASSWORD}"
            POSTGRES_DB = "app"
            PGDATA = "/data/postgres"

            [service.readiness]                # over TCP, because the server that creates the database listens only on a socket
            exec = ["pg_isready", "--host=127.0.0.1", "--username=postgres"]
            timeout_secs = 10

            [service.resources]
            memory = "512Mi"

            [[service.volume]]
            name = "postgres-data"
            path = "/data"

            [service.backup]                   # needs [backup] in cluster.toml
            before = ["pg_dump", "--username=postgres", "--format=custom", "--file=/data/app.dump", "app"]
            check = ["pg_restore", "--file=/dev/null", "/data/app.dump"]

            # An HTTP service from an image. Deploy it with `orca deploy`; check it with `orca status`.

            [[service]]
            name = "web"
            image = "myorg/web:1.0"            # prefer an immutable tag
            port = 8080                        # the process must listen on all addresses
            depends_on = ["postgres"]
            domain = "example.com"
            replicas = 2
            health = "/healthz"

            [service.env]
            LOG_LEVEL = "info"
            DATABASE_URL = "postgres://postgres:${secrets.POSTGRES_PASSWORD|urlencode}@postgres:5432/app"

            [service.resources]
            memory = "256Mi"
            ---
            run before the deploy: orca secrets generate POSTGRES_PASSWORD --project shop
            the volume of postgres has no size limit, so 10Gi was omitted: it can use all free disk space on its node
            replace the `image` of web with your own image
        "##]],
        );
    }

    #[test]
    fn numbers_images_and_names_go_where_they_belong() {
        check(
            "3 replicas of ghcr.io/acme/api:7 on port 9000 with 512 MB memory, two workers, redis 8 and a nightly backup job",
            &expect![[r##"
                # An HTTP service from an image. Deploy it with `orca deploy`; check it with `orca status`.

                [[service]]
                name = "api"
                image = "ghcr.io/acme/api:7"
                port = 9000
                depends_on = ["redis"]
                readiness.tcp = true
                replicas = 3
                routes = ["/*"]                    # add `domain = "www.example.com"` to use a custom domain

                [service.env]
                REDIS_URL = "redis://default:${secrets.REDIS_PASSWORD|urlencode}@redis:6379"
                LOG_LEVEL = "info"
                # DATABASE_URL = "${secrets.DATABASE_URL}"   # orca secrets set DATABASE_URL

                [service.resources]
                memory = "512Mi"

                # A background worker: it receives no requests and fetches its own work.

                [[service]]
                name = "worker"
                image = "myorg/worker:1.0"
                depends_on = ["redis"]
                replicas = 2
                command = ["work"]

                [service.env]
                REDIS_URL = "redis://default:${secrets.REDIS_PASSWORD|urlencode}@redis:6379"

                [service.deploy]
                stop_grace_secs = 60               # time to finish the current task

                [service.resources]
                memory = "256Mi"

                # Redis, with its data on a volume. Other services of this project reach it at redis:6379.

                [[service]]
                name = "redis"
                image = "redis:8"
                port = 6379
                command = ["redis-server", "/etc/redis.conf"]

                [service.env]
                REDISCLI_AUTH = "${secrets.REDIS_PASSWORD}"

                [[service.file]]
                path = "/etc/redis.conf"
                content = """
                requirepass "${secrets.REDIS_PASSWORD}"
                dir /data
                appendonly yes
                """

                [service.readiness]                # fails while the data is loading
                exec = ["redis-cli", "-e", "ping"]
                timeout_secs = 10

                [service.resources]
                memory = "256Mi"

                [[service.volume]]
                name = "redis-data"
                path = "/data"

                [service.backup]                   # needs [backup] in cluster.toml
                before = ["redis-cli", "--rdb", "/data/backup.rdb"]
                check = ["redis-check-rdb", "/data/backup.rdb"]

                # A job: it runs to completion.

                [[job]]
                name = "backup"
                image = "myorg/job:1.0"
                depends_on = ["redis"]
                schedule = "0 3 * * *"

                [job.env]
                REDIS_URL = "redis://default:${secrets.REDIS_PASSWORD|urlencode}@redis:6379"
                ---
                run before the deploy: orca secrets generate REDIS_PASSWORD --project shop
                replace the `image` of worker with your own image
                replace the `image` of backup with your own image
            "##]],
        );
    }

    /// Asserts that the file contains these lines. Text prefixed with `!` must not occur.
    #[track_caller]
    fn has(wanted: &str, expect: &[&str]) {
        let draft = draft(wanted, &Label::new("shop").unwrap());
        let file = draft.file.unwrap_or_else(|| panic!("{wanted}: {:?}", draft.notes));
        let lines = file.lines().map(|line| line.split("  ").next().unwrap_or(line));
        for line in expect {
            let is_so = match line.strip_prefix('!') {
                Some(not) => !file.contains(not),
                None => lines.clone().any(|there| there == *line),
            };
            assert!(is_so, "{wanted}: {line}\n{file}");
        }
    }

    #[test]
    fn what_was_asked_for_is_in_the_file_and_nothing_else() {
        for (wanted, expect) in [
            ("cron job every night at 2", &["schedule = \"0 2 * * *\""][..]),
            ("a job that runs */5 * * * *", &["schedule = \"*/5 * * * *\""]),
            ("a job with image tools:3", &["image = \"tools:3\"", "!schedule"]),
            (
                "job every 15 minutes with image tools:3",
                &["image = \"tools:3\"", "schedule = \"*/15 * * * *\"", "![[service]]"],
            ),
            ("node app myorg/web:2.1 on port 3000", &["image = \"myorg/web:2.1\"", "port = 3000", "!web-2"]),
            ("no database, just an api", &["name = \"api\"", "!postgres:"]),
            ("an api without redis or a database", &["name = \"api\"", "!redis:", "!postgres:"]),
            (
                "web app on foo.example.com with health check /health",
                &["domain = \"foo.example.com\"", "health = \"/health\"", "!routes"],
            ),
            ("app on example.com/api", &["domain = \"example.com\"", "routes = [\"/api/*\"]"]),
            ("0 replicas of redis", &["replicas = 0"]),
            ("nginx", &["image = \"nginx:1\"", "port = 80"]),
            ("grafana on stats.example.com", &["name = \"grafana\"", "port = 3000", "domain = \"stats.example.com\""]),
            ("rabbitmq and a worker", &["image = \"rabbitmq:4\"", "name = \"worker\""]),
            ("mariadb:11", &["image = \"mariadb:11\"", "!mysqladmin"]),
            ("mysql and an api", &["MYSQL_URL = \"mysql://app:${secrets.MYSQL_PASSWORD|urlencode}@mysql:3306/app\""]),
            ("n8n on flows.example.com", &["WEBHOOK_URL = \"https://flows.example.com\""]),
            ("supabase on api.example.com", &["API_EXTERNAL_URL = \"https://api.example.com\"", "!http://localhost"]),
            ("2 apis", &["name = \"api\"", "replicas = 2"]),
            ("a webserver", &["name = \"web\""]),
        ] {
            has(wanted, expect);
        }
    }

    #[test]
    fn what_is_not_known_is_said() {
        check(
            "a quantum blockchain",
            &expect![[r#"
            ---
            not recognized, and omitted from the file: quantum, blockchain
        "#]],
        );
        check(
            "an api with frobnication on api.example.com",
            &expect![[r##"
            # An HTTP service from an image. Deploy it with `orca deploy`; check it with `orca status`.

            [[service]]
            name = "api"
            image = "myorg/web:1.0"            # prefer an immutable tag
            port = 8080                        # the process must listen on all addresses
            domain = "api.example.com"
            replicas = 2
            health = "/healthz"

            [service.env]
            LOG_LEVEL = "info"
            # DATABASE_URL = "${secrets.DATABASE_URL}"   # orca secrets set DATABASE_URL

            [service.resources]
            memory = "256Mi"
            ---
            replace the `image` of api with your own image
            not recognized, and omitted from the file: frobnication
        "##]],
        );
    }

    #[test]
    fn a_file_is_found_in_what_a_model_says() {
        assert_eq!(file_in("Here it is:\n```toml\na = 1\n```\nEnjoy."), "a = 1\n");
        assert_eq!(file_in("a = 1"), "a = 1\n");
        assert_eq!(file_in("```a = 1"), "a = 1\n");
    }

    proptest::proptest! {
        #[test]
        fn whatever_is_wanted_the_parser_accepts_what_is_given(
            wanted in proptest::collection::vec(proptest::sample::select(description::SOME.to_vec()), 0..12)
        ) {
            let wanted = wanted.join(" ");
            let draft = draft(&wanted, &Label::new("shop").unwrap());
            let is_contradiction = draft.notes.iter().any(|note| note.ends_with("conflicts with the rest of the description"));
            assert!(!is_contradiction, "{wanted}: {draft:?}");
        }
    }
}
