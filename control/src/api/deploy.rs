//! Plans and applies deploys; a plan is a dry run of the same request. Also receives the module uploads that precede a
//! deploy.

pub mod ownership;
pub mod replication;
mod warnings;

use std::sync::Arc;

use orca_cluster::apply::put::{conflicts_of, dry_run, forbidden_host_access};
use orca_cluster::guard::Intent;
use orca_cluster::host_inputs::Restriction;
use orca_cluster::network;
use orca_diagnose::unplaced::unplaced;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::command::{Command, CommandDetail, Refusal};
use orca_model::id::{Label, ServiceName};
use orca_model::spec::{Allowance, Host, Service, Settings, Source, change, check};
use orca_model::state::State;
use orca_model::version::ClusterVersion;
use orca_wire::message::client::{Deploy, DeployContext, Reason, Refused, Response};

use self::warnings::CheckedDeploy;
use super::volume::guard;
use super::{build, certificate, host_access, image, module, project, secret_inputs};
use crate::auth::{Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core, version};
use crate::operation::deploy::{describe_start, with_record};
use crate::refusal::{invalid_request, not_found, operation_failed, refusal_to_error};
use crate::store::blob::referenced_modules;

/// The number of attempts for a deploy that is valid only for the state in which it was authorized.
pub(crate) const CONFLICT_ATTEMPTS_MAX: u32 = 20;

pub async fn plan(core: &Core, caller: &Caller, mut deploy: Deploy) -> ApiResult {
    core.authorize(caller, Verb::Plan, Object::Project(&deploy.project.name))?;
    let has_selection = !deploy.only.is_empty();
    // The requirement takes a pass over all services.
    if core.raft.state().version < ClusterVersion::NEWEST {
        version::require(core, deploy.requirement()).await?;
    }

    let allow_host = deploy.allow_host.clone();
    let intent = guard::deploy_intent(&deploy);
    let inputs = project::take_inputs(&mut deploy);
    let build_warnings = std::mem::take(&mut deploy.context.planned_warnings);
    let mut put = build_command(deploy)?;

    let state = core.read().await?;
    state
        .check_not_preview(&put.project, caller.project.is_some())
        .map_err(|error| refusal_to_error(Refusal::Preview(error)))?;

    let has_settings = put.settings.is_some();
    let settings = add_allowed_hosts(&state, put.settings.take().map(|settings| *settings), &allow_host);
    put.settings = changed_settings(core, caller, &state, settings)?.map(Box::new);
    let secret_report = secret_inputs::add_to_command(core, caller, &state, inputs.as_ref(), &mut put)?;
    let claim_warnings = ownership::omit_unavailable(core, &caller.rights(), &state, &mut put, inputs.as_ref());
    let selection_warnings = resolve_node_images(core, &state, &mut put, None).await?;
    let pull_warnings = Box::pin(module::registry::resolve_modules(core, caller, &mut put)).await?;

    let dry_run_result = dry_run(&state, &put, &caller.rights());
    let mut outcome = authorize_put(core, caller, &state, &put, dry_run_result)?.0;
    certificate::check_services(core, &state, &put.project, &put.services)?;

    // The services are moved, because a plan has all of them.
    let command = Command::PutServices(put);
    let mut found = guard::check_dry_run(core, &command, &intent).await?;
    let Command::PutServices(put) = command else { unreachable!("it was created above") };

    found.extend(inputs.iter().flat_map(|inputs| inputs.warnings.clone()));
    secret_report.add_to(&mut outcome);
    found.append(&mut outcome.warnings);
    found.extend(claim_warnings);
    found.extend(build_warnings);
    found.extend(pull_warnings);
    found.extend(selection_warnings);
    let checked = CheckedDeploy { state: &state, put: &put, outcome: &outcome, has_selection, has_settings };
    outcome.warnings = Box::pin(warnings::collect(core, caller, checked, found)).await?;

    let overview = core.overview().await?;
    let view = overview.view(monotonic_now());
    if view.has_initial_reports() {
        outcome.unplaced = unplaced(view, &put, &outcome);
    }

    check_planned_limits(core, &state, put, &outcome)?;
    Ok(Response::Planned { generation: state.generation, outcome: keep_selected_services(outcome, has_selection) })
}

