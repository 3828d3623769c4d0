//! Parses a response to `ListObjectsV2`. Elements are matched by their local names, because servers use different XML
//! namespaces. Anything but a whole listing is an error: a file that is overlooked could be a lock, or a snapshot whose data a
//! prune would then delete.

use rustic_core::Id;
use xmlparser::{ElementEnd, Token, Tokenizer};

const ROOT: &str = "ListBucketResult";
/// The length of a repository file's name.
const NAME_LENGTH: usize = 64;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The repository files and their sizes. Objects with other names are left out.
    pub files: Vec<(Id, u32)>,
    pub continuation_token: Option<String>,
}

pub fn parse(xml: &str) -> Result<Page, String> {
    let mut page = Page::default();
    let (mut path, mut text) = (Vec::new(), String::new());
    let (mut key, mut size, mut is_truncated) = (None, None, None);
    for token in Tokenizer::from(xml) {
        match token.map_err(|error| error.to_string())? {
            Token::ElementStart { local, .. } => {
                if path.is_empty() && local.as_str() != ROOT {
                    return Err(format!("it is not a `{ROOT}`"));
                }
                path.push(local.as_str());
                text.clear();
            }
            Token::Text { text: part } => text.push_str(&unescape(part.as_str()).ok_or("it has an invalid entity")?),
            Token::Cdata { text: part, .. } => text.push_str(part.as_str()),
            Token::ElementEnd { end: ElementEnd::Close(_, local), .. } if path.last() != Some(&local.as_str()) => {
                return Err("its tags do not match".to_owned());
            }
            Token::ElementEnd { end: ElementEnd::Close(..) | ElementEnd::Empty, .. } => {
                let value = text.trim();
                match path.as_slice() {
                    [_, "Contents", "Key"] => key = Some(file_id(value)),
                    [_, "Contents", "Size"] => size = value.parse::<u64>().ok(),
                    [_, "Contents"] => {
                        let (id, size) = key.take().zip(size.take()).ok_or("an object has no key or no size")?;
                        page.files.extend(id.map(|id| (id, u32::try_from(size).unwrap_or(u32::MAX))));
                    }
                    [_, "IsTruncated"] => is_truncated = Some(value.eq_ignore_ascii_case("true") || value == "1"),
                    [_, "NextContinuationToken"] if !value.is_empty() => {
                        page.continuation_token = Some(value.to_owned())
                    }
                    [_] => {
                        return match (is_truncated, &page.continuation_token) {
                            (Some(true), None) => Err("it is truncated and has no continuation token".to_owned()),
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
    Err("it is incomplete".to_owned())
}

/// The ID in the last segment of a key. Some servers percent-encode the slashes.
fn file_id(key: &str) -> Option<Id> {
    let (directory, name) = key.split_at_checked(key.len().checked_sub(NAME_LENGTH)?)?;
    name.parse().ok().filter(|_| ["/", "%2F", "%2f"].iter().any(|slash| directory.ends_with(slash)))
}

fn unescape(text: &str) -> Option<String> {
    let mut parts = text.split('&');
    let mut plain = parts.next()?.to_owned();
    for part in parts {
        let (entity, rest) = part.split_once(';')?;
        plain.push(match entity {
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
        plain.push_str(rest);
    }
    Some(plain)
}
