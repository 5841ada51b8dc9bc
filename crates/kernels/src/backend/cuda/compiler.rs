//! Compiles `.cu` files to fatbins, and keeps each under a hash of its sources and flags.
//!
//! `build.rs` includes this file for the embedded kernels, so it may import only `std`. The program
//! uses it for the files that a tuner has changed (`modules.rs`).

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;
use std::{env, fs, io, path, thread};

/// What nvcc calls `arch` and `code`.
pub type Architecture = (&'static str, &'static str);

/// Machine code for Ampere (and Ada), and for Hopper (`a`: with wgmma and TMA). All other GPUs get
/// PTX, which their driver compiles.
pub const ARCHITECTURES: [Architecture; 3] =
    [("compute_80", "sm_80"), ("compute_90a", "sm_90a"), ("compute_80", "compute_80")];

/// No contraction, no flush to zero, IEEE division and square root: docs/internals/arithmetic.md,
/// section 1.
const FLAGS: &[&str] = &[
    "-std=c++17",
    "--fmad=false",
    "-ftz=false",
    "-prec-div=true",
    "-prec-sqrt=true",
    "--ptxas-options=-v",
];

/// A `.cu` file.
pub struct Source {
    /// Without its folder and its extension.
    pub name: String,
    dir: PathBuf,
    /// Relative to `dir`.
    file: PathBuf,
    /// Its text, and that of every header of ours that it includes, directly or not. The paths
    /// begin with `kernels` wherever the files are, so that a copy has the same hash.
    texts: BTreeMap<PathBuf, String>,
}

impl Source {
    /// The files of the absolute path `dir` and of its folders, sorted by their names.
    pub fn read_all(dir: &Path) -> io::Result<Vec<Self>> {
        let mut files = find_files(dir, "cu")?;
        files.sort_by(|a, b| a.file_name().cmp(&b.file_name()));
        if let Some([a, b]) = files.array_windows().find(|[a, b]| a.file_name() == b.file_name()) {
            let [a, b] = [a, b].map(|file| dir.join(file).display().to_string());
            return Err(io::Error::other(format!("{a} and {b} have the same name; remove one")));
        }
        files.iter().map(|file| Self::read(dir, file)).collect()
    }

    fn read(dir: &Path, source: &Path) -> io::Result<Self> {
        let mut texts = BTreeMap::new();
        let mut unread = vec![source.to_owned()];
        while let Some(file) = unread.pop() {
            let key = Path::new("kernels").join(&file);
            if texts.contains_key(&key) {
                continue;
            }
            let path = dir.join(&file);
            let text = fs::read_to_string(&path).map_err(at(&path))?;
            let includes = text.lines().filter(|line| line.trim_start().starts_with("#include"));
            let names = includes.filter_map(|line| line.split('"').nth(1));
            // The compiler looks beside the file first, and then in `dir`.
            let find = |name: &str| {
                let beside = file.with_file_name(name);
                if dir.join(&beside).is_file() { beside } else { PathBuf::from(name) }
            };
            unread.extend(names.map(find));
            texts.insert(key, text);
        }
        let name = source.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { name, dir: dir.to_owned(), file: source.to_owned(), texts })
    }

    /// Changes with the file, and with any of its headers.
    pub fn text_hash(&self) -> u64 {
        hash(&self.texts)
    }
}

/// nvcc, or the substitute of `scripts/setup-cuda.sh` (NVRTC with nvcc's options).
pub struct Compiler {
    /// An absolute path, or a name to look for on the PATH.
    pub program: PathBuf,
    /// Such as `12.8.93`.
    pub version: String,
}

impl Compiler {
    /// The one that the variable NVCC names, else the one that is installed in the cargo target
    /// folder `target`. It never looks for nvcc by itself, because our tests do not cover its code.
    pub fn find(target: &Path) -> Option<Self> {
        let mut program = match env::var_os("NVCC").filter(|name| !name.is_empty()) {
            Some(named) if named == "none" => return None,
            Some(named) => PathBuf::from(named),
            None => Some(target.join("cuda/nvrtc-compiler")).filter(|it| it.is_file())?,
        };
        // It starts in another directory.
        if program.components().count() > 1 {
            program = path::absolute(&program).unwrap_or(program);
        }
        let said = Command::new(&program).arg("--version").output();
        let said = said.map(|output| output.stdout).unwrap_or_default();
        let said = String::from_utf8_lossy(&said);
        let number = said.split(", V").nth(1).and_then(|rest| rest.split_whitespace().next());
        Some(Self { program, version: number.unwrap_or("of unknown version").to_owned() })
    }

