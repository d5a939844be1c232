//! Encrypts and authenticates the log's records and snapshot chunks before they reach the disk.

use rand::{Rng, SeedableRng, rngs::StdRng};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// Size of the authentication tag, in bytes.
const TAG_LEN: usize = 16;

/// Encrypts with the log key (ChaCha20-Poly1305, RFC 8439). A nonce is a random prefix plus a counter. Each start and
/// each segment draws a new prefix, because the used counters are unknown after a crash.
pub(super) struct Sealer {
    key: LessSafeKey,
    rng: StdRng,
    prefix: [u8; 8],
    counter: u32,
}

impl Sealer {
    /// Creates a sealer. `seed` must be fresh entropy, or nonces would repeat. Returns `None` if ring rejects the key.
    pub(super) fn new(key: &[u8; 32], seed: [u8; 32]) -> Option<Sealer> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, key).ok()?;
        let mut sealer = Sealer {
            key: LessSafeKey::new(key),
            rng: StdRng::from_seed(seed),
            prefix: [0; 8],
            counter: 0,
        };
        sealer.renew();
        Some(sealer)
    }

    /// Draws a new prefix.
    pub(super) fn renew(&mut self) {
        self.rng.fill_bytes(&mut self.prefix);
        self.counter = 0;
    }

    /// Encrypts `plain` and binds it to `aad`. Returns the nonce, the ciphertext and the tag, concatenated.
    pub(super) fn seal(&mut self, aad: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        if self.counter == u32::MAX {
            self.renew();
        }

        self.counter += 1;
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.prefix);
        nonce[8..].copy_from_slice(&self.counter.to_le_bytes());

        let mut out = Vec::with_capacity(NONCE_LEN + plain.len() + TAG_LEN);
        out.extend_from_slice(&nonce);
        out.extend_from_slice(plain);
        let tag = self
            .key
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(aad),
                out.get_mut(NONCE_LEN..)?,
            )
            .ok()?;
        out.extend_from_slice(tag.as_ref());
        Some(out)
    }

    /// Decrypts the output of [`Self::seal`]. Returns `None` for a wrong key, wrong `aad` or modified data.
    pub(super) fn open(&self, aad: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_at_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let mut body = body.to_vec();
        let len = self.key.open_in_place(nonce, Aad::from(aad), &mut body).ok()?.len();
        body.truncate(len);
        Some(body)
    }
}