/// Checks the limits on a copy of the state. Services that are unchanged and fully rolled out add no usage, so they are
/// omitted unless that would prune them.
fn check_planned_limits(core: &Core, state: &State, mut put: PutServices, outcome: &PutOutcome) -> Result<(), Refused> {
    if !put.prune {
        for (name, _) in outcome.services.iter().filter(|(_, outcome)| outcome.is_settled()) {
            put.services.remove(&name.service);
        }
    }
    core.check_limits(state, &Command::PutServices(put)).map_err(refusal_to_error)
}

pub async fn deploy(core: &Core, caller: &Caller, mut deploy: Deploy) -> ApiResult {
    core.authorize(caller, Verb::Deploy, Object::Project(&deploy.project.name))?;

    let has_selection = !deploy.only.is_empty();
    let allow_host = deploy.allow_host.clone();
    let intent = Intent { is_partial: has_selection && deploy.omitted.is_none(), ..guard::deploy_intent(&deploy) };
    let inputs = project::take_inputs(&mut deploy);
    let mut context = take_context(&mut deploy)?;
    let mut put = build_command(deploy)?;
    let settings = put.settings.take().map(|settings| *settings);
    let has_settings = settings.is_some();

    // The plan has reported the warnings of a pull.
    Box::pin(module::registry::resolve_modules(core, caller, &mut put)).await?;
    let build_warnings = Box::pin(build::build_missing_images(core, caller, &mut put, settings.as_ref())).await?;
    context.planned_warnings.extend(build_warnings);
    module::check_modules(core, &put.services)?;

    // Modules that a revision already references were replicated before it was acknowledged.
    let new_modules = {
        let state = core.raft.state();
        let referenced = referenced_modules(&state);
        let digests = put.services.values().flat_map(|service| service.source.module_digests());
        digests.filter(|digest| !referenced.contains(digest)).map(str::to_owned).collect()
    };
    replication::replicate_to_majority(core, &new_modules).await?;

    let mut attempts = 0;
    // A claim that one attempt omits stays omitted in the next.
    let mut claim_warnings = Vec::new();
    let (outcome, changed) = loop {
        attempts += 1;
        let state = core.read().await?;
        state
            .check_not_preview(&put.project, caller.project.is_some())
            .map_err(|error| refusal_to_error(Refusal::Preview(error)))?;

        let desired = add_allowed_hosts(&state, settings.clone(), &allow_host);
        put.settings = changed_settings(core, caller, &state, desired)?.map(Box::new);
        let secret_report = secret_inputs::add_to_command(core, caller, &state, inputs.as_ref(), &mut put)?;
        claim_warnings.extend(ownership::omit_unavailable(core, &caller.rights(), &state, &mut put, inputs.as_ref()));
        let selection_warnings = resolve_node_images(core, &state, &mut put, None).await?;

        let dry_run_result = dry_run(&state, &put, &caller.rights());
        let (mut outcome, has_host_access) = authorize_put(core, caller, &state, &put, dry_run_result)?;
        certificate::check_services(core, &state, &put.project, &put.services)?;

        // The guard warns only about accepted losses. It refuses a deploy below, and only if it changes something.
        let mut found = context.planned_warnings.clone();
        if intent.allow_empty_volumes {
            let command = Command::PutServices(put.clone());
            found.extend(guard::check_dry_run(core, &command, &intent).await.unwrap_or_default());
        }
        found.extend(inputs.iter().flat_map(|inputs| inputs.warnings.clone()));
        secret_report.add_to(&mut outcome);
        found.append(&mut outcome.warnings);
        found.extend_from_slice(&claim_warnings);
        found.extend(selection_warnings);
        let checked = CheckedDeploy { state: &state, put: &put, outcome: &outcome, has_selection, has_settings };
        outcome.warnings = Box::pin(warnings::collect(core, caller, checked, found)).await?;

        if !outcome.needs_applying() && put.record.is_none() {
            return Ok(Response::Deployed {
                generation: state.generation,
                outcome: keep_selected_services(outcome, has_selection),
                result: None,
            });
        }

        let mut guarded_put = put.clone();
        let has_routes = put.services.values().any(|service| !service.routes.is_empty());
        let is_scoped_with_routes = caller.rights().is_limited() && has_routes;
        if has_host_access || is_scoped_with_routes || !allow_host.is_empty() || put.secrets.is_some() {
            // The authorization holds only for this generation of the state.
            guarded_put.if_generation = Some(state.generation);
        }
        let retry_on_conflict = guarded_put.if_generation != put.if_generation;

        let command = Command::PutServices(guarded_put);
        let _mount_guard = guard::check_and_lock(core, &command, &intent).await?;
        let start = describe_start(caller, &put.project, &context, &outcome.warnings);
        match core.propose(caller, with_record(&state, start, command)).await {
            Ok(changed) => break (outcome, changed),
            // The state changed for an unrelated reason, and the caller did not request a conflict check.
            Err(Refused { reason: Reason::Conflict, .. }) if retry_on_conflict && attempts < CONFLICT_ATTEMPTS_MAX => {}
            Err(refused) => return Err(refused),
        }
    };

    let outcome = match changed.detail {
        Some(CommandDetail::Put(applied)) => PutOutcome { warnings: outcome.warnings, ..*applied },
        // Another caller deployed the same change between the read and the proposal.
        None => mark_unchanged(outcome),
        Some(CommandDetail::None | CommandDetail::Node(_) | CommandDetail::Revision(_) | CommandDetail::Attempt(_)) => {
            return Err(operation_failed("the deploy returned an unexpected result; this is a bug in Orca".to_owned()));
        }
    };
    let outcome = keep_selected_services(outcome, has_selection);
    Ok(Response::Deployed { generation: changed.generation, outcome, result: None })
}

