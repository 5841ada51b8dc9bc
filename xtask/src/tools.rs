//! Installs the programs that the checks need.
//!
//! System packages come from apt, if we are root or have passwordless sudo. Everything else goes
//! into one directory: `NEUROSHARD_TOOLS` (an absolute path), by default `target/tools`.

use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{Run, cmd, which};
use crate::skips::skip;
use crate::{Result, workspace};

/// Each function installs its tool unless it is there, and fails if the tool cannot be had.
type Install = fn() -> Result;

const TOOLS: &[(&str, Install)] = &[
    ("rustfmt", || rustup_component("rustfmt", "rustfmt")),
    ("clippy", || rustup_component("clippy-driver", "clippy")),
    ("cargo-nextest", || rust_program("cargo-nextest", "0.9.132")),
    ("cargo-deny", || rust_program("cargo-deny", "0.19.0")),
    ("mdbook", || rust_program("mdbook", "0.5.2")),
    ("actionlint", || conda_programs(&["actionlint"], "actionlint=1.7")),
    ("shellcheck", || conda_programs(&["shellcheck"], "shellcheck=0.11")),
    ("ruff", || conda_programs(&["ruff"], "ruff=0.16")),
    ("mypy", || conda_programs(&["mypy"], "mypy=2.3")),
    ("llama-cpp", || conda_programs(LLAMA_CPP_PROGRAMS, "llama.cpp=*=cpu*")),
    ("python-clients", python_clients),
    ("nccl", nccl),
    ("cutlass", || wheels("cutlass", &[CUTLASS_WHEEL])),
    ("triton", || wheels("triton", TRITON_WHEELS)),
    ("promtool", promtool),
    ("chromium", chromium),
    ("librsvg", || apt_programs(&["rsvg-convert"], &["librsvg2-bin"])),
    ("faketime", || apt_programs(&["faketime"], &["faketime"])),
    ("systemd", || apt_programs(&["systemd-analyze"], &["systemd"])),
    ("mpi", mpi),
    ("intel-mpi", intel_mpi),
    ("mpi-headers", mpi_headers),
    ("slurm", slurm),
    ("network", network),
    ("firewalls", firewalls),
    ("fuse", fuse),
];

const LLAMA_CPP_PROGRAMS: &[&str] =
    &["llama-server", "llama-completion", "llama-quantize", "llama-gguf-hash"];
const PYTHON_CLIENTS: &[&str] = &[
    "lm_eval[api,hf]==0.4.13",
    "transformers==5.27.*",
    "openai==3.*",
    "langchain-openai==1.*",
    // Only for the chat templates of real models, which it ships.
    "trl==1.21.0",
    // For reference/replay.py, whose other packages come with transformers.
    "blake3==1.*",
    "wandb==0.32.*",
];
const CUTLASS_WHEEL: &str = "nvidia-cutlass==4.2.0.0";
const TRITON_WHEELS: &[&str] = &["triton==3.9.0", "numpy==2.*"];
const INTEL_MPI_WHEEL: &str = "impi_rt==2021.17.2";
const NCCL_WHEEL: &str = "nvidia-nccl-cu12==2.32.3";

/// `cargo xtask require NAME...`
pub fn run(names: &[String]) -> Result {
    let wanted: Vec<&str> = names.iter().map(String::as_str).collect();
    if wanted.is_empty() {
        let known: Vec<_> = self::names().collect();
        return Err(format!("name some of these tools: {}", known.join(", ")).into());
    }
    if !require(&wanted) {
        return Err("a tool is missing".into());
    }
    Ok(())
}

/// Returns the names that [`require`] accepts.
pub fn names() -> impl Iterator<Item = &'static str> {
    TOOLS.iter().map(|(name, _)| *name)
}

