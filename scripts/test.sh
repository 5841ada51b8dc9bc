#!/usr/bin/env bash
# Runs the checks of the project; the same here and in continuous integration.
#
#   scripts/test.sh [quick | --full] [--seed N]
#
# Without arguments it runs every check, and a sample of the long sweeps (kills at random times, planted bugs in
# kernels, mutated messages). Each run draws a new sample; --seed N repeats the sample of an earlier run. `quick` runs
# format, clippy, unit tests, operations and one small training. --full runs the whole sweeps.
# Needs a Rust toolchain and a C compiler, and says what is missing and how to get it. The logs are in
# target/steps.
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
# Else new runs would take other sums on CPUs with AMX, and miss the hashes that tests expect.
export NEUROSHARD_ARITHMETIC=bf16
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
echo "the seed of the samples is $NEUROSHARD_TEST_SEED (--seed $NEUROSHARD_TEST_SEED repeats them)"

format() {
  cargo fmt --version >/dev/null 2>&1 ||
    { echo "SKIPPED LOUDLY: cargo fmt is not installed (rustup component add rustfmt)"; return 0; }
  cargo fmt --check
}

# Licences and sources of the crates that we use (deny.toml), and with --full their known faults.
crates() {
  PATH=$PATH:$target/cargo-deny/bin
  if ! command -v cargo-deny >/dev/null && command -v micromamba >/dev/null; then
    micromamba create -q -y -p "$target/cargo-deny" -c conda-forge cargo-deny=0.19 || true
  fi
  cargo deny --version >/dev/null 2>&1 ||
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

# Builds the program, all tests and benches, and the example that the network lab needs.
build_all() { build --lib --bins --test '*' --bench '*' && cargo build --locked --example netsim; }

# Everything must compile, but only these tests run.
build_quick() { build_all && rm "$target/built.json" && build --lib --test ops; }

# Prints a line for each test executable: kind, name and path.
executables() {
  sed -nE '/"profile":\{[^}]*"test":true/s/.*"kind":\["([a-z]+)"\].*"name":"([^"]+)","src_path".*"executable":"([^"]+)".*/\1 \2 \3/p' \
    "$target/built.json" | sort -u
}

# run_test KIND PATH: the output of passed tests shows what they skipped. A bench runs each case once.
run_test() {
  if [ "$1" = bench ]; then "$2"; else "$2" --show-output; fi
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
    scripts/build-emulator.sh library replay replay_asan replay_tsan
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

# The longest tests start first. The short ones fill the gaps.
LONG=" cli ops ranks checkpoint_ranks spmd model model_reference collective "

# tests long|short: starts these tests. `cuda` is left to scripts/test-emulator.sh.
tests() {
  local sort name path length
  while read -r sort name path; do
    length=short
    [ "$sort" != test ] || [[ $LONG != *" $name "* ]] || length=long
    if [ $length = "$1" ] && [ "$name" != cuda ]; then
      begin 1 "$sort $name" run_test "$sort" "$path"
    fi
  done < <(executables)
}

export NEUROSHARD_BIN=$target/debug/neuroshard NEUROSHARD=$target/debug/neuroshard
export RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/compile-for-checks.sh
rm -f "$target/built.json"
begin 0 "format" format

if [ $kind = quick ]; then
  begin 2 "build, with clippy" build_quick
  all_ended || { summary; exit 1; }
  tests long
  tests short
  begin 1 "a small training" small_training
  summary
  exit
fi

begin 1 "crates of others" crates
begin 1 "CUDA compiler" cuda_compiler
all_ended || { summary; exit 1; }
begin 1 "build, with clippy" build_all
begin 1 "emulator of a GPU" emulator
all_ended || { summary; exit 1; }

# Some scripts run a test executable themselves. They find it here.
export NEUROSHARD_TESTS=$STEPS/tests NETSIM=$target/debug/examples/netsim
mkdir -p "$NEUROSHARD_TESTS"
while read -r sort name path; do
  [ "$sort" != test ] || ln -sf "$path" "$NEUROSHARD_TESTS/$name"
done < <(executables)

begin 0 "job scripts under a real Slurm" scripts/test-slurm.sh
begin 0 "ranks over real MPIs" scripts/test-mpi.sh
begin 0 "two hosts and a network that is cut" scripts/test-net.sh
begin 0 "a federation on hosts of their own" scripts/test-federation.sh
begin 0 "two universities, from genesis to export" scripts/two-universities.sh short
begin 1 "kernels on the emulator, and planted bugs" scripts/test-emulator.sh
tests long
begin 1 "the check of GPU machines, dry, on the CPU" \
  scripts/gpu_check.sh --dry-run --out "$target/gpu-check" --minutes 10
begin 1 "pages in a real browser" scripts/test-pages.sh
begin 1 "the page of a node in a real browser" scripts/test-node-page.sh
begin 1 "the guide, block by block" scripts/test-guide.sh
begin 1 "every documented command" scripts/test-docs.sh
begin 1 "folders for Hugging Face's transformers" scripts/test-hf.sh "$NEUROSHARD_BIN"
begin 1 "machine code of the kernels" machine_code
begin 1 "documentation, warnings denied" documentation
tests short
[ $kind != full ] || begin 2 "fuzzing" scripts/fuzz.sh 600
summary
