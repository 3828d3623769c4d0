//! `rollback --dry-run`: shows the changes of a rollback. A refusal has the message and the exit code of the real one.

use std::process::ExitCode;

use orca_model::id::{Label, Revision};
use orca_model::status::rollback::{RollbackPreview, ServiceRollback};
use orca_wire::message::call;

use crate::commands::{connect_session, exit_success};
use crate::exit::Failure;
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};

pub(super) async fn show_service(
    service: &ServiceArg,
    to: Option<Revision>,
    allow_empty_volumes: bool,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let (service, _) = session.resolve(service).await?;
    let preview = session.call(call::PlanRollback { service, to, allow_empty_volumes }).await?;

    print_preview(&preview, output);
    exit_success()
}

pub(super) async fn show_project(
    project: Label,
    allow_empty_volumes: bool,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let preview = session.call(call::PlanProjectRollback { project, allow_empty_volumes }).await?;

    print_preview(&preview, output);
    exit_success()
}

fn print_preview(preview: &RollbackPreview, output: &Output) {
    if output.json {
        output.print_json("rollback_plan", preview);
    } else {
        output.print_lines(&render_preview(preview));
        preview.warnings.iter().for_each(|warning| output.warn(warning));
    }
}

fn render_preview(preview: &RollbackPreview) -> Vec<Text> {
    let mut lines: Vec<Text> = preview.services.iter().flat_map(render_service).collect();
    for service in &preview.unchanged {
        lines.push(Text::styled(TextStyle::Bold, service.to_string()).append(TextStyle::Plain, " would not change"));
    }

    lines.push(Text::styled(TextStyle::Dim, "Dry run: nothing was changed."));
    lines
}

fn render_service(rollback: &ServiceRollback) -> Vec<Text> {
    let ServiceRollback { service, from, to, cancels_rollout, replaces, changes } = rollback;
    let effect = match (cancels_rollout, replaces) {
        (true, _) => format!("the rollout of {from} is cancelled"),
        (false, true) => "its replicas are replaced".to_owned(),
        (false, false) => "its replicas keep running".to_owned(),
    };

    let summary = format!(" would return from {from} to {to}; {effect}");
    let mut lines = vec![Text::styled(TextStyle::Bold, service.to_string()).append(TextStyle::Plain, summary)];
    lines.extend(changes.iter().map(|change| Text::plain(format!("  {change}"))));
    lines
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn a_preview_lists_the_changes_of_each_service() {
        let api = ServiceRollback {
            service: "shop/api".parse().unwrap(),
            from: Revision(5),
            to: Revision(3),
            cancels_rollout: false,
            replaces: true,
            changes: vec!["image api:2 -> api:1".to_owned(), "env DB_URL removed".to_owned()],
        };
        let unchanged = vec!["shop/web".parse().unwrap()];
        let preview = RollbackPreview { services: vec![api], unchanged, warnings: Vec::new() };

        let text: String = render_preview(&preview).iter().map(|line| line.render(false) + "\n").collect();
        expect![[r#"
            shop/api would return from v5 to v3; its replicas are replaced
              image api:2 -> api:1
              env DB_URL removed
            shop/web would not change
            Dry run: nothing was changed.
        "#]]
        .assert_eq(&text);
    }
}
