//! Writes deployed services as a `service.toml`: the inverse of [`toml`](crate::toml). Default values are omitted.
//!
//! Every specification type is destructured without `..`, so a new field fails the build until it is written. The
//! result is also read back, and gets a warning if it would deploy anything else.

mod container;
mod edge;
mod section;
mod service;

use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::id::Label;
use orca_model::spec::{Project, Service, Source};

use crate::toml::{FileReadError, SourceFile, projects};

/// The name of the main file of an export.
pub const SERVICE_FILE: &str = "service.toml";

/// The files that deploy a project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Export {
    /// The content of [`SERVICE_FILE`].
    pub text: String,
    /// The error pages that it refers to, by file name.
    pub pages: SortedMap<String, String>,
}

/// The reason why deploying an export would not reproduce the project.
#[derive(Debug, thiserror::Error)]
enum ExportMismatch {
    #[error("this file cannot be deployed unchanged: {}", .messages.join("; "))]
    Invalid { messages: Vec<String> },
    #[error("`{name}` has settings that a file cannot express; check `orca plan` first")]
    Inexpressible { name: Label },
}

impl Export {
    /// The services are written in the order of their names, except that `first` precedes the others.
    pub fn new(project: &Project, first: &str) -> Export {
        let mut export = Export::for_display(project, first);
        if let Err(mismatch) = export.check(project) {
            let warning = mismatch.to_string().replace(char::is_control, " ");
            export.text.insert_str(0, &format!("# Warning: {warning}.\n"));
        }
        export
    }

    /// Like [`Export::new`], without the warning that concerns a deploy of the text.
    pub fn for_display(project: &Project, first: &str) -> Export {
        let mut services: Vec<&Service> = project.services.values().collect();
        services.stable_sort_by_key(|service| service.name.as_str() != first);
        let mut export = Export { text: format!("project = \"{}\"\n", project.name), pages: SortedMap::new() };
        for service in services {
            export.text.push('\n');
            export.text.extend(local_files_comment(service));
            let header = if service.job.is_some() { "job" } else { "service" };
            service::section(service).write(&mut export.text, header, true);
            let pages = service.edge.error_pages.iter();
            export
                .pages
                .extend(pages.map(|(key, html)| (edge::error_page_file_name(&service.name, key), html.clone())));
        }
        export
    }

    /// Reads the export back. The API accepts some services that a file cannot express, such as one with different paths
    /// for each domain.
    fn check(&self, project: &Project) -> Result<(), ExportMismatch> {
        let file = SourceFile { name: SERVICE_FILE.to_owned(), text: self.text.clone() };
        let parsed = projects(&[(file, project.name.clone())], &|_, path| {
            self.pages.get(path).map(|html| html.as_bytes().to_vec()).ok_or(FileReadError::Absent)
        })
        .map_err(|problems| ExportMismatch::Invalid {
            messages: problems.into_iter().map(|problem| problem.message).collect(),
        })?;

        for (name, deployed) in &project.services {
            let mut candidates = parsed.iter().filter_map(|project| project.services.get(name));
            if !candidates.any(|candidate| is_same_service(candidate, deployed)) {
                return Err(ExportMismatch::Inexpressible { name: name.clone() });
            }
        }

        Ok(())
    }
}

/// The other services that must be in the same file as this one.
pub fn required_services(service: &Service) -> impl Iterator<Item = &Label> {
    let authorization = service.edge.forward_auth.iter().filter(|auth| auth.project.is_none());
    service.depends_on.iter().chain(authorization.map(|auth| &auth.service))
}

/// A comment on the local files that a deploy needs and the cluster cannot supply.
fn local_files_comment(service: &Service) -> Option<&'static str> {
    match (&service.source, &service.build) {
        (_, Some(build)) if build.repo.is_none() => {
            Some("# A deploy reads the build context from its path, relative to this file.\n")
        }
        (Source::Module(module), None) if module.registry_reference().is_none() => {
            Some("# A deploy reads the module from its path, relative to this file.\n")
        }
        (Source::Module(module), _) if !module.files.is_empty() => {
            Some("# A deploy reads the module's files from their sources, relative to this file.\n")
        }
        (Source::Image(_) | Source::Module(_), _) => None,
    }
}

