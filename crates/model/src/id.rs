//! Names and numeric IDs. Each ID has its own type so that IDs cannot be confused. Numeric IDs are allocated by
//! [`State`](crate::state::State) and never reused.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The maximum length of a [`Label`]: the limit of one DNS label (RFC 1035, section 2.3.4).
pub const LABEL_LENGTH_MAX: usize = 63;
const PREFIX_LENGTH: usize = size_of::<u128>();

/// A user-defined name: `[a-z0-9_-]`, 1 to 63 characters, not starting or ending with a hyphen or an underscore, so
/// that it is also one DNS label. Compose files allow underscores but host names do not (RFC 952), so `my_app` is
/// displayed as written and equals `my-app`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
// The text is shared, because each service's name is in the state, routing tables, desired states and reports, all of
// which are cloned frequently.
pub struct Label(Arc<LabelData>);

struct LabelData {
    /// The first bytes of `name`, big-endian and padded with zeros. It has the same order, and decides most comparisons.
    prefix: u128,
    /// The form used for comparison, with hyphens only.
    name: Box<str>,
    /// The original spelling, if it differs.
    original: Option<Box<str>>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    #[error("a name cannot be empty")]
    Empty,
    #[error("a name can have at most {LABEL_LENGTH_MAX} characters, this one has {0}")]
    TooLong(usize),
    #[error("a name can contain only a-z, 0-9, hyphens and underscores, not `{0}`")]
    Character(char),
    #[error("a name cannot start or end with a hyphen or an underscore")]
    Hyphen,
}

impl Label {
    /// The syntax that [`new`](Label::new) accepts, without the length limit.
    pub const PATTERN: &str = "^[a-z0-9]([a-z0-9_-]*[a-z0-9])?$";

    pub fn new(text: &str) -> Result<Label, LabelError> {
        if text.is_empty() {
            return Err(LabelError::Empty);
        }
        if let Some(invalid) = text.chars().find(|c| !matches!(c, 'a'..='z' | '0'..='9' | '-' | '_')) {
            return Err(LabelError::Character(invalid));
        }
        if text.len() > LABEL_LENGTH_MAX {
            return Err(LabelError::TooLong(text.len()));
        }
        if text.starts_with(['-', '_']) || text.ends_with(['-', '_']) {
            return Err(LabelError::Hyphen);
        }

        let hyphenated = text.replace('_', "-");
        let original = (hyphenated != text).then(|| text.into());
        let mut prefix = [0; PREFIX_LENGTH];
        prefix.iter_mut().zip(hyphenated.bytes()).for_each(|(slot, byte)| *slot = byte);
        Ok(Label(Arc::new(LabelData { prefix: u128::from_be_bytes(prefix), name: hyphenated.into(), original })))
    }

    pub fn as_str(&self) -> &str {
        self.0.original.as_deref().unwrap_or(&self.0.name)
    }

    /// The form for host names, in which underscores are replaced by hyphens.
    pub fn hyphenated(&self) -> &str {
        &self.0.name
    }
}

