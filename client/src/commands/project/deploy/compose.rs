//! Prepares the cluster for a Compose project, which brings secret values and has no cluster.toml to allow host access.
//!
//! Nothing is stored until the rest of the plan is known to be valid.
//!
//! The secret values are part of the deploy, and the server stores them. This module stores only the secrets of builds,
//! which precede the deploy.

pub mod seed;

use orca_compose::{Note, NoteSeverity};
use orca_model::collections::SortedSet;
use orca_model::command::Refusal;
use orca_model::command::put::PutOutcome;
use orca_model::id::Generation;
use orca_model::project::inputs::SecretUpdate;
use orca_model::secret::SecretName;
use orca_model::spec::Allowance;
use orca_wire::message::call;
use orca_wire::message::client::SetSecret;

use self::seed::PlannedSeed;
use super::{DeployOptions, DeployTarget};
use crate::exit::{Exit, Failure};
use crate::files::{Converted, ProjectFiles};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::Session;

/// The plan of a Compose project, with the changes that must precede its deploy.
pub struct Preparation {
    /// The version of the cluster state that the plan is based on.
    pub index: Generation,
    pub outcome: PutOutcome,
    allow_host: SortedSet<Allowance>,
    secrets: Vec<SetSecret>,
    /// The new volumes that are filled with the existing data of the Compose project.
    seeds: Vec<PlannedSeed>,
}

/// Plans the project as if its secrets were stored and its host access were allowed. Changes nothing.
pub async fn plan(
    session: &Session,
    output: &Output,
    files: &ProjectFiles,
    converted: &Converted,
    options: &DeployOptions,
) -> Result<Preparation, Failure> {
    let imported = &converted.imported;

    let mut target = DeployTarget::of(files, options)?;
    let mut allow_host = SortedSet::new();
    let mut missing = SortedSet::new();
    let first_plan = target.plan(session).await;
    for refusal in first_plan.as_ref().err().iter().flat_map(|failure| failure.conflicts.iter()) {
        if let Refusal::SecretsMissing { missing: missing_secrets } = refusal {
            let names = missing_secrets.iter().map(|(_, name)| name);
            missing.extend(names.filter(|name| converted.value(name).is_some()).cloned());
        } else if let Refusal::HostForbidden { required_access: allowance, .. } = refusal
            // If the files include a cluster.toml, its next deploy would revoke the access again.
            && files.settings.is_none()
        {
            allow_host.insert(allowance.clone());
        }
    }
    let planned = if missing.is_empty() && allow_host.is_empty() {
        first_plan
    } else {
        let assumed = DeployOptions { allow_host: allow_host.clone(), ..options.clone() };
        let mut target = DeployTarget::of(&files.without_secrets(&missing)?, &assumed)?;
        if let DeployTarget::Projects(deploys) = &mut target {
            deploys.iter_mut().for_each(|deploy| deploy.inputs = files.deploy_inputs(None, options.secret_update));
        }
        target.plan(session).await
    };
    let (index, outcome) = planned.map_err(|failure| files.locate_conflicts(failure))?;

    let keeps_stored = options.secret_update != SecretUpdate::All;
    let mut secrets = Vec::new();
    let mut empty = Vec::new();
    let mut seeds = Vec::new();
    for deploy in target.deploys() {
        seeds.extend(Box::pin(seed::plan(session, output, deploy, &imported.seeds, options.no_seed)).await?);
        let project = Some(deploy.project.name.clone());
        let services = deploy.project.services.iter();
        let selected = services.filter(|(name, _)| deploy.only.is_empty() || deploy.only.contains(*name));
        let mut used = SortedSet::new();
        // The edits that only builds need. The others are stored with the deploy, so that a failure restores them.
        let mut edited = outcome.updated_secrets.clone();
        for (_, service) in selected {
            used.extend(service.build_secrets());
            edited.retain(|name| !service.secrets().contains(name.as_str()));
        }
        if used.is_empty() {
            continue;
        }
        let stored = session.call(call::ListSecrets { project: project.clone() }).await?.secrets;
        for text in used {
            let name = SecretName::new(project.clone(), text)
                .map_err(|error| Failure::from_error(Exit::InvalidInput, &error))?;
            match imported.secrets.get(text).and_then(Option::as_ref) {
                Some(_)
                    if keeps_stored && !edited.contains(text) && stored.iter().any(|secret| secret.name == name) => {}
                Some(value) => secrets.push(SetSecret { name, value: value.clone() }),
                None if missing.contains(text) => {
                    empty.push(text);
                    secrets.push(SetSecret { name, value: String::new() });
                }
                None => {}
            }
        }
    }

    let names: Vec<String> = secrets.iter().map(|secret| secret.name.to_string()).collect();
    show_names(output, "secrets to store", names.iter().map(String::as_str).collect());
    if !empty.is_empty() {
        output.warn(&format!("these variables are not set, so their secrets are empty: {}", empty.join(", ")));
    }
    Ok(Preparation { index, outcome, allow_host, secrets, seeds })
}

