//! The fatbins that a device loads: the embedded ones, or a tuner's.
//!
//! The variable NEUROSHARD_KERNELS names a folder like `kernels/`. Each of its `.cu` files that
//! differs from this build's is compiled for the device's architecture alone, and replaces the
//! embedded file of that name. It is no setting, because the settings of a downloaded run must
//! never start a compiler or supply code.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{env, fs, io, path, thread};

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::event::{Event, Notice};
use neuroshard_base::files;

use super::compiler::{ARCHITECTURES, Architecture, Compiler, Source, at};
use super::device::CudaError;
use super::embedded;

/// The variable that names the folder.
pub const FOLDER_VARIABLE: &str = "NEUROSHARD_KERNELS";

/// The kernels for one architecture.
#[derive(Debug)]
pub struct Modules {
    /// Each file, without its extension, and its fatbin.
    pub fatbins: Vec<(String, &'static [u8])>,
    pub folder: Option<KernelFolder>,
}

/// The event that kernels are loaded from a folder.
#[derive(Debug)]
pub struct KernelFolder {
    pub dir: PathBuf,
    /// Each file that differs from this build's, without its extension, and where its fatbin is.
    pub compiled: Vec<(String, PathBuf)>,
    /// The CUDA version of their compiler, if there are any.
    pub compiler: Option<String>,
}

impl Event for KernelFolder {
    fn notice(&self) -> Notice {
        let dir = self.dir.display();
        let files = Vec::from_iter(self.compiled.iter().map(|(name, _)| format!("{name}.cu")));
        let changes = match &self.compiler {
            Some(version) => format!("{}, compiled with CUDA {version}", files.join(", ")),
            None => "no file differs from this program's".to_owned(),
        };
        Notice::warning(format!("using the kernels in {dir} ({FOLDER_VARIABLE}): {changes}"))
    }
}

/// The folder that the variable names, as an absolute path.
pub fn folder() -> Option<PathBuf> {
    let named = env::var_os(FOLDER_VARIABLE).filter(|name| !name.is_empty())?;
    Some(path::absolute(&named).unwrap_or(named.into()))
}

impl Modules {
    /// The kernels for a device of this compute capability. A process reads the folder only once,
    /// so the kernels that it has tested are those that it uses, whatever is edited meanwhile.
    pub fn load(capability: (u32, u32)) -> Result<&'static Self, CudaError> {
        static LOADED: [OnceLock<Result<Modules, CudaError>>; 3] = [const { OnceLock::new() }; 3];
        let [ampere, hopper, ptx] = ARCHITECTURES;
        let (loaded, architectures): (_, &[_]) = match capability {
            (8, _) => (&LOADED[0], &[ampere]),
            (9, 0) => (&LOADED[1], &[hopper]),
            // The stand-in driver cannot compile PTX, and takes the machine code made from it.
            _ => (&LOADED[2], &[ampere, ptx]),
        };
        let load = || match folder() {
            None => Ok(Self::embedded()),
            Some(dir) => Self::from_folder(&dir, architectures)
                .map_err(|error| CudaError::KernelFolder(error.to_string())),
        };
        loaded.get_or_init(load).as_ref().map_err(Clone::clone)
    }

    /// Identifies the code.
    pub fn hash(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::Bench);
        for (_, fatbin) in &self.fatbins {
            hasher.update(fatbin);
        }
        hasher.finish()
    }

    fn embedded() -> Self {
        let fatbins = embedded::FATBINS.iter().map(|&(name, fatbin)| (name.to_owned(), fatbin));
        Self { fatbins: fatbins.collect(), folder: None }
    }

    fn from_folder(dir: &Path, architectures: &[Architecture]) -> io::Result<Self> {
        let dir = dir.canonicalize().map_err(at(dir))?;
        let mut sources = Source::read_all(&dir)?;
        if sources.is_empty() {
            return Err(io::Error::other(format!("{} has no .cu file", dir.display())));
        }
        sources.retain(|it| !embedded::TEXT_HASHES.contains(&(&it.name, it.text_hash())));
        let folder = compile(dir, &sources, architectures)?;
        let mut fatbins = Self::embedded().fatbins;
        for (name, path) in &folder.compiled {
            fatbins.retain(|(other, _)| other != name);
            // The first module that has a kernel supplies it, and the kernel may have been moved.
            fatbins.insert(0, (name.clone(), read_fatbin(path).map_err(at(path))?));
        }
        Ok(Self { fatbins, folder: Some(folder) })
    }
}

fn compile(
    dir: PathBuf,
    sources: &[Source],
    architectures: &[Architecture],
) -> io::Result<KernelFolder> {
    let Some(first) = sources.first() else {
        return Ok(KernelFolder { dir, compiled: Vec::new(), compiler: None });
    };
    let target = dir.with_file_name("target");
    let compiler = Compiler::find(&target).ok_or_else(|| {
        io::Error::other(format!(
            "{}.cu must be compiled, but {} has no compiler; run scripts/setup-cuda.sh beside the \
             folder, or set NVCC",
            first.name,
            target.display()
        ))
    })?;
    let cache = files::user_cache_dir().ok_or_else(|| {
        io::Error::other("there is no place for compiled kernels; set HOME or XDG_CACHE_HOME")
    })?;
    let jobs = thread::available_parallelism().map_or(1, NonZero::get);
    let fatbins = compiler.compile(sources, architectures, &cache.join("kernels"), jobs)?;
    let compiled = sources.iter().map(|source| source.name.clone()).zip(fatbins).collect();
    Ok(KernelFolder { dir, compiled, compiler: Some(compiler.version) })
}

/// The driver trusts the size in a fatbin's header, reads it in place, and may come back to it.
fn read_fatbin(path: &Path) -> io::Result<&'static [u8]> {
    let bytes = fs::read(path)?;
    let mut words = vec![0u64; bytes.len().div_ceil(8)];
    bytemuck::cast_slice_mut(&mut words)[..bytes.len()].copy_from_slice(&bytes);
    match words[..] {
        [FATBIN_START, rest, ..] if rest.checked_add(16) == Some(bytes.len() as u64) => {
            Ok(bytemuck::cast_slice(words.leak()))
        }
        _ => Err(io::Error::other("this is no complete fatbin; delete it")),
    }
}

/// The magic number, version 1, and the header's size of 16 bytes. The size of the rest follows.
const FATBIN_START: u64 = 0x0010_0001_ba55_ed50;
