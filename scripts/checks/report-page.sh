#!/usr/bin/env bash
# Loads the page of `neuroshard status --out` in headless Chromium, at desktop and phone widths, in light and dark mode.
# browser.py lists what is checked. NEUROSHARD_BIN names the program.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh
require chromium || exit 0
debug_program

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

for seed in 1 2; do
  "$program" train --out "$work/runs/seed-$seed" --set run.seed=$seed --set model.width=24 \
    --set model.layers=1 --set model.heads=3 --set model.kv_heads=1 --set model.ffn=32 --set model.vocab=64 \
    --set train.seq_len=16 --set train.batch_sequences=4 --set train.steps=60 --set train.eval_every=20 \
    --set train.eval_sequences=2 --set device.threads=1 >/dev/null 2>&1
done
"$program" status "$work/runs" --out "$work/page.html" >/dev/null

# problems PAGE NAME WIDTH SCHEME
problems() {
  python3 scripts/checks/browser.py "$work" visit "file://$work/$1" "${@:2}" &&
    python3 scripts/checks/browser.py "$work" check "${@:2}" 5
}

failed=0
for view in "desktop-light 1300 1" "phone-dark 390 0"; do
  read -r name width scheme <<<"$view"
  found=$(problems page.html "$name" "$width" "$scheme")
  echo "$name: ${found:-ok}"
  [ -z "$found" ] || failed=1
done

# Negative control: a page without data, with a foreign request and a console message.
sed -E 's|<meta http-equiv="Content-Security-Policy"[^>]*>||
  s|<path class="l [^>]*>||g
  s|</body>|<img src="http://127.0.0.1:9/x.png"><script>console.error("planted")</script>&|' \
  "$work/page.html" >"$work/planted.html"
found=$(problems planted.html planted 1300 1)
for expected in "console: " "request: http://127.0.0.1:9/x.png" "a chart without data"; do
  [[ $found == *"$expected"* ]] || { echo "a planted fault was missed: $expected"; failed=1; }
done
exit "$failed"
