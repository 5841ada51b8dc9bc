//! Makes hostile strings safe to show.

use unicode_width::UnicodeWidthChar;

/// The most characters of a name, a heading or a verdict.
pub(crate) const SHORT: usize = 100;
/// The most characters of a few sentences.
pub(crate) const MEDIUM: usize = 600;
/// The most characters of a paragraph, a sample or a command.
pub(crate) const LONG: usize = 4000;
/// The most characters of a file.
pub(crate) const FILE: usize = 64 << 10;

/// Returns `text` as one line of HTML with at most `max_chars` characters.
pub(crate) fn line(text: &str, max_chars: usize) -> String {
    escape_html(&clean(text, max_chars).replace(['\n', '\t'], " "))
}

/// Like [`line`], but keeps line breaks and tabs.
pub(crate) fn lines(text: &str, max_chars: usize) -> String {
    escape_html(&clean(text, max_chars))
}

/// Escapes text for HTML or XML, including quoted attributes.
pub fn escape_html(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            // No document may contain control characters except line breaks and tabs.
            c if c.is_control() && !"\n\r\t".contains(c) => out.push(char::REPLACEMENT_CHARACTER),
            c => out.push(c),
        }
    }
    out
}

/// Cuts the text, makes control characters visible, and thins out piles of combining marks.
fn clean(text: &str, max_chars: usize) -> String {
    let mut out = String::new();
    let mut marks = 0;
    for (index, c) in text.chars().filter(|c| *c != '\r').enumerate() {
        if index == max_chars {
            out.push('…');
            break;
        }
        let c = if is_deceptive(c) { char::REPLACEMENT_CHARACTER } else { c };
        marks = if c.width() == Some(0) { marks + 1 } else { 0 };
        if marks <= MAX_MARKS {
            out.push(c);
        }
    }
    out
}

/// Whether a character can reorder or hide the text around it, or is not allowed in XML.
fn is_deceptive(c: char) -> bool {
    match c {
        '\n' | '\t' => false,
        // Directional marks, embeddings, overrides and isolates, and line separators.
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' => true,
        '\u{2060}'..='\u{206f}' => true,
        // Invisible characters, with which one name could pass for another.
        '\u{ad}' | '\u{200b}' | '\u{feff}' | '\u{e0000}'..='\u{e007f}' => true,
        '\u{fff9}'..='\u{fffb}' | '\u{fffe}' | '\u{ffff}' => true,
        _ => c.is_control(),
    }
}

/// Formats a number with a regular noun: `1 round`, `3 rounds`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a count with separators: `10,000`.
pub fn format_count(count: u64) -> String {
    let digits = count.to_string();
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a Unix time as `2027-01-03 09:44 UTC` (Hinnant's `civil_from_days`).
pub(crate) fn format_time(time: u64) -> String {
    // Years begin in March here, so that a leap day is the last day of its year.
    let days = time / 86_400 + 719_468;
    let day_of_era = days % 146_097;
    let leap_days = day_of_era / 1460 - day_of_era / 36_524 + day_of_era / 146_096;
    let year_of_era = (day_of_era - leap_days) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let months_since_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
    let month = (months_since_march + 2) % 12 + 1;
    let year = days / 146_097 * 400 + year_of_era + u64::from(month <= 2);
    format!("{year}-{month:02}-{day:02} {:02}:{:02} UTC", time / 3600 % 24, time / 60 % 60)
}

/// Real scripts and emoji put at most about this many zero-width characters on a letter.
const MAX_MARKS: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_and_deceptive_characters_are_defused() {
        assert_eq!(line("<b>\"a\"\r\nb", SHORT), "&lt;b&gt;&quot;a&quot; b");
        assert_eq!(lines("a\u{202e}b\u{1b}[0m\n\u{200b}\u{ffff}", SHORT), "a�b�[0m\n��");
        assert_eq!(escape_html("a < 'b' & ä\0\n\t"), "a &lt; &#39;b&#39; &amp; ä�\n\t");
        let zalgo = format!("a{}b", "\u{301}".repeat(50));
        assert_eq!(line(&zalgo, SHORT), "a\u{301}\u{301}\u{301}b");
        assert_eq!(line(&"ä".repeat(9), 3), "äää…");
    }

    #[test]
    fn real_scripts_are_kept() {
        for text in ["Nguyễn", "שָׁלוֹם", "हिन्दी", "می\u{200c}خواهم", "👩\u{200d}🔬"]
        {
            assert_eq!(line(text, SHORT), text);
        }
    }

    #[test]
    fn counts_and_times_are_readable() {
        assert_eq!([0, 999, 1000, 1_234_567].map(format_count), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!(format_time(0), "1970-01-01 00:00 UTC");
        assert_eq!(format_time(1_709_251_140), "2024-02-29 23:59 UTC");
        assert_eq!(format_time(4_107_542_400), "2100-03-01 00:00 UTC");
        assert!(format_time(u64::MAX).ends_with("UTC"));
    }
}
