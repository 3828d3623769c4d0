//! The text pages of the dashboard, which reuse the output of `status`, `history`, `why` and `job history`.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it.

use orca_config::export::Export;
use orca_model::id::ServiceName;
use orca_model::state::Receipt;
use orca_tui::paint::{CYAN, PLAIN, YELLOW, sanitize, terminal_style};
use orca_tui::{Model, Page};
use orca_wire::message::client::RevisionInfo;
use ratatui::text::{Line, Span};

use crate::commands::service::job;
use crate::output::text::{Text, TextStyle};
use crate::output::{Screen, history, status, why};

#[derive(Debug, Default)]
pub struct Pages {
    /// The history of the most recently opened service.
    pub history: Option<(ServiceName, Vec<RevisionInfo>, Vec<Receipt>)>,
    /// The TOML of the service in the open page.
    pub export: Option<(ServiceName, Export)>,
    /// The error of the last request.
    pub error: Option<String>,
}

impl Pages {
    pub fn render(&self, screen: &Screen, model: &Model, page: &Page) -> Vec<Line<'static>> {
        let name = page.service();
        let Some(service) = model.service(name) else {
            return vec![Line::raw(format!("there is no service {name}"))];
        };
        let text = match page {
            Page::Why(_) => why::render_explanation(service, service.diagnosis.as_ref()),
            Page::Spec(_) => match self.export_of(name) {
                Some(export) => return export.text.lines().map(toml_line).collect(),
                None => vec![self.placeholder()],
            },
            Page::Runs(_) => match model.job(name) {
                Some(attempts) => job::output::render_history(screen, attempts),
                None => vec![Text::styled(TextStyle::Dim, "the runs are not available")],
            },
            Page::Service(_) => {
                let mut text = status::render_service(screen, model.nodes(), service, &[]);
                if let Some((_, revisions, receipts)) = self.history.as_ref().filter(|(owner, _, _)| owner == name) {
                    text.push(Text::new());
                    text.push(Text::styled(TextStyle::Dim, "revisions and rollout statistics"));
                    text.extend(history::render_revisions(screen, revisions, receipts));
                } else {
                    text.extend([Text::new(), self.placeholder()]);
                }
                text
            }
        };
        text.iter().map(to_tui_line).collect()
    }

    pub fn export_of(&self, service: &ServiceName) -> Option<&Export> {
        self.export.as_ref().filter(|(owner, _)| owner == service).map(|(_, export)| export)
    }

    /// The placeholder text for missing data.
    fn placeholder(&self) -> Text {
        match &self.error {
            Some(reason) => Text::styled(TextStyle::Yellow, reason),
            None => Text::styled(TextStyle::Dim, "loading"),
        }
    }
}

fn toml_line(line: &str) -> Line<'static> {
    let style = match line.chars().next() {
        Some('#') => YELLOW,
        Some('[') => CYAN,
        Some(_) | None => PLAIN,
    };
    Line::from(Span::styled(sanitize(line), style))
}

pub fn to_tui_line(text: &Text) -> Line<'static> {
    text.spans().map(|(style, text)| Span::styled(text.to_owned(), terminal_style(style))).collect()
}

#[cfg(test)]
mod tests {
    use orca_model::id::Revision;
    use orca_model::state::Outcome;
    use orca_tui::{DisplayOptions, ModelUpdate};

    use super::*;
    use crate::output::sample::{self, NOW, receipt, screen, service_name};
    use crate::time;

    fn render(page: &Page, pages: &Pages) -> String {
        let mut model = Model::new(DisplayOptions { colour: false, format_date: date }, NOW);
        model.apply_update(ModelUpdate::Status(Box::new(sample::status())));
        let lines = pages.render(&Screen { width: 80, ..screen() }, &model, page);
        lines.iter().map(|line| line.to_string().trim_end().to_owned() + "\n").collect()
    }

    fn date(at: orca_model::time::Timestamp) -> String {
        time::format_date_time(at, &jiff::tz::TimeZone::UTC)
    }

    #[test]
    fn a_service_is_shown_with_its_revisions_and_rollout_statistics() {
        let history =
            (service_name("shop/api"), vec![revision_info(4), revision_info(5)], vec![receipt(5, Outcome::Done, None)]);
        let pages = Pages { history: Some(history), ..Pages::default() };
        let service = render(&Page::Service(service_name("shop/api")), &pages);
        for part in
            ["shop/api  ● running  3/3 ready", "r3  n1  v5  ready", "● v5", "done in 11.6s, 3 replicas replaced"]
        {
            assert!(service.contains(part), "no `{part}`: {service}");
        }
        assert!(render(&Page::Service(service_name("shop/gone")), &pages).contains("there is no service shop/gone"));
    }

    fn revision_info(number: u64) -> RevisionInfo {
        RevisionInfo {
            revision: Revision(number),
            at: sample::seconds_ago(7_200),
            by: "alice".to_owned(),
            note: "image".to_owned(),
            source: "docker.io/myorg/api:1.4.3".to_owned(),
            digest: None,
            replicas: 3,
            is_target: number == 5,
            is_settled: number == 5,
            rescale_of: None,
            commit: None,
            compared_with: None,
            changes: Vec::new(),
        }
    }

    #[test]
    fn the_displayed_toml_deploys_the_same_service() {
        let text = "project = \"shop\"\n[[service]]\nname = \"api\"\nimage = \"myorg/api:1\"\nport = 8080\nreplicas = 3\n\
                    domain = \"shop.example.com\"\nhealth = \"/healthz\"\n[service.env]\nDB = \"${secrets.DB_URL}\"\n\
                    [service.resources]\nmemory = \"512Mi\"\ncpu = 1.5\n";
        let file = orca_config::toml::SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
        let project = orca_config::toml::project(&file, &service_name("shop/api").project).unwrap();
        let export = Some((service_name("shop/api"), Export::new(&project, "api")));
        let text = render(&Page::Spec(service_name("shop/api")), &Pages { export, ..Pages::default() });
        let displayed = orca_config::toml::SourceFile { text, ..file };
        assert_eq!(orca_config::toml::project(&displayed, &service_name("other/api").project).unwrap(), project);
    }
}
