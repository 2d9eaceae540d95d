//! Protects what the database holds from those who can read or write it. The key is derived from the cluster key.
//!
//! Commands and variables are encrypted. A job's record stays readable and is signed, because it names the user as whom the job runs.

use anyhow::{Context, Result, anyhow};
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use data_encoding::BASE64;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// The last field of a signed object.
const SIGNATURE: &str = ",\"signature\":\"";

/// The key of a queue.
#[derive(Clone)]
pub struct Seal {
    cipher: Arc<RandomizedNonceKey>,
    signing: [u8; 32],
}

impl Seal {
    pub fn new(key: &[u8; 32]) -> Seal {
        let cipher = RandomizedNonceKey::new(&AES_256_GCM, &blake3::derive_key("mosq 1: encryption", key));
        Seal {
            cipher: Arc::new(cipher.expect("the key has the cipher's length")),
            signing: blake3::derive_key("mosq 1: signatures", key),
        }
    }

    /// A digest of a text that only the key's holders can compute. Each `purpose` gives other ones.
    pub fn digest(&self, purpose: &str, text: &str) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.signing);
        hasher.update(purpose.as_bytes()).update(&[0]).update(text.as_bytes()).finalize()
    }

    /// A name for the cluster that has this key.
    pub fn cluster(&self) -> String {
        self.digest("cluster", "").to_hex()[..16].into()
    }

    /// Adds a signature to an object of JSON, as a further field.
    pub fn sign(&self, object: &str) -> String {
        let fields = object.strip_suffix('}').unwrap_or(object);
        format!("{fields}{SIGNATURE}{}\"}}", self.digest("record", fields))
    }

    /// Whether an object is as [`Seal::sign`] has returned it.
    pub fn is_signed(&self, object: &str) -> bool {
        let parts = object.strip_suffix("\"}").and_then(|text| text.rsplit_once(SIGNATURE));
        parts.is_some_and(|(fields, signature)| {
            blake3::Hash::from_hex(signature).is_ok_and(|found| found == self.digest("record", fields))
        })
    }

    /// Encrypts a value. It can be read only with the same `place`, so it cannot be copied to another row.
    pub fn close(&self, place: &str, value: &impl Serialize) -> Result<String> {
        let mut bytes = serde_json::to_vec(value)?;
        let nonce = self.cipher.seal_in_place_append_tag(Aad::from(place), &mut bytes)?;
        bytes.extend(nonce.as_ref());
        Ok(BASE64.encode(&bytes))
    }

    /// Undoes [`Seal::close`].
    pub fn open<T: DeserializeOwned>(&self, place: &str, text: &str) -> Result<T> {
        let mut bytes = BASE64.decode(text.as_bytes()).map_err(|_| anyhow!("it is not encrypted"))?;
        let (body, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>().context("it is too short")?;
        let plain = self.cipher.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(place), body);
        let plain = plain.map_err(|_| anyhow!("it was changed, or written with another cluster key"))?;
        Ok(serde_json::from_slice(plain)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_only_with_its_key_and_in_its_place() {
        let (seal, other) = (Seal::new(&[1; 32]), Seal::new(&[2; 32]));
        let closed = seal.close("launch 1", &"swordfish").expect("closed");
        assert_eq!(seal.open::<String>("launch 1", &closed).expect("opened"), "swordfish");
        assert!(seal.open::<String>("launch 2", &closed).is_err());
        assert!(other.open::<String>("launch 1", &closed).is_err());
        assert!(seal.open::<String>("launch 1", "\"swordfish\"").is_err());
    }

    #[test]
    fn a_signed_object_stays_json_and_shows_any_change() {
        let seal = Seal::new(&[1; 32]);
        let signed = seal.sign(r#"{"uid":1000}"#);
        assert_eq!(serde_json::from_str::<serde_json::Value>(&signed).expect("JSON")["uid"], 1000);
        assert!(seal.is_signed(&signed));
        for forged in [signed.replace("1000", "0"), signed.replace("\"}", "\",\"uid\":\"0\"}"), "{}".into()] {
            assert!(!seal.is_signed(&forged), "{forged}");
        }
    }
}