/// Installs the tools that are missing, and returns whether all are there now. Each tool that
/// cannot be installed is reported as a skip, with its name as the id.
pub fn require(names: &[&str]) -> bool {
    let mut has_all = true;
    for name in names {
        if let Err(error) = install(name) {
            skip(name, error);
            has_all = false;
        }
    }
    has_all
}

/// Installs a tool unless it is there. Concurrent callers wait for each other.
pub fn install(name: &str) -> Result {
    let Some((_, install)) = TOOLS.iter().find(|(known, _)| *known == name) else {
        return Err(format!("xtask/src/tools.rs has no tool `{name}`").into());
    };
    fs::create_dir_all(bin_dir())?;
    let lock = File::create(dir().join(format!("{name}.lock")))?;
    lock.lock()?;
    install()
}

fn dir() -> PathBuf {
    workspace::root().join(env::var_os("NEUROSHARD_TOOLS").unwrap_or("target/tools".into()))
}

/// Returns the directory of the installed programs, which belongs on the `PATH`.
pub fn bin_dir() -> PathBuf {
    dir().join("bin")
}

/// Returns `LD_LIBRARY_PATH` with the directory of the tool `nccl` at its end.
pub fn library_path() -> Result<OsString> {
    let given = env::var_os("LD_LIBRARY_PATH");
    let dirs = given.iter().flat_map(env::split_paths);
    Ok(env::join_paths(dirs.chain([nccl_dir()]))?)
}

fn nccl_dir() -> PathBuf {
    dir().join("nccl/nvidia/nccl/lib")
}

/// Returns the directory with CuTe's headers once the tool `cutlass` is installed.
pub fn cutlass_headers() -> PathBuf {
    dir().join("cutlass/cutlass_library/source/include")
}

/// Returns the directory for `PYTHONPATH` once the tool `triton` is installed.
pub fn triton_packages() -> PathBuf {
    dir().join("triton")
}

/// Makes `program` available as `name`. A symlink would not do: Python locates its environment
/// from the path it was started by.
fn expose(name: &str, program: &Path) -> Result {
    if !program.is_file() {
        return Err(format!("{} was not installed", program.display()).into());
    }
    let draft = bin_dir().join(format!(".{name}"));
    fs::write(&draft, format!("#!/bin/sh\nexec '{}' \"$@\"\n", program.display()))?;
    fs::set_permissions(&draft, fs::Permissions::from_mode(0o755))?;
    Ok(fs::rename(draft, bin_dir().join(name))?)
}

/// Fills the tool directory `name` with `fill`, unless it is complete and has this `version`.
fn install_into(name: &str, version: &str, fill: impl FnOnce(&Path) -> Result) -> Result {
    let prefix = dir().join(name);
    let stamp = prefix.join("installed");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == version) {
        return Ok(());
    }
    println!("installing {name} into {}", prefix.display());
    if prefix.exists() {
        fs::remove_dir_all(&prefix)?;
    }
    fill(&prefix)?;
    Ok(fs::write(stamp, version)?)
}

fn has_all(programs: &[&str]) -> bool {
    programs.iter().all(|program| which(program).is_some())
}

fn rustup_component(program: &str, component: &str) -> Result {
    if !cmd!(program, "--version").succeeds() {
        cmd!("rustup", "component", "add", component).read()?;
    }
    Ok(())
}

/// Installs a binary from conda-forge if possible, because compiling takes minutes.
fn rust_program(name: &str, version: &str) -> Result {
    if has_all(&[name]) {
        return Ok(());
    }
    if conda_programs(&[name], &format!("{name}={version}")).is_ok() {
        return Ok(());
    }
    println!("conda-forge is not available, so {name} is compiled from source");
    let prefix = dir().join(name);
    let mut install = cmd!("cargo", "install", "--locked", "--debug", "--version", version, name);
    install.env_remove("CARGO_TARGET_DIR");
    install.arg("--root").arg(&prefix).read()?;
    expose(name, &prefix.join("bin").join(name))
}

