//! TLS session tickets, which let a client resume without a full handshake. The ticket keys are derived from one secret
//! and the date, so every worker, process and node can decrypt any ticket without coordination, even after a restart. A
//! day's key is valid until the end of the next day and is then discarded.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk, Salt};
use parking_lot::Mutex;
use rustls::server::ProducesTickets;
use zeroize::Zeroizing;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The length of a ticket's prefix, which identifies the day whose key seals it.
const DAY_BYTES: usize = 4;

pub struct Tickets {
    secret: Prk,
    /// The keys for today, yesterday and, if another node's clock is ahead, tomorrow.
    keys: Mutex<Vec<(u32, Arc<RandomizedNonceKey>)>>,
}

impl Tickets {
    pub fn new(secret: &[u8]) -> Tickets {
        let salt = Salt::new(HKDF_SHA256, b"orca session tickets");
        Tickets { secret: salt.extract(secret), keys: Mutex::default() }
    }

    /// Creates the ticket keys for a process that has no secret yet.
    pub fn with_random_secret() -> Tickets {
        Tickets::new(&rand::random::<[u8; 32]>())
    }

    /// The key of a day, or `None` if that key is not valid today.
    fn key(&self, day: u32, today: u32) -> Option<Arc<RandomizedNonceKey>> {
        let is_used = |day: u32| (today.saturating_sub(1)..=today + 1).contains(&day);
        if !is_used(day) {
            return None;
        }

        let mut keys = self.keys.lock();
        if let Some((_, key)) = keys.iter().find(|(key_day, _)| *key_day == day) {
            return Some(Arc::clone(key));
        }

        let mut bytes = Zeroizing::new([0; 32]);
        self.secret.expand(&[&day.to_be_bytes()], HKDF_SHA256).ok()?.fill(&mut *bytes).ok()?;
        let key = Arc::new(RandomizedNonceKey::new(&AES_256_GCM, &*bytes).ok()?);
        keys.retain(|(day, _)| is_used(*day));
        keys.push((day, Arc::clone(&key)));
        Some(key)
    }

    fn seal(&self, plain: &[u8], today: u32) -> Option<Vec<u8>> {
        let day = today.to_be_bytes();
        let mut sealed = plain.to_vec();
        let nonce = self.key(today, today)?.seal_in_place_append_tag(Aad::from(day), &mut sealed).ok()?;
        Some([&day, nonce.as_ref().as_slice(), &sealed].concat())
    }

    fn open(&self, ticket: &[u8], today: u32) -> Option<Vec<u8>> {
        let (day, rest) = ticket.split_first_chunk::<DAY_BYTES>()?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_LEN>()?;
        let key = self.key(u32::from_be_bytes(*day), today)?;
        let mut sealed = sealed.to_vec();
        let length = key.open_in_place(Nonce::from(nonce), Aad::from(*day), &mut sealed).ok()?.len();
        sealed.truncate(length);
        Some(sealed)
    }
}

impl fmt::Debug for Tickets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tickets").finish_non_exhaustive()
    }
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        DAY.as_secs() as u32
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.seal(plain, today())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.open(ticket, today())
    }
}

fn today() -> u32 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u32::try_from(since.as_secs() / DAY.as_secs()).unwrap_or(u32::MAX - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_process_with_the_secret_opens_a_ticket_until_the_next_day_has_ended() {
        let [one, other, other_cluster] = [&b"a"[..], b"a", b"b"].map(Tickets::new);
        let ticket = one.seal(b"session", 100).unwrap();

        for (today, opens) in [(98, false), (99, true), (100, true), (101, true), (102, false)] {
            assert_eq!(other.open(&ticket, today).is_some_and(|plain| plain == b"session"), opens, "{today}");
        }

        assert_eq!(other_cluster.open(&ticket, 100), None);
        assert_ne!(one.seal(b"session", 100).unwrap(), ticket, "no two are alike");

        for cut in 0..ticket.len() {
            assert_eq!(one.open(&ticket[..cut], 100), None);
        }

        assert!(one.keys.lock().len() <= 3);
    }
}
