//! Finds the registry credentials that cluster.toml grants to a project.

use crate::collections::SortedMap;
use crate::id::Label;
use crate::image::registry::{RegistryLogin, find_login, registry_host};
use crate::state::State;

impl State {
    /// The login of `[[registry]]` with which a project pulls this image, unless its service has its own. A preview has
    /// the logins of its original, and none for its own name, which a deployer chooses.
    pub fn registry_login(&self, project: &Label, image: &str) -> Option<&RegistryLogin> {
        find_login(&self.settings.registries, self.owner(project), &registry_host(image))
    }

    /// All logins of a project, by host.
    pub fn registry_logins(&self, project: &Label) -> SortedMap<String, RegistryLogin> {
        let registries = &self.settings.registries;
        let owner = self.owner(project);
        let hosts = registries.iter().map(|registry| registry.host.as_str());
        hosts.filter_map(|host| Some((host.to_owned(), find_login(registries, owner, host)?.clone()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::registry::{ClusterRegistry, RegistryProjects};
    use crate::state::preview::{LIFETIME, Preview};
    use crate::time::Timestamp;

    fn label(text: &str) -> Label {
        Label::new(text).unwrap()
    }

    fn grant(host: &str, project: &str) -> ClusterRegistry {
        let projects = RegistryProjects::Only([label(project)].into());
        ClusterRegistry { host: host.to_owned(), login: RegistryLogin::DockerLogin, projects }
    }

    #[test]
    fn a_preview_has_the_logins_of_its_original_and_none_for_its_own_name() {
        let mut state = State::default();
        state.settings.registries = vec![grant("shop.test", "shop"), grant("admin.test", "shop-admin")];

        let project = label("shop-admin");
        let preview = Preview {
            name: label("admin"),
            from: label("shop"),
            since: Timestamp(1),
            lifetime: LIFETIME,
            announced: false,
        };
        state.previews.insert(project.clone(), preview);

        assert_eq!(state.registry_login(&project, "shop.test/web"), Some(&RegistryLogin::DockerLogin));
        assert_eq!(state.registry_login(&project, "admin.test/web"), None);
        assert_eq!(Vec::from_iter(state.registry_logins(&project).into_keys()), ["shop.test"]);
    }
}
