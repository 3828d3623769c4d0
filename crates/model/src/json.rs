//! Compiles the JSON encoders and decoders of the stored and transmitted types once, for all crates.
//!
//! They are generic, so the compiler generates them in each crate that uses them, unless a dependency of that crate has
//! already done so. `client`, `control`, `agent` and their tests would each generate the same several hundred. A list of
//! [`Codec`]s makes the crate that defines the types generate them instead. Nothing has to call the list.
//!
//! Only `serde_json::from_slice`, `to_vec` and `to_string` use this code. Another reader, another writer or `to_value`
//! generates its own. The compiler shares no code with a crate that has optimization level 2 or 3.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::command::{CommandResult, Entry};
use crate::desired::{DesiredState, DesiredStateDelta};
use crate::report::replica::NodeReport;
use crate::report::requests::ServiceRequests;
use crate::report::traffic::HandoverCounters;
use crate::state::State;
use crate::status::Status;

/// An instance of [`codec`] or [`decoder`].
pub type Codec = fn(&[u8]) -> serde_json::Result<Vec<u8>>;

/// Decodes and encodes a value, and so refers to both halves of its code.
pub fn codec<T: Serialize + DeserializeOwned>(json: &[u8]) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(&serde_json::from_slice::<T>(json)?)
}

/// Like [`codec`], for a type that is never encoded.
pub fn decoder<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<Vec<u8>> {
    serde_json::from_slice::<T>(json).map(|_| Vec::new())
}

/// The large types of this crate. Each includes the types of its fields.
#[inline(never)]
pub fn shared_codecs() -> &'static [Codec] {
    &[
        codec::<CommandResult>,
        codec::<DesiredState>,
        codec::<DesiredStateDelta>,
        codec::<Entry>,
        codec::<HandoverCounters>,
        codec::<NodeReport>,
        codec::<ServiceRequests>,
        codec::<State>,
        codec::<Status>,
    ]
}
