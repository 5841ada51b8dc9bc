//! How a `tokenizer.json` spells bytes: a printable one as itself, and the others as the characters
//! from U+0100 on.

/// The character that stands for `byte`.
pub(super) fn spell(byte: u8) -> char {
    let code = match u32::from(byte) {
        code @ ..=0x20 => 0x100 + code,
        code @ 0x7f..=0xa0 => 0x121 + code - 0x7f,
        0xad => 0x143,
        code => code,
    };
    char::from_u32(code).unwrap_or_default()
}

/// The byte that `character` stands for, if any.
pub(super) fn byte(character: char) -> Option<u8> {
    let code = match u32::from(character) {
        code @ 0x100..=0x120 => code - 0x100,
        code @ 0x121..=0x142 => code - 0x121 + 0x7f,
        0x143 => 0xad,
        code => code,
    };
    u8::try_from(code).ok()
}
