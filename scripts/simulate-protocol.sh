#!/usr/bin/env bash
# Runs the protocol simulator (tests/protocol/simulator) as an optimized crate of its own, which
# builds much faster than the project.
#
#   scripts/simulate-protocol.sh seeds COUNT [FIRST]   check the invariants on COUNT seeds
#   scripts/simulate-protocol.sh planted [NAME...]     check that the search finds each planted bug
#   scripts/simulate-protocol.sh test [ARGUMENT...]    run the simulator's tests with these arguments
#
# NEUROSHARD_SIMULATOR_TRACE=1 prints every block.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
crate=${NEUROSHARD_SIMULATOR_DIR:-$root/target/simulate-protocol}
planted=$root/tests/protocol/simulator/planted
dependencies='blake3|borsh|bytemuck|core-consensus|core-types|ed25519-dalek|libm|memmap2|rayon'
dependencies+='|schemars|serde|serde_json|thiserror|tracing|vrf-rfc9381'

# Writes standard input to a file of the crate. An unchanged file keeps its time, for Cargo.
write() {
    mkdir -p "$(dirname "$crate/$1")"
    cat > "$crate/new"
    cmp -s "$crate/new" "$crate/$1" || mv "$crate/new" "$crate/$1"
}

# Remembers the VRF's results, which halves the time of a search and changes none of them.
cache_vrf() {
    sed 's/pub fn new(/fn evaluate(/; s/pub fn verify(/fn check(/'
    cat <<'RUST'
use std::{cell::RefCell, collections::HashMap};
thread_local! {
    static PROOFS: RefCell<HashMap<([u8; 32], Vec<u8>), (VrfProof, Hash)>> = RefCell::default();
    static OUTPUTS: RefCell<HashMap<(PeerId, [u8; 80], Vec<u8>), Option<Hash>>> = RefCell::default();
}
impl VrfProof {
    pub fn new(key: &SigningKey, input: &[u8]) -> (Self, Hash) {
        let id = (key.public_key().0, input.to_vec());
        PROOFS.with_borrow_mut(|all| *all.entry(id).or_insert_with(|| Self::evaluate(key, input)))
    }
    pub fn verify(&self, signer: &PeerId, input: &[u8]) -> Option<Hash> {
        let id = (*signer, self.0, input.to_vec());
        OUTPUTS.with_borrow_mut(|all| *all.entry(id).or_insert_with(|| self.check(signer, input)))
    }
}
RUST
}

copy_sources() {
    cd "$root"
    for file in $(find src/{crypto,protocol,rng} tests/protocol/simulator -type f) \
        tests/protocol/{bisection,network/random}.rs tests/support/sweep.rs; do
        case $file in
        # The sequencer replaces consensus, which would take most of the time to build.
        src/protocol/mod.rs) grep -vE '^(pub )?(mod|use) (replica|certified_ledger)' ;;
        src/protocol/consensus/mod.rs)
            echo 'mod evidence; mod vote; pub use {evidence::*, vote::*};'
            sed -n '/^pub fn pace_factor/,/^}/p' ;;
        src/crypto/vrf.rs) cache_vrf ;;
        *) cat ;;
        esac < "$file" | write "$file"
    done
    echo '#![allow(unused)] pub mod crypto; pub mod protocol; pub mod rng;' | write src/lib.rs
    echo 'mod network { pub mod random; pub use random::Random; } mod bisection; mod simulator;
          #[path = "../support/sweep.rs"] mod sweep;' | write tests/protocol/main.rs
    write Cargo.toml <<TOML
[package]
name = "neuroshard"
edition = "2024"
[workspace]
[features]
default = ["federation"]
federation = []
[profile.dev]
opt-level = 2
debug = false
debug-assertions = false
overflow-checks = true
[profile.dev.package."*"]
opt-level = 3
debug-assertions = false
overflow-checks = false
[dependencies]
$(sed -n '/^\[dependencies\]/,/^\[/p' Cargo.toml | grep -E "^($dependencies) " |
    sed 's/, optional = true//; s/optional = true, //')
TOML
    [ -f "$crate/Cargo.lock" ] || cp Cargo.lock "$crate"
    cd "$crate"
}

run() { cargo test --quiet --test protocol -- "$@"; }

search() {
    NEUROSHARD_TEST_CASES=$1 NEUROSHARD_TEST_SEED=$2 run --nocapture random_federations
}

# A patch's name begins with the invariant that it breaks.
find_planted() {
    copy_sources
    patch --quiet --no-backup-if-mismatch -p1 < "$planted/$1.patch"
    local invariant=${1%%-*}
    if ! (search 2000 0 2>&1 || true) | grep -m1 "^seed .*: ${invariant^^}: " | sed "s/^/$1: /"; then
        echo "$1: NOT FOUND"
        return 1
    fi
}

case ${1:-} in
seeds) copy_sources && search "${2:?how many seeds?}" "${3:-0}" ;;
test) copy_sources && run "${@:2}" ;;
planted)
    names=("${@:2}")
    [ $# -gt 1 ] || mapfile -t names < <(basename -s .patch "$planted"/*.patch)
    for name in "${names[@]}"; do find_planted "$name"; done
    ;;
*) sed -n '2,9s/^# \?//p' "$0" >&2 && exit 2 ;;
esac