fn take_context(deploy: &mut Deploy) -> Result<Box<DeployContext>, Refused> {
    let context = std::mem::take(&mut deploy.context);
    if context.commit.as_ref().is_some_and(|commit| !commit.is_valid()) {
        let hint = "specify 7 to 64 hexadecimal digits, as `git rev-parse HEAD` prints them";
        return Err(invalid_request("`commit` is not the ID of a commit".to_owned(), Some(hint)));
    }
    Ok(context)
}

/// The requested settings, or else the current ones, with these additions to `[policy] allow_host`.
fn add_allowed_hosts(state: &State, settings: Option<Settings>, entries: &SortedSet<Allowance>) -> Option<Settings> {
    if entries.is_empty() {
        return settings;
    }
    let mut settings = settings.unwrap_or_else(|| state.settings.clone());
    settings.allow_host.extend(entries.iter().cloned());
    Some(settings)
}

/// Reduces the outcome to the services that the caller named, if it named any.
fn keep_selected_services(outcome: PutOutcome, has_selection: bool) -> PutOutcome {
    if has_selection { outcome.without_unlisted() } else { outcome }
}

/// Converts a planned outcome to that of a deploy whose changes were already in effect.
fn mark_unchanged(mut outcome: PutOutcome) -> PutOutcome {
    let services = std::mem::take(&mut outcome.services).into_iter().filter_map(|(name, outcome)| {
        let outcome = match outcome {
            ServiceOutcome::Created { revision, .. } | ServiceOutcome::Changed { revision, .. } => {
                ServiceOutcome::Unchanged { revision, rolling_out: true, is_known_to_become_ready: false }
            }
            ServiceOutcome::Unchanged { .. } => outcome,
            ServiceOutcome::Removed => return None,
        };
        Some((name, outcome))
    });

    let PutOutcome {
        services: _,
        settings: _,
        unlisted,
        revoked_host_access: _,
        untrusted: _,
        opened_ports: _,
        unplaced: _,
        changed_secrets: _,
        withdrawn_updates: _,
        warnings,
        operation: _,
    } = outcome;
    PutOutcome { services: services.collect(), unlisted, warnings, ..PutOutcome::default() }
}

