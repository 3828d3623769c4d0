//! Requests the SELinux labels without which a container cannot read a bind mount.
//!
//! Docker labels the source of a bind mount only if the request has it in `Binds`, with the option `z` or `Z`. It does
//! so at every start, which covers files that were written again after a reboot.

use bollard::models::{HostConfig, Mount, MountType};
use orca_model::desired::Container;
use orca_model::id::ServiceName;
use orca_model::report::replica::Cause;
use orca_model::spec::VolumeSource;
use orca_model::spec::container::SelinuxLabel;
use orca_model::spec::host::is_monitoring_mount;

use super::Docker;

/// The number of categories in the usual policies.
const CATEGORIES: u64 = 1024;

impl Docker {
    /// The engine's security features, such as `name=selinux`. A failed request is repeated next time.
    pub(super) async fn security_options(&self) -> Result<&Vec<String>, Cause> {
        let request = async || {
            let info = self.client()?.info().await.map_err(|error| self.cause(error))?;
            Ok(info.security_options.unwrap_or_default())
        };
        self.inner.security_options.get_or_try_init(request).await
    }

    /// Whether the engine confines its containers with SELinux.
    pub(crate) async fn has_selinux(&self) -> Result<bool, Cause> {
        Ok(self.security_options().await?.iter().any(|option| option == "name=selinux"))
    }
}

/// Labels the host paths of a service as its specification says. Other host paths keep their labels.
pub(crate) fn label_host_paths(host: &mut HostConfig, service: &ServiceName, container: &Container, has_selinux: bool) {
    let labels = &container.options.selinux_labels;
    move_to_binds(host, |target| labels.get(target).copied());

    // These mounts are root access to the node, and must not be labelled for containers.
    let is_unconfined = container.options.docker_socket.is_some()
        || container.volumes.iter().any(
            |volume| matches!(&volume.source, VolumeSource::Host(path) if is_monitoring_mount(path, volume.read_only)),
        );
    if has_selinux && is_unconfined {
        host.security_opt.get_or_insert_default().push("label=disable".to_owned());
    } else if has_selinux && labels.values().any(|label| *label == SelinuxLabel::Private) {
        host.security_opt.get_or_insert_default().push(format!("label=level:{}", level_of(service)));
    }
}

/// Labels the files and directories that Orca provides: all bind mounts except those of `container`'s specification.
pub(crate) fn label_own_mounts(host: &mut HostConfig, container: &Container) {
    let is_specified = |target: &str| {
        container.options.docker_socket.as_deref() == Some(target)
            || container.volumes.iter().any(|volume| volume.path == target)
    };
    move_to_binds(host, |target| (!is_specified(target)).then_some(SelinuxLabel::Shared));
}

fn move_to_binds(host: &mut HostConfig, label_of: impl Fn(&str) -> Option<SelinuxLabel>) {
    let to_bind = |mount: &Mount| {
        let (source, target) = (mount.source.as_ref()?, mount.target.as_ref()?);
        // A colon cannot be escaped in this notation.
        if mount.typ != Some(MountType::BIND) || source.contains(':') || target.contains(':') {
            return None;
        }
        let access = if mount.read_only == Some(true) { "ro" } else { "rw" };
        let option = match label_of(target)? {
            SelinuxLabel::Shared => "z",
            SelinuxLabel::Private => "Z",
        };
        Some(format!("{source}:{target}:{access},{option}"))
    };

    let Some(mounts) = &mut host.mounts else { return };
    mounts.retain(|mount| {
        let Some(bind) = to_bind(mount) else { return true };
        host.binds.get_or_insert_default().push(bind);
        false
    });
}

/// Docker gives each container its own level, so that a new replica or a one-off command would take a private
/// directory away from the running replica. All containers of a service therefore get the same two categories.
fn level_of(service: &ServiceName) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, service.to_string().as_bytes());
    let number = digest.as_ref().iter().take(8).fold(0, |number, byte| (number << 8) | u64::from(*byte));
    let half = CATEGORIES / 2;
    format!("s0:c{},c{}", number % half, half + number / half % half)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(source: &str, target: &str, read_only: bool) -> Mount {
        let (source, target) = (Some(source.to_owned()), Some(target.to_owned()));
        Mount { source, target, typ: Some(MountType::BIND), read_only: Some(read_only), ..Mount::default() }
    }

    fn container(keys: &str) -> Container {
        let text = format!(
            r#"{{"image": "app", "pull": false, "command": [], "secrets_as": "env", "host": {{"privileged": false, "network": false}}, "options": {keys}, "volumes": [
                {{"source": {{"host": "/srv/a"}}, "path": "/a", "read_only": false}},
                {{"source": {{"host": "/srv/b"}}, "path": "/b", "read_only": true}},
                {{"source": {{"host": "/srv/c"}}, "path": "/c", "read_only": false}}]}}"#
        );
        serde_json::from_str(&text).unwrap()
    }

    fn request(container: &Container) -> HostConfig {
        let mut mounts = vec![bind("/srv/a", "/a", false), bind("/srv/b", "/b", true), bind("/srv/c", "/c", false)];
        mounts.push(bind("/run/orca/r1/0", "/etc/app.conf", true));
        let mut host = HostConfig { mounts: Some(mounts), ..HostConfig::default() };
        label_host_paths(&mut host, &"shop/web".parse().unwrap(), container, true);
        label_own_mounts(&mut host, container);
        host
    }

    #[test]
    fn orcas_files_are_labelled_and_host_paths_only_on_request() {
        let host = request(&container(r#"{"selinux_labels": {"/a": "private", "/b": "shared"}}"#));
        assert_eq!(host.binds.unwrap(), ["/srv/a:/a:rw,Z", "/srv/b:/b:ro,z", "/run/orca/r1/0:/etc/app.conf:ro,z"]);
        assert_eq!(host.mounts.unwrap(), [bind("/srv/c", "/c", false)]);
        let level = level_of(&"shop/web".parse().unwrap());
        assert_eq!(host.security_opt.unwrap(), [format!("label=level:{level}")]);
        assert_ne!(level, level_of(&"shop/db".parse().unwrap()));
    }

    #[test]
    fn a_container_with_the_docker_socket_is_not_confined() {
        assert_eq!(
            request(&container(r#"{"docker_socket": "/docker.sock"}"#)).security_opt.unwrap(),
            ["label=disable"]
        );
        assert_eq!(request(&container("{}")).security_opt, None);
    }
}
