//! Aliases with dots, such as the container name `realtime-dev.supabase-realtime`. The other aliases are
//! [labels](Label).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{Label, LabelError};

/// The maximum length of a DNS name.
const LENGTH_MAX: usize = 253;

/// Two or more labels, separated by dots.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct DottedAlias(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DottedAliasError {
    #[error("this alias must contain a dot")]
    NoDot,
    #[error("an alias can have at most {LENGTH_MAX} characters, this one has {0}")]
    TooLong(usize),
    #[error(transparent)]
    Label(#[from] LabelError),
}

impl DottedAlias {
    pub fn new(text: &str) -> Result<DottedAlias, DottedAliasError> {
        if !text.contains('.') {
            return Err(DottedAliasError::NoDot);
        }
        if text.len() > LENGTH_MAX {
            return Err(DottedAliasError::TooLong(text.len()));
        }

        for label in text.split('.') {
            Label::new(label)?;
        }

        Ok(DottedAlias(text.to_owned()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for DottedAlias {
    type Error = DottedAliasError;

    fn try_from(text: String) -> Result<DottedAlias, DottedAliasError> {
        DottedAlias::new(&text)
    }
}

impl fmt::Display for DottedAlias {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
