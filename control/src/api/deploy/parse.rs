//! The first stage of a deploy. It separates the request into the command, which the later stages complete, and the
//! options, which they only read. Each service was already validated when it was decoded.

use orca_cluster::guard::Intent;
use orca_cluster::warning::Warning;
use orca_model::collections::SortedSet;
use orca_model::command::put::{PutOutcome, PutServices};
use orca_model::id::Label;
use orca_model::project::DeployInputs;
use orca_model::spec::{Allowance, Project, Settings};
use orca_wire::message::client::{Deploy, DeployContext, Refused};

use super::warnings::{Topic, Warnings};
use crate::auth::Caller;
use crate::core::Core;
use crate::refusal::{invalid_request, not_found};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Plan,
    Apply,
}

/// The parts of a deploy that no stage changes.
pub struct Deployment<'a> {
    pub core: &'a Core,
    pub caller: &'a Caller,
    pub mode: Mode,
    /// The request names some of the project's services, as in `orca deploy web`.
    pub has_selection: bool,
    /// The settings in the request, even if they equal the current ones.
    pub settings: Option<Settings>,
    /// The entries to add to `[policy] allow_host`.
    pub allow_host: SortedSet<Allowance>,
    pub remove_settings: bool,
    pub planned_removals: Option<SortedSet<Label>>,
    /// What the check of the volumes must know beyond the command.
    pub intent: Intent,
    /// The variables and secrets of a project that was converted from Compose files.
    pub inputs: Option<DeployInputs>,
    /// The origin and the Git commit, for the project's history.
    pub context: Box<DeployContext>,
}

/// A command that is not complete yet, with the warnings of the stages that it has passed.
#[derive(Clone)]
pub struct Draft {
    pub put: PutServices,
    pub warnings: Warnings,
}

impl Deployment<'_> {
    /// Reduces the outcome to the services that the caller named, if it named any.
    pub fn keep_selected_services(&self, outcome: PutOutcome) -> PutOutcome {
        if self.has_selection { outcome.without_unlisted() } else { outcome }
    }
}

pub fn parse<'a>(
    core: &'a Core,
    caller: &'a Caller,
    mode: Mode,
    request: Deploy,
) -> Result<(Deployment<'a>, Draft), Refused> {
    let Deploy {
        project,
        only,
        prune,
        replace,
        if_generation,
        settings,
        allow_host,
        allow_empty_volumes,
        remove_settings,
        planned_removals,
        upgrade_postgres,
        omitted,
        inputs,
        context,
    } = request;

    let only: SortedSet<Label> = only.into_iter().collect();
    if mode == Mode::Apply {
        check_commit(&context)?;
    }
    check_selection(&project, &only, prune)?;

    let has_selection = !only.is_empty();
    let (services, unselected) =
        project.services.into_iter().partition(|(name, _)| !has_selection || only.contains(name));

    // `omitted` lists the services that are in the client's files, but not in the request. A push that rebuilds one
    // service has no files, and does not say which other services exist.
    let is_selection_without_files = has_selection && omitted.is_none();

    let inputs = inputs.map(|inputs| *inputs);
    let records = inputs.iter().flat_map(|inputs| &inputs.record.services);
    let intent = Intent {
        publishing: records
            .filter(|(_, record)| record.ports.has_optional_ports)
            .map(|(name, _)| name.clone())
            .collect(),
        allow_empty_volumes,
        // An ordinary deploy converts no data.
        upgrades_postgres: upgrade_postgres && mode == Mode::Plan,
        unselected,
        omitted: omitted.unwrap_or_default(),
        is_partial: is_selection_without_files && mode == Mode::Apply,
    };

    // The client sends the warnings of its builds with a plan, and those of that plan with the deploy.
    let client_topic = match mode {
        Mode::Plan => Topic::Builds,
        Mode::Apply => Topic::EarlierPlan,
    };
    let mut warnings = Warnings::default();
    warnings.add(client_topic, context.planned_warnings.iter().cloned().map(Warning::FromClient));
    if let Some(inputs) = &inputs {
        warnings.add(Topic::Files, inputs.warnings.iter().cloned().map(Warning::FromClient));
        warnings.add(Topic::Unapplied, inputs.unapplied.iter().cloned().map(Warning::FromClient));
    }

    let selected = Project::new(project.name, services);
    let put = PutServices { prune, replace, if_generation, ..PutServices::new(selected) };
    let deployment = Deployment {
        core,
        caller,
        mode,
        has_selection,
        settings,
        allow_host,
        remove_settings,
        planned_removals,
        intent,
        inputs,
        context,
    };
    Ok((deployment, Draft { put, warnings }))
}

fn check_commit(context: &DeployContext) -> Result<(), Refused> {
    if context.commit.as_ref().is_some_and(|commit| !commit.is_valid()) {
        let hint = "specify 7 to 64 hexadecimal digits, as `git rev-parse HEAD` prints them";
        return Err(invalid_request("`commit` is not the ID of a commit".to_owned(), Some(hint)));
    }
    Ok(())
}

fn check_selection(project: &Project, only: &SortedSet<Label>, prune: bool) -> Result<(), Refused> {
    if prune && !only.is_empty() {
        let message = "--prune cannot be used when services are named: it removes services that are not named";
        return Err(invalid_request(message.to_owned(), Some("use only one of the two")));
    }
    if let Some(unknown) = only.iter().find(|name| !project.services.contains_key(*name)) {
        return Err(not_found(format!("project {} has no service {unknown}", project.name), None));
    }
    Ok(())
}
