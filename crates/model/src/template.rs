//! Strings with secret references: `postgres://app:${secrets.DB_PASSWORD|urlencode}@db/app`. Only the reference is
//! stored, compared or displayed. The value is substituted when a node creates the replica.

use std::fmt;
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, Serialize};

use crate::expansion::{Budget, BudgetExceeded};
pub use crate::secret::{SECRET_NAME_LENGTH_MAX, is_secret_name};

/// A string that may contain secret references.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Template {
    parts: Vec<Part>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Text(String),
    Secret(String, Encoding),
}

/// How the value of a secret is written into the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Encoding {
    Exact,
    /// `${secrets.NAME|urlencode}`.
    Url,
}

/// A part of a URL in which a value has to be percent-encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UrlPart {
    /// The user name or the password.
    UserInfo,
    QueryValue,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("`${{` is never closed; write `$${{` for a literal `${{`")]
    Unclosed,
    #[error("`${{{0}}}` is not supported; only ${{secrets.NAME}} is")]
    Unknown(String),
    #[error("`{0}` is not a valid secret name: use letters, digits and underscores, and do not start with a digit")]
    Name(String),
    #[error("`{0}` is not a secret filter; the only filter is `urlencode`, as in ${{secrets.NAME|urlencode}}")]
    Filter(String),
}

/// Why the secrets of a template cannot be substituted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    #[error("secret {0} is not set")]
    Missing(String),
    #[error("the size of the substituted secrets {0}; every reference to a secret counts")]
    TooLarge(BudgetExceeded),
}

/// The limit on the secrets in one value that is used alone, such as a header, an address or a certificate chain.
const VALUE_SECRET_BYTES_MAX: usize = 1 << 20;

/// The prefix of a secret reference.
pub const SECRET_REFERENCE_PREFIX: &str = "${secrets.";

/// The syntax that [`is_secret_name`] accepts, without the length limit.
pub const SECRET_NAME_PATTERN: &str = "^[A-Za-z_][A-Za-z0-9_]*$";

impl Template {
    /// The secrets it names, in order of appearance.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            Part::Secret(name, _) => Some(name.as_str()),
            Part::Text(_) => None,
        })
    }

    /// The secret's name, if the template is exactly one reference.
    pub fn as_secret(&self) -> Option<&str> {
        match self.parts.as_slice() {
            [Part::Secret(name, Encoding::Exact)] => Some(name),
            _ => None,
        }
    }

    /// Whether a reference has the `urlencode` filter.
    pub fn has_filter(&self) -> bool {
        self.parts.iter().any(|part| matches!(part, Part::Secret(_, Encoding::Url)))
    }

    /// The secrets that are written into the credentials or the query of a URL without `urlencode`.
    pub fn unencoded_in_urls(&self) -> Vec<(&str, UrlPart)> {
        let mut text = String::new();
        let mut references = Vec::new();
        for part in &self.parts {
            match part {
                Part::Text(literal) => text.push_str(literal),
                Part::Secret(name, Encoding::Exact) => references.push((name.as_str(), text.len())),
                Part::Secret(_, Encoding::Url) => {}
            }
        }
        references.into_iter().filter_map(|(name, at)| Some((name, UrlPart::at(&text, at)?))).collect()
    }

    /// Parses an argument of a command or probe command. Only `${secrets.NAME}` is a reference; `${HOME}` is left for a
    /// shell.
    pub fn parse_argument(text: &str) -> Result<Template, TemplateError> {
        let mut parts = Vec::new();
        for piece in split_argument(text)? {
            match (piece, parts.last_mut()) {
                (Piece::Text(""), _) => {}
                (Piece::Text(text), Some(Part::Text(before))) => before.push_str(text),
                (Piece::Text(text), _) => parts.push(Part::Text(text.to_owned())),
                (Piece::Secret(name, encoding), _) => parts.push(Part::Secret(name.to_owned(), encoding)),
            }
        }
        Ok(Template { parts })
    }

    /// As [`parse_argument`](Template::parse_argument), for arguments stored before references were supported in them. An
    /// invalid reference stays literal text.
    pub fn parse_stored_argument(text: &str) -> Template {
        Template::parse_argument(text).unwrap_or_else(|_| Template { parts: vec![Part::Text(text.to_owned())] })
    }

    /// The length in bytes after substitution, given the size of each secret. URL encoding can add more, which the node
    /// checks.
    pub fn length(&self, mut secret_size: impl FnMut(&str) -> usize) -> usize {
        let lengths = self.parts.iter().map(|part| match part {
            Part::Text(text) => text.len(),
            Part::Secret(name, _) => secret_size(name),
        });
        lengths.sum()
    }

    /// Replaces every reference with the result of `value`, in a value that is used alone.
    pub fn resolve(&self, value: impl FnMut(&str) -> Option<String>) -> Result<String, ResolveError> {
        let bytes = self.resolve_bytes(&Budget::new(VALUE_SECRET_BYTES_MAX), value)?;
        Ok(String::from_utf8(bytes).expect("every part is text"))
    }

    /// Replaces every reference with the result of `value`, which need not be text, and charges it to the budget.
    pub fn resolve_bytes<V: AsRef<[u8]>>(
        &self,
        budget: &Budget,
        mut value: impl FnMut(&str) -> Option<V>,
    ) -> Result<Vec<u8>, ResolveError> {
        let mut bytes = Vec::new();
        for part in &self.parts {
            match part {
                Part::Text(literal) => bytes.extend_from_slice(literal.as_bytes()),
                Part::Secret(name, encoding) => {
                    let value = value(name).ok_or_else(|| ResolveError::Missing(name.clone()))?;
                    let encoded = (*encoding == Encoding::Url).then(|| url_encoded(value.as_ref()));
                    let substitute: &[u8] = encoded.as_ref().map_or(value.as_ref(), String::as_bytes);

                    budget.charge(substitute.len()).map_err(ResolveError::TooLarge)?;
                    bytes.extend_from_slice(substitute);
                }
            }
        }

        Ok(bytes)
    }
}

