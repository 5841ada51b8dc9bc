//! The text of every invitation: that of a member, of a volunteer, and of a pool's machine.
//!
//! It is one word: `neuroshard`, the version, the kind, and in base 32 a length, the fields and a
//! checksum (docs/internals/network.md). Fields may be secret, so no error quotes the text.

mod earlier;
mod pool;

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use data_encoding::BASE32_NOPAD;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic, Section};
pub use pool::PoolInvitation;

/// Whom an invitation admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvitationKind {
    /// One member of a federation.
    Member,
    /// Volunteers of a host, who know it as its join address.
    Volunteer,
    /// The machines of a pool.
    Pool,
}

/// Why a text is not a usable invitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvitationError {
    /// The text has none.
    #[error("not an invitation: that is one long word, which starts with `{PREFIX}{VERSION}`")]
    NotFound,
    /// It has another format.
    #[error(
        "the invitation is from another version of neuroshard; install the same release as your \
         inviter, and ask for a new one"
    )]
    OtherVersion,
    /// It admits somebody else.
    #[error("the invitation is for a {found}, not for a {expected}; pass it to `neuroshard join`")]
    WrongKind {
        /// The kind that is needed here.
        expected: InvitationKind,
        /// Its own.
        found: InvitationKind,
    },
    /// It is shorter than it says.
    #[error("the invitation is incomplete; copy all of it, or ask for a new one")]
    Truncated,
    /// Its checksum or its signature is wrong.
    #[error("the invitation is corrupt or was modified; copy it again, or ask for a new one")]
    Damaged,
}

impl Diagnose for InvitationError {
    fn diagnose(&self) -> Diagnostic {
        let diagnostic = Diagnostic::new(self);
        if *self == Self::OtherVersion { diagnostic.see(Section::Upgrade) } else { diagnostic }
    }
}

impl InvitationKind {
    /// The kind of the first invitation in `text`, whose fields may yet be damaged.
    pub fn detect(text: &str) -> Result<Self, InvitationError> {
        find(text)
            .map(|(kind, _)| kind)
            .or_else(|error| earlier::find(text).map(|it| it.0).ok_or(error))
    }

    /// The invitation of this kind with `fields`.
    pub(crate) fn encode(self, fields: &impl BorshSerialize) -> String {
        // Writing to memory cannot fail, and the limits on addresses keep the fields short.
        let mut bytes = borsh::to_vec(fields).unwrap_or_default();
        bytes.extend(self.checksum(&bytes));
        let length = BASE32_NOPAD.encode(&(bytes.len() as u16).to_le_bytes());
        let digits = BASE32_NOPAD.encode(&bytes);
        format!("{PREFIX}{VERSION}{}{length}{digits}", self.word()).to_ascii_lowercase()
    }

    /// The fields of the first invitation in `text`, which must be of this kind.
    pub(crate) fn decode<T: BorshDeserialize>(self, text: &str) -> Result<T, InvitationError> {
        let found = Self::detect(text)?;
        if found != self {
            return Err(InvitationError::WrongKind { expected: self, found });
        }
        let Ok((_, rest)) = find(text) else {
            let body = earlier::find(text).and_then(|(_, body)| body);
            return body.and_then(|it| borsh::from_slice(&it).ok()).ok_or(InvitationError::Damaged);
        };
        // A mail program may have wrapped and quoted it.
        let mut digits = rest.bytes().filter(u8::is_ascii_alphanumeric);
        let length = read_bytes(&mut digits, size_of::<u16>())?;
        let bytes = read_bytes(&mut digits, u16::from_le_bytes([length[0], length[1]]).into())?;
        let (body, checksum) = bytes.split_last_chunk().ok_or(InvitationError::Damaged)?;
        // Parsing comes first, so that the fuzzer reaches it.
        let fields = borsh::from_slice(body).ok();
        fields.filter(|_| *checksum == self.checksum(body)).ok_or(InvitationError::Damaged)
    }

    fn checksum(self, body: &[u8]) -> [u8; 4] {
        crc32fast::hash(&[self.word().as_bytes(), body].concat()).to_le_bytes()
    }

    fn word(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Volunteer => "volunteer",
            Self::Pool => "pool",
        }
    }
}

