//! Renames a context. Its credentials stay where they are, so one write of the file makes the change.

use super::{ContextFile, check_name};
use crate::exit::{Exit, Failure};

impl ContextFile {
    pub fn rename(&self, name: &str, new_name: &str) -> Result<(), Failure> {
        check_name(new_name)?;
        let mut contexts = self.load()?;
        let (name, entry) = contexts.entry(name)?;
        if contexts.contexts.contains_key(new_name) {
            return Err(Failure::new(Exit::Conflict, format!("the context `{new_name}` already exists"))
                .with_fix(format!("choose another name, or remove it first: orca context rm {new_name}")));
        }

        // For an identity that was configured by hand, the SSH route is in a directory with the name of the context.
        if !entry.is_managed() {
            if let Some(directory) = self.own_directory(new_name, &entry).filter(|directory| directory.exists()) {
                return Err(Failure::new(Exit::Conflict, format!("{} already exists", directory.display()))
                    .with_fix("choose another name"));
            }
            self.write_ssh_route(new_name, &entry, self.ssh_route(&name, &entry)?.as_ref())?;
        }

        contexts.contexts.remove(&name);
        contexts.contexts.insert(new_name.to_owned(), entry);
        if contexts.current == Some(name) {
            contexts.current = Some(new_name.to_owned());
        }
        self.save(&contexts)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use orca_wire::identity::{Fingerprint, Token};

    use super::*;
    use crate::context::{ClientEnvironment, Credential};
    use crate::ssh::{SshOptions, SshRoute};

    #[test]
    fn a_renamed_context_keeps_its_token_its_route_and_its_selection() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("contexts.toml");
        let file = ClientEnvironment { file: Some(path), ..ClientEnvironment::default() }.file().unwrap();
        let add = |name: &str, byte: u8, make_current: bool| {
            let token = Token::create(Fingerprint([byte; 32]));
            file.add(name, vec!["a:1".to_owned()], Credential::Token(&token), make_current).unwrap();
        };
        add("first", 1, true);
        let text = fs::read_to_string(file.path()).unwrap() + "[contexts.manual]\naddresses = []\nidentity = 'mine'\n";
        fs::write(file.path(), text).unwrap();

        for (name, new_name) in [("first", "prod"), ("manual", "test")] {
            file.set_ssh_route(name, &SshRoute::new(vec![name.parse().unwrap()], SshOptions::default())).unwrap();
            file.rename(name, new_name).unwrap();
            let (_, entry) = file.load().unwrap().entry(new_name).unwrap();
            assert_eq!(file.ssh_route(new_name, &entry).unwrap().unwrap().host_names(), [name]);
        }

        // A new context with the previous name must not replace the token.
        add("first", 2, false);
        let (current, entry) = file.load().unwrap().current_entry().unwrap();
        assert_eq!(current, "prod");
        assert!(file.access("prod", &entry).is_ok());

        for (name, new_name, exit) in
            [("prod", "first", Exit::Conflict), ("none", "other", Exit::NotFound), ("prod", "../a", Exit::InvalidInput)]
        {
            assert_eq!(file.rename(name, new_name).unwrap_err().exit, exit);
        }
    }
}
