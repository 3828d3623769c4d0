//! Parses the entries of a service's `volumes`, in Compose's short and long syntax.

use orca_config::toml::Kind;
use orca_model::project::mounts::MountMode;
use orca_model::spec::container::SelinuxLabel;

use crate::keys::Section;
use crate::problem::{SourceSpan, printable};
use crate::reader::{Fields, NoteSeverity, Report};
use crate::units::bytes;
use crate::yaml::{Node, Text};

/// One entry of a service's `volumes`.
pub struct Mount {
    pub span: SourceSpan,
    pub kind: MountKind,
    pub target: String,
    pub mode: MountMode,
    pub subpath: Option<String>,
    pub selinux: Option<SelinuxLabel>,
}

pub enum MountKind {
    /// `None` for an anonymous volume.
    Volume(Option<String>),
    /// The path on the host, as it is written in the file.
    Bind(String),
    /// The mount options, such as `:size=1024`, or an empty string.
    Tmpfs(String),
}

/// Parses an octal mode in the notation of either YAML version, or in plain digits.
pub fn parse_mode(text: &str) -> Option<String> {
    let digits = text.trim_start_matches("0o").trim_start_matches('0');
    let mode = u32::from_str_radix(digits, 8).ok()?;
    (mode <= 0o777).then(|| format!("{mode:04o}"))
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`
pub fn parse_short_syntax(text: &str, span: SourceSpan) -> Option<Mount> {
    let mut parts = text.splitn(3, ':');
    let first = parts.next()?;
    let (source, target) = match parts.next() {
        Some(target) => (Some(first), target),
        None => (None, first),
    };
    let options: Vec<&str> = parts.next().unwrap_or_default().split(',').collect();
    let mode = mount_mode(["ro", "rw"].into_iter().find(|flag| options.contains(flag)).map(|flag| flag == "ro"));
    let kind = match source {
        Some(source) if source.starts_with(['.', '/', '~']) => MountKind::Bind(source.to_owned()),
        source => MountKind::Volume(source.map(str::to_owned)),
    };

    Some(Mount {
        span,
        kind,
        target: target.to_owned(),
        mode,
        subpath: None,
        selinux: options.into_iter().find_map(parse_selinux_label),
    })
}

pub fn parse_long_syntax(item: &Node, key: &str, report: &mut Report) -> Option<Mount> {
    let mut fields = Fields::new(item, Section::Mount, key, report);
    let kind = fields.string("type", report);
    let source = fields.string("source", report);
    let target = fields.string("target", report);
    let mode = mount_mode(fields.bool("read_only", report));
    let volume = fields.take("volume");
    let subpath = volume.and_then(|entry| entry.node.get("subpath")?.text()).map(Text::expanded);

    for option in
        volume.and_then(|entry| entry.node.map()).unwrap_or_default().iter().filter(|entry| entry.key != "subpath")
    {
        let text =
            format!("`{}` is ignored: an empty volume gets the image's files at its path", printable(&option.key));
        report.note(NoteSeverity::Changed, key, option.key_span, text);
    }

    let options = match fields.take("tmpfs") {
        None => String::new(),
        Some(entry) => {
            let size = entry.node.get("size").and_then(Node::text).and_then(|size| bytes(&size.expanded()));
            let mode = entry.node.get("mode").and_then(Node::text).and_then(|text| parse_mode(&text.expanded()));
            let size = size.map(|size| format!("size={size}"));
            let options: Vec<String> = size.into_iter().chain(mode.map(|mode| format!("mode={mode}"))).collect();
            if options.is_empty() { String::new() } else { format!(":{}", options.join(",")) }
        }
    };

    fields.finish(report);
    let Some(target) = target else {
        report.error(item.span, Kind::Missing, "this volume has no `target`", Some("add its path in the container"));
        return None;
    };

    let kind = match (kind.as_deref().unwrap_or("volume"), source) {
        ("volume", source) => MountKind::Volume(source),
        ("bind", Some(source)) => MountKind::Bind(source),
        ("bind", None) => {
            report.error(item.span, Kind::Missing, "this volume has no `source`", Some("add the host path"));
            return None;
        }
        ("tmpfs", _) => MountKind::Tmpfs(options),
        (other, _) => {
            let text = format!("volumes of type `{}` are not supported", printable(other));
            report.note(NoteSeverity::ToDo, key, item.span, text);
            return None;
        }
    };

    let selinux = item.get("bind").and_then(|bind| parse_selinux_label(&bind.get_string("selinux")?));
    Some(Mount { span: item.span, kind, target, mode, subpath, selinux })
}

fn parse_selinux_label(option: &str) -> Option<SelinuxLabel> {
    match option {
        "z" => Some(SelinuxLabel::Shared),
        "Z" => Some(SelinuxLabel::Private),
        _ => None,
    }
}

fn mount_mode(read_only: Option<bool>) -> MountMode {
    match read_only {
        Some(true) => MountMode::ReadOnly,
        Some(false) => MountMode::ReadWrite,
        None => MountMode::Unspecified,
    }
}
