//! Replaces `volumes_from` by the named volumes and bind mounts that the other service lists under `volumes`.
//!
//! Only the engine knows the anonymous volumes of a container, so they cannot be shared. A key that depends on them stays in the
//! service, where it counts as a dropped key. A service that was deployed without the mounts does not get them, because they
//! would hide its files.

use orca_model::expansion::{Budget, BudgetExceeded};
use orca_model::project::DeployedProject;

use crate::acknowledge::{self, is_acknowledged};
use crate::label;
use crate::merge::merge;
use crate::problem::SourceSpan;
use crate::reader::{NoteSeverity, Report};
use crate::yaml::{Entry, Node, Text, Value};

const KEY: &str = "volumes_from";

/// The mounts that a service inherits.
#[derive(Default)]
struct InheritedMounts {
    items: Vec<Node>,
    /// Whether a source has volumes that are not among the items.
    is_incomplete: bool,
}

/// Returns the services with their inherited mounts. `root` also has the services that are not selected.
pub fn expand(
    services: &[&Entry],
    root: &Node,
    deployed: &DeployedProject,
    budget: &Budget,
    report: &mut Report,
) -> Result<Vec<Entry>, BudgetExceeded> {
    let mut expanded = Vec::new();
    for service in services.iter().filter(|service| inherits_volumes(service, deployed)) {
        let Some(sources) = service.node.get(KEY) else { continue };
        let mut mounts = InheritedMounts::default();
        for source in sources.strings() {
            mounts.add_source(&source, root, budget)?;
        }

        if !mounts.is_incomplete {
            let severity = if is_acknowledged(&service.node, KEY) { NoteSeverity::Changed } else { NoteSeverity::ToDo };
            let text = format!(
                "only the mounts under `volumes` are shared, not a `VOLUME` that only the image declares; {}",
                acknowledge::hint(KEY)
            );
            report.note(severity, &format!("services.{}.{KEY}", service.key), sources.span, text);
        }
        expanded.push(mounts.apply_to(service, sources.span));
    }

    Ok(expanded)
}

fn inherits_volumes(service: &Entry, deployed: &DeployedProject) -> bool {
    let name = label(&service.key);
    let has_inherited = deployed.service_record(&name).is_some_and(|record| record.runtime.inherits_volumes);
    let has_sources = service.node.get(KEY).is_some_and(|sources| !sources.strings().is_empty());

    has_sources && (!deployed.has_earlier_conversion(&name) || has_inherited)
}

impl InheritedMounts {
    /// `source` has the form `SERVICE[:MODE]` or `container:NAME[:MODE]`.
    fn add_source(&mut self, source: &str, root: &Node, budget: &Budget) -> Result<(), BudgetExceeded> {
        let is_read_only = source.ends_with(":ro");
        let name = source.strip_suffix(":ro").or_else(|| source.strip_suffix(":rw")).unwrap_or(source);
        let service = root.get("services").and_then(|services| services.get(name));
        let items = match service.and_then(|service| service.get("volumes")).map(|volumes| &volumes.value) {
            Some(Value::List(items)) => items.as_slice(),
            Some(Value::Null | Value::Text(_) | Value::Map(_)) | None => &[],
        };
        self.is_incomplete |= items.is_empty() || service.is_some_and(|service| service.get(KEY).is_some());

        for item in items.iter().filter(|item| item.get_string("type").as_deref() != Some("tmpfs")) {
            budget.charge(item.bytes())?;
            if !has_source(item) {
                self.is_incomplete = true;
            } else if is_read_only {
                self.items.push(to_read_only(item));
            } else {
                self.items.push(item.clone());
            }
        }
        Ok(())
    }

    /// As in Docker, a later source takes precedence at the same path, and the service's own mount over all of them.
    fn apply_to(self, service: &Entry, span: SourceSpan) -> Entry {
        let empty = Node::new(span, Value::List(Vec::new()));
        let mut volumes = merge(empty, Node::new(span, Value::List(self.items)), "volumes");
        if let Some(own) = service.node.get("volumes") {
            volumes = merge(volumes, Node::new(own.span, own.value.clone()), "volumes");
        }

        let mut entries = service.node.map().unwrap_or_default().to_vec();
        entries.retain(|entry| entry.key != "volumes" && (entry.key != KEY || self.is_incomplete));
        entries.push(Entry { key: "volumes".to_owned(), key_span: span, node: volumes });

        let node = Node::new(service.node.span, Value::Map(entries));
        Entry { key: service.key.clone(), key_span: service.key_span, node }
    }
}

fn has_source(mount: &Node) -> bool {
    mount.text().map_or(mount.get("source").is_some(), |text| text.expanded().contains(':'))
}

fn to_read_only(mount: &Node) -> Node {
    if let Some(text) = mount.text().map(Text::expanded) {
        let paths: Vec<&str> = text.split(':').take(2).collect();
        return Node::new(mount.span, Value::Text(Text::literal(format!("{}:ro", paths.join(":")))));
    }

    let flag = Node::new(mount.span, Value::Text(Text::literal("true")));
    let entry = Entry { key: "read_only".to_owned(), key_span: mount.span, node: flag };
    merge(mount.clone(), Node::new(mount.span, Value::Map(vec![entry])), "")
}
