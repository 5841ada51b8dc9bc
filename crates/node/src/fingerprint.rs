//! The fingerprint by which operators compare the validator sets of their nodes.

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_protocol::Validator;

use super::request::encode;

/// Identifies the keys and votes of `validators`, in any order. At 128 bits, nobody can find
/// another set with the same fingerprint.
pub fn validator_fingerprint(validators: &[Validator]) -> String {
    let mut sorted = validators.to_vec();
    sorted.sort_by_key(|validator| validator.id);
    format!("{:.32}", Hash::digest(Domain::Validators, &encode(&sorted)).to_string())
}
