//! Where to look for the MPI library.
//!
//! Many sites put only MPI's programs on the `PATH`, and not its library on `LD_LIBRARY_PATH`. The
//! system's own library would then be loaded, which the launcher may not be able to start.

use std::path::{Path, PathBuf};
use std::{env, fs, iter};

use crate::launcher;
use crate::launcher::{Environment, Launcher};

/// The files to load, in the order in which to try them.
pub fn candidates(environment: Environment<'_>) -> Vec<PathBuf> {
    if let Some(path) = environment(LIBRARY_VARIABLE) {
        return vec![path.into()];
    }
    let families = match launcher::detect(environment) {
        None | Some(Launcher::OpenMpi | Launcher::Pmix) => [OPEN_MPI, MPICH],
        Some(Launcher::Hydra | Launcher::Pmi | Launcher::Pals) => [MPICH, OPEN_MPI],
    };
    let names = [families[0], families[1], &["libmpi.so"]].concat();
    let launcher = ancestors().find(|program| is_launcher(program));
    let launcher = launcher.or_else(|| mpirun_on(&environment("PATH")?));
    let beside = launcher.map(|program| libraries_beside(&program, &names)).unwrap_or_default();
    beside.into_iter().chain(names.iter().map(PathBuf::from)).collect()
}

/// The programs of this process's parent, of its parent, and so on, as far as they can be seen.
fn ancestors() -> impl Iterator<Item = PathBuf> {
    let parent = |process: &u32| {
        let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
    };
    let processes = iter::successors(Some(std::os::unix::process::parent_id()), parent);
    processes.filter_map(|process| fs::read_link(format!("/proc/{process}/exe")).ok())
}

fn is_launcher(program: &Path) -> bool {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    LAUNCHERS.iter().any(|launcher| name.starts_with(launcher))
}

fn mpirun_on(path: &str) -> Option<PathBuf> {
    let programs = env::split_paths(path).flat_map(|dir| [dir.join("mpirun"), dir.join("mpiexec")]);
    programs.filter_map(|program| program.canonicalize().ok()).find(|program| program.is_file())
}

/// The files with these `names` in the installation of `program`.
fn libraries_beside(program: &Path, names: &[&str]) -> Vec<PathBuf> {
    let Some(prefix) = program.ancestors().nth(2) else { return Vec::new() };
    let paths = names.iter().flat_map(|name| LIBRARY_DIRS.map(|dir| prefix.join(dir).join(name)));
    paths.filter(|path| path.is_file()).collect()
}

/// Names the libmpi.so to use.
pub const LIBRARY_VARIABLE: &str = "NEUROSHARD_MPI_LIB";
const OPEN_MPI: &[&str] = &["libmpi.so.40"];
/// The standard ABI comes last, because some libraries ship a draft of it beside their own.
const MPICH: &[&str] = &["libmpi.so.12", "libmpich.so.12", "libmpi_abi.so.1"];
/// How the names of launchers begin, and those of the daemons that they start on other hosts.
const LAUNCHERS: [&str; 6] = ["mpirun", "mpiexec", "mpispawn", "hydra_", "orte", "prte"];
/// Older versions of Intel MPI use the last one.
const LIBRARY_DIRS: [&str; 3] = ["lib", "lib64", "lib/release"];

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_library_beside_the_mpirun_on_the_path_comes_first() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().canonicalize().unwrap();
        let library = dir.join("intel/lib/release/libmpi.so.12");
        for file in [&dir.join("intel/bin/mpirun"), &library] {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        symlink(dir.join("intel/bin/mpirun"), dir.join("mpirun")).unwrap();
        let path = format!("/nowhere:{}", dir.display());
        let found = candidates(&|name| (name == "PATH").then(|| path.clone()));
        assert_eq!(found[..2], [library, "libmpi.so.40".into()]);
        // The variable allows no other.
        assert_eq!(candidates(&|_| Some(path.clone())), [Path::new(&path)]);
    }
}
