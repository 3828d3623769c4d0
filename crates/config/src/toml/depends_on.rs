//! Reads `depends_on`.

use ::toml::de::DeValue;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::spec::Condition;
use orca_rules::check;

use super::table::{Item, Table};

/// Reads `["db"]` or `{ db = "started" }`. Returns all names, and the conditions other than the default `healthy`.
pub(super) fn read(table: &mut Table<'_>) -> (SortedSet<Label>, SortedMap<Label, Condition>) {
    let mut names = SortedSet::new();
    let mut conditions = SortedMap::new();
    let Some(item) = table.get("depends_on") else { return (names, conditions) };

    if let DeValue::Table(_) = item.value {
        let entries = table.table("depends_on", |dependencies| dependencies.entries());
        for (text, item) in entries {
            let Some(name) = parse_service_name(&item, text) else { continue };
            if item.value.is_table() {
                // This is Compose syntax.
                let hint = format!("write only the condition: {text} = \"healthy\"");
                item.report_wrong_type(&check::one_of(&Condition::NAMES), Some(hint));
                continue;
            }

            let condition = match item.word(&Condition::NAMES) {
                Some("started") => Condition::Started,
                Some("completed") => Condition::Completed,
                Some(_) => Condition::Healthy,
                None => continue,
            };

            if condition != Condition::Healthy {
                conditions.insert(name.clone(), condition);
            }

            names.insert(name);
        }

        return (names, conditions);
    }

    for (item, text) in item.strings() {
        let Some(name) = parse_service_name(&item, text) else { continue };
        if !names.insert(name) {
            item.report_invalid(format!("`{text}` is given twice"), Some("remove it here"));
        }
    }

    (names, conditions)
}

fn parse_service_name(item: &Item<'_>, text: &str) -> Option<Label> {
    match Label::new(text) {
        Ok(name) => Some(name),
        Err(_) => {
            item.report_invalid(format!("`{text}` is not a valid service name"), None);
            None
        }
    }
}
