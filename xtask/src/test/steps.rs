//! The list of steps. The scheduler starts them in this order, so long ones come first.

use super::{actions, basic, build, unrun};
use crate::process::{Run, cmd};
use crate::{Result, cuda, docs, tools};

/// The test binaries that the `emulator` step runs instead of nextest. It checks that they
/// execute every kernel.
pub const EMULATOR_BINARIES: &[&str] = &["cuda", "gpu"];

const BUILT: &[&str] = &["build"];
const BUILT_WITH_TOOLS: &[&str] = &["build", "tools"];
const BUILT_WITH_EMULATOR: &[&str] = &["build", "tools", "emulator-build"];

/// Every step.
#[rustfmt::skip]
pub static STEPS: &[Step] = &[
    Step::function("basic-build", "compile the program and the basic tests", basic::build)
        .after(&[]).tier(Tier::Basic),
    Step::function("smoke-tests", "one end-to-end case of each main system", basic::smoke_tests)
        .after(&["basic-build"]).slot(Slot::Lane("smoke")).tier(Tier::Basic),
    Step::function("basic-tests", "the quick tests of every crate", basic::crate_tests)
        .after(&["basic-build"]).tier(Tier::Basic),

    // While cargo builds.
    Step::function("cuda-compiler", "install NVIDIA's compiler", actions::cuda_compiler).after(&[]),
    Step::function("build", "compile every target", build::build)
        .after(&["cuda-compiler"]),
    Step::function("emulator-build", "compile the GPU emulator", cuda::emulator::build)
        .after(&["cuda-compiler"]),
    Step::command("format", "rustfmt", &["cargo", "fmt", "--all", "--check"])
        .after(&[]).slot(Slot::Lane("setup")).needs(&["rustfmt"]),
    Step::function("tools", "install the tools of the selected steps", actions::install_tools)
        .after(&[]).slot(Slot::Lane("setup")),
    Step::function("deny", "licences and sources of dependencies", actions::cargo_deny)
        .after(&[]).needs(&["cargo-deny"]),
    Step::function("book", "build the book and check its links", actions::book)
        .after(&[]).needs(&["mdbook"]),
    Step::command("lint", "ruff, mypy and shellcheck", &["scripts/checks/lint.sh"])
        .uses(&["ruff", "mypy", "shellcheck"]).after(&["tools"]),

    Step::lab("lab-slurm", "job scripts under a real Slurm", &["scripts/lab/slurm.sh"])
        .uses(&["slurm", "intel-mpi"]),
    Step::lab("lab-mpi", "ranks over Open MPI, MPICH and Intel MPI", &["scripts/lab/mpi.sh"])
        .uses(&["mpi", "intel-mpi"]),
    Step::lab("lab-linked-mpi", "a build with the feature `mpi`", &["scripts/lab/mpi.sh", "linked"])
        .uses(&["mpi-headers"]),
    Step::lab("lab-network", "two hosts and a network that fails", &["scripts/lab/network.sh"])
        .uses(&["slurm", "network"]),
    Step::lab("lab-nfs", "Slurm on hosts with NFS and no internet", &["scripts/lab/nfs.sh"])
        .uses(&["slurm", "network", "fuse"]),
    Step::function("stored", "open what each release has stored", actions::stored)
        .slot(Slot::Lane("labs")).uses(&["network"]),
    Step::lab("lab-federation", "a federation on separate hosts", &["scripts/lab/federation.sh"])
        .uses(&["network", "firewalls", "faketime"]),
    Step::lab("lab-campus", "a federation behind proxies and relays", &["scripts/lab/campus.sh"])
        .uses(&["network", "firewalls"]),
    Step::lab("lab-consortium", "unlike sites together", &["scripts/lab/consortium.sh", "short"])
        .uses(&["slurm", "network", "firewalls", "python-clients"]),
    Step::function("lab-slow-links", "a federation on slow links", actions::slow_links)
        .slot(Slot::Lane("labs")).uses(&["network"]),
    Step::function("wall-clock", "its benchmark, with a toy model", actions::toy_wall_clock)
        .slot(Slot::Lane("labs")).uses(&["network"]),
    Step::lab("lab-pool", "a pool behind NATs", &["scripts/lab/pool.sh"])
        .uses(&["network", "firewalls"]),

    Step::function("emulator", "CUDA kernels on the emulator", || cuda::emulator::run(&[]))
        .uses(&["mpi"]).after(BUILT_WITH_EMULATOR),
    Step::function("end-to-end-tests", "tests of the root package", actions::end_to_end_tests)
        .uses(&["cargo-nextest", "chromium", "mpi", "nccl"]),
    Step::function("doc-commands", "every command in the docs", || docs::commands::run(&[]))
        .needs(&["network", "mpi"]),
    Step::function("guide", "the tutorials, block by block", || docs::guide::run(&[]))
        .needs(&["network", "python-clients", "llama-cpp"]),
    Step::function("gpu-check", "the check of GPU machines, on the CPU", actions::gpu_check)
        .needs(&["python-clients"]),
    Step::command("gpu-records", "the runs of real GPUs, on the CPU", actions::GPU_RECORDS),
    Step::command("transformers", "exports in Hugging Face's transformers", actions::HF_CHECK)
        .needs(&["python-clients"]),
    Step::command("replay", "training against reference/replay.py", actions::REPLAY_CHECK)
        .needs(&["python-clients"]),
    Step::command("peft", "LoRA against Hugging Face's PEFT", actions::PEFT_CHECK)
        .needs(&["python-clients"]),
    Step::command("lm-eval", "lm_eval and OpenAI's client on the server", actions::LM_EVAL_CHECK)
        .needs(&["python-clients"]),
    Step::command("structured", "reasoning, tool calls and schemas", actions::STRUCTURED_CHECK)
        .needs(&["python-clients", "llama-cpp"]),
    Step::command("wandb", "a run's metrics in Weights & Biases", actions::WANDB_CHECK)
        .needs(&["python-clients"]),
    Step::command("gguf", "GGUF exports in llama.cpp", actions::GGUF_CHECK).needs(&["llama-cpp"]),
    Step::command("pages", "every kind of page in a browser", &["scripts/checks/pages.sh"])
        .uses(&["chromium", "librsvg"]),
    Step::command("alerts", "alert rules, with promtool", &["scripts/checks/alerts.sh"])
        .uses(&["promtool"]),
    // With a thread for each core, these fill the gaps that the remaining steps leave.
    Step::function("crate-tests", "tests of the other packages", actions::crate_tests)
        .uses(&["cargo-nextest", "mpi", "nccl"]),
    Step::command("doctests", "examples in doc comments", actions::DOCTESTS),
    Step::function("examples", "the programs in examples/", actions::examples),
    Step::function("benchmarks", "every benchmark, once", actions::benchmarks),
    Step::function("machine-code", "the kernels' machine code", || cuda::machine_code::run(&[])),
    Step::function("cute", "tensor-core layouts against NVIDIA's CuTe", || cuda::cute::run(&[]))
        .uses(&["cutlass"]),
    Step::function("triton", "Triton's kernels on the emulator", || cuda::triton::run(&[]))
        .uses(&["triton"]).after(&["tools", "emulator-build"]),
    Step::command("deploy", "workflows and deployment files", &["scripts/checks/deploy.sh"])
        .uses(&["shellcheck", "actionlint", "systemd"]),
    // These hold cargo's lock for minutes, so they start after the steps that need it briefly.
    Step::command("clippy", "no warnings from rustc or clippy", actions::CLIPPY).needs(&["clippy"]),
    Step::function("rustdoc", "API documentation without warnings", actions::rustdoc),
    Step::command("no-default-features", "no federation", actions::CLIPPY_WITHOUT_FEDERATION)
        .needs(&["clippy"]),
    Step::function("reference-run", "its script, with a toy model", actions::toy_reference_run)
        .slot(Slot::AllCores).tier(Tier::Full),
    Step::command("arm", "Arm under qemu, and a macOS type check", &["scripts/checks/arm.sh"])
        .slot(Slot::AllCores).tier(Tier::Full),
    Step::command("fuzz", "fuzz the parsers", &["scripts/checks/fuzz.sh", "120"])
        .slot(Slot::AllCores).tier(Tier::Full),
    Step::function("unrun-tests", "find tests that no step ran", unrun::report).slot(Slot::Last),
];