impl UrlPart {
    /// The part that contains this offset of a text, in which a URL ends at white space or a quote.
    fn at(text: &str, offset: usize) -> Option<UrlPart> {
        let (before, after) = text.split_at(offset);
        let (_, before) = before.rsplit(is_url_boundary).next()?.rsplit_once("://")?;
        if before.contains(['/', '?', '#']) {
            return (before.contains('?') && before.ends_with('=')).then_some(UrlPart::QueryValue);
        }
        let authority = after.split(|c: char| is_url_boundary(c) || matches!(c, '/' | '?' | '#')).next()?;
        authority.contains('@').then_some(UrlPart::UserInfo)
    }

    /// Whether a value is valid here without encoding (RFC 3986). A value that is already percent-encoded is valid.
    pub fn accepts(self, value: &[u8]) -> bool {
        let allowed: &[u8] = match self {
            UrlPart::UserInfo => b"!$&'()*+,;=:",
            // Servers read `+` as a space.
            UrlPart::QueryValue => b"!$'()*,;=:@/?",
        };
        let mut bytes = value.iter().copied().enumerate();
        bytes.all(|(at, byte)| {
            is_unreserved(byte) || allowed.contains(&byte) || (byte == b'%' && is_percent_escape(value, at))
        })
    }
}

/// Percent-encodes every byte except the unreserved characters of RFC 3986, so the result is valid in any part of a URL.
pub fn url_encoded(value: &[u8]) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    percent_encode(value, ESCAPED).to_string()
}

fn is_url_boundary(c: char) -> bool {
    c.is_whitespace() || c == '"' || c == '\''
}

/// Whether two hexadecimal digits follow the `%` at this offset.
fn is_percent_escape(value: &[u8], offset: usize) -> bool {
    value.get(offset + 1..offset + 3).is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit))
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~')
}

/// Parses the text between `${secrets.` and `}`.
fn parse_reference(inner: &str) -> Result<(&str, Encoding), TemplateError> {
    let (name, encoding) = match inner.split_once('|') {
        None => (inner, Encoding::Exact),
        Some((name, filter)) if filter.trim() == "urlencode" => (name.trim_end(), Encoding::Url),
        Some((_, filter)) => return Err(TemplateError::Filter(filter.trim().to_owned())),
    };
    if is_secret_name(name) { Ok((name, encoding)) } else { Err(TemplateError::Name(name.to_owned())) }
}

/// The secrets that an argument names, in order of appearance. Empty if any reference is invalid.
pub fn argument_secrets(text: &str) -> impl Iterator<Item = &str> {
    split_argument(text).unwrap_or_default().into_iter().filter_map(|piece| match piece {
        Piece::Secret(name, _) => Some(name),
        Piece::Text(_) => None,
    })
}

