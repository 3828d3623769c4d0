//! Resolves the names on a command line to services and projects. Every command uses these functions, so a name means
//! the same in all of them.

use orca_model::collections::SortedSet;
use orca_model::id::{Label, ReplicaId, ServiceName};

use super::Session;
use crate::exit::{Exit, Failure};
use crate::options::ServiceArg;

pub const LIST_HINT: &str = "`orca status` lists all services";

impl Session {
    /// Resolves the argument to a service, and to a replica if it names one.
    pub async fn resolve(&self, arg: &ServiceArg) -> Result<(ServiceName, Option<ReplicaId>), Failure> {
        let arg = &self.scope.qualify(arg);
        if let ServiceArg::Full(name) = arg {
            return Ok((name.clone(), None));
        }
        if let ServiceArg::Replica { project: Some(project), service, replica } = arg {
            return Ok((ServiceName::new(project.clone(), service.clone()), Some(*replica)));
        }

        let status = self.status(None).await?;
        let candidates = self.scope.candidates(arg, status.services.iter().map(|service| &service.name));
        select_service(arg, candidates.into_iter(), LIST_HINT)
    }

    /// Resolves a name that may refer to a service or a project.
    pub async fn resolve_target(&self, arg: &ServiceArg) -> Result<CommandTarget, Failure> {
        Ok(self.resolve_targets(std::slice::from_ref(arg)).await?.remove(0))
    }

    /// Resolves each name to a service or a project, in the same order. One unknown name fails all of them.
    pub async fn resolve_targets(&self, args: &[ServiceArg]) -> Result<Vec<CommandTarget>, Failure> {
        let args: Vec<ServiceArg> = args.iter().map(|arg| self.scope.qualify(arg)).collect();
        // The cluster checks a single full name when the command uses it.
        if let [arg @ (ServiceArg::Full(_) | ServiceArg::Replica { project: Some(_), .. })] = args.as_slice() {
            return Ok(vec![resolve_target(arg, std::iter::empty(), LIST_HINT)?]);
        }
        if args.is_empty() {
            return Ok(Vec::new());
        }

        let status = self.status(None).await?;
        let known = || status.services.iter().map(|service| &service.name);
        args.iter().map(|arg| resolve_target(arg, self.scope.candidates(arg, known()).into_iter(), LIST_HINT)).collect()
    }

    /// Like [`resolve_targets`](Session::resolve_targets), but also checks the full names among several, so that a command
    /// does not act on some of them before it fails for another.
    pub async fn resolve_existing(&self, args: &[ServiceArg]) -> Result<Vec<CommandTarget>, Failure> {
        let targets = self.resolve_targets(args).await?;
        if targets.len() > 1 {
            let status = self.status(None).await?;
            let known: SortedSet<&ServiceName> = status.services.iter().map(|service| &service.name).collect();
            if let Some(name) = services_of(&targets).iter().find(|name| !known.contains(name)) {
                return Err(Failure::new(Exit::NotFound, format!("there is no service {name}")).with_fix(LIST_HINT));
            }
        }
        Ok(targets)
    }

    /// Resolves the names of a command that lists something. Without names, `-p` selects its project.
    pub async fn resolve_filter(&self, args: &[ServiceArg]) -> Result<ServiceFilter, Failure> {
        match (args, self.scope.selected()) {
            // The volumes and backups of a project remain after its last service.
            ([], Some(project)) => Ok(ServiceFilter(vec![CommandTarget::Project(project.clone(), Vec::new())])),
            _ => self.resolve_existing(args).await.map(ServiceFilter),
        }
    }
}

/// The service or project that a command acts on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandTarget {
    Service(ServiceName, Option<ReplicaId>),
    /// A project and its services. There is at least one, except in a [`ServiceFilter`].
    Project(Label, Vec<ServiceName>),
}

impl CommandTarget {
    pub fn project(&self) -> &Label {
        match self {
            CommandTarget::Service(name, _) => &name.project,
            CommandTarget::Project(project, _) => project,
        }
    }

    pub fn services(&self) -> Vec<ServiceName> {
        match self {
            CommandTarget::Service(name, _) => vec![name.clone()],
            CommandTarget::Project(_, names) => names.clone(),
        }
    }

    /// A project also contains the services that were added to it later.
    pub fn contains(&self, service: &ServiceName) -> bool {
        match self {
            CommandTarget::Service(name, _) => name == service,
            CommandTarget::Project(project, _) => *project == service.project,
        }
    }
}

