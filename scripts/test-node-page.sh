#!/usr/bin/env bash
# Looks at the page of a running node in a real, headless Chromium: at the width of a desk and of a phone, in light
# and in dark. It must have ages, pictures, and the text that the model continues. Then the node is killed while a browser
# has the page open, and the page must say so. Skips loudly where there is no Chromium or no Python.
# NEUROSHARD_BIN names the program.
set -euo pipefail
cd "$(dirname "$0")/.."

. scripts/browser.sh
debug_program

work=$(mktemp -d)
node= trainer=
finish() {
  # Either may have ended.
  kill -9 $node $trainer 2>/dev/null || true
  wait 2>/dev/null || true
  rm -rf "$work"
}
trap finish EXIT

# A member alone is a federation too.
dir=$work/member
key=$("$program" node key --dir "$dir")
small=()
for set in model.width=24 model.layers=1 model.heads=3 model.kv_heads=1 model.ffn=32 model.vocab=256 model.tied=true \
  train.steps=1000000 train.seq_len=32 train.batch_sequences=2 train.eval_sequences=2 optim.schedule=constant \
  outer.inner_steps=20 outer.correlation=false aggregate.faulty=0; do
  small+=(--set "$set")
done
"$program" genesis new "$work/federation.toml" "${small[@]}" --member "anna=$key@127.0.0.1:4919" >/dev/null
"$program" node --dir "$dir" --genesis "$work/federation.toml" --listen 127.0.0.1:0 --page 127.0.0.1:0 \
  >"$work/node.log" 2>&1 &
node=$!

# status KEY: a value of the node's status, or nothing.
status() {
  python3 -c 'import json, sys; print(json.load(open(sys.argv[1])).get(sys.argv[2]) or "")' "$dir/status.json" "$1" 2>/dev/null
}
# wait_for COMMAND...: until it succeeds, or a process has ended.
wait_for() {
  for _ in $(seq 1200); do
    if "$@"; then return; fi
    { kill -0 $node && kill -0 ${trainer:-$node}; } 2>/dev/null || break
    sleep 0.1
  done
  echo "the federation does not train:"; cat "$work"/*.log; exit 1
}
has_rounds() { [[ $(status next_exchange) -ge 3 ]]; }
wait_for test -e "$dir/status.json"
"$program" train --node "$dir" --threads 1 >"$work/trainer.log" 2>&1 &
trainer=$!
wait_for has_rounds
origin=http://$(status page)

failed=0
# check NAME WORDS...: the page has all of these words.
check() {
  local name=$1 word
  for word in "${@:2}"; do
    grep -qF -- "$word" "$work/$name.dom" || { echo "$name: the page does not say: $word"; failed=1; }
  done
}

for view in "desk-light 1300 1" "phone-dark 390 0"; do
  read -r name width scheme <<<"$view"
  look "$origin/" "$name" "$width" "$scheme"
  found=$(judge "$name" "$width" "$scheme" 2 "$origin")
  if [ -n "$found" ]; then echo "$name: $found"; failed=1; else echo "$name: passes"; fi
  # Without its script the page has times of the day and no box.
  check "$name" '<h1>anna</h1>' ' s ago</time>' '<section id="ask">' 'role="alert" hidden=""'
done

answer=$(python3 - "$origin" <<'PYTHON'
import sys, urllib.request
with urllib.request.urlopen(sys.argv[1] + "/continue", data=b"", timeout=60) as answer:
    print(len(answer.read().decode()))
PYTHON
) || true
if [[ ${answer:-0} -gt 0 ]]; then echo "the model writes: passes"; else echo "the model writes nothing"; failed=1; fi

# Between browser and node, something that passes everything on, and kills the node after the first news.
python3 - "${origin#http://}" $node "$work/port" <<'PYTHON' &
import os, socket, sys

host, port = sys.argv[1].rsplit(":", 1)
listener = socket.create_server(("127.0.0.1", 0))
with open(sys.argv[3] + ".new", "w") as file:
    file.write(str(listener.getsockname()[1]))
os.rename(sys.argv[3] + ".new", sys.argv[3])
is_alive = True
while True:
    browser, _ = listener.accept()
    with browser:
        request = browser.recv(65536)
        if not is_alive or not request:
            continue
        with socket.create_connection((host, int(port))) as node:
            node.sendall(request)
            while data := node.recv(65536):
                browser.sendall(data)
        if request.startswith(b"GET /now"):
            os.kill(int(sys.argv[2]), 9)
            is_alive = False
PYTHON
between=$!
trap 'kill $between 2>/dev/null || true; finish' EXIT
while [ ! -e "$work/port" ]; do sleep 0.1; done
look "http://127.0.0.1:$(cat "$work/port")/" dead 390 1
check dead '<p id="gone" role="alert">' 'The node is not responding' "node --dir $dir" '<title>anna is not responding'
[ $failed != 0 ] || echo "after the node has died: passes"

[ "$failed" = 0 ] && echo "the page of a node: all well"
exit "$failed"
