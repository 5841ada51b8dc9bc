//! The unchanged program on the stand-in for NVIDIA's driver and NCCL (`tests/emulator/standin`),
//! which `scripts/cuda/build-standin.sh` builds. Hashes are compared with the CPU's in `grid`, and
//! with a single GPU's in `bf16`.

mod defaults;
mod driver_rules;
mod dry_run;
mod handover;
mod inference;
mod kernel_folder;
mod machines;
mod private;
mod self_test;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use neuroshard_kernels::backend::cuda::embedded;

/// A host with stand-in GPUs, and a working directory that has [`CONFIG`] as `run.toml`.
struct Host {
    dir: tempfile::TempDir,
    model: &'static str,
    gpus: usize,
}

/// The result of a shell script.
struct Output {
    code: Option<i32>,
    /// Its stdout, then its stderr.
    text: String,
}

impl Host {
    /// `None` if there is no stand-in, or the program has no kernels.
    fn new(model: &'static str, gpus: usize) -> Option<Self> {
        if !library_dir().join("libcuda.so.1").exists() || embedded::FATBINS.is_empty() {
            assert!(env::var_os("NEUROSHARD_EMULATOR").is_none(), "the stand-in cannot run");
            println!(
                "SKIPPED no-emulator: scripts/cuda/build-standin.sh has not run, or no kernels"
            );
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("run.toml"), CONFIG).unwrap();
        Some(Self { dir, model, gpus })
    }

    /// Runs a shell script, in which `neuroshard` is the program. It must not violate any CUDA
    /// rule. With several GPUs, the driver's calls are delayed: `STANDIN_SEED` selects how.
    #[track_caller]
    fn run(&self, script: &str) -> Output {
        let programs = Path::new(env!("CARGO_BIN_EXE_neuroshard")).parent().unwrap().display();
        let requirements = root().join("scripts/requirements.sh");
        let script =
            format!(". {requirements:?}; mpi_environment; PATH={programs}:$PATH; {script}");
        let mut command = Command::new("bash");
        command.args(["-c", &script]).current_dir(&self.dir).env_remove("CUDA_VISIBLE_DEVICES");
        command.env("LD_LIBRARY_PATH", library_dir());
        command.env("XDG_CACHE_HOME", self.dir.path());
        command.env("STANDIN_GPU", self.model).env("STANDIN_GPUS", self.gpus.to_string());
        command.env("STANDIN_LOG", self.log()).env("TMPDIR", self.dir.path());
        if self.gpus > 1 && env::var_os("STANDIN_SEED").is_none() {
            command.env("STANDIN_SEED", "1");
        }
        _ = fs::remove_file(self.log());
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!text.contains("stand-in violation"), "{}: {text}", self.model);
        Output { code: output.status.code(), text }
    }

    /// The state hash of `run.toml` in `grid` on the CPU, with more `arguments`.
    fn cpu_hash(&self, arguments: &str) -> String {
        self.run(&format!("rm -rf cpu; {TRAIN} --out cpu --set device.kind=cpu {arguments}"))
            .state_hash()
    }

    /// The state hash of `run.toml` on one GPU, with more `arguments`.
    fn single_gpu_hash(&self, arguments: &str) -> String {
        let ran = self.run(&format!("rm -rf single; {TRAIN} --out single {arguments}"));
        ran.expect(0, &["cuda:0 stand-in"]).state_hash()
    }

    /// The kernels that the last script has `loaded` or `launched`.
    fn kernels(&self, event: &str) -> BTreeSet<String> {
        let log = fs::read_to_string(self.log()).unwrap_or_default();
        log.lines().filter_map(|line| Some(line.strip_prefix(event)?.trim().to_owned())).collect()
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("standin.log")
    }
}

impl Output {
    /// Checks the exit code, and that the text has all `phrases`.
    #[track_caller]
    fn expect(self, code: i32, phrases: &[&str]) -> Self {
        assert_eq!(self.code, Some(code), "{}", self.text);
        for phrase in phrases {
            assert!(self.text.contains(phrase), "no `{phrase}` in:\n{}", self.text);
        }
        self
    }

    #[track_caller]
    fn without(self, phrase: &str) -> Self {
        assert!(!self.text.contains(phrase), "`{phrase}` in:\n{}", self.text);
        self
    }

    #[track_caller]
    fn state_hash(self) -> String {
        let text = self.expect(0, &["state hash"]).text;
        text.lines().find_map(|line| line.strip_prefix("state hash")).unwrap().trim().to_owned()
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn library_dir() -> PathBuf {
    root().join("target/emulator/standin")
}

fn is_full_run() -> bool {
    env::var_os("NEUROSHARD_TEST_FULL").is_some()
}

const TRAIN: &str = "neuroshard train --config run.toml";
const BF16: &str = "--set numerics.profile=bf16";
/// The smallest model for the warpgroup kernels and for eight ranks. From step 2 on, graphs run.
const CONFIG: &str = "
model = { width = 24, layers = 1, heads = 1, kv_heads = 1, head_dim = 64, ffn = 24, vocab = 264 }
train = { steps = 3, seq_len = 8, batch_sequences = 8, eval_sequences = 0, sample_every = 0 }
device = { threads = 1, self_test = false }
parallel.oversubscribe = true
";