/// The services of the targets in the order of their first mention.
pub fn services_of(targets: &[CommandTarget]) -> Vec<ServiceName> {
    let mut seen = SortedSet::new();
    targets.iter().flat_map(CommandTarget::services).filter(|name| seen.insert(name.clone())).collect()
}

/// Selects the rows of a list. The default selects all of them.
#[derive(Debug, Clone, Default)]
pub struct ServiceFilter(Vec<CommandTarget>);

impl ServiceFilter {
    pub fn is_everything(&self) -> bool {
        self.0.is_empty()
    }

    /// The service, if it is the only name.
    pub fn single_service(&self) -> Option<&ServiceName> {
        match self.0.as_slice() {
            [CommandTarget::Service(name, _)] => Some(name),
            _ => None,
        }
    }

    pub fn targets(&self) -> &[CommandTarget] {
        &self.0
    }

    /// Whether the whole project is selected, including what belongs to none of its services.
    pub fn contains_project(&self, project: &Label) -> bool {
        let is_named = |target: &CommandTarget| matches!(target, CommandTarget::Project(name, _) if name == project);
        self.is_everything() || self.0.iter().any(is_named)
    }

    pub fn contains(&self, service: &ServiceName) -> bool {
        self.is_everything() || self.0.iter().any(|target| target.contains(service))
    }
}

/// Resolves a name to a service or a project. It refers to a project if it ends with a slash or if no service has that
/// name.
pub fn resolve_target<'a>(
    arg: &ServiceArg,
    known: impl Iterator<Item = &'a ServiceName>,
    fallback_hint: &str,
) -> Result<CommandTarget, Failure> {
    let known: Vec<&ServiceName> = known.collect();

    match arg {
        ServiceArg::Project(project) => project_target(&known, project).ok_or_else(|| {
            let failure = Failure::new(Exit::NotFound, format!("no project `{project}` has services"));
            let projects = known.iter().map(|name| name.project.as_str());
            let hint = orca_config::toml::suggestion(project.as_str(), projects);
            failure.with_fix(hint.unwrap_or_else(|| fallback_hint.to_owned()))
        }),
        ServiceArg::Bare(word) if known.iter().all(|name| name.service != *word) => {
            match project_target(&known, word) {
                Some(project) => Ok(project),
                None => {
                    let words = known.iter().flat_map(|name| [name.service.as_str(), name.project.as_str()]);
                    let hint = orca_config::toml::suggestion(word.as_str(), words);
                    Err(Failure::new(Exit::NotFound, format!("there is no service or project `{word}`"))
                        .with_fix(hint.unwrap_or_else(|| fallback_hint.to_owned())))
                }
            }
        }
        ServiceArg::Bare(_) | ServiceArg::Full(_) | ServiceArg::Replica { .. } => {
            select_service(arg, known.iter().copied(), fallback_hint)
                .map(|(name, replica)| CommandTarget::Service(name, replica))
        }
    }
}

/// `None` if the project has no services.
fn project_target(known: &[&ServiceName], project: &Label) -> Option<CommandTarget> {
    let names: Vec<ServiceName> =
        known.iter().filter(|name| name.project == *project).map(|name| (*name).clone()).collect();
    (!names.is_empty()).then(|| CommandTarget::Project(project.clone(), names))
}

