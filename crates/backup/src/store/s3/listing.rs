//! Parses a response to `ListObjectsV2`. Elements are matched by their local names, because servers use different XML
//! namespaces. Anything but a whole listing is an error: a file that is overlooked could be a lock, or a snapshot whose
//! data a prune would then delete.

use rustic_core::Id;
use xmlparser::{ElementEnd, Token, Tokenizer};

use crate::store::ListedFile;

const ROOT: &str = "ListBucketResult";
/// The length of a repository file's name.
const NAME_LENGTH: usize = 64;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The repository files. Objects with other names are left out.
    pub files: Vec<ListedFile>,
    pub continuation_token: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ListingError {
    #[error("{0}")]
    Xml(xmlparser::Error),
    #[error("it is not a `{ROOT}`")]
    WrongRoot,
    #[error("it has an invalid entity")]
    InvalidEntity,
    #[error("its tags do not match")]
    MismatchedTags,
    #[error("an object has no key or no size")]
    IncompleteObject,
    #[error("it is truncated and has no continuation token")]
    MissingToken,
    #[error("it is incomplete")]
    Incomplete,
}

pub fn parse(xml: &str) -> Result<Page, ListingError> {
    let mut page = Page::default();
    let mut path = Vec::new();
    let mut text = String::new();
    let mut key = None;
    let mut size = None;
    let mut version = String::new();
    let mut is_truncated = None;
    for token in Tokenizer::from(xml) {
        match token.map_err(ListingError::Xml)? {
            Token::ElementStart { local, .. } => {
                if path.is_empty() && local.as_str() != ROOT {
                    return Err(ListingError::WrongRoot);
                }
                path.push(local.as_str());
                text.clear();
            }
            Token::Text { text: part } => text.push_str(&unescape(part.as_str()).ok_or(ListingError::InvalidEntity)?),
            Token::Cdata { text: part, .. } => text.push_str(part.as_str()),
            Token::ElementEnd { end: ElementEnd::Close(_, local), .. } if path.last() != Some(&local.as_str()) => {
                return Err(ListingError::MismatchedTags);
            }
            Token::ElementEnd { end: ElementEnd::Close(..) | ElementEnd::Empty, .. } => {
                let value = text.trim();
                match path.as_slice() {
                    [_, "Contents", "Key"] => key = Some(file_id(value)),
                    [_, "Contents", "Size"] => size = value.parse::<u64>().ok(),
                    [_, "Contents", "ETag" | "LastModified"] => version.push_str(value),
                    [_, "Contents"] => {
                        let (id, size) = key.take().zip(size.take()).ok_or(ListingError::IncompleteObject)?;
                        let size = u32::try_from(size).unwrap_or(u32::MAX);
                        let version = std::mem::take(&mut version);
                        page.files.extend(id.map(|id| ListedFile { id, size, version }));
                    }
                    [_, "IsTruncated"] => is_truncated = Some(value.eq_ignore_ascii_case("true") || value == "1"),
                    [_, "NextContinuationToken"] if !value.is_empty() => {
                        page.continuation_token = Some(value.to_owned())
                    }
                    [_] => {
                        return match (is_truncated, &page.continuation_token) {
                            (Some(true), None) => Err(ListingError::MissingToken),
                            (Some(false), _) => Ok(Page { continuation_token: None, ..page }),
                            (Some(true) | None, _) => Ok(page),
                        };
                    }
                    _ => {}
                }

                path.pop();
            }
            _ => {}
        }
    }

    Err(ListingError::Incomplete)
}

/// The ID in the last segment of a key. Some servers percent-encode the slashes.
fn file_id(key: &str) -> Option<Id> {
    let (directory, name) = key.split_at_checked(key.len().checked_sub(NAME_LENGTH)?)?;
    name.parse().ok().filter(|_| ["/", "%2F", "%2f"].iter().any(|slash| directory.ends_with(slash)))
}

fn unescape(text: &str) -> Option<String> {
    let mut parts = text.split('&');
    let mut unescaped = parts.next()?.to_owned();
    for part in parts {
        let (entity, rest) = part.split_once(';')?;
        unescaped.push(match entity {
            "amp" => '&',
            "lt" => '<',
            "gt" => '>',
            "quot" => '"',
            "apos" => '\'',
            _ => char::from_u32(match entity.strip_prefix("#x") {
                Some(digits) => u32::from_str_radix(digits, 16).ok()?,
                None => entity.strip_prefix('#')?.parse().ok()?,
            })?,
        });
        unescaped.push_str(rest);
    }

    Some(unescaped)
}