fn conda_create(prefix: &Path, packages: &[&str]) -> Result {
    let client = ["micromamba", "mamba", "conda"].into_iter().find(|name| has_all(&[name]));
    let Some(client) = client else {
        return Err(format!("install micromamba to get {} from conda-forge", packages[0]).into());
    };
    let mut create = cmd!(client, "create", "--quiet", "--yes", "--prefix", prefix);
    create.args(["--override-channels", "--channel", "conda-forge"]).args(packages);
    // Python compiles the few modules that it imports.
    create.env("MAMBA_COMPILE_PYC", "false").read()?;
    Ok(())
}

fn conda_programs(programs: &[&str], package: &str) -> Result {
    if has_all(programs) {
        return Ok(());
    }
    install_into(programs[0], package, |prefix| conda_create(prefix, &[package]))?;
    let installed = dir().join(programs[0]).join("bin");
    programs.iter().try_for_each(|program| expose(program, &installed.join(program)))
}

fn pip_install(python: &Path) -> Command {
    cmd!(python, "-m", "pip", "install", "--quiet", "--no-compile")
}

/// Provides `lm_eval`, and `clients-python` with PyTorch, transformers and OpenAI's client.
fn python_clients() -> Result {
    install_into("python-clients", &PYTHON_CLIENTS.join(" "), |prefix| {
        // This PyTorch is a 200 MB download. PyPI's brings gigabytes of CUDA libraries.
        let packages = ["pytorch=2.13=cpu_generic*", "python=3.12", "pip"];
        if let Err(error) = conda_create(prefix, &packages) {
            println!("{error}\ninstalling PyTorch from PyPI instead");
            let mut venv = cmd!("python3", "-m", "venv", "--clear", prefix);
            if !venv.succeeds() {
                apt_install(&["python3-venv"])?;
                venv.run()?;
            }
        }
        let python = prefix.join("bin/python");
        pip_install(&python).args(PYTHON_CLIENTS).read()?;
        expose("clients-python", &python)?;
        expose("lm_eval", &prefix.join("bin/lm_eval"))
    })
}

/// Unpacks packages from PyPI, without their dependencies.
fn wheels(name: &str, packages: &[&str]) -> Result {
    install_into(name, &packages.join(" "), |prefix| {
        shell_function("require_pip").read()?;
        pip_install(Path::new("python3"))
            .args(packages)
            .args(["--no-deps", "--target"])
            .arg(prefix)
            .read()?;
        Ok(())
    })
}

fn nccl() -> Result {
    wheels("nccl", &[NCCL_WHEEL])
}

/// Calls a function of scripts/requirements.sh, which has what is needed before xtask can be built.
fn shell_function(name: &str) -> Command {
    cmd!("bash", "-c", r#". scripts/requirements.sh && "$@""#, "bash", name)
}

fn apt_install(packages: &[&str]) -> Result {
    let names = packages.join(" ");
    println!("installing with apt: {names}");
    match shell_function("install_packages").args(packages).read() {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("run `apt install {names}` as root\n{error}").into()),
    }
}

fn apt_programs(programs: &[&str], packages: &[&str]) -> Result {
    if has_all(programs) {
        return Ok(());
    }
    apt_install(packages)
}

/// Only unpacks the package, because installing it would start a Prometheus server.
fn promtool() -> Result {
    if has_all(&["promtool"]) {
        return Ok(());
    }
    let prefix = dir().join("promtool");
    fs::create_dir_all(&prefix)?;
    let script = "{ apt-get download promtool || apt-get download prometheus; } && \
                  dpkg-deb -x ./*.deb . && rm ./*.deb";
    let unpack = || cmd!("sh", "-c", script).current_dir(&prefix).read();
    if unpack().is_err() {
        // Without packages, this only updates apt's index.
        shell_function("install_packages").read()?;
        unpack()?;
    }
    expose("promtool", &prefix.join("usr/bin/promtool"))
}

