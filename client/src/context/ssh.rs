//! Stores the SSH hosts of a context. They have a file of their own, because the file of contexts admits no unknown key.

use std::{fs, io};

use orca_wire::identity::file;

use super::{ContextEntry, ContextFile, remove_file, write_failure};
use crate::exit::Failure;
use crate::ssh::{Destination, SshOptions, SshRoute};

const SSH_FILE: &str = "ssh.toml";

pub(super) fn parse_variable(list: &str) -> Result<SshRoute, Failure> {
    let hosts = list.split(',').map(|host| host.trim().parse()).collect::<Result<_, _>>();
    let hosts = hosts.map_err(|error| Failure::invalid_input("ORCA_SSH is invalid").with_cause(format!("{error}")))?;
    Ok(SshRoute::new(hosts, SshOptions::default()))
}

impl ContextFile {
    pub fn ssh_route(&self, name: &str, entry: &ContextEntry) -> Result<Option<SshRoute>, Failure> {
        let Some(path) = self.own_directory(name, entry).map(|directory| directory.join(SSH_FILE)) else {
            return Ok(None);
        };
        let route = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => Err(error.to_string()),
            Ok(text) => toml::from_str(&text).map_err(|error| error.message().to_owned()),
        };
        route.map(Some).map_err(|cause| {
            Failure::invalid_input(format!("{} cannot be read", path.display()))
                .with_cause(cause)
                .with_fix("correct it, or delete it to connect without SSH")
        })
    }

    pub fn set_ssh_route(&self, name: &str, route: &SshRoute) -> Result<(), Failure> {
        self.write_ssh_route(name, &self.load()?.entry(name)?.1, Some(route))
    }

    /// Adds an alternative host, if the context connects through `ssh`.
    pub fn add_ssh_host(&self, name: &str, host: &Destination) -> Result<(), Failure> {
        let (_, entry) = self.load()?.entry(name)?;
        match self.ssh_route(name, &entry)? {
            Some(mut route) if !route.host_names().contains(&host.clone().into()) => {
                route.hosts.push(host.clone());
                self.write_ssh_route(name, &entry, Some(&route))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn write_ssh_route(
        &self,
        name: &str,
        entry: &ContextEntry,
        route: Option<&SshRoute>,
    ) -> Result<(), Failure> {
        let Some(directory) = self.own_directory(name, entry) else { return Ok(()) };
        let Some(route) = route else { return remove_file(&directory.join(SSH_FILE)) };

        let text = toml::to_string(route)
            .map_err(|error| Failure::invalid_input("the SSH options cannot be saved").with_cause(error.to_string()))?;
        file::replace(&directory.join(SSH_FILE), text.as_bytes()).map_err(write_failure)
    }
}

#[cfg(test)]
mod tests {
    use orca_wire::identity::{Fingerprint, Token};

    use super::*;
    use crate::context::{ClientEnvironment, Credential, LOCAL_ADDRESS, select_cluster};

    #[test]
    fn the_ssh_hosts_belong_to_the_addresses_of_the_context() {
        let directory = tempfile::tempdir().unwrap();
        let plain =
            ClientEnvironment { file: Some(directory.path().join("contexts.toml")), ..ClientEnvironment::default() };
        let file = plain.file().unwrap();
        let token = Token::create(Fingerprint([7; 32]));
        let add = || file.add("prod", vec!["10.0.0.5:6880".to_owned()], Credential::Token(&token), true).unwrap();
        let selected = |environment: &ClientEnvironment| {
            let target = select_cluster(None, environment).unwrap();
            format!(
                "{} {}",
                target.addresses.join(","),
                target.ssh.map(|ssh| ssh.host_names().join(",")).unwrap_or_default()
            )
        };

        add();
        file.add_ssh_host("prod", &"ignored".parse().unwrap()).unwrap();
        assert_eq!(selected(&plain), "10.0.0.5:6880 ");

        file.set_ssh_route("prod", &parse_variable("ops@a:2222").unwrap()).unwrap();
        for host in ["web=b", "b"] {
            file.add_ssh_host("prod", &host.parse().unwrap()).unwrap();
        }
        assert_eq!(selected(&plain), "10.0.0.5:6880 ops@a:2222,b");
        assert!(!fs::read_to_string(file.path()).unwrap().contains("ssh"));

        let with_token = ClientEnvironment { token: Some(token.reveal().to_string()), ..plain.clone() };
        assert_eq!(selected(&with_token), "10.0.0.5:6880 ops@a:2222,b");
        assert_eq!(
            selected(&ClientEnvironment { ssh: Some("ci@c".to_owned()), ..with_token }),
            format!("{LOCAL_ADDRESS} ci@c")
        );
        assert_eq!(selected(&ClientEnvironment { address: Some("d".to_owned()), ..plain.clone() }), "d:6880 ");

        add();
        assert_eq!(selected(&plain), "10.0.0.5:6880 ", "a replaced context has no SSH hosts");
    }
}
