//! The form that adds or edits a webhook. It checks the syntax of its fields; the server checks the rest.

use orca_model::git::repo::{Branch, Repo};
use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::secret::SecretName;
use orca_model::state::Role;
use ratatui::crossterm::event::KeyCode;
use ratatui::text::{Line, Span};
use unicode_width::UnicodeWidthStr as _;

use crate::action::{ActionError, WebhookAction};
use crate::paint::{BOLD, CYAN, DIM, PLAIN, sanitize};
use crate::rows::{WebhookKind, WebhookRow};

/// The width of the labels.
const LABEL_WIDTH: usize = 12;
/// The maximum length of a value in bytes, which exceeds that of any valid value.
const VALUE_BYTES_MAX: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Repository,
    Branch,
    Kind,
    Name,
    Path,
    Credential,
    Role,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookForm {
    is_new: bool,
    repository: String,
    branch: String,
    /// A push deploys the projects in the repository, instead of redeploying one service.
    is_infra: bool,
    /// The name of the webhook, or of the service that it redeploys.
    name: String,
    path: String,
    credential: String,
    is_admin: bool,
    focus: Field,
    /// The form was submitted, and stays open until the server has accepted it.
    pub is_sending: bool,
}

impl WebhookForm {
    pub fn empty() -> WebhookForm {
        WebhookForm {
            is_new: true,
            repository: String::new(),
            branch: Branch::default().to_string(),
            is_infra: false,
            name: String::new(),
            path: String::new(),
            credential: String::new(),
            is_admin: false,
            focus: Field::Repository,
            is_sending: false,
        }
    }

    pub fn from_row(webhook: &WebhookRow) -> WebhookForm {
        let WebhookSettings { repo, branch, path, credential, role } = &webhook.settings;
        WebhookForm {
            is_new: false,
            repository: repo.to_string(),
            branch: branch.to_string(),
            is_infra: webhook.kind == WebhookKind::Infra,
            name: webhook.name.clone(),
            path: path.clone().unwrap_or_default(),
            credential: credential.as_ref().map(ToString::to_string).unwrap_or_default(),
            is_admin: *role == Role::Admin,
            focus: Field::Repository,
            is_sending: false,
        }
    }

    pub fn title(&self) -> String {
        if self.is_new { "New webhook".to_owned() } else { format!("Edit webhook {}", sanitize(&self.name)) }
    }

    fn fields(&self) -> Vec<Field> {
        let mut fields = vec![Field::Repository, Field::Branch];
        if self.is_new {
            fields.extend([Field::Kind, Field::Name]);
        }
        if self.is_infra {
            fields.extend([Field::Path, Field::Credential]);
        }
        fields.push(Field::Role);
        fields
    }

    fn position(&self) -> usize {
        self.fields().iter().position(|field| *field == self.focus).unwrap_or(0)
    }

    /// Handles every key except Enter and Escape.
    pub fn press(&mut self, code: KeyCode, control: bool) {
        let fields = self.fields();
        let position = self.position();
        let toggles = matches!(code, KeyCode::Char(' ') | KeyCode::Left | KeyCode::Right);
        match (code, self.focus) {
            (KeyCode::Tab | KeyCode::Down, _) => self.focus = fields[(position + 1) % fields.len()],
            (KeyCode::BackTab | KeyCode::Up, _) => self.focus = fields[(position + fields.len() - 1) % fields.len()],
            (_, Field::Kind) => self.is_infra ^= toggles,
            (_, Field::Role) => self.is_admin ^= toggles,
            (_, Field::Repository) => edit(&mut self.repository, code, control),
            (_, Field::Branch) => edit(&mut self.branch, code, control),
            (_, Field::Name) => edit(&mut self.name, code, control),
            (_, Field::Path) => edit(&mut self.path, code, control),
            (_, Field::Credential) => edit(&mut self.credential, code, control),
        }
    }

    /// Returns the webhook's name and the action. After an error, the invalid field has the focus.
    pub fn submit(&mut self) -> Result<(String, WebhookAction), ActionError> {
        let parsed = self.parse();
        self.is_sending = parsed.is_ok();
        parsed.map_err(|(field, message)| {
            self.focus = field;
            ActionError(message)
        })
    }