/// A borrowed [`Part`] of an argument.
enum Piece<'a> {
    Text(&'a str),
    Secret(&'a str, Encoding),
}

/// Splits an argument into literal text and secret references.
fn split_argument(text: &str) -> Result<Vec<Piece<'_>>, TemplateError> {
    let mut pieces = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find(SECRET_REFERENCE_PREFIX) {
        let (before, from) = rest.split_at(at);
        if let Some(before) = before.strip_suffix('$') {
            pieces.extend([Piece::Text(before), Piece::Text(SECRET_REFERENCE_PREFIX)]);
            rest = &from[SECRET_REFERENCE_PREFIX.len()..];
            continue;
        }
        let inner = &from[SECRET_REFERENCE_PREFIX.len()..];
        let end = inner.find('}').ok_or(TemplateError::Unclosed)?;
        let (name, encoding) = parse_reference(&inner[..end])?;
        pieces.extend([Piece::Text(before), Piece::Secret(name, encoding)]);
        rest = &inner[end + 1..];
    }

    pieces.push(Piece::Text(rest));
    Ok(pieces)
}

impl FromStr for Template {
    type Err = TemplateError;
    fn from_str(text: &str) -> Result<Template, TemplateError> {
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut rest = text;
        while let Some(at) = rest.find("${") {
            if rest[..at].ends_with('$') {
                literal.push_str(&rest[..at]);
                literal.push('{');
                rest = &rest[at + 2..];
                continue;
            }
            literal.push_str(&rest[..at]);
            let inner = &rest[at + 2..];
            let end = inner.find('}').ok_or(TemplateError::Unclosed)?;
            let name =
                inner[..end].strip_prefix("secrets.").ok_or_else(|| TemplateError::Unknown(inner[..end].to_owned()))?;
            let (name, encoding) = parse_reference(name)?;
            if !literal.is_empty() {
                parts.push(Part::Text(std::mem::take(&mut literal)));
            }
            parts.push(Part::Secret(name.to_owned(), encoding));
            rest = &inner[end + 1..];
        }

        literal.push_str(rest);
        if !literal.is_empty() {
            parts.push(Part::Text(literal));
        }

        Ok(Template { parts })
    }
}

impl TryFrom<String> for Template {
    type Error = TemplateError;
    fn try_from(text: String) -> Result<Template, TemplateError> {
        text.parse()
    }
}

