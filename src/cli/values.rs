//! Parsers for flag values.

/// A finite number above 0.
pub fn positive(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|it: &f64| it.is_finite() && *it > 0.0).ok_or("use a number above 0")
}

/// A size such as `24GiB`, `141GB` or, as in Slurm, `24G`, in bytes.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !(c.is_ascii_digit() || c == '.'))?);
    let scale = |(base, names): &(f64, [&str; 5])| {
        Some(base.powi(names.iter().position(|name| *name == unit.trim())? as i32))
    };
    let bytes = number.parse::<f64>().ok()? * UNITS.iter().find_map(scale)?;
    (bytes >= 1.0 && bytes < u64::MAX as f64).then_some(bytes as u64)
}

/// A base, and the names of its powers.
const UNITS: [(f64, [&str; 5]); 3] = [
    (1000.0, ["B", "kB", "MB", "GB", "TB"]),
    (1024.0, ["B", "KiB", "MiB", "GiB", "TiB"]),
    (1024.0, ["B", "K", "M", "G", "T"]),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!(parse_size("24GiB"), Some(24 << 30));
        assert_eq!(parse_size(" 1.5 MiB "), Some(3 << 19));
        assert_eq!(parse_size("141GB"), Some(141_000_000_000));
        for text in ["", "24", "GiB", "24gb", "-1GiB", "1e99GiB", "0GiB", "1.2.3GB", "99999999TiB"]
        {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
