//! Project-level conversion: selects the services, identifies jobs and collects shared definitions.

use std::cell::RefCell;

use orca_config::toml::{Kind, Problem};
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::expansion::BudgetExceeded;
use orca_model::project::ProjectRecord;
use orca_model::project::inputs::{SecretInputs, SecretUpdate, SecretValue};

use crate::budget::{ChargedFiles, limit_error, new_budget};
use crate::environment::{EnvironmentReader, Variable};
use crate::inputs::{self, UsedInputs};
use crate::keys::Section;
use crate::load::{Loader, join};
use crate::networks::{Networks, is_enabled, report_separated_services};
use crate::ports::{image_port, infer_ports};
use crate::problem::{ImportError, SourceSpan, line, printable, problem};
use crate::publish::Publisher;
use crate::reader::{Fields, NoteSeverity, Report};
use crate::restart::{declared_job, may_infer_job};
use crate::secret::Secrets;
use crate::service::Converter;
use crate::variables::Variables;
use crate::volumes::{BindMounts, Mounts, Source};
use crate::write::Item;
use crate::yaml::{Entry, Node, Text};
use crate::{Files, ImportResult, Note, Request, SeedSource, label, selection, volumes_from};

pub fn import(request: &Request, files: &dyn Files) -> Result<ImportResult, Vec<Problem>> {
    let budget = new_budget();
    let files = &ChargedFiles { files, budget: budget.clone(), names: RefCell::default() };
    let shell = |name: &str| selection::shell_variable(request, files, name);
    let mut loader = Loader::new(files, &shell, budget.clone());
    let mut report = Report::default();
    let project = match load(&mut loader, request, files) {
        Ok(project) => project,
        Err(error) => {
            let span = error.span;
            let error = budget.check().err().map_or(error, |exceeded| limit_error(exceeded, span));
            return Err(vec![problem(&loader.loaded_files, error)]);
        }
    };
    let Loader { loaded_files, variables, .. } = loader;

    let selection = selection::selection(request, files);
    let mut profiles = selection.profiles.clone();
    if request.profiles.is_empty()
        && let Some(listed) = variables.get("COMPOSE_PROFILES")
    {
        profiles.extend(listed.split(',').map(|name| name.trim().to_owned()));
    }

    let converted = convert(&project, &variables, files, &loaded_files, &profiles, request, &mut report);
    // The other problems may result from values that were skipped.
    let converted =
        converted.map_err(|exceeded| vec![problem(&loaded_files, limit_error(exceeded, SourceSpan::default()))])?;

    for (name, span) in &variables.missing {
        let text = format!("`${{{name}}}` is not set, so it is empty: set it in `.env`, and import again");
        report.note(NoteSeverity::ToDo, name, *span, text);
    }

    if !report.errors.is_empty() {
        let mut errors = report.errors;
        errors.stable_sort_by_key(|error| (error.span.file, error.span.start));
        return Err(errors.into_iter().map(|error| problem(&loaded_files, error)).collect());
    }

    let mut pending_notes = report.notes;
    pending_notes.stable_sort_by_key(|note| note.severity);
    let notes = pending_notes.into_iter().map(|note| {
        let source = loaded_files.get(note.span.file).map(|loaded| &loaded.source);
        Note {
            severity: note.severity,
            key: note.key,
            file: source.map(|source| source.name.clone()).unwrap_or_default(),
            line: source.map_or(1, |source| line(&source.text, note.span.start)),
            is_unapplied_edit: report.unapplied_edits.contains(&note.text),
            text: note.text,
        }
    });

    let record = ProjectRecord { selection, ..converted.record };
    Ok(ImportResult { notes: notes.collect(), record, files_read: files.names.take(), ..converted })
}

/// The merged files of a project.
struct LoadedProject {
    root: Node,
    name: String,
    compose_name: String,
}

fn load(loader: &mut Loader<'_>, request: &Request, files: &dyn Files) -> Result<LoadedProject, ImportError> {
    loader.variables.stored = inputs::stored_variables(request, files);
    let name = selection::load_name(loader, request, files)?;
    // The files are registered again below, and the first one must have index 0.
    loader.loaded_files.clear();
    loader.variables.missing.clear();

    let compose_name = selection::compose_name(name.as_deref(), request, files);
    if selection::selection(request, files).defines_project_name {
        loader.variables.project_name = Some(compose_name.clone());
    }

    let root = loader.project(request.sources.clone())?;
    Ok(LoadedProject { root, name: label(name.as_deref().unwrap_or(&request.default_name)), compose_name })
}

