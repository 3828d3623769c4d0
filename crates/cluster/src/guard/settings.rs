//! Finds the protection that new settings would remove. A `cluster.toml` replaces all settings, so an unrelated or outdated
//! one lacks tables that its author has never seen.

use orca_model::spec::Settings;

use crate::hazard::Hazard;

/// Refuses settings without the current backups, notifications, registry logins or ACME.
pub fn check_settings(old: &Settings, new: &Settings) -> Result<(), Hazard> {
    let mut removed = Vec::new();
    if old.backup.is_some() && new.backup.is_none() {
        removed.push("[backup]".to_owned());
    }
    if new.notify.len() < old.notify.len() {
        removed.push(format!("{} of the {} [[notify]] tables", old.notify.len() - new.notify.len(), old.notify.len()));
    }
    for registry in old.registries.iter().filter(|old| new.registries.iter().all(|new| new.host != old.host)) {
        removed.push(format!("the [[registry]] login for {}", registry.host));
    }
    removed.extend(removed_acme_settings(old, new));

    removed.dedup();
    if removed.is_empty() {
        return Ok(());
    }
    Err(Hazard {
        message: format!("cluster.toml replaces all settings of the cluster, and would remove {}", removed.join(", ")),
        hint: "add them to this file, or deploy without it; to remove them, run `orca deploy --remove-settings`"
            .to_owned(),
    })
}

fn removed_acme_settings(old: &Settings, new: &Settings) -> Vec<String> {
    let has_account = |settings: &Settings| settings.acme.as_ref().is_some_and(|acme| acme.eab.is_some());
    // A directory and its account are left behind on purpose when a cluster changes from a staging CA to the default one.
    let keys = [
        (old.acme_email.is_some() && new.acme_email.is_none(), "`acme_email`"),
        (
            has_account(old) && !has_account(new) && old.acme_directory == new.acme_directory,
            "the account key in [acme]",
        ),
    ];
    let mut removed: Vec<String> =
        keys.iter().filter(|(is_removed, _)| *is_removed).map(|(_, key)| (*key).to_owned()).collect();

    let new_zones: Vec<&String> = new.acme.iter().flat_map(|acme| &acme.dns).map(|dns| &dns.zone).collect();
    for dns in old.acme.iter().flat_map(|acme| &acme.dns).filter(|dns| !new_zones.contains(&&dns.zone)) {
        removed.push(format!("the [[acme.dns]] zone {}", dns.zone));
    }
    removed
}

#[cfg(test)]
mod tests {
    use orca_config::toml::{self, SourceFile};

    use super::*;

    const NOTIFY: &str = "[[notify]]\nwebhook = 'https://hooks.example.com/a'\n";

    fn settings(text: &str) -> Settings {
        toml::settings(&SourceFile { name: "cluster.toml".to_owned(), text: text.to_owned() }).unwrap()
    }

    #[test]
    fn a_removal_is_refused_and_an_edit_is_not() {
        for (old, edited, removed) in [
            ("[backup]\nrepository = '/a'\n", "[backup]\nrepository = '/b'\nschedule = false\n", "[backup]"),
            (NOTIFY, &NOTIFY.replace("/a", "/b"), "1 of the 1 [[notify]] tables"),
            ("[cluster]\nacme_email = 'a@example.com'\n", "[cluster]\nacme_email = 'b@example.com'\n", "`acme_email`"),
            (
                "[[registry]]\nhost = 'r.example.com'\ndocker_login = true\nprojects = ['a']\n",
                "[[registry]]\nhost = 'r.example.com'\ndocker_login = true\nprojects = ['b']\n",
                "the [[registry]] login for r.example.com",
            ),
        ] {
            let unrelated = settings("[proxy]\nhealth_path = '/health'\n");
            assert!(check_settings(&settings(old), &unrelated).unwrap_err().message.ends_with(removed), "{old}");
            assert_eq!(check_settings(&settings(old), &settings(edited)), Ok(()));
            assert_eq!(check_settings(&unrelated, &settings(old)), Ok(()));
        }
    }
}
