#!/usr/bin/env bash
# Runs the checks of the project; the same here and in continuous integration.
#
#   scripts/test.sh [quick | --full] [--seed N]
#
# Without arguments it runs every check, and a sample of the long sweeps (kills at random times, planted bugs in
# kernels, mutated messages). Each run draws a new sample; --seed N repeats the sample of an earlier run. `quick` runs
# format, clippy, unit tests, operations and one small training. --full runs the whole sweeps, fuzzing, a dispute
# on slow links, a dry run of gpu_check.sh, and Arm under qemu.
# Needs a Rust toolchain and a C compiler, and says what is missing and how to get it. The logs
# are in target/steps.
set -euo pipefail
cd "$(dirname "$0")/.."

kind=normal seed=
while [ $# -gt 0 ]; do
  case $1 in
    quick) kind=quick; shift ;;
    --full) kind=full; shift ;;
    --seed) seed=${2:?}; shift 2 ;;
    *) echo "unknown argument $1; see the head of $0" >&2; exit 2 ;;
  esac
done

. scripts/requirements.sh
require_rust
require_cc
. scripts/steps.sh

# The tests read these: the seed of the samples, and whether to run the whole sweeps.
export NEUROSHARD_TEST_SEED=${seed:-$(od -An -N3 -tu4 /dev/urandom | tr -d ' ')}
[ $kind != full ] || export NEUROSHARD_TEST_FULL=1
# Else new runs would take other sums on GPUs and on CPUs with AMX, and miss the hashes that tests expect.
# scripts/gpu_check.sh tests a real GPU.
export NEUROSHARD_ARITHMETIC=bf16 CUDA_VISIBLE_DEVICES=
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
echo "the seed of the samples is $NEUROSHARD_TEST_SEED (--seed $NEUROSHARD_TEST_SEED repeats them)"

format() {
  cargo fmt --version >/dev/null 2>&1 ||
    { echo "SKIPPED LOUDLY: cargo fmt is not installed (rustup component add rustfmt)"; return 0; }
  cargo fmt --check
}

# Licences and sources of the crates that we use (deny.toml), and with --full their known faults.
crates() {
  require_conda_tool cargo-deny cargo-deny=0.19 ||
    { echo "SKIPPED LOUDLY: cargo-deny is not installed (cargo install cargo-deny, or conda-forge)"; return 0; }
  cargo deny --log-level error check licenses bans sources $([ $kind != full ] || echo advisories)
}

# Without a CUDA compiler the program has no GPU kernels. Everything else can still be checked.
cuda_compiler() {
  scripts/setup-cuda.sh || echo "SKIPPED LOUDLY: no CUDA compiler, so kernels for GPUs are not checked"
}

# build TARGETS...: builds tests, with clippy and without warnings. `executables` reads cargo's messages.
build() {
  clippy-driver --version >/dev/null 2>&1 ||
    echo "SKIPPED LOUDLY: clippy is not installed (rustup component add clippy)"
  cargo test --locked --no-run --message-format=json-render-diagnostics "$@" >>"$target/built.json"
}

# Builds the program, all tests and benches, and the examples, one of which the network lab needs.
build_all() { build --lib --test '*' --bench '*' && cargo build --locked --examples; }

# Everything must compile, but only these tests run.
build_quick() { build_all && rm "$target/built.json" && build --lib --test ops; }

# Prints a line for each test executable: kind, name and path.
executables() {
  sed -nE '/"profile":\{[^}]*"test":true/s/.*"kind":\["([a-z]+)"\].*"name":"([^"]+)","src_path".*"executable":"([^"]+)".*/\1 \2 \3/p' \
    "$target/built.json" | sort -u
}

# begin_tests NAME [ARGUMENTS...]: starts a test executable. The output of passed tests shows what they skipped.
declare -A begun=()
begin_tests() {
  local path
  path=$(executables | awk -v name="$1" '$2 == name { print $3 }')
  begun[$1]=yes
  # Without --bench, a benchmark runs each case once.
  if [ "$1" = suite ]; then
    begin 1 "benchmarks, once each" "$path"
  else
    begin 1 "tests: ${1/neuroshard/unit}" "$path" --show-output "${@:2}"
  fi
}

# Starts every test executable that has not been started by name.
begin_other_tests() {
  local name
  for name in $(executables | cut -d' ' -f2); do
    [ -n "${begun[$name]:-}" ] || begin_tests "$name"
  done
}

# A training has the same result on one rank and on two.
small_training() {
  export NEUROSHARD=$NEUROSHARD_BIN
  . tests/lab/checks.sh
  local dir sets one two
  dir=$(mktemp -d)
  read -ra sets <<<"$(small_run_arguments)"
  "$NEUROSHARD" train "${sets[@]}" --set train.steps=50 --set run.dir="$dir/one" &&
    "$NEUROSHARD" train "${sets[@]}" --set train.steps=50 --set run.dir="$dir/two" --ranks 2
  one=$(state_hash "$dir/one" 50) two=$(state_hash "$dir/two" 50)
  rm -rf "$dir"
  echo "one rank: $one, two ranks: $two"
  [ -n "$one" ] && [ "$one" = "$two" ]
}

