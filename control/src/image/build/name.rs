//! Names the image of a build after a fingerprint of its source. The name has the project and not the service, so all
//! services with the same source share one image, whichever of them is built first or removed.
//!
//! A deployed image can also be named after its service, with a fingerprint that depends on the umask of the client. The
//! service keeps such an image until its source changes.

use aws_lc_rs::digest::{SHA256, digest};
use orca_cluster::image::identical::built_image_name;
use orca_model::id::ServiceName;
use orca_model::image::build::{Manifest, image_name, shared_image_name};
use orca_model::spec::BuildSpec;
use orca_model::state::State;
use orca_source::modes;

/// The names of the image of one source.
#[derive(Debug)]
pub struct ImageNames {
    /// The names under which the cluster may already have the image, in order of preference.
    pub reusable: Vec<String>,
    /// The name of a new image.
    pub preferred: String,
    /// The name of a new image if `preferred` belongs to an image of another architecture.
    pub service_specific: String,
    /// The files from which a new image is built.
    pub manifest: Manifest,
}

impl ImageNames {
    /// `original` has the permissions that the files have on disk.
    pub fn new(state: &State, service: &ServiceName, spec: &BuildSpec, original: &Manifest) -> ImageNames {
        let manifest = modes::normalize(original);
        let current = fingerprint(spec, &manifest);
        let project_wide = shared_image_name(&service.project, &current);
        let service_specific = image_name(service, &current);

        let deployed = state.services.get(service).map(|deployed| deployed.spec());
        let running = deployed.and_then(|deployed| built_image_name(deployed, &service.project));
        // A deploy is refused if it changes the options of a local build and not its image. The running image can have
        // the fingerprint of the new options, if the old ones produced the same content, and must then be avoided.
        let deployed_build = deployed.and_then(|deployed| deployed.build.as_deref());
        let has_new_options = spec.repo.is_none() && deployed_build.is_some_and(|old| needs_build(old, spec));
        let avoided = running.filter(|_| has_new_options);

        let mut reusable: Vec<String> = Vec::new();
        let deployed_images = list_deployed_images(state, service, spec, original, &current);
        for name in deployed_images.into_iter().chain([project_wide.as_str(), service_specific.as_str()]) {
            if Some(name) != avoided && !reusable.iter().any(|known| known == name) {
                reusable.push(name.to_owned());
            }
        }

        let preferred = match running {
            // The service stays unchanged if no node has its image now, or none responds.
            Some(running) if reusable.first().is_some_and(|first| first == running) => running.to_owned(),
            _ if avoided == Some(project_wide.as_str()) => service_specific.clone(),
            _ => project_wide,
        };
        ImageNames { reusable, preferred, service_specific, manifest }
    }
}

/// The images of the project's services that were built from this source, starting with that of `service`.
fn list_deployed_images<'a>(
    state: &'a State,
    service: &'a ServiceName,
    spec: &BuildSpec,
    original: &Manifest,
    current: &str,
) -> Vec<&'a str> {
    let project = &service.project;
    let services = state.services.iter().filter(|(name, _)| name.project == *project).map(|(_, deployed)| deployed);
    let services = state.services.get(service).into_iter().chain(services);
    let mut images: Vec<&str> = services.filter_map(|deployed| built_image_name(deployed.spec(), project)).collect();

    // Only the name of a service can have a fingerprint that depends on the umask.
    let mut fingerprints = vec![current.to_owned()];
    let shared_prefix = shared_image_name(project, "");
    if images.iter().any(|image| !image.starts_with(&shared_prefix) && !image.ends_with(current)) {
        fingerprints.push(fingerprint(spec, original));
        fingerprints.extend(modes::UMASKS.map(|umask| fingerprint(spec, &modes::apply_umask(original, umask))));
    }

    images.retain(|image| fingerprints.iter().any(|known| image.rsplit(':').next() == Some(known.as_str())));
    images
}

/// Identifies everything that determines the image. As in BuildKit's cache, the values of secrets are not included. Stored
/// revisions contain the fingerprint, so a change of the encoding would rebuild every service.
fn fingerprint(spec: &BuildSpec, manifest: &Manifest) -> String {
    let BuildSpec { path: _, repo: _, dockerfile: _, dockerfile_inline: _, target, args, secrets, timeout: _ } = spec;
    let encoded = serde_json::to_vec(&(manifest, target, args, secrets)).expect("the keys of these maps are strings");
    let hash = digest(&SHA256, &encoded);
    hex::encode(&hash.as_ref()[..16])
}

/// Identifies everything that determines the module at `path` in the result of a build. It has the form of a digest.
pub fn module_fingerprint(spec: &BuildSpec, manifest: &Manifest, path: &str) -> String {
    hex::encode(digest(&SHA256, format!("{} {path}", fingerprint(spec, manifest)).as_bytes()))
}

