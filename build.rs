//! Compiles each file of `kernels/*/*.cu` to a fatbin, which `neuroshard-kernels` embeds.
//!
//! The target folder keeps every fatbin under a hash of its sources and flags. So another profile,
//! feature or branch compiles only kernels that have never been compiled.
//!
//! It uses the compiler of `scripts/setup-cuda.sh`, unless the variable NVCC names another, or
//! `none`. On a machine with an NVIDIA driver, it runs that script by itself. Without a compiler it
//! prints a warning, and the program runs on CPUs only.

#[path = "crates/kernels/src/backend/cuda/compiler.rs"]
mod compiler;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fs, io, path};

use compiler::{ARCHITECTURES, Compiler, Source, find_files};

/// The top of the workspace, relative to the package that this script builds.
const WORKSPACE: &str = "../..";

fn main() -> ExitCode {
    // An error that `main` returns would have the compiler's messages on one line.
    let Err(error) = build() else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}

fn build() -> Result<(), Box<dyn Error>> {
    // Cargo starts this script in crates/kernels, and resolves the watched paths from there.
    env::set_current_dir(WORKSPACE)?;
    println!("cargo::rerun-if-changed={WORKSPACE}/build.rs");
    println!("cargo::rerun-if-changed={WORKSPACE}/kernels");
    println!("cargo::rerun-if-env-changed=NVCC");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?).join("kernels");
    fs::create_dir_all(&out)?;
    fs::write(out.join("blocks.rs"), blocks()?)?;
    let target = target_folder(&out).ok_or("OUT_DIR is not within a target folder")?;
    let Some(compiler) = find_compiler(target).or_else(|| install_compiler(target)) else {
        println!(
            "cargo::warning=built without kernels for GPUs: to use one, run \
             scripts/setup-cuda.sh and build again"
        );
        return Ok(fs::write(out.join("embedded.rs"), embedded(&[], &out, ""))?);
    };
    let sources = Source::read_all(&path::absolute("kernels")?)?;
    let jobs = env::var("NUM_JOBS").ok().and_then(|n| n.parse().ok()).unwrap_or(1);
    let fatbins = compiler.compile(&sources, &ARCHITECTURES, &target.join("fatbins"), jobs)?;
    for (source, fatbin) in sources.iter().zip(fatbins) {
        // The reports are for `cargo xtask check-kernels`.
        for extension in ["fatbin", "report"] {
            let to = out.join(format!("{}.{extension}", source.name));
            fs::copy(fatbin.with_extension(extension), to)?;
        }
    }
    Ok(fs::write(out.join("embedded.rs"), embedded(&sources, &out, &compiler.version))?)
}

/// The tables of thread blocks, as a call of the macro in `backend/cuda/blocks.rs`.
fn blocks() -> io::Result<String> {
    let dir = Path::new("kernels");
    let tables = find_files(dir, "inc")?.into_iter().map(|file| fs::read_to_string(dir.join(file)));
    Ok(format!("blocks! {{\n{}}}\n", tables.collect::<io::Result<String>>()?))
}

/// The folder that has those of all profiles.
fn target_folder(out: &Path) -> Option<&Path> {
    // TARGET/PROFILE/build/..., where the rest depends on cargo's version.
    out.ancestors().find(|dir| dir.ends_with("build"))?.parent()?.parent()
}

fn find_compiler(target: &Path) -> Option<Compiler> {
    let compiler = Compiler::find(Path::new("target")).or_else(|| Compiler::find(target))?;
    // Cargo takes a path that does not exist for one that always changes.
    if compiler.program.is_absolute() {
        println!("cargo::rerun-if-changed={}", compiler.program.display());
    }
    Some(compiler)
}

/// Installs the compiler into `target`, if this machine has an NVIDIA driver. Cargo is not told to
/// watch it, because a file that is newer than the start of this script would cause a second build.
fn install_compiler(target: &Path) -> Option<Compiler> {
    if env::var_os("NVCC").is_some_and(|name| !name.is_empty()) {
        return None;
    }
    let mut setup = Command::new("bash");
    let output = setup.args(["scripts/setup-cuda.sh", "--for-build"]).arg(target).output().ok()?;
    if !output.status.success() {
        println!(
            "cargo::warning=there is an NVIDIA driver, but no CUDA compiler can be installed:"
        );
        let said = String::from_utf8_lossy(&output.stderr);
        let lines = Vec::from_iter(said.lines());
        for line in &lines[lines.len().saturating_sub(5)..] {
            println!("cargo::warning={line}");
        }
    }
    Compiler::find(target)
}

/// The Rust source that embeds the fatbins.
fn embedded(built: &[Source], out: &Path, compiler: &str) -> String {
    let entries: String = built
        .iter()
        .map(|Source { name, .. }| {
            let fatbin = out.join(format!("{name}.fatbin"));
            format!("    ({name:?}, &Aligned(*include_bytes!({fatbin:?})).0),\n")
        })
        .collect();
    // The driver reads a fatbin's headers in place, and `include_bytes!` promises no alignment.
    let aligned = if built.is_empty() { "" } else { "#[repr(C, align(8))]\nstruct Aligned<T>(T);" };
    let hashes = Vec::from_iter(built.iter().map(|source| (&source.name, source.text_hash())));
    let architectures = ARCHITECTURES.map(|(_, code)| code);
    format!(
        "{aligned}\n\
         /// Each file of kernels/, without its extension, and its fatbin.\n\
         pub const FATBINS: &[(&str, &[u8])] = &[\n{entries}];\n\
         /// The same files, each with a hash of its text and its headers.\n\
         pub(super) const TEXT_HASHES: &[(&str, u64)] = &{hashes:?};\n\
         /// What they hold code for.\n\
         pub const ARCHITECTURES: &[&str] = &{architectures:?};\n\
         /// The CUDA version of their compiler; empty without one.\n\
         pub const COMPILER: &str = {compiler:?};\n"
    )
}