/// Looks a step up by name.
pub fn find(name: &str) -> Result<&'static Step> {
    let step = STEPS.iter().find(|step| step.name == name);
    Ok(step.ok_or(format!("there is no step `{name}`; see `scripts/test.sh --full --list`"))?)
}

/// What a step occupies while it runs.
#[derive(Clone, Copy, PartialEq)]
pub enum Slot {
    /// One core, at low priority.
    Core,
    /// Every core, at low priority.
    AllCores,
    /// No core, because it mostly waits. The steps of a lane run one after another.
    Lane(&'static str),
    /// It starts when all other steps have ended.
    Last,
}

/// How much a run checks, if no steps are named.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// `scripts/test.sh`, which needs nothing but Rust and a C compiler.
    #[default]
    Basic,
    /// `--all`, which is what CI runs. Its steps include the tests of the basic tier.
    All,
    /// `--full`: also the steps that take too long for every commit.
    Full,
}

#[derive(Clone, Copy)]
enum Action {
    Command(&'static [&'static str]),
    Function(fn() -> Result),
}

/// A check that runs in its own process and has its own log.
pub struct Step {
    pub name: &'static str,
    /// A description for `--list`.
    pub about: &'static str,
    /// The steps that must succeed first, if they are selected.
    pub after: &'static [&'static str],
    /// What the `tools` step installs for it.
    pub tools: &'static [&'static str],
    pub slot: Slot,
    /// Whether the whole step is skipped if one of its tools is missing.
    needs_all_tools: bool,
    /// The lowest tier that runs it.
    tier: Tier,
    action: Action,
}