/// Converts a deploy to its command. Its services were validated individually when they were decoded.
fn build_command(deploy: Deploy) -> Result<PutServices, Refused> {
    let Deploy {
        project,
        only,
        prune,
        replace,
        if_generation,
        settings,
        allow_host: _,
        allow_empty_volumes: _,
        omitted: _,
        inputs: _,
        context: _,
    } = deploy;
    if prune && !only.is_empty() {
        let message =
            "--prune cannot be used when services are named: it removes services that are not named".to_owned();
        return Err(invalid_request(message, Some("use only one of the two")));
    }

    let only: SortedSet<Label> = only.into_iter().collect();
    if let Some(unknown) = only.iter().find(|name| !project.services.contains_key(*name)) {
        return Err(not_found(format!("project {} has no service {unknown}", project.name), None));
    }
    let mut services = project.services;
    services.retain(|name, _| only.is_empty() || only.contains(name));

    Ok(PutServices {
        project: project.name,
        services,
        prune,
        replace,
        if_generation,
        settings: settings.map(Box::new),
        cancels_removal: true,
        allocates_addresses: true,
        record: None,
        secrets: None,
        images: SortedMap::new(),
        built_images: SortedMap::new(),
        resolved_images: SortedMap::new(),
    })
}

/// Queries the nodes for the current images of existing services, since another image may have been built or pulled
/// under the same name. Nothing is assumed about a node that does not respond. `original` is set for a preview.
/// Returns the warnings for the plan.
pub(super) async fn resolve_node_images(
    core: &Core,
    state: &State,
    put: &mut PutServices,
    original: Option<&Label>,
) -> Result<Vec<String>, Refused> {
    put.images.clear();
    if state.version >= ClusterVersion::V3 {
        let original = original.unwrap_or(&put.project).clone();
        return Box::pin(image::selection::select_for_deploy(core, state, put, &original)).await;
    }

    let mut names: SortedSet<String> = put.mutable_image_names(state).into_iter().map(str::to_owned).collect();
    let copies_images = state.version >= ClusterVersion::V2;
    if copies_images || core.sessions.workers().await.len() > 1 {
        // Any of these images may exist only on nodes, and in no registry.
        let images = put.services.values().filter_map(|service| match &service.source {
            Source::Image(image) => Some(image.clone()),
            Source::Module(_) => None,
        });
        names.extend(images);
    }
    if names.is_empty() {
        return Ok(Vec::new());
    }

    put.images = image::look_up(core, state, &names).await;
    // The images become part of the log entry.
    for image in put.images.values_mut().flat_map(SortedMap::values_mut) {
        *image = std::mem::take(image).into_stored();
    }

    put.record_built_images();
    if copies_images {
        put.resolve_images(state);
    }
    put.retain_changed_images(state);
    Ok(Vec::new())
}

/// Returns the settings if they differ from the current ones, which requires permission to change them. Deploying files
/// with unchanged settings requires none.
pub fn changed_settings(
    core: &Core,
    caller: &Caller,
    state: &State,
    settings: Option<Settings>,
) -> Result<Option<Settings>, Refused> {
    let Some(settings) = settings.filter(|settings| *settings != state.settings) else { return Ok(None) };
    core.authorize(caller, Verb::ChangeSettings, Object::Cluster).map_err(|refused| {
        // The differences quote the current values, which only the readers of the cluster's events may see.
        let differences = match caller.rights().is_limited() {
            true => String::new(),
            false => format!(" ({})", change::settings(&state.settings, &settings).join(", ")),
        };
        let message = format!("cluster.toml differs from the current settings{differences}, and {}", refused.message);
        Refused {
            message,
            hint: Some("deploy without cluster.toml, or ask an administrator to deploy it".to_owned()),
            ..refused
        }
    })?;

    if let Some(problem) = check::settings(&settings).first() {
        return Err(invalid_request(problem.to_string(), problem.hint.as_deref()));
    }

    if let Some(domain) = settings.domain.as_ref().filter(|_| settings.domain != state.settings.domain)
        && let Some((name, _)) = state.services.iter().find(|(_, deployed)| {
            deployed.removal.is_none()
                && deployed.spec().routes.iter().any(|route| matches!(&route.host, Host::Exact(name) if name == domain))
        })
    {
        return Err(invalid_request(
            format!("{domain} is a domain of {name}, so the cluster API would take over its /api path"),
            Some("give the API its own domain, such as orca.example.com"),
        ));
    }

    check_network(core, state, &settings)?;
    Ok(Some(settings))
}

