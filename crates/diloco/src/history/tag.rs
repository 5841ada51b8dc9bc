//! The tag with which a binary file begins: the name of its format, and then its version.

use neuroshard_base::diagnostic::OtherVersion;

/// Fails if a file that begins with `start` has the format of `tag`, but another version. Whether
/// it has that format at all is for the caller to check.
pub fn check_tag(start: &[u8], tag: &[u8]) -> Result<(), OtherVersion> {
    let name = &tag[..tag.iter().take_while(|byte| !byte.is_ascii_digit()).count()];
    // Without an end of line, the version is one digit, and the next byte belongs to the contents.
    let most_digits = if tag.ends_with(b"\n") { usize::MAX } else { 1 };
    let version = |bytes: &[u8]| {
        let rest = bytes.strip_prefix(name)?;
        let digits = rest.iter().take(most_digits).take_while(|it| it.is_ascii_digit()).count();
        str::from_utf8(&rest[..digits]).ok()?.parse::<u64>().ok()
    };
    version(start).zip(version(tag)).map_or(Ok(()), |(found, own)| OtherVersion::check(found, own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_version_of_the_same_format_fails() {
        let found = |start: &[u8], tag: &[u8]| check_tag(start, tag).err().map(|it| it.found);
        assert_eq!(found(b"NSX71", b"NSX6"), Some(7));
        assert_eq!(found(b"a chain 17\nrest", b"a chain 7\n"), Some(17));
        for start in [&b"NSX61"[..], b"NSO7", b"NSX", b"NSX\0", b""] {
            assert_eq!(found(start, b"NSX6"), None);
        }
    }
}