# Builds the emulator while cargo builds the program. If something is missing, scripts/test-emulator.sh says so.
emulator() {
  if command -v g++ >/dev/null && [ -f target/cuda/nvidia/cu13/include/cuda_bf16.h ]; then
    scripts/cuda/build-emulator.sh library replay replay_asan replay_tsan && scripts/cuda/build-standin.sh
  fi
}

machine_code() {
  if [ -x target/cuda/nvidia/cu13/bin/cuobjdump ]; then
    scripts/check-kernels.sh
  else
    echo "SKIPPED LOUDLY: no CUDA compiler, so the kernels' machine code is not inspected"
  fi
}

documentation() { RUSTDOC=$PWD/scripts/document-for-checks.sh cargo test --locked --doc; }

# The examples of the library's API, each on the result of the first.
examples() {
  local dir programs=$target/debug/examples
  dir=$(mktemp -d)
  "$programs/train" "$dir/run" && "$programs/generate" "$dir/run" "$(prompt_of "$dir/run")" &&
    "$programs/audit" "$dir/run" && rm -rf "$dir"
}

# Some text in the language of a run's model.
prompt_of() { "$NEUROSHARD" generate --checkpoint "$1" --tokens 4 --temperature 1 2>/dev/null; }

without_features() {
  scripts/check-without-features.sh || return
  [ $kind != full ] || CARGO_TARGET_DIR=$target/no-features cargo check --locked --no-default-features
}

# Installs what the labs need while cargo builds. Their scripts report what is missing.
lab_packages() { { require_browser; require_lab && require_network && require_firewalls && require_faketime; } >/dev/null || true; }
clients() { { require_llama_cpp && require_lm_eval; } >/dev/null || true; }

export NEUROSHARD_BIN=$target/debug/neuroshard NEUROSHARD=$target/debug/neuroshard
export RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/compile-for-checks.sh
rm -f "$target/built.json"
begin_in tools "format" format

if [ $kind = quick ]; then
  begin 2 "build, with clippy" build_quick
  all_ended || { summary; exit 1; }
  begin_tests ops --skip aggregate:: --skip collective_ --skip model_reference::
  begin_tests neuroshard
  begin 1 "a small training" small_training
  summary
  exit
fi

begin 1 "crates of others" crates
begin 1 "CUDA compiler" cuda_compiler
all_ended || { summary; exit 1; }
begin_in tools "packages for the labs" lab_packages
begin_in tools "llama.cpp and lm_eval" clients
begin 1 "build, with clippy" build_all
begin 1 "emulator of a GPU" emulator
all_ended || { summary; exit 1; }

# Some scripts run a test executable themselves. They find it here.
export NEUROSHARD_TESTS=$STEPS/tests NETSIM=$target/debug/examples/netsim
mkdir -p "$NEUROSHARD_TESTS"
while read -r sort name path; do
  [ "$sort" != test ] || ln -sf "$path" "$NEUROSHARD_TESTS/$name"
done < <(executables)

begin_in labs "job scripts under a real Slurm" scripts/lab/slurm.sh
begin_in labs "ranks over real MPIs" scripts/lab/mpi.sh
begin_in labs "two hosts and a network that is cut" scripts/lab/network.sh
begin_in labs "a federation on hosts of their own" scripts/lab/federation.sh
begin_in labs "a federation in campus networks" scripts/lab/campus.sh
begin_in labs "the reference run, in short" scripts/reference-run.sh short
# The reference run has a dispute too.
begin_in labs "a federation on slow links" env DISPUTE="${NEUROSHARD_TEST_FULL:-0}" scripts/lab/slow-links.sh
begin_in labs "a pool behind NATs" scripts/lab/pool.sh

# The long steps start first. Test executables come late too: with a thread for each core, they fill the gaps at the end.
begin 1 "kernels on the emulator, and planted bugs" scripts/test-emulator.sh
begun[cuda]="by scripts/test-emulator.sh"
begin_tests federation
begin 1 "every documented command" scripts/test-docs.sh
begin_tests cli
[ $kind != full ] || begin 1 "the check of GPU machines, dry, on the CPU" \
  scripts/gpu_check.sh --dry-run --out "$target/gpu-check" --minutes 10
begin 1 "documentation and doctests, warnings denied" documentation
begin 1 "the library without default features" without_features
begin 1 "pages in a real browser" scripts/checks/report-page.sh
begin 1 "the dashboard of a node in a real browser" scripts/checks/node-page.sh
begin 1 "alert rules, with promtool" scripts/checks/alerts.sh
begin 1 "the guide, block by block" scripts/test-guide.sh
begin 1 "directories for Hugging Face's transformers" scripts/test-hf.sh "$NEUROSHARD_BIN"
begin 1 "lm_eval and OpenAI's client against the server" scripts/test-lm-eval.sh "$NEUROSHARD_BIN"
begin 1 "GGUF files in llama.cpp" scripts/test-gguf.sh
begin 1 "machine code of the kernels" machine_code
begin 1 "examples" examples
begin 1 "workflows and deployment files" scripts/checks/deploy.sh
begin_tests train
begin_tests ops
begin_other_tests
[ $kind != full ] || begin 2 "Arm under qemu, and macOS type-checked" scripts/checks/arm.sh
[ $kind != full ] || begin 2 "fuzzing" scripts/checks/fuzz.sh 120
summary
