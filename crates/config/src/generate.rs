//! Generates a service.toml from a description such as "postgres with a volume and a web app on example.com".
//! Recognized words select and modify [templates](mod@templates); unrecognized words are reported. Every file that this
//! module returns has passed the parser. A language model, if configured, receives the same draft and rules.

mod description;
mod number;
mod schedule;
pub mod secrets;
pub mod templates;

use orca_model::id::Label;
use orca_model::resource::Memory;
use orca_model::spec::Project;

use self::description::{DescribedService, Kind};
use crate::toml;
use crate::toml::{SourceFile, quoted};

/// The settings that give a server its own memory limit, because it cannot see the container's: the start of the line,
/// and the server's unit for MiB.
const MEMORY_SETTINGS: [(&str, &str); 2] = [("\nmaxmemory ", "mb"), ("\nvm_memory_high_watermark.absolute = ", "MiB")];

/// The share of the container's memory for such a setting. The rest is for forks, buffers and garbage collection.
const MEMORY_SETTING_PERCENT: u64 = 60;

const COMMON_KEYS: &str = include_str!("generate/reference.toml");

/// How much of the reference of service.toml a language model receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reference {
    Complete,
    /// An example with the common keys, for a small context.
    Short,
    Omitted,
}

/// The result of applying the templates to a description.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Draft {
    /// `None` if nothing in the description was recognized.
    pub file: Option<String>,
    /// Next steps, omissions and unrecognized words.
    pub notes: Vec<String>,
}

