//! Whether a library can start under this launcher, as far as that shows before `MPI_Init`.
//!
//! A library that cannot often ends the process inside that call, when no fallback is possible.
//! A rule here refuses only what is known to fail. Anything else is tried.

use std::ffi::c_void;
use std::path::{Path, PathBuf};
use std::{env, fs};

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW};

use crate::launcher;
use crate::launcher::{Environment, Launcher};

/// Why the loaded library, whose name is `library`, cannot start. `None` if it may.
pub fn obstacle(library: &str, environment: Environment<'_>) -> Option<&'static str> {
    let launcher = launcher::detect(environment)?;
    let has = |name| environment(name).is_some();
    if library.contains("Open MPI") {
        let is_pmi2 = launcher::slurm_process(environment).is_some() && !has("PMIX_RANK");
        return match launcher {
            Launcher::Hydra => Some("does not belong to this launcher, the mpirun of another MPI"),
            Launcher::Pmi if is_pmi2 && !has_slurm_pmi() => {
                Some("was built without Slurm's PMI-2, so it needs srun --mpi=pmix")
            }
            _ => None,
        };
    }
    let is_intel = library.contains("Intel");
    let speaks_pmix = match is_intel {
        true => has("I_MPI_PMI_LIBRARY") || has("I_MPI_PMI"),
        false => has_symbol("PMIx_Init"),
    };
    match launcher {
        Launcher::OpenMpi if !speaks_pmix => {
            return Some("does not belong to this launcher, the mpirun of Open MPI");
        }
        Launcher::Pmix if !speaks_pmix => {
            return Some("does not speak PMIx, so under Slurm it needs srun --mpi=pmi2");
        }
        _ => {}
    }
    let is_shared_memory = environment("I_MPI_FABRICS").is_some_and(|fabrics| fabrics == "shm");
    let needs_libfabric = is_intel && !is_shared_memory && !has("I_MPI_OFI_LIBRARY");
    (needs_libfabric && !load_libfabric()).then_some("finds no libfabric; source its vars.sh")
}

/// Whether Open MPI has a component for Slurm's PMI. Version 5 has none.
fn has_slurm_pmi() -> bool {
    let dirs = Vec::from_iter(library_dir().iter().flat_map(|it| COMPONENTS.map(|d| it.join(d))));
    ["mca_pmix_s1", "mca_pmix_s2"].iter().any(|component| {
        has_symbol(&format!("{component}_component"))
            || dirs.iter().any(|dir| dir.join(format!("{component}.so")).exists())
    })
}

/// Intel MPI loads libfabric by its name. Without its `vars.sh`, that misses its own copy.
fn load_libfabric() -> bool {
    let load = |path: &Path| {
        // SAFETY: MPI_Init would load this library too. It is never unloaded.
        unsafe { Library::open(Some(path), RTLD_NOW | RTLD_GLOBAL) }.map(Library::into_raw).is_ok()
    };
    if load(LIBFABRIC.as_ref()) {
        return true;
    }
    let Some(dir) = library_dir().filter(|dir| dir.join(LIBFABRIC).exists()) else { return false };
    if env::var_os(PROVIDER_VARIABLE).is_none() {
        // SAFETY: MPI_Init, which follows, changes the environment too. So the same condition
        // holds for both: no other thread may read it from C while the ranks connect.
        unsafe { env::set_var(PROVIDER_VARIABLE, &dir) };
    }
    load(&dir.join(LIBFABRIC))
}

/// Whether the program or any library that it has loaded globally defines `name`.
fn has_symbol(name: &str) -> bool {
    // SAFETY: nothing is read through the symbol or called.
    unsafe { Library::this().get::<*const c_void>(name) }.is_ok()
}

/// The directory of the libmpi that is loaded.
fn library_dir() -> Option<PathBuf> {
    let maps = fs::read_to_string("/proc/self/maps").ok()?;
    let mut paths = maps.lines().filter_map(|line| Some(Path::new(&line[line.find('/')?..])));
    let is_mpi = |name: &std::ffi::OsStr| name.to_string_lossy().starts_with("libmpi");
    Some(paths.find(|path| path.file_name().is_some_and(is_mpi))?.parent()?.to_owned())
}

/// Where Open MPI's components are, from its library: by default, and on Debian.
const COMPONENTS: [&str; 2] = ["openmpi", "openmpi/lib/openmpi3"];
const LIBFABRIC: &str = "libfabric.so.1";
const PROVIDER_VARIABLE: &str = "FI_PROVIDER_PATH";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_refused_under_launchers_that_cannot_start_them() {
        let step = ["SLURM_STEP_ID", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS"];
        let pmi2 = [&step[..], &["PMI_RANK"]].concat();
        let pmix = [&step[..], &["PMIX_RANK"]].concat();
        // This process has loaded no MPI, so it has neither components nor PMIx.
        let cases: [(&[&str], [bool; 2]); 5] = [
            (&["OMPI_COMM_WORLD_SIZE", "PMIX_RANK"], [true, false]),
            (&["PMI_RANK", "MPI_LOCALRANKID"], [false, true]),
            (&pmi2, [false, true]),
            (&pmix, [true, false]),
            (&["PALS_RANKID", "PMIX_RANK"], [true, true]),
        ];
        for (variables, want) in cases {
            let environment = |name: &str| variables.contains(&name).then(|| "1".to_owned());
            let fits = |library| obstacle(library, &environment).is_none();
            assert_eq!(["Open MPI v5.0.11", "MPICH 4.0.2"].map(fits), want, "{variables:?}");
        }
    }
}
