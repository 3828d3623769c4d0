//! Commands about tokens.

use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::secret::{TokenId, display_token_name};
use orca_model::state::{Role, Token};

use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(super) fn create_token(&mut self, id: TokenId, token: Token) -> Result<Option<CommandDetail>, Refusal> {
        let name = display_token_name(&token.name, id.as_str());
        let text = format!("token {id} created for {name} ({:?})", token.role).to_lowercase();
        self.emit(EventKind::TokenCreated, None, text);
        self.state.tokens.insert(id, token);
        Ok(Some(CommandDetail::None))
    }

    pub(super) fn revoke_token(&mut self, id: &TokenId) -> Result<Option<CommandDetail>, Refusal> {
        if self.state.join_tokens.remove(id).is_some() {
            self.emit(EventKind::TokenRevoked, None, format!("join token {id} revoked"));
            return Ok(Some(CommandDetail::None));
        }

        let Some(token) = self.state.tokens.get(id) else {
            return Err(Refusal::NoToken(id.clone()));
        };

        let admins = self.state.tokens.values().filter(|token| is_permanent_admin(token)).count();
        if is_permanent_admin(token) && admins == 1 {
            return Err(Refusal::LastAdmin);
        }

        let name = display_token_name(&token.name, id.as_str());
        self.state.tokens.remove(id);
        self.emit(EventKind::TokenRevoked, None, format!("token {id} of {name} revoked"));
        Ok(Some(CommandDetail::None))
    }
}

fn is_permanent_admin(token: &Token) -> bool {
    token.role == Role::Admin && token.projects.is_none() && token.expires.is_none()
}
