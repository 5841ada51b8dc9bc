//! Parses arbitrary bytes as an untrusted file or message. `FUZZ_FORMAT` names the format, and
//! `FUZZ_DIR` a scratch directory. Without a format, this writes the valid examples there and lists
//! them.
#![no_main]

#[path = "../../formats/hostile/formats/mod.rs"]
mod formats;
mod mutate;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs, panic, process};

use formats::{FORMATS, Format, write_examples};
use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};

static TARGET: LazyLock<(&Format, PathBuf)> = LazyLock::new(|| {
    let root = PathBuf::from(env::var("FUZZ_DIR").expect("FUZZ_DIR"));
    write_examples(&root);
    let Ok(path) = env::var("FUZZ_FORMAT") else {
        for format in FORMATS {
            println!("{}", format.path);
        }
        process::exit(0)
    };
    // libFuzzer's hook would also abort on the panics of libraries that our readers catch.
    drop(panic::take_hook());
    (FORMATS.iter().find(|format| format.path == path).expect("a format"), root.join(path))
});

fuzz_target!(init: LazyLock::force(&TARGET), |bytes: &[u8]| {
    let (format, path) = &*TARGET;
    fs::write(path, bytes).expect("FUZZ_DIR is writable");
    _ = (format.read)(path).map_err(|error| error.to_string());
});

fuzz_mutator!(|buffer: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let rng = &mut fastrand::Rng::with_seed(seed.into());
    match rng.bool().then(|| mutate::structured(&buffer[..size], rng)).flatten() {
        Some(bytes) if bytes.len() <= max_size => {
            buffer[..bytes.len()].copy_from_slice(&bytes);
            bytes.len()
        }
        _ => fuzzer_mutate(buffer, size, max_size),
    }
});
