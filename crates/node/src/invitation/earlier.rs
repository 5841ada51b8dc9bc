//! The invitations of early builds of release 0.9.0. Each kind had a text of its own, around the
//! same fields as today.

use data_encoding::BASE32_NOPAD;
use neuroshard_base::address::NodeAddress;

use super::{InvitationKind, MIN_CHARS};

/// The kind of the first such invitation in `text`, and its fields unless they are damaged.
pub(super) fn find(text: &str) -> Option<(InvitationKind, Option<Vec<u8>>)> {
    let mut words = text.split_whitespace();
    loop {
        let word = words.next()?;
        // It could be wrapped, and ends with the text. A signature protects it.
        if let Some(first) = digits_after("neuroshard3", word) {
            let digits = String::from_iter([first].into_iter().chain(words));
            return Some((InvitationKind::Member, decode(&digits)));
        }
        if let Some(digits) = digits_after("pool1", word) {
            let fields = without_checksum(digits, |fields| crc32fast::hash(fields).to_le_bytes());
            return Some((InvitationKind::Pool, fields));
        }
        if let Some(fields) = volunteer_fields(word) {
            return Some((InvitationKind::Volunteer, fields));
        }
    }
}

/// The addresses with commas between them, a slash, and then the host's key and the code.
fn volunteer_fields(word: &str) -> Option<Option<Vec<u8>>> {
    let (addresses, digits) = word.rsplit_once('/')?;
    let digits = digits_after("", digits).filter(|digits| digits.len() == VOLUNTEER_CHARS)?;
    let addresses = addresses.split(',').map(|address| address.parse().ok());
    let addresses: Vec<NodeAddress> = addresses.collect::<Option<_>>()?;
    let addresses = borsh::to_vec(&addresses).ok()?;
    let checksum = |fields: &[u8]| std::array::from_fn(|at| blake3::hash(fields).as_bytes()[at]);
    Some(without_checksum(digits, checksum).map(|rest| [addresses, rest].concat()))
}

fn digits_after<'a>(prefix: &str, word: &'a str) -> Option<&'a str> {
    let is_code = |it: &&str| it.len() > MIN_CHARS && it.bytes().all(|c| c.is_ascii_alphanumeric());
    word.strip_prefix(prefix).filter(is_code)
}

fn without_checksum(digits: &str, checksum: fn(&[u8]) -> [u8; 4]) -> Option<Vec<u8>> {
    let bytes = decode(digits)?;
    let (fields, stated) = bytes.split_last_chunk()?;
    (checksum(fields) == *stated).then(|| fields.to_vec())
}

fn decode(digits: &str) -> Option<Vec<u8>> {
    BASE32_NOPAD.decode(digits.to_ascii_uppercase().as_bytes()).ok()
}

const VOLUNTEER_CHARS: usize = 77;