impl PartialEq for Label {
    #[inline]
    fn eq(&self, other: &Label) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Label {}

impl PartialOrd for Label {
    #[inline]
    fn partial_cmp(&self, other: &Label) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Label {
    #[inline]
    fn cmp(&self, other: &Label) -> Ordering {
        let left = &*self.0;
        let right = &*other.0;
        match left.prefix.cmp(&right.prefix) {
            Ordering::Equal if left.name.len() >= PREFIX_LENGTH => left.name.cmp(&right.name),
            order => order,
        }
    }
}

impl Hash for Label {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.name.hash(state);
    }
}

impl TryFrom<String> for Label {
    type Error = LabelError;
    fn try_from(text: String) -> Result<Label, LabelError> {
        Label::new(&text)
    }
}

impl FromStr for Label {
    type Err = LabelError;
    fn from_str(text: &str) -> Result<Label, LabelError> {
        Label::new(text)
    }
}

impl From<Label> for String {
    fn from(label: Label) -> String {
        label.as_str().to_owned()
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A service, with the project whose namespace it lives in. Written `project/service`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServiceName {
    pub project: Label,
    pub service: Label,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceNameError {
    #[error("`{0}` does not have the form project/service")]
    Malformed(String),
    #[error(transparent)]
    Label(#[from] LabelError),
}

impl ServiceName {
    /// The accepted syntax, without the length limit: two [`Label`]s.
    pub const PATTERN: &str = "^[a-z0-9]([a-z0-9_-]*[a-z0-9])?/[a-z0-9]([a-z0-9_-]*[a-z0-9])?$";
    pub const LENGTH_MAX: usize = 2 * LABEL_LENGTH_MAX + 1;

    pub fn new(project: Label, service: Label) -> ServiceName {
        ServiceName { project, service }
    }
}

impl FromStr for ServiceName {
    type Err = ServiceNameError;
    fn from_str(text: &str) -> Result<ServiceName, ServiceNameError> {
        let (project, service) = text.split_once('/').ok_or_else(|| ServiceNameError::Malformed(text.to_owned()))?;
        Ok(ServiceName { project: Label::new(project)?, service: Label::new(service)? })
    }
}

impl TryFrom<String> for ServiceName {
    type Error = ServiceNameError;
    fn try_from(text: String) -> Result<ServiceName, ServiceNameError> {
        text.parse()
    }
}

impl From<ServiceName> for String {
    fn from(name: ServiceName) -> String {
        name.to_string()
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.project, self.service)
    }
}

impl fmt::Debug for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.project, self.service)
    }
}

/// A cluster ID: 128 random bits generated at bootstrap, so that a certificate or backup from another cluster is never
/// accepted. Formatted as 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ClusterId(pub u128);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a cluster ID: expected 32 lowercase hexadecimal digits")]
pub struct ClusterIdError(String);

impl FromStr for ClusterId {
    type Err = ClusterIdError;
    fn from_str(text: &str) -> Result<ClusterId, ClusterIdError> {
        let is_well_formed = text.len() == 32 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        match u128::from_str_radix(text, 16) {
            Ok(id) if is_well_formed => Ok(ClusterId(id)),
            _ => Err(ClusterIdError(text.to_owned())),
        }
    }
}

impl TryFrom<String> for ClusterId {
    type Error = ClusterIdError;
    fn try_from(text: String) -> Result<ClusterId, ClusterIdError> {
        text.parse()
    }
}

impl From<ClusterId> for String {
    fn from(id: ClusterId) -> String {
        id.to_string()
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

macro_rules! numeric_id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(text: &str) -> Result<$name, std::num::ParseIntError> {
                text.strip_prefix($prefix).unwrap_or(text).parse().map($name)
            }
        }
    };
}

numeric_id!(
    /// A node, identified by the index of the log entry that admitted it. A node whose disk was wiped gets a new ID.
    NodeId, "n");
numeric_id!(
    /// One running or desired copy of a service. Unique for the lifetime of the cluster.
    ReplicaId, "r");
numeric_id!(
    /// A service's specification at one deploy. Counts up from 1 for each service.
    Revision, "v");
numeric_id!(
    /// Counts the changes to [`State`](crate::state::State).
    Generation, "");
numeric_id!(
    /// A long [operation](crate::operation), such as a restore. Counts up.
    OperationId, "op");

/// The identity of a volume, unique within a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VolumeId(pub u64);

/// The version of a [`DesiredState`](crate::desired::DesiredState): the leader's term, then a counter within that term. It increases
/// monotonically, also across leader changes; a node rejects a lower one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct DesiredStateVersion {
    pub term: u64,
    pub count: u64,
}

impl fmt::Display for DesiredStateVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.count)
    }
}

/// A named volume and its project: `shop/data`. In a repository it is the directory `/shop/data`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct VolumeName {
    pub project: Label,
    pub volume: Label,
}

impl fmt::Display for VolumeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.project, self.volume)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeNameError {
    #[error("`{0}` is not a volume name; use PROJECT/VOLUME, such as shop/data")]
    Malformed(String),
    #[error(transparent)]
    Label(#[from] LabelError),
}

impl FromStr for VolumeName {
    type Err = VolumeNameError;
    fn from_str(text: &str) -> Result<VolumeName, VolumeNameError> {
        let (project, volume) = text.split_once('/').ok_or_else(|| VolumeNameError::Malformed(text.to_owned()))?;
        Ok(VolumeName { project: Label::new(project)?, volume: Label::new(volume)? })
    }
}

impl TryFrom<String> for VolumeName {
    type Error = VolumeNameError;
    fn try_from(text: String) -> Result<VolumeName, VolumeNameError> {
        text.parse()
    }
}

impl From<VolumeName> for String {
    fn from(name: VolumeName) -> String {
        name.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn labels_are_ordered_like_their_hyphenated_text(
            common in "a{1,18}",
            left in "([a0_-]{0,2}[a0])?",
            right in "([a0_-]{0,2}[a0])?",
        ) {
            let [left, right] = [left, right].map(|end| Label::new(&format!("{common}{end}")).unwrap());
            prop_assert_eq!(left.cmp(&right), left.hyphenated().cmp(right.hyphenated()));
            prop_assert_eq!(left == right, left.hyphenated() == right.hyphenated());
        }
    }
}
