//! Validation of the `[project.NAME]` tables in `cluster.toml`.
//!
//! Each table is a *grant*: the domains and node ports that are reserved for that project, such as `*.example.com` and
//! `5432/tcp`.

use orca_model::collections::SortedMap;
use orca_model::id::Label;
use orca_model::spec::Host;
use orca_model::spec::grant::{GRANTED_NAMES_MAX, Grant};

use crate::check::{KeyPath, SpecValidator};

pub(super) fn check(grants: &SortedMap<Label, Grant>, api_domain: Option<&str>, validator: &mut SpecValidator) {
    // An empty grant counts as one name, so that the limit also bounds the number of tables.
    let name_count: usize = grants.values().map(|grant| (grant.domains.len() + grant.ports.len()).max(1)).sum();
    validator.check_count("project", name_count, GRANTED_NAMES_MAX, "granted domains and ports");
    if name_count > GRANTED_NAMES_MAX {
        return;
    }

    for (project, grant) in grants {
        let key_path = KeyPath::of("project").key(project.to_string()).key("domains");
        for domain in &grant.domains {
            let is_normalized = domain.parse::<Host>().is_ok_and(|host| host.to_string() == *domain);
            if !is_normalized {
                validator
                    .add_at(key_path.key(domain.clone()), format!("`{domain}` is not a lowercase domain"))
                    .with_hint("for example \"blog.example.com\" or \"*.blog.example.com\"");
            } else if api_domain == Some(domain.as_str()) {
                validator
                    .add_at(key_path.key(domain.clone()), format!("`{domain}` is the host name of this cluster's API"))
                    .with_hint("remove it: only a cluster admin can route that domain");
            }
        }
    }
}
