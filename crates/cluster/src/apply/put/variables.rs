//! Detects a service.toml that was read without its `.env`. Most keys refuse an undefined `${NAME}`, but commands, labels
//! and build arguments accept any text, so the reference would replace the deployed value.

use orca_model::collections::SortedMap;
use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::spec::{Check, Service};
use orca_model::state::State;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{service} would get the text `${{{variable}}}` instead of its deployed value in `{key}`: `.env` does not define it"
)]
pub struct UndefinedVariable {
    pub service: ServiceName,
    pub key: &'static str,
    pub variable: String,
}

/// Finds a reference at a position where the deployed service has a value. The service's own variables are for its shell.
pub fn find_undefined_variable(state: &State, put: &PutServices) -> Option<UndefinedVariable> {
    put.services.iter().find_map(|(label, spec)| {
        let service = ServiceName::new(put.project.clone(), label.clone());
        let deployed = state.services.get(&service)?.spec();

        free_texts(spec).into_iter().zip(free_texts(deployed)).find_map(|(new, old)| {
            let mut variables = new
                .texts
                .iter()
                .filter_map(|(position, text)| find_replacing_reference(old.texts.get(position)?, text));
            let variable = variables.find(|variable| !spec.env.contains_key(*variable))?;
            Some(UndefinedVariable { service: service.clone(), key: new.key, variable: variable.to_owned() })
        })
    })
}

/// The texts of one key, by their index or name.
struct KeyTexts<'a> {
    key: &'static str,
    texts: SortedMap<String, &'a str>,
}

impl<'a> KeyTexts<'a> {
    fn of_list(key: &'static str, texts: impl IntoIterator<Item = &'a String>) -> KeyTexts<'a> {
        let texts = texts.into_iter().enumerate().map(|(index, text)| (index.to_string(), text.as_str()));
        KeyTexts { key, texts: texts.collect() }
    }

    fn of_map(key: &'static str, texts: impl IntoIterator<Item = (&'a String, &'a String)>) -> KeyTexts<'a> {
        KeyTexts { key, texts: texts.into_iter().map(|(name, text)| (name.clone(), text.as_str())).collect() }
    }
}

fn free_texts(spec: &Service) -> [KeyTexts<'_>; 6] {
    let probes = spec.readiness.iter().chain(&spec.liveness);
    let probe_commands =
        probes.filter_map(|probe| if let Check::Exec(command) = &probe.check { Some(command) } else { None });
    [
        KeyTexts::of_list("command", &spec.command),
        KeyTexts::of_list("entrypoint", spec.container.entrypoint.iter().flatten()),
        KeyTexts::of_list("release", spec.release.iter().flat_map(|release| &release.command)),
        KeyTexts::of_list("exec", probe_commands.flatten()),
        KeyTexts::of_map("labels", &spec.container.labels),
        KeyTexts::of_map("args", spec.build.iter().flat_map(|build| &build.args)),
    ]
}

/// The first variable that only `new` refers to, if the texts are equal before it and after the last reference.
fn find_replacing_reference<'a>(old: &str, new: &'a str) -> Option<&'a str> {
    let common_length = old.bytes().zip(new.bytes()).take_while(|(old, new)| old == new).count();
    let reference = new.get(common_length..)?.strip_prefix("${")?;
    let name_length = reference.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').count();
    let (name, operator) = reference.split_at(name_length);

    let is_variable = !name.is_empty() && (operator.starts_with('}') || operator.starts_with(":-"));
    let (_, suffix) = operator.rsplit_once('}')?;
    (is_variable && old.get(common_length..)?.ends_with(suffix)).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reference_in_place_of_a_deployed_value_is_found() {
        for (old, new, expected) in [
            ("--port=80", "--port=${PORT}", Some("PORT")),
            ("cd ${HOME}; run -w 4 -q a -v", "cd ${HOME}; run -w ${WORKERS:-1} -q ${QUEUE} -v", Some("WORKERS")),
            ("cd ${HOME}", "cd ${HOME}", None),
            ("run", "cd ${HOME}; run", None),
            ("cd /root; run", "cd ${HOME}; start", None),
            ("cd /root", "cd $HOME", None),
            ("--key=a", "--key=${secrets.KEY}", None),
            ("\u{e9}", "\u{e8}${A}", None),
        ] {
            assert_eq!(find_replacing_reference(old, new), expected, "{new}");
        }
    }
}
