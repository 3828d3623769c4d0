//! Tokens authenticate clients that have no certificate. A token includes the fingerprint of the cluster CA, so the
//! client can verify the server before it sends the secret.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::{constant_time, digest, rand};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use orca_model::secret::{OpaqueBytes, TOKEN_ID_LENGTH, TokenHash, TokenId};
use zeroize::Zeroizing;

/// The first part of every token; a scanner for leaked credentials can look for it.
const PREFIX: &str = "orca1";

/// SHA-256 of a CA's public key (its SubjectPublicKeyInfo). It does not change when the certificate is renewed with the
/// same key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub [u8; 32]);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The secret part of a token: 256 random bits. It can be compared with its hash and sent, but not printed.
#[derive(Clone)]
pub struct TokenSecret(Zeroizing<[u8; 32]>);

impl TokenSecret {
    /// The hash that is stored instead of the secret.
    pub fn hash(&self) -> TokenHash {
        TokenHash(OpaqueBytes(digest::digest(&digest::SHA256, &*self.0).as_ref().to_vec()))
    }

    /// Whether the hash matches this secret. Runs in constant time.
    pub fn matches(&self, hash: &TokenHash) -> bool {
        constant_time::verify_slices_are_equal(&self.hash().0.0, &hash.0.0).is_ok()
    }

    pub(crate) fn reveal(&self) -> Zeroizing<String> {
        Zeroizing::new(URL_SAFE_NO_PAD.encode(*self.0))
    }

    pub(crate) fn parse(text: &str) -> Option<TokenSecret> {
        decode(text).map(|bytes| TokenSecret(Zeroizing::new(bytes)))
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("hidden")
    }
}

/// A complete token: `orca1.<id>.<secret>.<fingerprint>`. Shown once, when it is created.
#[derive(Debug, Clone)]
pub struct Token {
    pub id: TokenId,
    pub secret: TokenSecret,
    pub authority: Fingerprint,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("a token has the form {PREFIX}.<id>.<secret>.<fingerprint>; copy all of it, on one line")]
    Format,
    #[error("the token's id, secret or fingerprint is malformed; copy all of it, on one line")]
    InvalidPart,
}

impl Token {
    /// A new token for the cluster with this CA. Its permissions are stored in the [`State`](orca_model::state::State).
    pub fn create(authority: Fingerprint) -> Token {
        // The alphabet has 32 characters, so that the modulo below is unbiased.
        const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
        let id: String = random::<TOKEN_ID_LENGTH>().iter().map(|b| ALPHABET[usize::from(b % 32)] as char).collect();
        Token {
            id: id.parse().expect("the alphabet and the length are a token id's"),
            secret: TokenSecret(Zeroizing::new(random())),
            authority,
        }
    }

    /// The whole text, secret included.
    pub fn reveal(&self) -> Zeroizing<String> {
        Zeroizing::new(format!("{PREFIX}.{}.{}.{}", self.id, self.secret.reveal().as_str(), self.authority))
    }
}

impl FromStr for Token {
    type Err = TokenError;
    fn from_str(text: &str) -> Result<Token, TokenError> {
        let mut parts = text.trim().split('.');
        let (Some(PREFIX), Some(id), Some(secret), Some(authority), None) =
            (parts.next(), parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(TokenError::Format);
        };

        Ok(Token {
            id: id.parse().map_err(|_| TokenError::InvalidPart)?,
            secret: TokenSecret::parse(secret).ok_or(TokenError::InvalidPart)?,
            authority: Fingerprint(decode(authority).ok_or(TokenError::InvalidPart)?),
        })
    }
}

fn decode(text: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    // The buffer has one extra byte, so that an overlong text causes an error instead of a panic.
    let mut buffer = Zeroizing::new([0; 33]);
    let length = URL_SAFE_NO_PAD.decode_slice(text, &mut *buffer).ok()?;
    if length != bytes.len() {
        return None;
    }
    bytes.copy_from_slice(&buffer[..length]);
    Some(bytes)
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::fill(&mut bytes).expect("the operating system gives random bytes");
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_token_round_trips_as_text_and_debug_hides_its_secret() {
        let token = Token::create(Fingerprint([7; 32]));
        let text = token.reveal();
        let parsed: Token = format!(" {}\n", text.as_str()).parse().unwrap();
        assert_eq!((&parsed.id, parsed.authority), (&token.id, token.authority));
        assert!(parsed.secret.matches(&token.secret.hash()));
        assert!(!parsed.secret.matches(&Token::create(Fingerprint([7; 32])).secret.hash()));
        assert!(!format!("{token:?}").contains(token.secret.reveal().as_str()));
    }

    #[test]
    fn a_malformed_token_is_rejected() {
        let text = Token::create(Fingerprint([7; 32])).reveal();
        assert_eq!("orca2.a.b.c".parse::<Token>().unwrap_err(), TokenError::Format);
        assert_eq!(format!("{}.x", text.as_str()).parse::<Token>().unwrap_err(), TokenError::Format);
        for end in 0..text.len() {
            assert!(text[..end].parse::<Token>().is_err(), "cut at {end}");
        }
        assert!(format!("{}AAAA", text.as_str()).parse::<Token>().is_err());
    }

    proptest! {
        #[test]
        fn a_parsed_token_formats_to_the_same_text(
            parts in prop::collection::vec(prop_oneof!["[A-Za-z0-9_-]{43}", "[a-km-np-z2-9]{0,12}", "\\PC{0,50}"], 0..5),
        ) {
            let text = format!("{PREFIX}.{}", parts.join("."));
            if let Ok(token) = text.parse::<Token>() {
                let revealed = token.reveal();
                prop_assert_eq!(revealed.as_str(), text.trim());
            }
        }

        #[test]
        fn a_token_with_a_character_changed_is_not_the_same(at in any::<prop::sample::Index>(), to in "[ -~]") {
            let token = Token::create(Fingerprint([7; 32]));
            let mut text = token.reveal().to_string();
            let at = at.index(text.len());
            prop_assume!(text[at..=at] != to);
            text.replace_range(at..=at, &to);
            if let Ok(other) = text.parse::<Token>() {
                let is_same = (&other.id, other.authority) == (&token.id, token.authority);
                prop_assert!(!is_same || !other.secret.matches(&token.secret.hash()), "{}", text);
            }
        }
    }
}
