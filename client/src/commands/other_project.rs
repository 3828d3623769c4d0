//! Tells the user when a name without a project has reached a project other than the current one.

use orca_model::id::Label;

use super::terminal;
use crate::exit::Failure;
use crate::options::ServiceArg;
use crate::output::Output;
use crate::session::Session;

/// Precedes a change in the project `reached`. It prompts on a terminal. Elsewhere it only warns, so that scripts work
/// in any directory.
pub async fn confirm(session: &Session, arg: &ServiceArg, reached: &Label, output: &Output) -> Result<(), Failure> {
    let Some(message) = Box::pin(describe(session, arg, reached)).await else { return Ok(()) };
    if output.is_interactive && !output.assume_yes && !terminal::is_in_background() {
        return output.confirm(&format!("{message}. Continue?"));
    }
    output.warn(&message);
    Ok(())
}

/// For a command that has a prompt of its own, or that may change nothing.
pub async fn warn(session: &Session, arg: &ServiceArg, reached: &Label, output: &Output) {
    if let Some(message) = Box::pin(describe(session, arg, reached)).await {
        output.warn(&message);
    }
}

async fn describe(session: &Session, arg: &ServiceArg, reached: &Label) -> Option<String> {
    if !session.scope().is_other_project(arg, reached) {
        return None;
    }

    let current = session.scope().current();
    if current.is_assumed {
        // The command's own request reports a failure.
        let status = session.status(None).await.ok()?;
        if !status.services.iter().any(|service| current.names.contains(&service.name.project)) {
            return None;
        }
    }

    let names: Vec<&str> = current.names.iter().map(Label::as_str).collect();
    Some(format!("`{arg}` refers to the project {reached}, but the current project is {}", names.join(" or ")))
}
