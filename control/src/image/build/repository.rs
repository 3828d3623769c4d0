//! Builds the images of a project that is deployed from a checkout.

use std::path::Path;
use std::sync::Arc;

use orca_model::collections::SortedSet;
use orca_model::spec::{Project, Settings};
use orca_wire::message::client::Refused;

use super::{Build, BuildLog};
use crate::auth::Caller;
use crate::checkout::Tree;
use crate::core::Core;
use crate::refusal::operation_failed;

/// The checkout of a push.
#[derive(Debug, Clone, Copy)]
pub struct PushedSource<'a> {
    pub tree: &'a Arc<Tree>,
    /// The directory to which the paths of the builds are relative.
    pub directory: &'a Path,
    /// The settings of the same commit.
    pub settings: Option<&'a Settings>,
    pub log: &'a dyn BuildLog,
}

/// Sets the image of each service with a build, and returns the warnings. A dry run only determines the names.
pub async fn build_project(
    core: &Core,
    caller: &Caller,
    project: &mut Project,
    source: PushedSource<'_>,
    dry_run: bool,
) -> Result<Vec<String>, Refused> {
    /// A host that is down leaves every LFS file missing.
    const MISSING_PATHS_MAX: usize = 5;

    let PushedSource { tree, directory, settings, log } = source;
    let mut warnings: SortedSet<String> =
        tree.missing.iter().take(MISSING_PATHS_MAX).map(ToString::to_string).collect();

    for service in project.services.values_mut() {
        if let Some(missing) = service.container.files.iter().find_map(|file| tree.find_pointer(&file.content)) {
            return Err(operation_failed(format!("{}/{}: {missing}", project.name, service.name)));
        }

        let Some(mut build) = Build::for_service(core, caller, &project.name, service, dry_run).await? else {
            continue;
        };
        build.use_settings(settings);
        build.log_to(log);
        let built = match service.build.as_ref().is_some_and(|spec| spec.repo.is_some()) {
            true => Box::pin(build.build_repository()).await?,
            false => Box::pin(build.build_directory(tree, directory.to_owned())).await?,
        };
        built.apply_to(&mut service.source);
        warnings.extend(built.warnings);
    }
    Ok(warnings.into_iter().collect())
}
