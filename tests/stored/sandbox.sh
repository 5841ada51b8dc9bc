# shellcheck shell=bash
# Sourced by check.sh and make.sh, which it starts again in a sandbox. Neither they nor the stores may be under /mnt.

# The formats record absolute paths and the host's name. So everything runs in namespaces that end with the script:
# the files are in /mnt/stored, the program is /mnt/bin/neuroshard, the host is `host`, and the network is loopback.
if [ -z "${STORE_SANDBOX:-}" ]; then
  NEUROSHARD=$(realpath "$(command -v "${NEUROSHARD:?name the program}")") || exit 2
  flags=-nmupf
  [ "$(id -u)" = 0 ] || flags=-rnmupf
  STORE_SANDBOX=$(mktemp -d)
  export NEUROSHARD STORE_SANDBOX
  unshare $flags --kill-child --mount-proc bash "$0" "$@"
  code=$?
  [ -z "${LOGS:-}" ] || { mkdir -p "$LOGS" && cp "$STORE_SANDBOX"/*.log "$LOGS"; }
  rm -rf "$STORE_SANDBOX"
  exit $code
fi
enter_sandbox() {
  mkdir "$STORE_SANDBOX"/{bin,home,stored} && touch "$STORE_SANDBOX/bin/neuroshard" &&
    mount --bind "$NEUROSHARD" "$STORE_SANDBOX/bin/neuroshard" && mount --rbind "$STORE_SANDBOX" /mnt &&
    hostname host && ip link set lo up
}
enter_sandbox || { echo "needs unshare, mount and ip"; exit 2; }
export PATH=/mnt/bin:$PATH HOME=/mnt/home HF_HUB_OFFLINE=1
unset XDG_DATA_HOME XDG_CACHE_HOME

ns() { timeout 400 neuroshard "$@" < /dev/null; }
# get KEY...: those values of the JSON on standard input. A key may have dots.
get() { python3 -c 'import functools, json, sys
it = json.load(sys.stdin)
for key in sys.argv[1:]: print(key, json.dumps(functools.reduce(lambda a, b: a[b], key.split("."), it), sort_keys=True).strip("\""))' "$@"; }
within() { local end=$((SECONDS + $1)); shift; until "$@"; do [ $SECONDS -lt $end ] || return 1; sleep 0.5; done; }
stop() { kill "$@" 2> /dev/null; wait "$@" || true; }
# post BODY FILE [API_KEY]
post() { python3 -c 'import sys, urllib.request as u
request = u.Request("http://127.0.0.1:8000/v1/completions", sys.argv[1].encode(), {"Authorization": "Bearer " + (sys.argv + ["none"])[3]})
answer = u.build_opener(u.ProxyHandler({})).open(request).read(); open(sys.argv[2], "wb").write(answer)' "$@" 2> /dev/null; }
# shellcheck disable=SC2012 # The names are numbers.
last_round() { echo $((10#0$(ls bern/spool/history/snapshots 2> /dev/null | tail -n 1))); }
has_round() { [ "$(last_round)" -ge "$1" ]; }