    /// Returns the path of each source's fatbin in `cache`. Those that are missing are compiled,
    /// `jobs` at a time. Beside each is the compiler's output, with the extension `report`.
    pub fn compile(
        &self,
        sources: &[Source],
        architectures: &[Architecture],
        cache: &Path,
        jobs: usize,
    ) -> io::Result<Vec<PathBuf>> {
        fs::create_dir_all(cache).map_err(at(cache))?;
        let fatbins = Vec::from_iter(sources.iter().map(|source| {
            let key = hash(&(FLAGS, architectures, &self.version, &source.texts));
            cache.join(format!("{}-{key:016x}.fatbin", source.name))
        }));
        let missing = sources.iter().zip(&fatbins).filter(|(_, fatbin)| !fatbin.is_file());
        let missing = Vec::from_iter(missing);
        let next = AtomicUsize::new(0);
        let work = || {
            while let Some((source, fatbin)) = missing.get(next.fetch_add(1, Ordering::Relaxed)) {
                self.compile_one(source, architectures, fatbin)?;
            }
            Ok(())
        };
        thread::scope(|scope| {
            let count = jobs.max(1).min(missing.len());
            let workers = Vec::from_iter((0..count).map(|_| scope.spawn(work)));
            let panicked = |_| Err(io::Error::other("the compiler's thread has panicked"));
            workers.into_iter().try_for_each(|worker| worker.join().unwrap_or_else(panicked))
        })?;
        Ok(fatbins)
    }

    fn compile_one(
        &self,
        source: &Source,
        architectures: &[Architecture],
        fatbin: &Path,
    ) -> io::Result<()> {
        // Several builds or ranks may compile the same at once, also on different hosts.
        let unique = hash(&(process::id(), SystemTime::now()));
        let unfinished = fatbin.with_extension(format!("unfinished-{unique:x}"));
        // A fatbin contains the path of its source, which must not depend on the checkout.
        let parent = source.dir.parent().unwrap_or(&source.dir);
        let folder = Path::new(source.dir.file_name().unwrap_or_default());
        let file = folder.join(&source.file);
        let mut command = Command::new(&self.program);
        command.current_dir(parent).args(FLAGS).arg("-fatbin").arg("-o").arg(&unfinished);
        command.arg(format!("-I{}", folder.display())).arg(&file);
        for (virtual_machine, code) in architectures {
            command.arg(format!("-gencode=arch={virtual_machine},code={code}"));
        }
        let output = command.output().map_err(|error| {
            io::Error::other(format!("{} does not start: {error}", self.program.display()))
        })?;
        let problem = if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            format!("does not compile ({}):\n{}", output.status, said.trim_end())
        } else if !Source::read(&source.dir, &source.file).is_ok_and(|it| it.texts == source.texts)
        {
            "has changed while it was compiled; try again".to_owned()
        } else {
            fs::write(fatbin.with_extension("report"), output.stderr).map_err(at(fatbin))?;
            return fs::rename(unfinished, fatbin).map_err(at(fatbin));
        };
        _ = fs::remove_file(unfinished);
        Err(io::Error::other(format!("{} {problem}", file.display())))
    }
}

/// The files with this `extension` in `dir` and in its folders, relative to `dir` and sorted.
pub fn find_files(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let list = |folder: &Path| -> io::Result<Vec<PathBuf>> {
        let path = PathBuf::from_iter(dir.join(folder).components());
        let mut found = Vec::new();
        for entry in fs::read_dir(&path).map_err(at(&path))? {
            let name = entry.map_err(at(&path))?.file_name();
            // Editors leave hidden files beside those that are open.
            if name.to_str().is_some_and(|name| !name.starts_with('.')) {
                found.push(folder.join(name));
            }
        }
        Ok(found)
    };
    let mut files = Vec::new();
    for entry in list(Path::new(""))? {
        files.extend(if dir.join(&entry).is_dir() { list(&entry)? } else { vec![entry] });
    }
    files.retain(|file| file.extension().is_some_and(|own| own == extension));
    files.sort();
    Ok(files)
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Adds `path` to an error.
pub fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
