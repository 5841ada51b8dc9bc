# Sourced by the other scripts: functions that install what they need, or say exactly what is missing.

REPOSITORY=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

# xtask ARGUMENTS...: runs `cargo xtask`. The test runner has built it already and sets XTASK.
xtask() {
  if [ -n "${XTASK:-}" ]; then
    (cd "$REPOSITORY" && "$XTASK" "$@")
  else
    require_rust
    (cd "$REPOSITORY" && cargo xtask "$@")
  fi
}

# skip ID REASON...: reports that something is not checked. CI fails unless .ci/allowed-skips.txt lists the ID.
skip() { echo "SKIPPED $1: ${*:2}"; }

# require TOOL...: installs tools of xtask/src/tools.rs and puts them on the PATH. If one cannot be installed, it
# reports a skip and fails.
require() {
  PATH=${NEUROSHARD_TOOLS:-$REPOSITORY/target/tools}/bin:$PATH
  # xtask reports the reason, but callers exit with 0, so a crash of xtask must count as a skip too.
  xtask require "$@" || { skip require "not available: $*"; return 1; }
}

# Installs Debian packages where root or sudo without a password is at hand. Tests that run at the same time take turns.
install_packages() {
  local sudo=
  if [ "$(id -u)" != 0 ]; then
    sudo=sudo
    command -v sudo >/dev/null && sudo -n true 2>/dev/null || return 1
  fi
  (
    flock 9
    $sudo apt-get update -qq && $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$@"
  ) 9>"/tmp/neuroshard-packages-$(id -u)"
}

require_rust() {
  if ! command -v cargo >/dev/null && [ -f "$HOME/.cargo/env" ]; then . "$HOME/.cargo/env"; fi
  if ! command -v cargo >/dev/null; then
    echo "Rust is missing. Install it from https://rustup.rs (1.100 or newer), then run this again." >&2
    exit 1
  fi
}

require_cc() {
  command -v cc >/dev/null && return
  echo "no C compiler; installing gcc"
  if ! install_packages gcc libc6-dev; then
    echo "A C compiler is missing (BLAKE3's assembly and linking need it): apt install gcc libc6-dev" >&2
    exit 1
  fi
}

# A host compiler for scripts/cuda/nvrtc-compiler.cc and the emulator.
require_cxx() {
  command -v g++ >/dev/null && return
  echo "no C++ compiler; installing g++"
  if ! install_packages g++; then
    echo "A C++ compiler is missing: apt install g++" >&2
    exit 1
  fi
}

# pip, to fetch NVIDIA's compiler.
require_pip() {
  python3 -m pip --version >/dev/null 2>&1 && return
  echo "no pip; installing python3-pip"
  if ! install_packages python3 python3-pip; then
    echo "pip is missing (it fetches NVIDIA's compiler): apt install python3-pip" >&2
    exit 1
  fi
}

# Whether this machine has NVIDIA's driver. A login node may have only its files, and WSL has no device.
has_nvidia_driver() {
  command -v nvidia-smi >/dev/null || [ -e /dev/nvidiactl ] || [ -e /usr/lib/wsl/lib/libcuda.so.1 ] ||
    [[ $(PATH=$PATH:/sbin ldconfig -p 2>/dev/null) = *libcuda.so.1* ]]
}

has_rust_targets() {
  local triple
  for triple in "$@"; do [ -d "$(rustc --print target-libdir --target "$triple")" ] || return 1; done
}

# require_rust_targets TRIPLE...: gets their standard libraries from rustup. Without rustup, conda-forge supplies the
# compiler too, because a standard library works only with the compiler of its own version.
require_rust_targets() {
  has_rust_targets "$@" || timeout 300 rustup target add "$@" 2>/dev/null && return
  local version=1.94.0 prefix triple packages=()
  prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/rust")
  for triple in "$(uname -m)-unknown-linux-gnu" "$@"; do packages+=("rust-std-$triple=$version"); done
  PATH=$prefix/bin:$PATH
  [ -x "$prefix/bin/rustc" ] && has_rust_targets "$@" ||
    micromamba create -q -y -p "$prefix" -c conda-forge --no-deps rust=$version "${packages[@]}"
}

# share_fatbins DIR TRIPLE...: lets builds for these targets reuse the GPU kernels of the target directory DIR. build.rs
# keeps them beside the profile's directory, and they do not depend on the host.
share_fatbins() {
  local triple
  for triple in "${@:2}"; do
    mkdir -p "$1/fatbins" "$CARGO_TARGET_DIR/$triple"
    ln -sfn "$1/fatbins" "$CARGO_TARGET_DIR/$triple/fatbins"
  done
}

# Sets `python` to the one that PEERS_PYTHON names, or to one in target/peers with PyTorch, transformers and the
# packages that are named.
require_peers_python() {
  python=${PEERS_PYTHON:-target/peers/bin/python}
  [ -z "${PEERS_PYTHON:-}" ] || return 0
  [ -x "$python" ] || python3 -m venv target/peers ||
    { echo "python3 with venv is missing: apt install python3-venv" >&2; exit 1; }
  "$python" -m pip install --quiet 'torch>=2.6' 'transformers>=4.50' numpy "$@"
}

# What `mpirun` must be told on a workstation or in a container; other MPIs ignore it.
mpi_environment() {
  # Open MPI refuses to start as root unless both of these are set.
  export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
  # It counts one rank a core, hyperthreads and containers' limits aside; NeuroShard checks itself.
  export OMPI_MCA_rmaps_base_oversubscribe=1 PRTE_MCA_rmaps_default_mapping_policy=:oversubscribe
}

# Sets $program to what NEUROSHARD_BIN names, else to a debug build.
debug_program() {
  program=${NEUROSHARD_BIN:-}
  if [ -z "$program" ]; then
    require_rust
    cargo build --locked
    program=${CARGO_TARGET_DIR:-target}/debug/neuroshard
  fi
}

# test_program NAME: prints the path of a test executable, which it builds unless test.sh has done so.
test_program() {
  if [ -n "${NEUROSHARD_TESTS:-}" ]; then
    ls "$NEUROSHARD_TESTS/$1"
  else
    cargo build --locked --test "$1" --message-format=json-render-diagnostics | test_executable "$1"
  fi
}

# test_executable NAME: prints the path that cargo's JSON messages on standard input give for an integration test.
test_executable() {
  grep -F '"kind":["test"]' | grep -F "\"name\":\"$1\"" | grep -oP '"executable":"\K[^"]*'
}

# ignored_test EXECUTABLE NAME: runs one test that plain `cargo test` ignores. A name that matches no test fails.
ignored_test() {
  local listed
  listed=$("$1" --list --ignored --exact "$2")
  [[ $listed = "$2: test"* ]] || { echo "FAILED: $1 has no ignored test $2" >&2; return 1; }
  "$1" --ignored --exact "$2" --nocapture
}

# Exports what a scenario in the network lab runs: the program (NEUROSHARD, else the development build) and the tests.
lab_programs() {
  require_rust
  if [ -z "${NEUROSHARD:-}" ]; then
    # Both at once, as `cargo test` has built them.
    cargo build --locked --bins --example netsim || return
    NEUROSHARD=${CARGO_TARGET_DIR:-target}/debug/neuroshard
  fi
  SCENARIOS=$(test_program federation) || return
  NEUROSHARD=$(realpath "$NEUROSHARD") SCENARIOS=$(realpath "$SCENARIOS")
  export NEUROSHARD SCENARIOS
}