fn convert(
    LoadedProject { root, name: project, compose_name }: &LoadedProject,
    variables: &Variables<'_>,
    files: &dyn Files,
    loaded_files: &[crate::problem::LoadedFile],
    profiles: &[String],
    request: &Request,
    report: &mut Report,
) -> Result<ImportResult, BudgetExceeded> {
    let mut top_level = Fields::new(root, Section::File, "", report);
    // `load` has evaluated the name.
    let _ = top_level.string("name", report);
    let project = project.clone();

    let mut mounts = Mounts {
        request,
        files,
        loaded_files,
        project: compose_name.clone(),
        volumes: SortedMap::new(),
        nfs_volumes: SortedMap::new(),
        configs: SortedMap::new(),
        secrets: SortedMap::new(),
        required_host_access: SortedSet::new(),
        seeds: SortedMap::new(),
        unused_declarations: SortedMap::new(),
        bind_mounts: BindMounts::default(),
        subpaths: SortedMap::new(),
        file_settings: SortedMap::new(),
    };

    mounts.read_declarations(&mut top_level, &|name| variables.get(name), report);
    read_networks(&mut top_level, report);
    let selected = select_services(&mut top_level, profiles, report);
    top_level.finish(report);

    let inheriting = volumes_from::expand(&selected, root, &request.deployed, &variables.budget, report)?;
    let services: Vec<&Entry> = selected
        .into_iter()
        .map(|service| inheriting.iter().find(|expanded| expanded.key == service.key).unwrap_or(service))
        .collect();

    let names: Vec<&str> = services.iter().map(|entry| entry.key.as_str()).collect();
    let mut reader = EnvironmentReader { request, variables, files, loaded_files, env_files: SortedMap::new() };
    let mut environments = SortedMap::new();
    for service in &services {
        environments.insert(service.key.as_str(), reader.read(&service.node, &service.key, report));
    }
    let secrets = collect_secrets(request, root, &names, &environments, &mounts);
    variables.budget.check()?;

    let values: Vec<String> = environments
        .values()
        .flat_map(|environment| environment.values().filter_map(|variable| variable.text.as_ref()).map(Text::expanded))
        .collect();
    let inferred_ports = infer_ports(values.iter().map(String::as_str), &names);
    let job_names = find_jobs(&services, &values, request, report);
    let networks = Networks::new(root, request);
    let publisher = Publisher::new(request, &project, &services, networks, &job_names, inferred_ports, report);
    let variable = |name: &str| variables.get(name);
    mounts.record_mounts(&services, report);

    let mut converter = Converter {
        request,
        record: ProjectRecord::default(),
        variable: &variable,
        budget: &variables.budget,
        aliases: crate::names::aliases(&services, &job_names, report),
        jobs: job_names,
        unselected_services: unselected_names(&all_service_names(root), &names),
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        environments: &environments,
        networks,
        publisher,
        builders: crate::service::build::index_builders(&services, &mounts.project),
        secrets,
        mounts,
        report,
    };

    converter.record.ports = converter.publisher.record.clone();
    for service in &inheriting {
        converter.service_record(&label(&service.key)).runtime.inherits_volumes = true;
    }

    let mut text = format!("project = {}\n", Item::text(&project));
    let mut service_count = 0;
    let mut job_count = 0;
    let mut used_names: SortedMap<String, &str> = SortedMap::new();
    for service @ Entry { key, key_span, node } in services.iter().copied() {
        let orca_name = label(key);
        // Names that differ only in `_` and `-` conflict, because both spellings resolve to the same service.
        if let Some(other) = used_names.insert(orca_name.replace('_', "-"), key) {
            let message = format!("`{}` and `{}` would both be named `{orca_name}`", printable(other), printable(key));
            converter.report.error(*key_span, Kind::Conflict, message, Some("rename one of them"));
        }
        let Some(mut table) = converter.convert_service(key, *key_span, node) else { continue };
        let is_job = converter.jobs.contains(key);
        if is_job && !is_awaited_for_completion(&services, key) {
            table.set("run_on_deploy", Item::Bool(true));
            table.sort();
        }
        job_count += usize::from(is_job);
        service_count += usize::from(!is_job);
        text.push('\n');
        let start = text.len();
        table.write(&mut text, if is_job { "job" } else { "service" }, true);
        inputs::unrecorded::check_settings(request, service, &text[start..], variables, converter.report);
    }

    let Converter { mounts, secrets, report, mut record, .. } = converter;
    for (key, span) in &mounts.unused_declarations {
        report.note(NoteSeverity::NotNeeded, key, *span, "no service uses it");
    }

    report_manual_steps(root, &mounts, report);
    report_separated_services(&services, &request.deployed, report);
    crate::proxy::check_traefik_files(&services, &mounts, report);
    crate::dropped::review(&services, networks, &mounts, report);

    let used = UsedInputs { request, files, variables, env_files: &reader.env_files, secrets: &secrets, text: &text };
    used.record(&mut record);
    used.report_missing(report);

    let mut secret_inputs =
        SecretInputs { values: secrets.inputs, update: SecretUpdate::None, drops_missing: request.drop_missing_inputs };
    let mut optional_secrets = SortedSet::new();
    for (name, input) in secret_inputs.values.iter_mut().filter(|(_, input)| input.value == SecretValue::Unset) {
        if variables.required.contains(name) || mounts.declares_secret(name) {
            input.value = SecretValue::External;
        } else {
            optional_secrets.insert(name.clone());
        }
    }

    let values = secret_inputs.values.iter();
    let secrets = values.map(|(name, input)| (name.clone(), input.value.text().map(str::to_owned))).collect();
    let seeds = mounts.seeds;

    variables.budget.check()?;
    Ok(ImportResult {
        project,
        text,
        service_count,
        job_count,
        notes: Vec::new(),
        secrets,
        optional_secrets,
        secret_inputs,
        seeds,
        record,
        files_read: SortedSet::new(),
    })
}

