//! Mutations that keep a file well-formed. Those of libFuzzer mostly break its syntax, and rarely
//! produce the extreme sizes that overflow or exhaust memory.

use fastrand::Rng;
use serde_json::{Value, json};

/// Returns a variant of `bytes`, or `None` if the chosen mutation does not apply.
pub fn structured(bytes: &[u8], rng: &mut Rng) -> Option<Vec<u8>> {
    if let Some((length, rest)) = bytes.split_first_chunk()
        && let Some((header, data)) = rest.split_at_checked(u64::from_le_bytes(*length) as usize)
        && let Some(header) = json_value(header, rng)
    {
        // A safetensors file.
        return Some([&(header.len() as u64).to_le_bytes()[..], &header, data].concat());
    }
    if str::from_utf8(bytes).is_err() || bytes.contains(&0) {
        return binary_number(bytes, rng);
    }
    if rng.bool() {
        return decimal_number(bytes, rng);
    }
    json_value(bytes, rng).or_else(|| json_line(bytes, rng))
}

/// A power of two or its neighbor, with a bias towards the limits of the integer types.
fn boundary(rng: &mut Rng) -> u64 {
    let exponent = [0, 31, 32, 63, 64, rng.u32(..8), rng.u32(..64)][rng.usize(..7)];
    1u64.unbounded_shl(exponent).wrapping_add_signed(rng.i64(-1..=1))
}

fn binary_number(bytes: &[u8], rng: &mut Rng) -> Option<Vec<u8>> {
    let width = 1 << rng.u32(1..=3);
    let start = rng.usize(..=bytes.len().checked_sub(width)?);
    Some([&bytes[..start], &boundary(rng).to_le_bytes()[..width], &bytes[start + width..]].concat())
}

fn decimal_number(text: &[u8], rng: &mut Rng) -> Option<Vec<u8>> {
    let in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b".-".contains(byte);
    let mut words: Vec<_> = text.chunk_by(|a, b| in_word(a) == in_word(b)).collect();
    let is_number = |word| str::from_utf8(word).is_ok_and(|word| word.parse::<f64>().is_ok());
    let numbers: Vec<_> = (0..words.len()).filter(|&at| is_number(words[at])).collect();
    let number = match rng.u8(..4) {
        0 => rng.choice(["-1", "0.0", "1e-45", "1e38", "1e308", "nan", "inf"])?.to_string(),
        _ => boundary(rng).to_string(),
    };
    words[rng.choice(numbers)?] = number.as_bytes();
    Some(words.concat())
}

/// For JSON Lines and server-sent events.
fn json_line(text: &[u8], rng: &mut Rng) -> Option<Vec<u8>> {
    let mut lines: Vec<_> = text.split(|byte| *byte == b'\n').map(Vec::from).collect();
    let line = rng.choice(&mut lines)?;
    let json = line.split_off(line.iter().position(|byte| *byte == b'{')?);
    line.extend(json_value(&json, rng)?);
    Some(lines.join(&b'\n'))
}

fn json_value(text: &[u8], rng: &mut Rng) -> Option<Vec<u8>> {
    let mut root: Value = serde_json::from_slice(text).ok()?;
    let other = descendant(&mut root, rng).clone();
    match (descendant(&mut root, rng), rng.u8(..6)) {
        (Value::Array(items), 0 | 1) => items.push(rng.choice(items.iter())?.clone()),
        (Value::Array(items), 2 | 3) => _ = items.remove(rng.choice(0..items.len())?),
        (Value::Object(fields), 0..=3) => _ = fields.remove(&rng.choice(fields.keys())?.clone()),
        (Value::Bool(flag), 0..=3) => *flag = !*flag,
        (Value::Number(number), 0..=3) => *number = boundary(rng).into(),
        (Value::String(text), 0 | 1) => {
            let at = text.floor_char_boundary(rng.usize(..=text.len()));
            text.insert(at, rng.choice(['\0', '\n', '/', 'é', '€', '😀'])?);
        }
        (value, 4) => *value = rng.choice([json!(null), json!(""), json!([]), json!({})])?,
        (value, _) => *value = other,
    }
    serde_json::to_vec(&root).ok()
}

/// A random walk, so that a long list, such as a vocabulary, does not crowd out its siblings.
fn descendant<'a>(value: &'a mut Value, rng: &mut Rng) -> &'a mut Value {
    let children = value.as_array().map(Vec::len).or(value.as_object().map(|fields| fields.len()));
    let Some(index) = rng.choice(0..children.unwrap_or(0)).filter(|_| rng.u8(..6) > 0) else {
        return value;
    };
    let child = match value {
        Value::Object(fields) => fields.values_mut().nth(index).expect("the index is in range"),
        array => &mut array[index],
    };
    descendant(child, rng)
}