    fn parse(&self) -> Result<(String, WebhookAction), (Field, String)> {
        if self.repository.trim().is_empty() {
            return Err((Field::Repository, "enter a repository, such as myorg/infra".to_owned()));
        }

        let repo = self.repository.trim().parse::<Repo>().map_err(|error| (Field::Repository, error.to_string()))?;
        let branch = self.branch.trim().parse::<Branch>().map_err(|error| (Field::Branch, error.to_string()))?;
        let name = match self.name.trim() {
            "" if self.is_infra => "infra",
            "" => return Err((Field::Name, "enter the service that a push redeploys".to_owned())),
            name => name,
        };

        let credential = self.infra_value(&self.credential).map(|name| name.parse::<SecretName>()).transpose();
        let credential = credential.map_err(|error| (Field::Credential, error.to_string()))?;
        let role = if self.is_admin { Role::Admin } else { Role::Deployer };
        let settings = Box::new(WebhookSettings { repo, branch, path: self.infra_value(&self.path), credential, role });

        let action = match (self.is_new, self.is_infra) {
            (true, true) => WebhookAction::AddInfra(settings),
            (true, false) => WebhookAction::AddService(settings),
            (false, _) => WebhookAction::Edit(settings),
        };

        Ok((name.to_owned(), action))
    }

    /// The trimmed value of an optional field that only webhooks for infrastructure repositories have.
    fn infra_value(&self, text: &str) -> Option<String> {
        Some(text.trim().to_owned()).filter(|text| self.is_infra && !text.is_empty())
    }

    fn field_line(&self, field: Field, value_width: usize) -> Line<'static> {
        let (label, value, _) = self.describe(field);
        let style = if field == self.focus { CYAN.patch(BOLD) } else { DIM };
        Line::from(vec![
            Span::styled(format!("{label:<LABEL_WIDTH$}"), style),
            Span::styled(tail(value, value_width), PLAIN),
        ])
    }

    /// The label, the value and the explanation of a field.
    fn describe(&self, field: Field) -> (&'static str, &str, &'static str) {
        match field {
            Field::Repository => ("Repository", &self.repository, "OWNER/NAME on GitHub, or an https:// or ssh:// URL"),
            Field::Branch => ("Branch", &self.branch, "Pushes to other branches are ignored."),
            Field::Kind if self.is_infra => ("A push", "deploys the projects in the repository", "Space changes this."),
            Field::Kind => ("A push", "redeploys a service", "Space changes this."),
            Field::Name if self.is_infra => ("Name", &self.name, "The name of the webhook. Default: infra"),
            Field::Name => ("Service", &self.name, "SERVICE or PROJECT/SERVICE"),
            Field::Path => ("Directory", &self.path, "The directory with the projects. Default: the root"),
            Field::Credential => {
                ("Credential", &self.credential, "For a private repository: the name of a secret, not its value")
            }
            Field::Role if self.is_admin => ("Role", "admin", "Anyone who can push is an admin. Space changes this."),
            Field::Role => ("Role", "deployer", "The permissions of a push. Space changes this."),
        }
    }

    /// The visible rows, and the cursor's column and row.
    pub fn lines(&self, width: usize, height: usize) -> (Vec<Line<'static>>, (usize, usize)) {
        let value_width = width.saturating_sub(LABEL_WIDTH + 1);

        let mut lines: Vec<Line<'static>> =
            self.fields().into_iter().map(|field| self.field_line(field, value_width)).collect();
        let position = self.position();
        let column = lines[position].width();
        let hint = if self.is_sending { "saving" } else { self.describe(self.focus).2 };
        lines.extend([Line::default(), Line::from(Span::styled(hint, DIM))]);
        let top = (position + 1).saturating_sub(height.max(1));
        (lines.split_off(top), (column, position - top))
    }
}

fn edit(value: &mut String, code: KeyCode, control: bool) {
    match code {
        KeyCode::Backspace => {
            value.pop();
        }
        KeyCode::Char('u') if control => value.clear(),
        KeyCode::Char(c) if !control && !c.is_control() && value.len() < VALUE_BYTES_MAX => value.push(c),
        _ => {}
    }
}

/// The end of a value, because that is where typing continues.
fn tail(value: &str, width: usize) -> String {
    let value = sanitize(value);
    let start = value.char_indices().map(|(offset, _)| offset).find(|offset| value[*offset..].width() <= width);
    value[start.unwrap_or(value.len())..].to_owned()
}