fn chromium() -> Result {
    if has_all(&["chromium"]) {
        return Ok(());
    }
    match ["google-chrome", "chromium-browser", "chrome"].into_iter().find_map(which) {
        Some(browser) => expose("chromium", &browser),
        None => apt_install(&["chromium"]),
    }
}

fn mpi() -> Result {
    apt_programs(&["mpirun.openmpi", "mpirun.mpich"], &["openmpi-bin", "mpich"])
}

/// Provides `mpirun.intel`, which puts only Intel's programs on the `PATH`, as many sites do.
fn intel_mpi() -> Result {
    install_into("intel-mpi", INTEL_MPI_WHEEL, |prefix| {
        shell_function("require_pip").read()?;
        // `--target` would lose the libraries, and Debian's pip would add `local/` to the prefix.
        pip_install(Path::new("python3"))
            .args([INTEL_MPI_WHEEL, "--no-deps", "--ignore-installed", "--prefix"])
            .arg(prefix)
            .env("DEB_PYTHON_INSTALL_LAYOUT", "deb_system")
            .read()?;
        let script = prefix.join("mpirun.intel");
        let bin = prefix.join("bin").display().to_string();
        fs::write(&script, format!("#!/bin/sh\nPATH='{bin}':$PATH exec '{bin}/mpirun' \"$@\"\n"))?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        expose("mpirun.intel", &script)
    })
}

/// Provides what the cargo feature `mpi` needs to build: Open MPI's headers, and libclang.
fn mpi_headers() -> Result {
    install("mpi")?;
    let has_header =
        cmd!("mpicc.openmpi", "-E", "-include", "mpi.h", "-xc", "/dev/null").succeeds();
    let clang = cmd!("find", "/usr/lib", "-name", "libclang.so", "-print", "-quit").output()?;
    if !has_header || clang.stdout.is_empty() {
        apt_install(&["libopenmpi-dev", "libclang-dev"])?;
    }
    Ok(())
}

/// Checks that we may create the private hosts of a lab.
fn namespaces() -> Result {
    if cmd!("id", "-u").read()? != "0" {
        return Err("the labs need root for their private hosts and networks".into());
    }
    apt_programs(&["ip"], &["iproute2"])?;
    if !cmd!("unshare", "--pid", "--fork", "--net", "--uts", "--ipc", "--mount", "true").succeeds()
    {
        return Err("this machine does not allow private namespaces (unshare)".into());
    }
    Ok(())
}

fn slurm() -> Result {
    namespaces()?;
    install("mpi")?;
    // `srun --mpi=pmix` loads libpmix.so, a name that only the development package has.
    let pmix = cmd!("find", "-L", "/usr/lib", "-name", "libpmix.so", "-print", "-quit").output()?;
    if pmix.stdout.is_empty() || !has_all(&["sbatch", "slurmctld", "slurmd", "munged"]) {
        apt_install(&["slurm-wlm", "munge", "libpmix-dev"])?;
    }
    Ok(())
}

fn network() -> Result {
    namespaces()?;
    if !Path::new("/dev/net/tun").exists() {
        return Err("the network lab needs /dev/net/tun".into());
    }
    Ok(())
}

fn fuse() -> Result {
    namespaces()?;
    if !Path::new("/dev/fuse").exists() {
        return Err("the imitation of NFS needs /dev/fuse".into());
    }
    if !cmd!("pkg-config", "--exists", "fuse3").succeeds() {
        apt_install(&["libfuse3-dev", "pkg-config"])?;
    }
    Ok(())
}

fn firewalls() -> Result {
    namespaces()?;
    apt_programs(&["nft"], &["nftables"])?;
    let nat = "table ip t { chain c { type nat hook postrouting priority 100; masquerade; }; }";
    if !cmd!("unshare", "--net", "nft", nat).succeeds() {
        return Err("the kernel lacks nftables or NAT".into());
    }
    Ok(())
}