impl From<Template> for String {
    fn from(template: Template) -> String {
        template.to_string()
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in &self.parts {
            match part {
                Part::Text(literal) => f.write_str(&literal.replace("${", "$${"))?,
                Part::Secret(name, Encoding::Exact) => write!(f, "${{secrets.{name}}}")?,
                Part::Secret(name, Encoding::Url) => write!(f, "${{secrets.{name}|urlencode}}")?,
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::any;
    use proptest::test_runner::{Config, RngSeed, TestRunner};

    use super::*;

    fn assert_resolves_to(text: &str, expected: &str) {
        let parsed: Result<Template, _> = text.parse();
        let actual = match &parsed {
            Ok(template) => template.resolve(|name| Some(format!("<{name}>"))).unwrap_or_default(),
            Err(error) => format!("error: {error}"),
        };
        assert_eq!(actual, expected);
        if let Ok(template) = parsed {
            assert_eq!(template.to_string().parse::<Template>().as_ref(), Ok(&template));
        }
    }

    #[test]
    fn references_are_found_and_everything_else_is_text() {
        assert_resolves_to("", "");
        assert_resolves_to("plain $HOME $ {x}", "plain $HOME $ {x}");
        assert_resolves_to("${secrets.A}", "<A>");
        assert_resolves_to("a:${secrets.A_1}@${secrets.B}/", "a:<A_1>@<B>/");
        assert_resolves_to("literal $${secrets.A}", "literal ${secrets.A}");
    }

    /// Replaces each reference by `<NAME>`. Returns `None` if the argument is invalid.
    fn resolve_argument(text: &str) -> Option<String> {
        let template = Template::parse_argument(text).ok()?;
        let named: Vec<&str> = argument_secrets(text).collect();
        assert_eq!(named, template.secrets().collect::<Vec<_>>());
        template.resolve(|name| Some(format!("<{name}>"))).ok()
    }

    #[test]
    fn only_secret_references_are_substituted_in_an_argument() {
        for (text, expected) in [
            ("", ""),
            ("echo ${HOME} $${x} $$ ${env.A} ${", "echo ${HOME} $${x} $$ ${env.A} ${"),
            ("${secrets.A}", "<A>"),
            ("--token=${secrets.A_1}:${secrets.B}!", "--token=<A_1>:<B>!"),
            ("literal $${secrets.A} and ${secrets.B}", "literal ${secrets.A} and <B>"),
        ] {
            assert_eq!(resolve_argument(text).as_deref(), Some(expected));
            assert_eq!(Template::parse_stored_argument(text), Template::parse_argument(text).unwrap());
        }

        for text in ["${secrets.A", "${secrets.9}", "${secrets.}", "a ${secrets.A-B} b"] {
            assert!(resolve_argument(text).is_none(), "{text}");
            assert_eq!(argument_secrets(text).count(), 0);
            assert_eq!(Template::parse_stored_argument(text).resolve(|_| None), Ok(text.to_owned()));
        }

        let template = Template::parse_argument("a${secrets.A}bc").unwrap();
        assert_eq!(template.length(|_| 10), 13);
    }

    #[test]
    fn a_malformed_reference_is_an_error() {
        assert_resolves_to("${secrets.A", "error: `${` is never closed; write `$${` for a literal `${`");
        assert_resolves_to("${env.A}", "error: `${env.A}` is not supported; only ${secrets.NAME} is");
        assert_resolves_to(
            "${secrets.9}",
            "error: `9` is not a valid secret name: use letters, digits and underscores, and do not start with a digit",
        );
    }

    #[test]
    fn substitution_stops_at_the_first_secret_beyond_the_limit() {
        let template: Template = "${secrets.A}".repeat(4000).parse().unwrap();
        let mut lookup_count = 0;
        let resolved = template.resolve(|_| {
            lookup_count += 1;
            Some("x".repeat(64 << 10))
        });

        assert_eq!(resolved, Err(ResolveError::TooLarge(BudgetExceeded { bytes_max: 1 << 20 })));
        assert_eq!(lookup_count, 17);
    }

    #[test]
    fn templates_share_a_budget_and_are_charged_after_encoding() {
        let template: Template = "text ${secrets.A|urlencode}".parse().unwrap();
        let budget = Budget::new(11);

        assert_eq!(template.resolve_bytes(&budget, |_| Some("//")).unwrap(), b"text %2F%2F");
        assert!(matches!(template.resolve_bytes(&budget, |_| Some("//")), Err(ResolveError::TooLarge(_))));
    }

    #[test]
    fn urlencode_is_the_only_filter() {
        assert_resolves_to("x://u:${secrets.A|urlencode}@h/${secrets.A}", "x://u:%3CA%3E@h/<A>");
        assert_resolves_to("${secrets.A | urlencode}", "%3CA%3E");
        assert_resolves_to(
            "${secrets.A|url}",
            "error: `url` is not a secret filter; the only filter is `urlencode`, as in ${secrets.NAME|urlencode}",
        );
        let template = Template::parse_argument("${secrets.A|urlencode}").unwrap();
        let resolved = template.resolve_bytes(&Budget::new(100), |_| Some(b"k3/Zp+q@7#x=\xff"));
        assert_eq!(resolved.unwrap(), b"k3%2FZp%2Bq%407%23x%3D%FF");
        assert_eq!((template.has_filter(), template.as_secret()), (true, None));
    }

    #[test]
    fn references_in_the_credentials_and_the_query_of_a_url_are_found() {
        for (text, expected) in [
            ("postgres://app:${secrets.A}@db/app", Some(UrlPart::UserInfo)),
            ("a=1\nurl = \"redis://${secrets.A}:x@cache\"", Some(UrlPart::UserInfo)),
            ("jdbc:mysql://db/app?user=a&password=${secrets.A}", Some(UrlPart::QueryValue)),
            ("postgres://app:${secrets.A|urlencode}@db/app", None),
            ("https://hooks.test/${secrets.A}", None),
            ("https://${secrets.A}/a@b", None),
            ("https://a.test ${secrets.A}@b", None),
            ("${secrets.A}", None),
        ] {
            let template: Template = text.parse().unwrap();
            assert_eq!(template.unencoded_in_urls(), Vec::from_iter(expected.map(|part| ("A", part))), "{text}");
        }

        for value in ["a/b", "a@b", "a#b", "a?b", "a b", "100%", "a\n"] {
            assert!(!UrlPart::UserInfo.accepts(value.as_bytes()), "{value}");
        }

        assert!(UrlPart::UserInfo.accepts(b"a+b=%2F") && !UrlPart::QueryValue.accepts(b"a+b"));
    }

    #[test]
    fn an_encoded_value_is_valid_in_every_part_of_a_url() {
        let config = Config { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..Config::default() };
        let result = TestRunner::new(config).run(&any::<Vec<u8>>(), |value| {
            let encoded = url_encoded(&value);
            assert!(UrlPart::UserInfo.accepts(encoded.as_bytes()) && UrlPart::QueryValue.accepts(encoded.as_bytes()));
            assert_eq!(encoded.len() - 2 * encoded.matches('%').count(), value.len());
            Ok(())
        });
        result.unwrap();
    }
}