/// Ignores the values that a deploy determines after parsing: the digest of a module and the name of a built image.
fn is_same_service(parsed: &Service, deployed: &Service) -> bool {
    let mut deployed = deployed.clone();
    match &mut deployed.source {
        Source::Module(module) => {
            module.digest = None;
            module.built_from = None;
            module.files_digest = None;
        }
        Source::Image(_) if deployed.build.is_some() => deployed.source = parsed.source.clone(),
        Source::Image(_) => {}
    }
    *parsed == deployed
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::spec::Route;

    use super::*;

    fn parse(text: &str) -> Project {
        let file = SourceFile { name: SERVICE_FILE.to_owned(), text: text.to_owned() };

        projects(&[(file, "shop".parse().unwrap())], &read_page).unwrap().remove(0)
    }

    fn read_page(_: &SourceFile, path: &str) -> Result<Vec<u8>, FileReadError> {
        match path.ends_with(".html") {
            true => Ok("<p>Back soon</p>".into()),
            false => Err(FileReadError::Absent),
        }
    }

    #[track_caller]
    fn round_trip(text: &str) -> Export {
        let project = parse(text);
        let export = Export::new(&project, "");
        assert_eq!(parse(&export.text), project, "{}", export.text);
        assert!(!export.text.contains("# Warning"), "{}", export.text);
        export
    }

    #[test]
    fn every_documented_key_survives_an_export() {
        round_trip(include_str!("../../../docs/reference/service.toml"));
        round_trip(include_str!("../tests/fixtures/all.toml"));
    }

    #[test]
    fn defaults_are_omitted_and_secrets_stay_references() {
        let export = round_trip(
            r#"
            [[service]]
            name = "api"
            image = "myorg/api:1"
            port = 8080
            replicas = 1
            domain = "shop.example.com"
            env = { DB = "${secrets.DB_URL}" }
            resources = { memory = "1537Mi", cpu = 1.5 }
            readiness = { path = "/ready", interval_secs = 0.25 }
            volume = [{ name = "data", path = "/data" }]
            "#,
        );
        expect![[r#"
            project = "shop"

            [[service]]
            name = "api"
            image = "myorg/api:1"
            port = 8080
            domain = "shop.example.com"

            [service.env]
            DB = "${secrets.DB_URL}"

            [service.resources]
            memory = "1537Mi"
            cpu = 1.5

            [service.readiness]
            path = "/ready"
            interval_secs = 0.25

            [[service.volume]]
            name = "data"
            path = "/data"
        "#]]
        .assert_eq(&export.text);
    }

    #[test]
    fn unusual_values_survive_an_export() {
        for keys in [
            r#"domains = ["z.example.com", "*.example.org", "a.example.com"]"#,
            r#"routes = ["/*"]"#,
            r#"routes = ["/api/*"]
               domains = ["example.com", "www.example.com"]
               redirects = [{ from = "www.example.com", to = "https://example.com" }]"#,
            r#"env = { A = "$${HOME} \"quoted\" 'too' \\ \u001b", B = "one\ntwo\n", C = "" }"#,
            r#"labels = { "com.example.team" = "a = b" }"#,
            "entrypoint = []\ncommand = [\"sh\", \"-c\", \"echo ${HOME}\"]",
            "resources = { memory = \"100M\", gpu = { vendor = \"amd\", vram_min = \"16Gi\" } }",
            "autoscale = { min = 2, max = 9, cpu = 70 }",
            "resources = { memory = \"1Gi\" }\nplacement = { strategy = \"binpack\" }",
            "expose = [\"7000-7002/udp\", \"5433:5432/tcp\"]\nrate_limit = { connections_per_second = 5 }",
            "file = [{ path = \"/etc/a\", content = \"\\n\\ta\\r\\n\\\"\\\"\\\"\", mode = \"0400\" }]",
        ] {
            round_trip(&format!("[[service]]\nname = \"a\"\nimage = \"b\"\nport = 80\n{keys}\n"));
        }
        for keys in ["", "triggers = [\"cron:0 9 * * *\"]", "triggers = [\"http:/a/*\", \"cron:0 9 * * *\"]"] {
            round_trip(&format!("[[service]]\nname = \"a\"\nmodule = \"./a.wasm\"\n{keys}\n"));
        }
    }

    #[test]
    fn an_export_without_a_required_service_gets_a_warning() {
        let mut project = parse(
            r#"service = [
                { name = "auth", image = "a", port = 80 },
                { name = "db", image = "b" },
                { name = "web", image = "c", port = 80, domain = "a.test", depends_on = ["db"], forward_auth.service = "auth" },
            ]"#,
        );

        let web = project.services.values().next_back().unwrap();
        assert_eq!(required_services(web).map(Label::as_str).collect::<Vec<_>>(), ["db", "auth"]);
        let text = Export::new(&project, "web").text;
        assert!(text.starts_with("project = \"shop\"\n\n[[service]]\nname = \"web\"\n"), "{text}");
        project.services.pop_first();
        let text = Export::new(&project, "web").text;
        assert!(text.starts_with("# Warning: this file cannot be deployed unchanged"), "{text}");
    }

    #[test]
    fn error_pages_are_separate_files() {
        let export = round_trip(
            "[[service]]\nname = \"a\"\nimage = \"b\"\nport = 80\ndomain = \"a.example.com\"\n\
             error_pages = { 503 = \"./busy.html\" }\n",
        );
        assert_eq!(export.pages, SortedMap::from([("a.503.html".to_owned(), "<p>Back soon</p>".to_owned())]));
    }

    #[test]
    fn a_service_that_a_file_cannot_express_gets_a_warning() {
        let mut project =
            parse("[[service]]\nname = \"a\"\nimage = \"b\"\nport = 80\ndomain = \"a.test\"\nroutes = [\"/a/*\"]\n");
        project.services.values_mut().next().unwrap().routes.insert(Route::all_paths_of("b.test"));
        let text = Export::new(&project, "a").text;
        assert!(text.starts_with("# Warning: `a` has settings that a file cannot express"), "{text}");
    }
}