/// Whether the image of the old build cannot be assumed to be the result of the new one. Only the client knows whether
/// another local directory has other files.
pub fn needs_build(old: &BuildSpec, new: &BuildSpec) -> bool {
    let BuildSpec { path, repo, dockerfile, dockerfile_inline, target, args, secrets, timeout: _ } = new;
    let has_other_source = (path, repo, dockerfile) != (&old.path, &old.repo, &old.dockerfile);
    let has_other_options = (target, args, secrets) != (&old.target, &old.args, &old.secrets);
    has_other_options || *dockerfile_inline != old.dockerfile_inline || (repo.is_some() && has_other_source)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use orca_cluster::apply::Apply as _;
    use orca_config::toml::{self, SourceFile};
    use orca_model::collections::{SortedMap, SortedSet};
    use orca_model::command::put::PutServices;
    use orca_model::command::{Command, Entry};
    use orca_model::event::Actor;
    use orca_model::image::build::Entry as FileEntry;
    use orca_model::image::build::spec::BuildRepo;
    use orca_model::spec::Source;
    use orca_model::time::Timestamp;
    use orca_model::version::ClusterVersion;

    use super::*;

    fn remote_build_spec(branch: &str) -> BuildSpec {
        let url = "https://example.com/shop/api".parse().unwrap();
        BuildSpec {
            repo: Some(BuildRepo { url, branch: branch.parse().unwrap(), credential: None }),
            ..BuildSpec::default()
        }
    }

    fn manifest(mode: u32) -> Manifest {
        let file = FileEntry::File { mode, size: 1, sha256: "0".repeat(64) };
        Manifest { dockerfile: "Dockerfile".to_owned(), entries: [("Dockerfile".to_owned(), file)].into() }
    }

    #[test]
    fn a_changed_build_does_not_keep_its_image() {
        let local = BuildSpec::default;

        assert!(needs_build(&local(), &BuildSpec { target: Some("test".to_owned()), ..local() }));
        assert!(needs_build(&remote_build_spec("main"), &remote_build_spec("next")));
        assert!(!needs_build(
            &remote_build_spec("main"),
            &BuildSpec { timeout: Duration::ZERO, ..remote_build_spec("main") }
        ));
        assert!(!needs_build(&local(), &BuildSpec { path: "moved".to_owned(), ..local() }));
    }

    #[test]
    fn the_fingerprint_depends_only_on_the_inputs_of_the_image() {
        let fingerprint_of = |spec: BuildSpec| fingerprint(&spec, &manifest(0o644));
        let base = BuildSpec::default;
        let pair = || SortedMap::from([("a".to_owned(), "B".to_owned())]);

        assert_eq!(
            fingerprint_of(base()),
            fingerprint_of(BuildSpec { path: "api".to_owned(), timeout: Duration::ZERO, ..base() })
        );

        let different = SortedSet::from([
            fingerprint_of(base()),
            fingerprint_of(BuildSpec { target: Some("test".to_owned()), ..base() }),
            fingerprint_of(BuildSpec { args: pair(), ..base() }),
            fingerprint_of(BuildSpec { secrets: pair(), ..base() }),
            fingerprint(&base(), &manifest(0o755)),
        ]);
        assert_eq!(different.len(), 5);
    }

    fn deploy(state: &mut State, name: &str, image: &str) {
        let text = format!("[[service]]\nname = \"{name}\"\nbuild = \".\"\n");
        let file = SourceFile { name: "service.toml".to_owned(), text };
        let mut project = toml::project(&file, &"shop".parse().unwrap()).unwrap();
        project.services.values_mut().for_each(|service| service.source = Source::Image(image.to_owned()));
        let command = Command::PutServices(PutServices::replacing_project(project));
        state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    }

    fn list_names(state: &State, service: &str, mode: u32) -> Vec<String> {
        ImageNames::new(state, &service.parse().unwrap(), &BuildSpec::default(), &manifest(mode)).reusable
    }

    #[test]
    fn services_share_a_name_and_keep_the_names_of_earlier_releases() {
        let mut state = State { version: ClusterVersion::V4, ..State::default() };
        assert_eq!(list_names(&state, "shop/web", 0o644)[0], list_names(&state, "shop/worker", 0o664)[0]);
        assert_ne!(list_names(&state, "shop/web", 0o644)[0], list_names(&state, "blog/web", 0o644)[0]);

        let old_fingerprint = fingerprint(&BuildSpec::default(), &manifest(0o664));
        let [web, worker] =
            ["shop/web", "shop/worker"].map(|name| image_name(&name.parse().unwrap(), &old_fingerprint));
        deploy(&mut state, "web", &web);
        deploy(&mut state, "worker", &worker);
        for mode in [0o664, 0o644, 0o600] {
            assert_eq!(list_names(&state, "shop/web", mode)[0], web);
            assert_eq!(list_names(&state, "shop/worker", mode)[0], worker);
            assert_eq!(list_names(&state, "shop/renamed", mode)[0], web);
        }
        assert!(!list_names(&state, "shop/web", 0o755).contains(&web));
        let names = ImageNames::new(&state, &"shop/web".parse().unwrap(), &BuildSpec::default(), &manifest(0o664));
        assert_eq!(names.preferred, web, "a lost image is built again under its name");
    }
}
