//! Customer keys: the API keys with which clients pay for completions.

use borsh::{BorshDeserialize, BorshSerialize};
use data_encoding::BASE32_NOPAD;
use hyper::StatusCode;
use neuroshard_base::crypto::{Domain, PeerId, PeerSignature, SigningKey};

use crate::ApiError;

/// A bearer token for spending what one account has prepaid to one seller, and nothing else.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CustomerKey {
    seller: PeerId,
    /// Unix time, in seconds.
    expires: u64,
    signature: PeerSignature,
}

impl CustomerKey {
    /// The key of the account `payer` for a seller.
    pub fn new(payer: &SigningKey, seller: PeerId, expires: u64) -> Self {
        let signature = PeerSignature::new(payer, Domain::CustomerKey, &signed(seller, expires));
        Self { seller, expires, signature }
    }

    /// The API key to configure in a client.
    pub fn to_text(&self) -> String {
        let bytes = borsh::to_vec(self).unwrap_or_default();
        format!("{PREFIX}{}", BASE32_NOPAD.encode(&bytes).to_lowercase())
    }

    /// Whether `text` looks like a customer key, rather than another service's API key.
    pub fn is_one(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    /// The account that the API key `text` charges at `seller`, at Unix time `now`.
    pub fn payer(text: &str, seller: PeerId, now: u64) -> Result<PeerId, ApiError> {
        let reject = |why| ApiError::new(StatusCode::UNAUTHORIZED, why);
        let digits = text.strip_prefix(PREFIX).filter(|digits| digits.len() < MAX_CHARS);
        let bytes =
            digits.and_then(|digits| BASE32_NOPAD.decode(digits.to_uppercase().as_bytes()).ok());
        let key = bytes.and_then(|bytes| Self::try_from_slice(&bytes).ok());
        let key = key.ok_or_else(|| {
            reject("the API key was not created by `neuroshard ledger customer-key`")
        })?;
        let Self { expires, signature, .. } = &key;
        if key.seller != seller {
            Err(reject("the API key is for another seller"))
        } else if !signature.verify(Domain::CustomerKey, &signed(seller, *expires)) {
            Err(reject("the API key was changed"))
        } else if *expires < now {
            Err(reject("the API key has expired; create a new one"))
        } else {
            Ok(signature.signer)
        }
    }
}

fn signed(seller: PeerId, expires: u64) -> Vec<u8> {
    [&seller.0[..], &expires.to_le_bytes()].concat()
}

const PREFIX: &str = "neuro-";
const MAX_CHARS: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_bound_to_one_seller_and_expires() {
        let payer = SigningKey::from_secret(&[1; 32]);
        let seller = PeerId::from_index(1);
        let other = PeerId::from_index(2);
        let text = CustomerKey::new(&payer, seller, 100).to_text();
        assert_eq!(CustomerKey::payer(&text, seller, 100), Ok(payer.public_key()));
        assert!(
            CustomerKey::payer(&text, other, 100).unwrap_err().message.contains("another seller")
        );
        assert!(CustomerKey::payer(&text, seller, 101).unwrap_err().message.contains("expired"));
        for wrong in ["", "none", "neuro-", "neuro-aaaa", &text[1..], &format!("{text}a")] {
            assert!(CustomerKey::payer(wrong, seller, 0).is_err(), "{wrong}");
        }
        // A later expiry would need a new signature.
        let mut longer = CustomerKey::new(&payer, seller, 100);
        longer.expires = 1000;
        assert!(
            CustomerKey::payer(&longer.to_text(), seller, 0)
                .unwrap_err()
                .message
                .contains("changed")
        );
    }
}
