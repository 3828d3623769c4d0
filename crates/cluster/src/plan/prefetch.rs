//! Describes an image to a node that has no replica of its service: before a volume moves there, or for a temporary
//! container. The description is that of a replica, so the node uses the same image identity and registry credentials.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::image::ResolvedImage;
use orca_model::desired::{DesiredPhase, DesiredReplica, Workload};
use orca_model::id::ServiceName;
use orca_model::spec::container::PullPolicy;
use orca_model::spec::{Service, Source};
use orca_model::state::{DeployedService, RevisionRecord, State};

use crate::desired::{add_cluster_login, desired_replica};
use crate::image::{running_service, set_image_user};

/// A replica of the service as it is deployed. Its `secrets` are only the registry credentials.
pub fn deployed_replica(state: &State, service: &ServiceName) -> Option<DesiredReplica> {
    let deployed = state.services.get(service)?;
    let template = deployed.revisions.get(&deployed.template())?;
    Some(replica_of(state, service, deployed, template))
}

/// Like [`deployed_replica`], for a specification that the service does not have yet. `image` is the result of the
/// [selection](crate::image::Selector) for its image name.
pub fn future_replica(
    state: &State,
    service: &ServiceName,
    spec: &Service,
    image: Option<&ResolvedImage>,
) -> Option<DesiredReplica> {
    let deployed = state.services.get(service)?;
    let Source::Image(name) = &spec.source else { return None };
    let mut record = deployed.target_record().clone();
    record.spec = spec.clone();
    record.pull = false;

    (record.digest, record.local_image) = match image {
        None => (None, None),
        Some(ResolvedImage::Registry(digest)) => (Some(digest.clone()), None),
        Some(ResolvedImage::Local(local)) => (None, Some(local.clone())),
        Some(ResolvedImage::Pinned(local)) => (Some(local.content.clone()), Some(local.clone())),
        Some(ResolvedImage::Current) => {
            let running = running_service(state, &service.project, state.owner(&service.project), name);
            let current = running.map(DeployedService::target_record);
            record.pull = current.is_none() && spec.container.pull_policy != PullPolicy::Never;
            current.map_or((None, None), |current| (current.digest.clone(), current.local_image.clone()))
        }
    };
    Some(replica_of(state, service, deployed, &record))
}

fn replica_of(
    state: &State,
    service: &ServiceName,
    deployed: &DeployedService,
    record: &RevisionRecord,
) -> DesiredReplica {
    let registry = record.spec.registry.iter().flat_map(|registry| [&registry.username, &registry.password]);
    let credentials: SortedSet<&str> = registry.flat_map(|text| text.secrets()).collect();
    let resolve_secret =
        |name: &str| Some(state.secret(&service.project, name).filter(|_| credentials.contains(name))?.0);

    let revision = deployed.template();
    let mut desired =
        desired_replica(service, revision, DesiredPhase::Prepare, record, record, resolve_secret, SortedMap::new());
    add_cluster_login(&mut desired, state);
    if let Workload::Container(container) = &mut desired.workload {
        set_image_user(container, state, service);
    }
    desired
}

#[cfg(test)]
mod tests {
    use orca_model::command::Command;
    use orca_model::command::put::PutServices;
    use orca_model::spec::image::LocalSource;
    use orca_model::version::ClusterVersion;

    use super::*;
    use crate::apply::put::tests::put;
    use crate::apply::service::tests::apply;

    fn pinned(content: &str) -> ResolvedImage {
        let architecture = "amd64".to_owned();
        let content = content.to_owned();
        ResolvedImage::Pinned(LocalSource { content, architecture, is_replicated: true, copy_error: None })
    }

    fn identity(replica: Option<DesiredReplica>) -> String {
        let Workload::Container(container) = replica.unwrap().workload else { panic!("not a container") };
        let [digest, content] = [container.digest, container.content].map(|id| id.unwrap_or_else(|| "-".to_owned()));
        format!("{} {digest} {content}", container.image)
    }

    #[test]
    fn a_future_specification_does_not_inherit_the_identity_of_the_deployed_image() {
        let mut state = State { version: ClusterVersion::V3, ..State::default() };
        let resolved_images = [("db:1".to_owned(), pinned("a"))].into();
        let services = put("shop", "[[service]]\nname = \"db\"\nimage = \"db:1\"\n");
        apply(&mut state, Command::PutServices(PutServices { resolved_images, ..services }));

        let service: ServiceName = "shop/db".parse().unwrap();
        let spec = Service { source: Source::Image("db:2".to_owned()), ..state.services[&service].spec().clone() };
        let future = |image: Option<ResolvedImage>| identity(future_replica(&state, &service, &spec, image.as_ref()));

        assert_eq!(identity(deployed_replica(&state, &service)), "db:1 a a");
        assert_eq!(future(None), "db:2 - -");
        assert_eq!(future(Some(ResolvedImage::Current)), "db:2 - -");
        assert_eq!(future(Some(ResolvedImage::Registry("b".to_owned()))), "db:2 b -");
        assert_eq!(future(Some(pinned("c"))), "db:2 c c");
    }
}
