#!/usr/bin/env bash
# Looks at the pages of `neuroshard report` in a real, headless Chromium: at the width of a desk and of a
# phone, in light and in dark, each must load without a word on the console and without a request to
# any network, have lines in its pictures, and leave no empty sheet. Pages with planted faults must be
# caught. Skips loudly where there is no Chromium or no Python. NEUROSHARD_BIN names the program.
set -euo pipefail
cd "$(dirname "$0")/../.."

. scripts/checks/browser.sh
debug_program

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Two small trainings.
for seed in 1 2; do
  "$program" train --set "run.dir=$work/runs/seed-$seed" --set run.seed=$seed --set model.width=24 \
    --set model.layers=1 --set model.heads=3 --set model.kv_heads=1 --set model.ffn=32 --set model.vocab=64 \
    --set train.seq_len=16 --set train.batch_sequences=4 --set train.steps=60 --set train.eval_every=20 \
    --set train.eval_sequences=2 --set device.threads=1 >/dev/null 2>&1
done
"$program" report "$work/runs" --out "$work/page.html" >/dev/null

failed=0
for view in "desk-light 1300 1" "phone-dark 390 0"; do
  read -r name width scheme <<<"$view"
  look "file://$work/page.html" "$name" "$width" "$scheme"
  found=$(judge "$name" "$width" "$scheme" 5)
  if [ -n "$found" ]; then echo "$name: $found"; failed=1; else echo "$name: passes"; fi
done

# The same eyes must see what is wrong.
python3 - "$work" <<'PYTHON'
import re, sys
work = sys.argv[1]
page = open(work + "/page.html", encoding="utf-8").read()
page = re.sub(r'<meta http-equiv="Content-Security-Policy"[^>]*>', "", page)
page = re.sub(r'<path class="l [^>]*>', "", page)
page = page.replace("</body>", '<img src="http://127.0.0.1:9/x.png"><script>console.error("planted")</script></body>')
open(work + "/planted.html", "w", encoding="utf-8").write(page)
PYTHON
look "file://$work/planted.html" planted 1300 1
found=$(judge planted 1300 1 5)
for word in "console: " "request: http://127.0.0.1:9/x.png" "a picture without a line"; do
  case "$found" in
    *"$word"*) ;;
    *) echo "a planted fault was not seen: $word"; failed=1 ;;
  esac
done
[ "$failed" = 0 ] && echo "pages: all well"
exit "$failed"