/// Checks changed network settings against the cluster and the nodes' latest reports.
fn check_network(core: &Core, state: &State, settings: &Settings) -> Result<(), Refused> {
    let inventory = Arc::clone(&core.overview.borrow().inventory);
    network::check_settings(state, &inventory, settings).map_err(network_refusal)
}

fn network_refusal(conflict: network::Conflict) -> Refused {
    invalid_request(conflict.message, Some(conflict.hint))
}

/// Returns the outcome of the command if its host access is authorized, and whether any of its services, changed or
/// not, has host access or can influence a service that has. Other conflicts are reported together with
/// authorization errors.
pub(super) fn authorize_put(
    core: &Core,
    caller: &Caller,
    state: &State,
    put: &PutServices,
    dry_run_result: Result<PutOutcome, Refusal>,
) -> Result<(PutOutcome, bool), Refused> {
    let mut has_host_access = false;
    for (label, _) in put.services.iter().filter(|(_, service)| !service.requested_host_access().is_empty()) {
        // An unchanged service counts too. It needs no permission only because it is already deployed, so if it changed
        // before the proposal, it would be restored without authorization.
        has_host_access = true;
        let name = ServiceName::new(put.project.clone(), label.clone());
        let is_unchanged = dry_run_result
            .as_ref()
            .is_ok_and(|outcome| matches!(outcome.services.get(&name), Some(ServiceOutcome::Unchanged { .. })));
        if !is_unchanged {
            host_access::authorize(core, caller, Some(Restriction::RequestedHostAccess(name)))?;
        }
    }
    if let Ok(outcome) = &dry_run_result {
        has_host_access |= host_access::authorize_deploy(core, caller, state, put, outcome)?;
    }

    build::check_images(caller, state, put)?;
    for service in put.services.values() {
        build::authorize_settings(core, caller, state, &put.project, service)?;
    }
    network::check_aliases(state, put).map_err(network_refusal)?;

    let mut conflicts = forbidden_host_access(state, put);
    conflicts.extend(ownership::refused_ports(core, &caller.rights(), state, put));
    match dry_run_result {
        Ok(outcome) if conflicts.is_empty() => Ok((outcome, has_host_access)),
        Ok(_) => Err(refusal_to_error(combine_refusals(conflicts))),
        Err(refusal) if conflicts_of(&refusal).is_empty() => Err(refusal_to_error(refusal)),
        Err(refusal) => {
            conflicts.extend(conflicts_of(&refusal).iter().cloned());
            Err(refusal_to_error(combine_refusals(conflicts)))
        }
    }
}

fn combine_refusals(mut refusals: Vec<Refusal>) -> Refusal {
    if refusals.len() == 1 { refusals.remove(0) } else { Refusal::Several(refusals) }
}

/// Checks that the host access that a service requests is allowed.
pub fn check_service(
    core: &Core,
    caller: &Caller,
    settings: &Settings,
    name: &ServiceName,
    service: &Service,
) -> Result<(), Refused> {
    if service.requested_host_access().is_empty() {
        return Ok(());
    }
    host_access::authorize(core, caller, Some(Restriction::RequestedHostAccess(name.clone())))?;
    match settings.forbidden_access(service).into_iter().next() {
        None => Ok(()),
        Some(access) => {
            Err(refusal_to_error(Refusal::HostForbidden { service: name.clone(), required_access: access.into() }))
        }
    }
}
