//! The configuration of a revision as TOML, for the browser dashboard and for coding agents.
//!
//! A specification contains no value of a secret, but users also write passwords directly into variables, files and
//! headers. No rule recognizes all of those, so every such value is hidden before the text is created.

use orca_config::export::Export;
use orca_model::collections::SortedMap;
use orca_model::spec::{Project, Service};
use orca_model::template::Template;
use orca_wire::message::output::Spec;

const HIDDEN: &str = "[hidden]";

pub fn displayed_toml(revision: &Spec) -> String {
    let mut service = Service::clone(&revision.spec);
    hide_values(&mut service);

    let services = SortedMap::from([(service.name.clone(), service)]);
    Export::for_display(&Project::new(revision.service.project.clone(), services), "").text
}

fn hide_values(service: &mut Service) {
    service.env.values_mut().for_each(hide_template);
    service.edge.basic_auth.iter_mut().for_each(hide_template);
    service.registry.iter_mut().for_each(|registry| hide_template(&mut registry.password));
    for probe in service.liveness.iter_mut().chain(&mut service.readiness) {
        probe.http.headers.values_mut().for_each(hide_template);
    }
    for file in &mut service.container.files {
        file.content = hidden_text(file.secrets());
    }

    let headers = &mut service.edge.headers.request;
    let mut maps = vec![&mut headers.set, &mut headers.add, &mut service.container.labels];
    maps.extend(service.build.as_mut().map(|build| &mut build.args));
    for value in maps.into_iter().flat_map(SortedMap::values_mut) {
        HIDDEN.clone_into(value);
    }
}

fn hide_template(template: &mut Template) {
    if template.as_secret().is_none() {
        *template = Template::parse_stored_argument(&hidden_text(template.secrets()));
    }
}

/// Keeps the names of the secrets to which a value refers.
fn hidden_text<'a>(secrets: impl Iterator<Item = &'a str>) -> String {
    secrets.fold(HIDDEN.to_owned(), |text, name| format!("{text} with ${{secrets.{name}}}"))
}