/// Shows the differences from Compose that are new. `repeats_known` adds those that an earlier deploy has shown.
pub fn show_notes(output: &Output, converted: &Converted, repeats_known: bool) {
    let Converted { imported, deployed } = converted;
    let width = output.stderr_screen(crate::time::now()).width;

    // The notes that are warnings return with the plan.
    let shown = imported.differences().filter(|note| repeats_known || note.is_new(deployed));
    let (important, unneeded): (Vec<Note>, Vec<Note>) =
        shown.cloned().partition(|note| note.severity == NoteSeverity::Changed);
    crate::commands::project::import::render_notes(&important, width).iter().for_each(|line| output.print_notice(line));
    show_names(output, "not needed in Orca", unneeded.iter().map(|note| note.key.as_str()).collect());
}

fn show_names(output: &Output, label: &str, names: Vec<&str>) {
    if !names.is_empty() {
        output.print_notice(&Text::styled(TextStyle::Dim, format!("{label}: {}", names.join(", "))));
    }
}

impl Preparation {
    /// Asks about the host access, stores the secrets, and returns the options for the deploy.
    pub async fn apply(
        self,
        session: &Session,
        output: &Output,
        options: &DeployOptions,
    ) -> Result<DeployOptions, Failure> {
        let Preparation { allow_host, secrets, seeds, .. } = self;
        if options.if_index.is_some() && !seeds.is_empty() {
            return Err(Failure::invalid_input(
                "copying data into a new volume changes the index that --if-index checks",
            )
            .with_fix("deploy once without --if-index"));
        }

        let copies = seeds.iter().filter(|seed| seed.needs_confirmation());
        let mut questions: Vec<String> =
            copies.map(|seed| format!("Copy {seed} (--no-seed leaves it empty)?")).collect();
        questions.extend((!allow_host.is_empty()).then(|| host_access_question(&allow_host)));
        if !questions.is_empty() {
            output.confirm(&questions.join(" "))?;
        }

        let mut options = DeployOptions { allow_host, seeds, ..options.clone() };
        if !secrets.is_empty() {
            let change = session.call(call::SetSecrets { secrets, only_new: false }).await?;
            // The plan has checked the caller's index, and storing a secret advances it.
            options.if_index = options.if_index.map(|_| change.generation());
        }
        Ok(options)
    }
}

/// On a terminal, asks about the edited secrets that would refuse the deploy, and returns the options with the answer.
/// `-y` is no answer here: a database keeps the password that it was created with.
pub async fn confirm_secret_update(
    session: &Session,
    output: &Output,
    files: &ProjectFiles,
    options: &DeployOptions,
) -> Result<DeployOptions, Failure> {
    let with_update = |secret_update| DeployOptions { secret_update, ..options.clone() };
    if !output.is_interactive || output.assume_yes || options.secret_update != SecretUpdate::None {
        return Ok(options.clone());
    }

    // The next plan reports a failure, and the conflicts that the user has not accepted.
    let planned = DeployTarget::of(files, &with_update(SecretUpdate::Keep))?.plan(session).await;
    let changed = planned.map(|(_, outcome)| outcome.changed_secrets).unwrap_or_default();
    let names: Vec<&str> = changed.iter().map(String::as_str).collect();
    let question = format!(
        "These secrets differ from the files: {}. The files may be outdated, or a database may still need the stored \
         value. Replace the stored values, and restart the services that use them?",
        names.join(", ")
    );
    let is_confirmed = !names.is_empty() && output.confirm(&question).is_ok();
    Ok(with_update(if is_confirmed { SecretUpdate::Changed } else { SecretUpdate::None }))
}

fn host_access_question(allow_host: &SortedSet<Allowance>) -> String {
    let entries: Vec<&str> = allow_host.iter().map(Allowance::as_str).collect();
    let is_root = allow_host.iter().any(Allowance::is_root_access);
    let warning = if is_root { " This gives a container root access to its node." } else { "" };
    format!("This project needs host access: {}.{warning} Add it to `[policy] allow_host`?", entries.join(", "))
}