/// Names the secrets of all variables before any address with a password is examined.
fn collect_secrets(
    request: &Request,
    root: &Node,
    services: &[&str],
    environments: &SortedMap<&str, SortedMap<String, Variable>>,
    mounts: &Mounts<'_>,
) -> Secrets {
    let mut secrets = Secrets::new(&request.deployed, request.drop_missing_inputs);
    for Entry { key, node, .. } in root.get("secrets").and_then(Node::map).unwrap_or_default() {
        if let Some(path) = node.get_string("file")
            && let Some(Source::Secret(name, _)) = mounts.secrets.get(key)
        {
            secrets.declared_files.insert(name.clone(), join(mounts.directory(node.span), &path));
        }
    }

    // A new service shares the names that the deployed ones have.
    let mut services = services.to_vec();
    services.stable_sort_by_key(|service| request.deployed.service(&label(service)).is_none());
    for service in services {
        for (name, variable) in &environments[service] {
            if let Some(text) = &variable.text {
                secrets.convert_secret_variable(text, variable.location(service, name));
            }
        }
    }
    secrets
}

/// Adds notes for the data that must be copied, and for the host access that an admin must allow.
fn report_manual_steps(root: &Node, mounts: &Mounts<'_>, report: &mut Report) {
    if !mounts.seeds.is_empty() {
        let volumes: Vec<String> = mounts.seeds.iter().map(|(volume, source)| describe_seed(volume, source)).collect();
        let text = format!(
            "with service.toml, these volumes start empty: {}. To copy the existing data, first deploy the Compose file \
             once: `orca deploy -f FILE`",
            volumes.join(", ")
        );
        report.note(NoteSeverity::ToDo, "volumes", top_level_span(root, "volumes"), text);
    }

    if !mounts.required_host_access.is_empty() {
        let required_host_access = Item::texts(mounts.required_host_access.iter().cloned());
        let text = format!(
            "deploying requires the admin role and this setting under `[policy]` in cluster.toml: \
                 `allow_host = {required_host_access}`"
        );
        report.note(NoteSeverity::ToDo, "services", top_level_span(root, "services"), text);
    }
}

fn describe_seed(volume: &str, source: &SeedSource) -> String {
    let (SeedSource::Directory { path: origin, .. } | SeedSource::Docker { name: origin, .. }) = source;
    format!("{volume} (now {})", printable(origin))
}

/// The span of a top-level key, or of the whole document if the key is absent.
fn top_level_span(root: &Node, key: &str) -> SourceSpan {
    let entry = root.map().unwrap_or_default().iter().find(|entry| entry.key == key);
    entry.map_or(root.span, |entry| entry.key_span)
}

fn all_service_names(root: &Node) -> Vec<&str> {
    let services = root.get("services").and_then(Node::map).unwrap_or_default();
    services.iter().map(|entry| entry.key.as_str()).collect()
}

fn unselected_names(names: &[&str], selected: &[&str]) -> SortedSet<String> {
    names.iter().filter(|name| !selected.contains(name)).map(|name| (*name).to_owned()).collect()
}

/// Reads the top-level `networks`. [`Networks`] converts their effect on each service.
fn read_networks(top_level: &mut Fields<'_>, report: &mut Report) {
    let Some(entry) = top_level.take("networks") else { return };
    let key = top_level.key("networks");
    let reason = Section::File.key("networks").map_or("", |key| key.remark);
    report.note(NoteSeverity::NotNeeded, &key, entry.key_span, reason);

    let Some(networks) = entry.node.map() else { return report.expected(&entry.node, "a mapping") };
    for Entry { key: name, node, .. } in networks {
        let mut fields = Fields::new(node, Section::Network, &format!("{key}.{name}"), report);
        fields.take("internal");
        if !is_enabled(node, "external") {
            fields.take("external");
        }
        fields.finish(report);
    }
}

