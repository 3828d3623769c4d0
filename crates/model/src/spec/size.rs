//! The parts of a service that can exceed a size limit, such as the kernel's limit for one argument of a process.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An argument or environment that exceeds the kernel's size limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TooLong {
    #[serde(rename = "what")]
    pub part: OversizedPart,
    pub bytes: usize,
    pub max: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OversizedPart {
    Variable(String),
    /// An argument, identified by its index in `command`.
    Argument(usize),
    /// All variables and arguments together.
    All,
}

/// A part of a service whose size depends on the values of its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExpandedPart {
    Files,
    /// Every use of a secret, in any key.
    Secrets,
    Process(OversizedPart),
}

impl fmt::Display for ExpandedPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExpandedPart::Files => f.write_str("the files"),
            ExpandedPart::Secrets => f.write_str("all uses of secrets"),
            ExpandedPart::Process(OversizedPart::Variable(name)) => write!(f, "the variable `{name}`"),
            ExpandedPart::Process(OversizedPart::Argument(index)) => write!(f, "argument {} of `command`", index + 1),
            ExpandedPart::Process(OversizedPart::All) => f.write_str("the variables and arguments"),
        }
    }
}

impl TooLong {
    pub const HINT: &str =
        "pass it to the container as a file: in a volume, in the image, or with `secrets_as = \"files\"`";
}

impl fmt::Display for TooLong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TooLong { part, bytes, max } = self;
        match part {
            OversizedPart::Variable(name) => write!(
                f,
                "the variable `{name}` has {bytes} bytes, including its name and substituted \
                     secrets; Linux accepts at most {max} for one variable"
            ),
            OversizedPart::Argument(index) => write!(
                f,
                "argument {} of `command` has {bytes} bytes, including substituted secrets; Linux \
                     accepts at most {max} for one argument",
                index + 1
            ),
            OversizedPart::All => write!(
                f,
                "all variables and arguments together have {bytes} bytes, including substituted \
                     secrets; the limit for a process is {max}"
            ),
        }
    }
}
