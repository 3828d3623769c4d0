//! Warnings about `forward_auth` rules whose service the proxy cannot use, so that every request gets status 502. They
//! are not errors, because projects are deployed one at a time and in any order.

use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::rights::Rights;
use orca_model::state::State;

use crate::forward_auth::UnusableAuthService;
use crate::warning::Warning;

/// Warnings about the rules of the put's services, and about those of other projects that the put breaks.
pub fn warnings(state: &State, put: &PutServices, rights: &Rights) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (label, spec) in &put.services {
        let name = ServiceName::new(put.project.clone(), label.clone());
        if let Some(auth) = UnusableAuthService::find(state, Some(put), &name, spec) {
            warnings.push(Warning::UnusableAuthService { service: name, auth });
        }
    }

    let others =
        state.services.iter().filter(|(name, deployed)| name.project != put.project && deployed.removal.is_none());
    for (name, deployed) in others {
        if let Some(auth) = UnusableAuthService::find(state, Some(put), name, deployed.spec())
            && UnusableAuthService::find(state, None, name, deployed.spec()).is_none()
        {
            let user = rights.can_see(&name.project).then(|| name.clone());
            warnings.push(Warning::BrokenAuthService { user, auth: auth.name });
        }
    }

    warnings.dedup();
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::put::tests::put;
    use crate::apply::service::tests::deploy;

    const WEB: &str =
        "[[service]]\nname = 'web'\nimage = 'a'\nport = 80\ndomain = 'a.test'\nforward_auth.service = 'sso/auth'\n";
    const AUTH: &str = "[[service]]\nname = 'auth'\nimage = 'a'\nport = 80\n";

    #[test]
    fn a_plan_warns_on_both_sides_of_a_rule_whose_service_is_not_internal() {
        let rights = Rights::CLUSTER_ADMIN;
        let expected = ["blog/web: its `forward_auth` service sso/auth does not exist or is not `internal`, so its \
                         requests get status 502; deploy sso/auth with `internal = true`, or correct `forward_auth`"];
        let mut state = State::default();
        assert_eq!(crate::warning::render(&warnings(&state, &put("blog", WEB), &rights)), expected);

        deploy(&mut state, "sso", AUTH);
        assert_eq!(crate::warning::render(&warnings(&state, &put("blog", WEB), &rights)), expected);

        deploy(&mut state, "sso", &format!("{AUTH}internal = true\n"));
        deploy(&mut state, "blog", WEB);
        assert!(crate::warning::render(&warnings(&state, &put("blog", WEB), &rights)).is_empty());

        let broken = crate::warning::render(&warnings(&state, &put("sso", AUTH), &rights)).join("\n");
        assert!(broken.starts_with("blog/web uses sso/auth for `forward_auth`"), "{broken}");
    }
}
