//! Converts the volumes whose `driver_opts` describe an NFS export. One that is deployed as a local volume has data on its
//! node, so the user must decide which of the two is mounted.

use orca_config::toml::Kind;
use orca_model::project::DeployedProject;
use orca_model::spec::NfsExport;
use orca_model::volume::nfs::is_export_address;

use crate::load::join;
use crate::overrides;
use crate::problem::{SourceSpan, printable};
use crate::reader::{NoteSeverity, Report};
use crate::write::{Item, Table};
use crate::yaml::Node;

/// An NFS volume in the top-level `volumes`.
#[derive(Debug, Clone)]
pub struct NfsVolume {
    /// The key path of the volume.
    key: String,
    span: SourceSpan,
    server: String,
    path: String,
    options: String,
    /// The value of `nfs` in its `x-orca`.
    uses_export: Option<bool>,
}

impl NfsVolume {
    /// Returns `None` for another kind of volume. The values are validated when the export is mounted.
    pub fn read(volume: &Node, volume_key: &str, report: &mut Report) -> Option<NfsVolume> {
        let driver_options = volume.get("driver_opts")?;
        let is_local_driver = volume.get_string("driver").is_none_or(|driver| driver.is_empty() || driver == "local");
        let kind =
            driver_options.get_string("type").filter(|kind| is_local_driver && (kind == "nfs" || kind == "nfs4"))?;

        let listed = driver_options.get_string("o").unwrap_or_default();
        let mut options: Vec<&str> = listed.split(',').map(str::trim).filter(|option| !option.is_empty()).collect();
        let address = options.iter().copied().find_map(|option| option.strip_prefix("addr="));
        options.retain(|option| !option.starts_with("addr="));
        if kind == "nfs4" && !options.iter().any(|option| option.starts_with("vers=") || option.starts_with("nfsvers="))
        {
            options.push("nfsvers=4");
        }

        let device = driver_options.get_string("device").unwrap_or_default();
        let (device_server, path) = device.rsplit_once(':').unwrap_or(("", &device));
        let server = address.unwrap_or(device_server).trim_matches(['[', ']']);

        let choice = overrides::get(volume, "nfs");
        let uses_export = choice.and_then(Node::text).and_then(|text| text.expanded().parse::<bool>().ok());
        if let Some(choice) = choice.filter(|_| uses_export.is_none()) {
            report.error(choice.span, Kind::Type, "expected `true` or `false`", None);
        }

        Some(NfsVolume {
            key: volume_key.to_owned(),
            span: driver_options.span,
            server: if server.contains(':') { format!("[{server}]") } else { server.to_owned() },
            path: path.to_owned(),
            options: options.join(","),
            uses_export,
        })
    }

    /// The export to mount for a `subpath` of the volume, which is empty for all of it. `None` if the local volume
    /// `local_name` is mounted instead.
    pub fn select_export(
        &self,
        subpath: &str,
        local_name: &str,
        deployed: &DeployedProject,
        report: &mut Report,
    ) -> Option<NfsExport> {
        let mut local_volumes = deployed.services.values().flat_map(|service| service.named_volumes());
        let is_local = local_volumes.any(|name| name.as_str() == local_name);

        match self.uses_export {
            Some(false) => return None,
            None if is_local => {
                let message =
                    format!("the deployed volume `{local_name}` is on a node's disk, and not on the NFS export");
                let hint = "to switch, copy its data to the export, add `x-orca: {nfs: true}` to the volume, and deploy with \
                            `--allow-empty-volumes`; `x-orca: {nfs: false}` keeps the local volume";
                report.error(self.span, Kind::Conflict, message, Some(hint));
                return None;
            }
            Some(true) | None => {}
        }

        let path = join("/", &format!("./{}/{subpath}", self.path));
        let export = NfsExport { address: format!("{}:{path}", self.server), options: self.options.clone() };
        self.check_export(&export, report);

        let text = "the data is on the NFS server: Orca does not fill, back up or delete it";
        report.note(NoteSeverity::Changed, &self.key, self.span, text);
        Some(export)
    }

    fn check_export(&self, export: &NfsExport, report: &mut Report) {
        if !self.path.starts_with('/') || !is_export_address(&export.address) {
            let message = format!("`{}:{}` is not an NFS export", printable(&self.server), printable(&self.path));
            report.error(self.span, Kind::Value, message, Some("write `o: addr=SERVER` and `device: \":/PATH\"`"));
        } else if let Err(problem) = export.check_options() {
            report.error(self.span, Kind::Value, problem.to_string(), Some("use only options of nfs(5) in `o`"));
        }
    }
}

/// The `[[service.volume]]` that mounts an export.
pub fn volume_table(export: NfsExport, target: String, read_only: bool) -> Table {
    let mut volume = Table::default();
    volume.set("nfs", Item::text(export.address));
    if !export.options.is_empty() {
        volume.set("nfs_options", Item::text(export.options));
    }

    volume.set("path", Item::text(target));
    if read_only {
        volume.set("read_only", Item::Bool(true));
    }
    volume
}
