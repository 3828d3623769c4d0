//! Keeps a name without a project within the current project, for the commands that change or run something. Otherwise,
//! a repeated `orca rm db` would remove the `db` of the next project.

use orca_model::id::Label;

use crate::exit::{Exit, Failure};
use crate::options::ServiceArg;
use crate::session::{CommandTarget, Session};

/// Resolves the names of a command that changes several services.
pub async fn resolve_all(session: &Session, args: &[ServiceArg]) -> Result<Vec<CommandTarget>, Failure> {
    let targets = session.resolve_existing(args).await?;
    for (arg, target) in args.iter().zip(&targets) {
        refuse(session, arg, target.project()).await?;
    }
    Ok(targets)
}

/// Fails if the argument has reached a project other than the current one without naming it.
pub async fn refuse(session: &Session, arg: &ServiceArg, reached: &Label) -> Result<(), Failure> {
    if !session.scope().is_other_project(arg, reached) {
        return Ok(());
    }

    let current = session.scope().current();
    if current.is_assumed && !Box::pin(is_deployed_as_assumed(session, arg)).await? {
        return Ok(());
    }

    let names: Vec<&str> = current.names.iter().map(Label::as_str).collect();
    let message = match names.as_slice() {
        [] => format!("`{arg}` has no project, and the name of this directory's project cannot be determined"),
        names => format!("the current project, {}, has no `{arg}`", names.join(" or ")),
    };
    let full_name = match arg.short_name() {
        Some(name) if name == reached => format!("`{reached}/` for the project, or `{reached}/{arg}`"),
        Some(_) | None => format!("`{reached}/{arg}`"),
    };
    Err(Failure::new(Exit::NotFound, message)
        .with_cause("nothing was changed")
        .with_fix(format!("if you mean the project {reached}, write {full_name}")))
}

/// Source code is often deployed from elsewhere, under another name. Its directory counts as a project only if that
/// project has services, or if the argument names the service that the directory would create.
async fn is_deployed_as_assumed(session: &Session, arg: &ServiceArg) -> Result<bool, Failure> {
    let assumed = &session.scope().current().names;
    if arg.short_name().is_some_and(|name| assumed.contains(name)) {
        return Ok(true);
    }

    let status = session.status(None).await?;
    Ok(status.services.iter().any(|service| assumed.contains(&service.name.project)))
}