/// The services that have a selected profile or no profile.
fn select_services<'a>(top_level: &mut Fields<'a>, profiles: &[String], report: &mut Report) -> Vec<&'a Entry> {
    let Some(entry) = top_level.take("services") else {
        let hint = "check that this is a Compose file";
        report.error(SourceSpan::default(), Kind::Missing, "there are no `services` in this file", Some(hint));
        return Vec::new();
    };

    let Some(services) = entry.node.map() else {
        report.expected(&entry.node, "a mapping");
        return Vec::new();
    };

    let mut selected_services = Vec::new();
    for service in services {
        let Some(node) = service.node.get("profiles") else {
            selected_services.push(service);
            continue;
        };
        let service_profiles = node.strings();

        if service_profiles.is_empty()
            || service_profiles
                .iter()
                .any(|profile| profiles.contains(profile) || profiles.iter().any(|selected| selected == "*"))
        {
            selected_services.push(service);
        } else {
            let names: Vec<String> = service_profiles.iter().map(|name| printable(name)).collect();
            let text = format!(
                "not imported: it is in the profile {}; add `--profile {}` to import it",
                names.join(", "),
                names[0]
            );
            report.note(NoteSeverity::Changed, &format!("services.{}", service.key), service.key_span, text);
        }
    }

    selected_services
}

/// The services that become jobs: by `x-orca`, because others wait for them to finish, or because they look like tasks.
/// `values` are the values of all variables.
fn find_jobs(services: &[&Entry], values: &[String], request: &Request, report: &mut Report) -> SortedSet<String> {
    let mut jobs = SortedSet::new();
    for service in services {
        if is_awaited_for_completion(services, &service.key) {
            jobs.insert(service.key.clone());
        }
        let mode =
            service.node.get("deploy").and_then(|deploy| deploy.get("mode")).and_then(Node::text).map(Text::expanded);
        if mode.is_some_and(|mode| mode.ends_with("-job")) {
            jobs.insert(service.key.clone());
        }
    }

    // The values can take megabytes, so they are searched once for all services.
    let names: SortedSet<&str> = services.iter().map(|service| service.key.as_str()).collect();
    let words = values.iter().flat_map(|text| text.split(['/', '@', ':', ',', ' ']));
    let mentioned_hosts: SortedSet<&str> = words.filter(|word| names.contains(word)).collect();

    for service in services {
        if let Some(is_job) = declared_job(&service.node) {
            match is_job {
                true => jobs.insert(service.key.clone()),
                false => jobs.remove(&service.key),
            };
            continue;
        }

        // Another service may connect to this one while it runs.
        let has_dependents = services.iter().any(|other| {
            other.node.get("depends_on").and_then(|dependencies| dependencies.get(&service.key)).is_some()
        });
        let is_needed = mentioned_hosts.contains(service.key.as_str()) || has_dependents && !is_task_name(&service.key);
        let is_inferred = !is_needed && is_one_shot(service) && may_infer_job(service, &request.deployed);
        if is_inferred && jobs.insert(service.key.clone()) {
            let text = "this is a job, because it has a command, no ports and is not restarted. It runs once after each \
                        change, for at most an hour; to keep it running, set `restart: always`";
            report.note(NoteSeverity::Changed, &format!("services.{}", service.key), service.key_span, text);
        }
    }

    jobs
}

fn has_any_key(service: &Node, keys: &[&str]) -> bool {
    keys.iter().any(|key| service.get(key).is_some())
}

/// Whether another service waits for this one to complete, which also starts it.
fn is_awaited_for_completion(services: &[&Entry], name: &str) -> bool {
    let mut conditions =
        services.iter().filter_map(|other| other.node.get("depends_on")?.get(name)?.get("condition")?.text());
    conditions.any(|condition| condition.expanded() == "service_completed_successfully")
}

/// Whether a service runs its own command once, and shows no sign of being a server.
fn is_one_shot(Entry { key: name, node: service, .. }: &Entry) -> bool {
    let is_server = image_port(&service.get_string("image").unwrap_or_default()).is_some()
        && !has_any_key(service, &["depends_on"]);
    let runs_once = match service.get_string("restart").unwrap_or_default().as_str() {
        "no" | "false" => true,
        "always" | "unless-stopped" => false,
        // Many workers have no restart policy.
        _ => is_task_name(name),
    };

    runs_once
        && has_any_key(service, &["command", "entrypoint"])
        && !has_any_key(service, &["ports", "expose", "healthcheck", "network_mode", "labels"])
        && !is_server
}

fn is_task_name(name: &str) -> bool {
    const TASKS: [&str; 7] = ["bootstrap", "init", "migrate", "migration", "migrations", "seed", "setup"];
    name.split(['-', '_']).any(|part| TASKS.contains(&part))
}