impl fmt::Display for InvitationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// The kind of the first invitation in `text`, and all the text after its kind.
fn find(text: &str) -> Result<(InvitationKind, &str), InvitationError> {
    let is_invitation = |rest: &&str| {
        let start = rest.as_bytes().get(..MIN_CHARS);
        start.is_some_and(|it| it[0].is_ascii_digit() && it.iter().all(u8::is_ascii_alphanumeric))
    };
    let mut after_prefixes = text.match_indices(PREFIX).map(|(at, _)| &text[at + PREFIX.len()..]);
    let rest = after_prefixes.find(is_invitation).ok_or(InvitationError::NotFound)?;
    let rest =
        rest.strip_prefix(VERSION).filter(|it| !it.starts_with(|c: char| c.is_ascii_digit()));
    let rest = rest.ok_or(InvitationError::OtherVersion)?;
    let kinds = [InvitationKind::Member, InvitationKind::Volunteer, InvitationKind::Pool];
    let found = kinds.into_iter().find_map(|kind| Some((kind, rest.strip_prefix(kind.word())?)));
    found.ok_or(InvitationError::Damaged)
}

/// Decodes the next `count` bytes. It allocates only for the digits that are there.
fn read_bytes(digits: impl Iterator<Item = u8>, count: usize) -> Result<Vec<u8>, InvitationError> {
    let wanted = BASE32_NOPAD.encode_len(count);
    let digits: Vec<_> = digits.take(wanted).map(|digit| digit.to_ascii_uppercase()).collect();
    if digits.len() < wanted {
        return Err(InvitationError::Truncated);
    }
    BASE32_NOPAD.decode(&digits).map_err(|_| InvitationError::Damaged)
}

const PREFIX: &str = "neuroshard";
const VERSION: char = '4';
/// The letters and digits after the prefix that tell an invitation from a name.
const MIN_CHARS: usize = 32;

#[cfg(test)]
mod tests {
    use InvitationError::{Damaged, NotFound, OtherVersion, Truncated, WrongKind};
    use InvitationKind::{Member, Pool};

    use super::*;

    const FIELDS: [u8; 60] = [7; 60];

    fn decode(text: &str) -> Result<[u8; 60], InvitationError> {
        Pool.decode(text)
    }

    #[test]
    fn it_survives_a_mail_program() {
        let text = Pool.encode(&FIELDS);
        let (start, end) = text.split_at(60);
        for gap in ["", "\n", " \r\n> > ", "=\r\n", "\u{200b}"] {
            let mail = format!("Run neuroshard2 with `neuroshard join {start}{gap}{end}`.\nAnna");
            assert_eq!(decode(&mail), Ok(FIELDS), "{gap:?}");
        }
    }

    #[test]
    fn every_typo_and_every_truncation_is_detected() {
        let text = Pool.encode(&FIELDS);
        for at in 0..text.len() {
            for typo in ["a", "b", "0", "!", "é", "", "aa"] {
                let changed = [&text[..at], typo, &text[at + 1..]].concat();
                assert!(changed.contains(&text) || decode(&changed).is_err(), "{typo} at {at}");
            }
            let expected = if at < PREFIX.len() + MIN_CHARS { NotFound } else { Truncated };
            assert_eq!(decode(&text[..at]), Err(expected));
        }
    }

    #[test]
    fn errors_name_the_fault() {
        let text = Pool.encode(&FIELDS);
        let other = Member.encode(&FIELDS);
        assert_eq!(decode(&other), Err(WrongKind { expected: Pool, found: Member }));
        assert_eq!(decode(&other.replace("member", "pool")), Err(Damaged));
        for version in ["2", "5", "41"] {
            assert_eq!(decode(&text.replacen(VERSION, version, 1)), Err(OtherVersion));
        }
        assert!(OtherVersion.diagnose().is_from_other_release());
        assert_eq!(decode(&Pool.encode(&[7_u8; 61])), Err(Damaged));
        let with_length = |digits| format!("neuroshard4pool{digits}{}", "a".repeat(99));
        assert_eq!(decode(&with_length("aaaa")), Err(Damaged));
        assert_eq!(decode(&with_length("777q")), Err(Truncated));
    }
}
