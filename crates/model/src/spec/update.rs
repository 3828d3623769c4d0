//! `[update]` in `cluster.toml`: the release index that `orca update` uses.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Update {
    /// The URL of the release index.
    pub index: String,
    /// The minisign key that must have signed the index. The default is the key built into the binary, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// The length of a minisign public key, which is 42 bytes in Base64.
const KEY_LENGTH: usize = 56;

impl Update {
    pub const INDEX_HINT: &str = "for example \"https://releases.example.com/orca/releases.txt\"";
    pub const KEY_HINT: &str = "use the second line of the .pub file, which starts with RW";

    pub fn is_index(text: &str) -> bool {
        let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
        rest.is_some_and(|rest| {
            !rest.starts_with('/') && rest.contains('/') && rest.bytes().all(|b| b.is_ascii_graphic())
        })
    }

    pub fn is_key(text: &str) -> bool {
        text.len() == KEY_LENGTH && text.starts_with("RW") && text.bytes().all(is_base64)
    }
}

fn is_base64(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+/=".contains(&byte)
}
