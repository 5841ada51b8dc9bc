#!/usr/bin/env bash
# Checks a real node's /metrics, and the alert rules and dashboard queries of deploy/, with Prometheus's promtool. The
# scenario is in tests/federation/localnet/monitoring.rs. Skips loudly where there is no promtool.
set -euo pipefail
cd "$(dirname "$0")/../.."

. scripts/requirements.sh
require_rust
unpacked=$PWD/target/prometheus
PROMTOOL=$(command -v "${PROMTOOL:-promtool}" || echo "$unpacked/usr/bin/promtool")
# Installing the package would start a server. Without arguments, install_packages only updates the index.
if ! [ -x "$PROMTOOL" ]; then
  mkdir -p "$unpacked"
  download() { apt-get download promtool || apt-get download prometheus; }
  (cd "$unpacked" && { download || { install_packages && download; }; } && dpkg-deb -x ./*.deb .) >/dev/null 2>&1 || true
fi
if ! "$PROMTOOL" --version >/dev/null 2>&1; then
  echo "SKIPPED LOUDLY: $(basename "$0") found no promtool, and apt could not download it"; exit 0
fi
export PROMTOOL
tests=$(test_program federation)
[ -x "$tests" ] || { cargo test --locked --no-run --test federation; exit 1; }
ignored_test "$tests" localnet::monitoring::alerts_are_silent_when_healthy_and_each_fires_in_its_fault
