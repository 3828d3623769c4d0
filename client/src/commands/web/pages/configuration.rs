//! The configuration of a revision as TOML, and its differences from another revision.

mod diff;

use orca_model::id::Revision;
use orca_model::spec::change::change;
use orca_wire::message::client::RevisionInfo;
use orca_wire::message::output::Spec;
use serde::Serialize;

use self::diff::{DiffLine, diff_lines};
use super::{Block, dim};
use crate::commands::service::export::displayed_toml;
use crate::output::text::{Text, TextStyle};

#[derive(Debug, Serialize)]
pub struct Configuration {
    /// The revisions that can be selected, newest first, each with its label.
    revisions: Vec<(Revision, String)>,
    revision: Revision,
    blocks: Vec<Block>,
}

/// `base` is the revision with which `shown` is compared.
pub fn page(revisions: &[RevisionInfo], shown: &Spec, base: Option<&Spec>) -> Configuration {
    let text = displayed_toml(shown);
    let mut blocks = match base {
        None => vec![Block::Verbatim(text.lines().map(Text::plain).collect())],
        Some(base) => {
            let lines = diff_lines(&displayed_toml(base), &text).into_iter().map(diff_text).collect();
            vec![Block::Lines(change_lines(base, shown)), Block::Verbatim(lines)]
        }
    };

    let option = if is_current(revisions, shown) { String::new() } else { format!(" --revision {}", shown.revision) };
    let command = format!("orca export {}{option}", shown.service);
    let note = format!("Values that may be credentials are hidden. `{command}` prints the complete file.");
    blocks.push(Block::Lines(vec![dim(note)]));

    let revisions = revisions.iter().rev().map(|info| (info.revision, revision_label(info))).collect();
    Configuration { revisions, revision: shown.revision, blocks }
}

fn diff_text(line: DiffLine<'_>) -> Text {
    match line {
        DiffLine::Common(text) => Text::plain(format!("  {text}")),
        DiffLine::Removed(text) => Text::styled(TextStyle::Red, format!("- {text}")),
        DiffLine::Added(text) => Text::styled(TextStyle::Green, format!("+ {text}")),
    }
}

/// These also name the hidden values that have changed, which the lines of the file cannot show.
fn change_lines(base: &Spec, shown: &Spec) -> Vec<Text> {
    let changes = change(&base.spec, &shown.spec).describe();
    if changes.is_empty() {
        return vec![Text::plain(format!("{} and {} have the same configuration.", base.revision, shown.revision))];
    }

    let heading = Text::styled(TextStyle::Bold, format!("From {} to {}", base.revision, shown.revision));
    [heading].into_iter().chain(changes.into_iter().map(Text::plain)).collect()
}

fn is_current(revisions: &[RevisionInfo], shown: &Spec) -> bool {
    revisions.iter().any(|info| info.is_target && info.revision == shown.revision)
}

fn revision_label(info: &RevisionInfo) -> String {
    let current = if info.is_target { " (current)" } else { "" };
    format!("{} {}{current}", info.revision, info.note)
}

#[cfg(test)]
mod tests {
    use orca_config::toml::{FileReadError, SourceFile, projects};

    use super::*;
    use crate::commands::web::pages::Section;
    use crate::output::sample::service_name;

    fn revision(number: u64, settings: &str) -> Spec {
        let text = format!("[[service]]\nname = \"api\"\nimage = \"api:{number}\"\nport = 80\n{settings}");
        let file = SourceFile { name: "service.toml".to_owned(), text };
        let mut parsed = projects(&[(file, "shop".parse().unwrap())], &|_, _| Err(FileReadError::Absent)).unwrap();

        let (_, spec) = parsed.remove(0).services.pop_first().unwrap();
        Spec { service: service_name("shop/api"), revision: Revision(number), spec: Box::new(spec) }
    }

    fn outline(shown: &Spec, base: Option<&Spec>) -> String {
        Section { title: "", blocks: page(&[], shown, base).blocks }.outline()
    }

    #[test]
    fn literal_values_are_hidden_and_references_to_secrets_are_kept() {
        let settings = r#"
            domain = "api.test"
            env = { A = "hunter2", B = "${secrets.B}", C = "pg://hunter2:${secrets.C}@db" }
            readiness = { path = "/", headers = { x-key = "hunter2" } }
            file = [{ path = "/etc/api.conf", content = "password = hunter2" }]
            headers = { request = { set = { x-key = "hunter2" } } }
        "#;
        let text = outline(&revision(1, settings), None);

        assert!(!text.contains("hunter2") && !text.contains("# Warning"), "{text}");
        assert!(
            text.contains("A = \"[hidden]\"\nB = \"${secrets.B}\"\nC = \"[hidden] with ${secrets.C}\"\n"),
            "{text}"
        );
    }

    #[test]
    fn a_comparison_marks_changed_lines_and_names_changed_hidden_values() {
        let text = outline(&revision(2, "env = { A = \"hunter2\" }"), Some(&revision(1, "env = { A = \"hunter1\" }")));

        assert!(text.contains("- image = \"api:1\"\n+ image = \"api:2\"\n  port = 80\n"), "{text}");
        assert!(text.contains("env A changed\n") && !text.contains("hunter"), "{text}");
    }
}
