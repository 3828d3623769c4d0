//! The project in the current directory, for `orca env create` without `--from`. A preview copies the deployed project,
//! so the files provide only its name and the source code of its local builds. A preview is a temporary copy of a
//! project, for example for a pull request.

use orca_model::collections::SortedMap;
use orca_model::id::Label;
use orca_model::spec::{Project, Service, Source};
use orca_model::status::ServiceState;
use orca_wire::message::client::Deploy;

use crate::commands::project::deploy::build::Builds;
use crate::commands::project::deploy::read::read_for_cluster;
use crate::exit::Failure;
use crate::files::{self, FileSelection, ProjectFiles};
use crate::output::Output;
use crate::session::Session;
use crate::time;

const FROM_FLAG_HINT: &str = "name the project with --from PROJECT";

/// Files with exactly one project.
#[derive(Debug)]
pub struct LocalProject(ProjectFiles);

impl LocalProject {
    /// Reads the files that a plain deploy would use, which depend on what the cluster remembers.
    pub async fn read(session: &Session, output: &Output) -> Result<LocalProject, Failure> {
        LocalProject::new(Box::pin(read_for_cluster(session, &FileSelection::default(), output)).await)
    }

    /// The problem of the default files, which takes precedence over an unreachable cluster.
    pub fn find_problem(output: &Output) -> Option<Failure> {
        LocalProject::new(files::read(&[], output.stderr_screen(time::now()).colour)).err()
    }

    fn new(files: Result<ProjectFiles, Failure>) -> Result<LocalProject, Failure> {
        let files = files.map_err(|mut failure| {
            // This command has no `-f`, so the hints that suggest it are removed.
            failure.fixes.retain(|fix| !fix.contains(" -f") && !fix.contains("`-f"));
            failure.with_fix(FROM_FLAG_HINT)
        })?;
        if files.projects.len() != 1 {
            let names: Vec<&str> = files.projects.iter().map(|project| project.name.as_str()).collect();
            let failure = Failure::invalid_input(format!("this directory has several projects: {}", names.join(", ")));
            return Err(failure.with_fix("change to the directory of one of them").with_fix(FROM_FLAG_HINT));
        }
        Ok(LocalProject(files))
    }

    fn project(&self) -> &Project {
        &self.0.projects[0]
    }

    pub fn name(&self) -> &Label {
        &self.project().name
    }

    /// Builds the preview's services that have a local source and no entry in `images`, and adds their images.
    pub async fn build(
        mut self,
        session: &Session,
        output: &Output,
        images: &mut SortedMap<Label, String>,
    ) -> Result<(), Failure> {
        let project = self.project().clone();
        let status = session.status(None).await?;

        // Without any deployed service, the cluster refuses the preview, so nothing needs to be built.
        let is_deployed = status.services.iter().any(|service| service.name.project == project.name);
        if !is_deployed {
            return Ok(());
        }

        let mut only = Vec::new();
        for service in project.services.values() {
            let name = project.service_name(&service.name);
            match status.services.iter().find(|deployed| deployed.name == name).map(|deployed| deployed.state) {
                None => output.warn(&format!("{name} is not deployed, so the preview does not have it")),
                Some(ServiceState::Stopped | ServiceState::Removing) => {}
                Some(_) if is_built_locally(service) && !images.contains_key(&service.name) => {
                    only.push(service.name.clone());
                }
                Some(_) => {}
            }
        }
        // An empty list would select all services.
        if only.is_empty() {
            return Ok(());
        }

        let deploys = [Deploy { only, ..Deploy::new(project) }];
        let rebuild = false;
        let builds = Builds::resolve(session, output, &mut self.0, &deploys, rebuild).await?;
        builds.warnings(None).iter().for_each(|warning| output.warn(warning));
        builds.run(session, output, &mut self.0).await?;

        // The builds have set the source of each service to its image.
        for label in &deploys[0].only {
            if let Source::Image(image) = &self.project().services[label].source {
                images.insert(label.clone(), image.clone());
            }
        }
        Ok(())
    }
}

/// A preview omits the services that have host access.
fn is_built_locally(service: &Service) -> bool {
    service.build.as_ref().is_some_and(|build| build.repo.is_none()) && service.requested_host_access().is_empty()
}