/// Generates a service file for `project` from a description in natural language.
pub fn draft(prompt: &str, project: &Label) -> Draft {
    let (services, unknown) = description::read(prompt);
    let mut notes = Vec::new();
    let text = render_services(&services, &mut notes);
    if !unknown.is_empty() {
        notes.push(format!("not recognized, and omitted from the file: {}", unknown.join(", ")));
    }
    if services.is_empty() {
        return Draft { file: None, notes };
    }

    let file = SourceFile { name: "service.toml".to_owned(), text };
    match toml::project(&file, project) {
        Ok(parsed) => {
            let mut steps = steps(&parsed);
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

/// The commands to run before `orca deploy`.
pub fn steps(project: &Project) -> Vec<String> {
    secrets::commands(project).iter().map(|command| format!("run before the deploy: {command}")).collect()
}

/// Changes the template of an application so that it builds the Dockerfile beside it, which exposes `port`.
pub fn with_dockerfile(template: &str, port: Option<u16>) -> String {
    let mut editor = TemplateEditor::new(template);
    editor.replace("image", "build = \".\"                        # the Dockerfile in this directory\n");
    // These values are examples, and would make an existing application fail.
    editor.replace("command", "# command = [\"work\"]               # replaces the CMD of the Dockerfile\n");
    editor.replace("health", "# health = \"/healthz\"              # a path that responds with 200 while it works\n");

    if let Some(port) = port {
        editor.replace("port", &format!("{:<35}# from the Dockerfile\n", format!("port = {port}")));
    }
    editor.text
}

/// The line of `[service.env]` with which an application reaches the database of this template.
pub fn connection_variable(template_name: &str) -> Option<String> {
    let (services, _) = description::read(template_name);
    let address = services.first()?.kind.address()?;
    Some(format!("{} = {}", address.variable, quoted(address.url)))
}

fn render_services(services: &[DescribedService], notes: &mut Vec<String>) -> String {
    let mut names: Vec<String> = Vec::new();
    let mut texts = Vec::new();
    let mut paths: Vec<String> =
        services.iter().filter(|service| service.domain.is_none()).filter_map(|service| service.path.clone()).collect();
    for service in services {
        let mut name = service.name();
        let mut count = 2;
        while names.contains(&name) {
            name = format!("{}-{count}", service.name());
            count += 1;
        }

        let mut editor = TemplateEditor::new(service.kind.template());
        if name != service.kind.template_name() {
            editor.set("name", &quoted(&name));
        }

        service.apply(&name, &mut editor, notes);
        if service.kind.has_routes() && service.domain.is_none() && service.path.is_none() {
            // Only one service can be routed at `/*`. Each other one gets a prefix from its name.
            let candidates = ["/*".to_owned(), format!("/{name}/*"), format!("/{name}-{}/*", names.len())];
            if let Some(path) = candidates.into_iter().find(|path| !paths.contains(path)) {
                if path != "/*" {
                    editor.set("routes", &format!("[{}]", quoted(&path)));
                }
                paths.push(path);
            }
        }

        if service.kind.is_application() {
            for address in services.iter().filter_map(|other| other.kind.address()) {
                editor.set_variable(address.variable, &quoted(address.url));
                editor.depend_on(address.service);
            }
        }

        names.push(name);
        texts.push(editor.text);
    }

    texts.join("\n")
}

/// A template that is being changed. Comments stay where they are.
struct TemplateEditor {
    text: String,
    /// The parent of the template's tables: `service` or `job`.
    parent_table: &'static str,
}

impl TemplateEditor {
    fn new(template: &str) -> TemplateEditor {
        let parent_table = if template.contains("[[job]]") { "job" } else { "service" };
        // The placeholder for the project's name occurs only in comments.
        TemplateEditor { text: template.replace(" --project {project}", ""), parent_table }
    }

    /// The offset at which the service's own keys end and its subtables start.
    fn end_of_keys(&self) -> usize {
        let tables = [format!("\n[{}.", self.parent_table), format!("\n[[{}.", self.parent_table)];
        tables.iter().filter_map(|table| self.text.find(table)).min().map_or(self.text.len(), |offset| offset + 1)
    }

    /// The byte range of the line that sets `key`, within the first `until` bytes.
    fn line_of(&self, key: &str, until: usize) -> Option<(usize, usize)> {
        let mut offset = 0;
        for line in self.text[..until].split_inclusive('\n') {
            let line_key = line.split_once('=').map(|(line_key, _)| line_key.trim());
            if line_key == Some(key) {
                return Some((offset, offset + line.len()));
            }
            offset += line.len();
        }
        None
    }

    /// Replaces the line that sets `key`, if there is one.
    fn replace(&mut self, key: &str, line: &str) {
        if let Some((start, end)) = self.line_of(key, self.end_of_keys()) {
            self.text.replace_range(start..end, line);
        }
    }

    fn remove(&mut self, key: &str) {
        self.replace(key, "");
    }

    fn set(&mut self, key: &str, value: &str) {
        let until = self.end_of_keys();
        let line = format!("{key} = {value}\n");

        match self.line_of(key, until) {
            Some((start, end)) => self.text.replace_range(start..end, &line),
            None => {
                let after = ["port", "image", "module", "name"].iter().find_map(|before| self.line_of(before, until));
                let offset = after.map_or(until, |(_, end)| end);
                self.text.insert_str(offset, &line);
            }
        }
    }

    /// Sets a key in a subtable of the service, creating the table if necessary.
    fn set_in(&mut self, table: &str, key: &str, value: &str) {
        let header = format!("[{}.{table}]\n", self.parent_table);
        let Some(offset) = self.text.find(&header) else {
            let end = self.end_of_keys();
            let gap = if self.text[..end].ends_with("\n\n") { "" } else { "\n" };
            let after = if end == self.text.len() { "" } else { "\n" };
            return self.text.insert_str(end, &format!("{gap}{header}{key} = {value}\n{after}"));
        };

        let start = offset + header.len();
        let end = self.text[start..].find("\n[").map_or(self.text.len(), |end| start + end + 1);
        let mut line_start = start;
        for line in self.text[start..end].to_owned().split_inclusive('\n') {
            let line_key = line.trim_start_matches(['#', ' ']).split_once('=').map(|(line_key, _)| line_key.trim());
            if line_key == Some(key) {
                return self.text.replace_range(line_start..line_start + line.len(), &format!("{key} = {value}\n"));
            }
            line_start += line.len();
        }

        self.text.insert_str(start, &format!("{key} = {value}\n"));
    }

    fn set_variable(&mut self, name: &str, value: &str) {
        self.set_in("env", name, value);
    }

    /// Sets the container's memory limit, and the server's own limit if the template has one.
    fn set_memory(&mut self, memory: &str) {
        self.set_in("resources", "memory", &quoted(memory));

        // The parser reports an invalid amount.
        let Ok(Memory(bytes)) = memory.parse::<Memory>() else { return };
        // For Redis, 0 would mean no limit.
        let mebibytes = ((bytes >> 20) * MEMORY_SETTING_PERCENT / 100).max(1);

        for (setting, unit) in MEMORY_SETTINGS {
            if let Some((before, rest)) = self.text.split_once(setting)
                && let Some((_, after)) = rest.split_once('\n')
            {
                self.text = format!("{before}{setting}{mebibytes}{unit}\n{after}");
            }
        }
    }

    /// Replaces the placeholder in the variables that tell an application its own URL.
    fn set_public_url(&mut self, url: &str) {
        self.text = self.text.replace("\"http://localhost", &format!("\"{url}"));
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
        self.text +=
            &format!("{gap}[[{}.volume]]\nname = {}\npath = {}\n", self.parent_table, quoted(name), quoted(path));
    }
}

/// The instructions that a language model receives before it writes a file.
pub fn rules(reference: Reference) -> String {
    const RULES: &str = "You write service.toml files for Orca. Answer with one TOML file in a code block, and nothing \
        else. Invent no keys. Write no passwords or keys into the file: refer to secrets as ${secrets.NAME}. Use exact \
        image tags, give databases a volume, and add short comments where a person has to decide something. Leave out \
        what was not asked for and has a good default.";
    const ALL_KEYS: &str = include_str!("../../../docs/reference/service.toml");

    match reference {
        Reference::Complete => format!("{RULES}\n\nReference, with every key and its default:\n\n{ALL_KEYS}"),
        Reference::Short => format!("{RULES}\n\nReference:\n\n{COMMON_KEYS}"),
        Reference::Omitted => RULES.to_owned(),
    }
}

/// The prompt for a language model: the description, and the draft to start from.
pub fn request(prompt: &str, draft_file: Option<&str>) -> String {
    match draft_file {
        Some(file) => format!("{prompt}\n\nA draft made of templates, which may lack something:\n\n```toml\n{file}```"),
        None => prompt.to_owned(),
    }
}

/// Extracts the file from a response: its first code block, or else the whole text.
pub fn extract_file(response: &str) -> String {
    let inner = response.split_once("```").map(|(_, after)| after.split_once("```").map_or(after, |(inner, _)| inner));
    let inner = inner.map(|inner| inner.split_once('\n').map_or(inner, |(_, file)| file));
    inner.unwrap_or(response).trim().to_owned() + "\n"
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

    fn assert_draft(prompt: &str, expect: &Expect) {
        let Draft { file, notes } = draft(prompt, &Label::new("shop").unwrap());
        expect.assert_eq(&format!("{}---\n{}\n", file.unwrap_or_default(), notes.join("\n")));
    }

    #[test]
    fn a_database_and_a_web_app_are_connected() {
        assert_draft(
            "postgres with a 10 GB volume and a web app on example.com",
            &expect![[r##"
            # PostgreSQL. Other services of this project reach it at postgres:5432.

            [[service]]
            name = "postgres"
            image = "postgres:17-trixie"
            port = 5432
            stop_signal = "SIGINT"             # SIGTERM would wait for the clients to disconnect
            shm_size = "256Mi"                 # for parallel queries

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
    fn numbers_images_and_names_apply_to_the_right_service() {
        assert_draft(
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

                [[service.file]]                   # keep maxmemory at about 60% of `memory`: Redis then refuses writes instead of being killed
                path = "/etc/redis.conf"
                content = """
                requirepass "${secrets.REDIS_PASSWORD}"
                dir /data
                appendonly yes
                maxmemory 153mb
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
    fn assert_generates(prompt: &str, expected_lines: &[&str]) {
        let draft = draft(prompt, &Label::new("shop").unwrap());
        let file = draft.file.unwrap_or_else(|| panic!("{prompt}: {:?}", draft.notes));
        let lines = file.lines().map(|line| line.split("  ").next().unwrap_or(line));

        for line in expected_lines {
            let is_satisfied = match line.strip_prefix('!') {
                Some(forbidden) => !file.contains(forbidden),
                None => lines.clone().any(|actual| actual == *line),
            };
            assert!(is_satisfied, "{prompt}: {line}\n{file}");
        }
    }

    #[test]
    fn the_file_has_the_requested_settings_and_no_others() {
        for (prompt, expect) in [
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
            ("rabbitmq and a worker", &["image = \"rabbitmq:4.3\"", "name = \"worker\""]),
            ("rabbitmq with 2 GB memory", &["memory = \"2Gi\"", "vm_memory_high_watermark.absolute = 1228MiB"]),
            ("redis with 1 GB memory", &["memory = \"1Gi\"", "maxmemory 614mb", "!153mb"]),
            ("mariadb:11", &["image = \"mariadb:11\"", "!mysqladmin"]),
            ("mysql and an api", &["MYSQL_URL = \"mysql://app:${secrets.MYSQL_PASSWORD|urlencode}@mysql:3306/app\""]),
            ("n8n on flows.example.com", &["N8N_WEBHOOK_URL = \"https://flows.example.com\""]),
            (
                "supabase on api.example.com",
                &["API_EXTERNAL_URL = \"https://api.example.com/auth/v1\"", "!http://localhost"],
            ),
            ("2 apis", &["name = \"api\"", "replicas = 2"]),
            ("a webserver", &["name = \"web\""]),
        ] {
            assert_generates(prompt, expect);
        }
    }

    #[test]
    fn a_noun_after_an_application_describes_it_and_is_reported() {
        for (prompt, name, noun) in [
            ("ghost blog on blog.example.com", "ghost", "blog"),
            ("wordpress shop on blog.example.com", "wordpress", "shop"),
            ("grafana dashboard on blog.example.com", "grafana", "dashboard"),
        ] {
            assert_generates(prompt, &["domain = \"blog.example.com\"", "!myorg/web"]);

            let notes = draft(prompt, &Label::new("shop").unwrap()).notes;
            let expected =
                format!("`{noun}` was read as a description of {name}: for another service, put `and` before it");
            assert!(notes.contains(&expected), "{prompt}: {notes:?}");
        }

        assert_generates("ghost and a blog", &["name = \"ghost\"", "name = \"blog\""]);
        assert_generates("postgres api", &["name = \"postgres\"", "name = \"api\""]);
    }

    #[test]
    fn an_application_that_stores_data_has_a_volume_and_one_replica() {
        for prompt in ["ghost blog on blog.example.com", "3 replicas of ghost", "ghost:6 with a volume", "ghost canary"]
        {
            assert_generates(prompt, &["replicas = 1", "path = \"/var/lib/ghost/content\"", "!\"/data\"", "!strategy"]);
        }
        assert_generates("nginx", &["replicas = 2", "!volume"]);
    }

    #[test]
    fn unrecognized_words_are_reported() {
        assert_draft(
            "a quantum blockchain",
            &expect![[r#"
            ---
            not recognized, and omitted from the file: quantum, blockchain
        "#]],
        );
        assert_draft(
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
    fn the_short_reference_passes_the_parser() {
        let file = SourceFile { name: "service.toml".to_owned(), text: COMMON_KEYS.to_owned() };
        assert_eq!(toml::project(&file, &Label::new("shop").unwrap()).unwrap().services.len(), 4);
    }

    #[test]
    fn a_file_is_extracted_from_a_model_response() {
        assert_eq!(extract_file("Here it is:\n```toml\na = 1\n```\nEnjoy."), "a = 1\n");
        assert_eq!(extract_file("a = 1"), "a = 1\n");
        assert_eq!(extract_file("```a = 1"), "a = 1\n");
    }

    proptest::proptest! {
        #[test]
        fn every_generated_file_passes_the_parser(
            words in proptest::collection::vec(proptest::sample::select(description::SAMPLE_WORDS.to_vec()), 0..12)
        ) {
            let prompt = words.join(" ");
            let draft = draft(&prompt, &Label::new("shop").unwrap());
            let is_contradiction = draft.notes.iter().any(|note| note.ends_with("conflicts with the rest of the description"));
            assert!(!is_contradiction, "{prompt}: {draft:?}");
        }
    }
}