/// Selects the one service that a name refers to. `fallback_hint` is shown if there is none.
fn select_service<'a>(
    arg: &ServiceArg,
    known: impl Iterator<Item = &'a ServiceName>,
    fallback_hint: &str,
) -> Result<(ServiceName, Option<ReplicaId>), Failure> {
    let (service_label, replica): (&Label, Option<ReplicaId>) = match arg {
        ServiceArg::Full(name) => return Ok((name.clone(), None)),
        ServiceArg::Bare(service) => (service, None),
        ServiceArg::Project(project) => {
            let names: Vec<String> = known.filter(|name| name.project == *project).map(ToString::to_string).collect();
            let failure =
                Failure::invalid_input(format!("`{project}/` is a whole project, but this command needs one service"));
            return Err(match names.is_empty() {
                true => failure.with_fix(fallback_hint),
                false => failure.with_fix(format!("specify one of {}", names.join(", "))),
            });
        }
        ServiceArg::Replica { project: Some(project), service, replica } => {
            return Ok((ServiceName::new(project.clone(), service.clone()), Some(*replica)));
        }
        ServiceArg::Replica { project: None, service, replica } => (service, Some(*replica)),
    };

    let known: Vec<&ServiceName> = known.collect();
    if let Some(replica) = replica
        && let Some(exact) = known.iter().find(|name| name.to_string() == format!("{service_label}/{replica}"))
    {
        // A service name may look like a replica name.
        return Ok(((*exact).clone(), None));
    }

    let found: Vec<&&ServiceName> = known.iter().filter(|name| name.service == *service_label).collect();
    match found.as_slice() {
        [only] => Ok(((**only).clone(), replica)),
        [] => {
            let failure = Failure::new(Exit::NotFound, format!("there is no service `{service_label}`"));
            let names: Vec<&str> = known.iter().map(|name| name.service.as_str()).collect();
            let hint = orca_config::toml::suggestion(service_label.as_str(), names);
            Err(failure.with_fix(hint.unwrap_or_else(|| fallback_hint.to_owned())))
        }
        several => {
            let names: Vec<String> = several.iter().map(ToString::to_string).collect();
            Err(Failure::invalid_input(format!("several projects have a service `{service_label}`"))
                .with_fix(format!("specify one of {}", names.join(", "))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(arg: &str, known: &[&str], expected: &str) {
        let known: Vec<ServiceName> = known.iter().map(|name| name.parse().unwrap()).collect();
        let actual = match select_service(&arg.parse().unwrap(), known.iter(), "look elsewhere") {
            Ok((name, Some(replica))) => format!("{name} {replica}"),
            Ok((name, None)) => name.to_string(),
            Err(failure) => format!("{}: {} ({})", failure.exit.code(), failure.message, failure.fixes.join("; ")),
        };
        assert_eq!(actual, expected);
    }

    #[test]
    fn a_name_refers_to_a_project_if_it_ends_with_a_slash_or_matches_no_service() {
        let known = ["blog/web", "shop/api", "shop/blog", "shop/db"];
        assert_eq!(describe_target("shop/", &known), "shop: shop/api shop/blog shop/db");
        assert_eq!(describe_target("shop", &known), "shop: shop/api shop/blog shop/db");
        assert_eq!(describe_target("blog/", &known), "blog: blog/web");
        assert_eq!(describe_target("blog", &known), "shop/blog None", "a service comes first");
        assert_eq!(describe_target("web", &known), "blog/web None");
        assert_eq!(describe_target("shpo/", &known), "5: no project `shpo` has services (did you mean `shop`?)");
        assert_eq!(describe_target("shpo", &known), "5: there is no service or project `shpo` (did you mean `shop`?)");
        assert_eq!(
            describe_target("x", &[]),
            "5: there is no service or project `x` (`orca status` lists all services)"
        );

        check(
            "shop/",
            &known,
            "2: `shop/` is a whole project, but this command needs one service (specify one of shop/api, shop/blog, \
             shop/db)",
        );
        check("x/", &[], "2: `x/` is a whole project, but this command needs one service (look elsewhere)");
    }

    fn describe_target(arg: &str, known: &[&str]) -> String {
        let known: Vec<ServiceName> = known.iter().map(|name| name.parse().unwrap()).collect();
        match resolve_target(&arg.parse().unwrap(), known.iter(), LIST_HINT) {
            Ok(CommandTarget::Service(name, replica)) => format!("{name} {replica:?}"),
            Ok(CommandTarget::Project(project, names)) => {
                format!("{project}: {}", names.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
            }
            Err(failure) => format!("{}: {} ({})", failure.exit.code(), failure.message, failure.fixes.join("; ")),
        }
    }

    #[test]
    fn a_bare_name_is_searched_in_all_projects() {
        check("api", &["shop/api", "shop/db"], "shop/api");
        check("api/r3", &["shop/api"], "shop/api r3");
        check("shop/r3", &["shop/r3"], "shop/r3");
        check("blog/api", &[], "blog/api");
        check(
            "api",
            &["blog/api", "shop/api"],
            "2: several projects have a service `api` (specify one of blog/api, shop/api)",
        );
        check("apj", &["shop/api"], "5: there is no service `apj` (did you mean `api`?)");
        check("x", &[], "5: there is no service `x` (look elsewhere)");
    }
}