impl Step {
    /// Creates a step that takes one core, after the build.
    const fn new(name: &'static str, about: &'static str, action: Action) -> Self {
        Self {
            name,
            about,
            after: BUILT,
            tools: &[],
            slot: Slot::Core,
            needs_all_tools: false,
            tier: Tier::All,
            action,
        }
    }

    const fn function(name: &'static str, about: &'static str, run: fn() -> Result) -> Self {
        Self::new(name, about, Action::Function(run))
    }

    const fn command(name: &'static str, about: &'static str, words: &'static [&str]) -> Self {
        Self::new(name, about, Action::Command(words))
    }

    const fn lab(name: &'static str, about: &'static str, words: &'static [&str]) -> Self {
        Self::command(name, about, words).slot(Slot::Lane("labs"))
    }

    const fn after(self, after: &'static [&str]) -> Self {
        Self { after, ..self }
    }

    const fn slot(self, slot: Slot) -> Self {
        Self { slot, ..self }
    }

    const fn tier(self, tier: Tier) -> Self {
        Self { tier, ..self }
    }

    /// Names tools that the step asks for itself, or can partly do without. It waits for them.
    const fn uses(self, tools: &'static [&str]) -> Self {
        Self { tools, after: BUILT_WITH_TOOLS, ..self }
    }

    /// Names tools without which the step is skipped.
    const fn needs(self, tools: &'static [&str]) -> Self {
        Self { tools, needs_all_tools: true, ..self }
    }

    /// Returns whether a run of `tier` includes the step.
    pub fn is_in(&self, tier: Tier) -> bool {
        match self.tier {
            Tier::Basic => tier == Tier::Basic,
            lowest => tier >= lowest,
        }
    }

    /// Runs the step in this process.
    pub fn run(&self) -> Result {
        if self.needs_all_tools && !tools::require(self.tools) {
            return Ok(());
        }
        match self.action {
            Action::Command(words) => cmd!(words[0]).args(&words[1..]).run(),
            Action::Function(run) => run(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace;

    #[test]
    fn names_are_unique_and_prerequisites_come_first() {
        for (index, step) in STEPS.iter().enumerate() {
            let is_earlier = |name: &&str| STEPS[..index].iter().any(|it| it.name == *name);
            assert!(!is_earlier(&step.name), "{}", step.name);
            assert!(step.after.iter().all(is_earlier), "{}", step.name);
        }
    }

    #[test]
    fn the_basic_tier_installs_nothing() {
        for step in STEPS.iter().filter(|step| step.is_in(Tier::Basic)) {
            assert!(step.tools.is_empty(), "{}", step.name);
            assert!(step.after.iter().all(|name| find(name).unwrap().is_in(Tier::Basic)));
        }
    }

    #[test]
    fn tools_and_scripts_exist() {
        for step in STEPS {
            for tool in step.tools {
                assert!(tools::names().any(|known| known == *tool), "{}: {tool}", step.name);
            }
            let Action::Command(words) = step.action else { continue };
            for file in words.iter().filter(|it| it.ends_with(".sh") || it.ends_with(".py")) {
                assert!(workspace::root().join(file).is_file(), "{}: {file}", step.name);
            }
        }
    }
}
