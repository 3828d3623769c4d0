//! The webhooks, with their recent pushes.

use orca_model::status::operation::OperationSummary;
use orca_wire::message::client::WebhookInfo;

use super::operations::{FINISHED_COLUMNS, operation_row};
use super::{Block, Row, Section};
use crate::commands::integrations::webhooks::last_push_text;
use crate::commands::web::rights::Rights;
use crate::output::Screen;
use crate::output::text::{Text, TextStyle};

const COLUMNS: &[&str] = &["Webhook", "Repository", "Branch", "Action", "Last push"];

pub fn page(
    screen: &Screen,
    rights: Rights,
    webhooks: &[WebhookInfo],
    operations: &[OperationSummary],
) -> Vec<Section> {
    let rows = webhooks.iter().map(|webhook| webhook_row(screen, webhook)).collect();
    let table = Block::table_or(COLUMNS, rows, "There are no webhooks. Create one with `orca webhooks add`.");
    let pushes = operations.iter().filter(|operation| operation.push.is_some());
    let pushes = pushes.map(|push| operation_row(screen, rights, push)).collect();
    vec![
        Section { title: "All webhooks", blocks: vec![table] },
        Section { title: "Recent pushes", blocks: vec![Block::table_or(FINISHED_COLUMNS, pushes, "No push yet.")] },
    ]
}

fn webhook_row(screen: &Screen, webhook: &WebhookInfo) -> Row {
    let name = &webhook.name;
    let cells = vec![
        Text::plain(name),
        Text::plain(webhook.repo.to_string()),
        Text::plain(webhook.branch.to_string()),
        Text::plain(webhook.describe_action()),
        last_push_text(screen, webhook),
    ];

    let mut warnings = Vec::new();
    if webhook.confirmed == Some(false) {
        warnings.push(format!("No host access until an admin of the cluster runs `orca webhooks confirm {name}`."));
    }
    warnings.extend(webhook.status_error.iter().map(|error| format!("Cannot report commit statuses: {error}")));

    let notes = warnings.into_iter().map(|warning| Text::styled(TextStyle::Yellow, warning)).collect();
    Row { key: Some(webhook.id.to_string()), cells, notes, ..Row::default() }
}
