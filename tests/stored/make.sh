#!/usr/bin/env bash
# Usage: NEUROSHARD=PROGRAM make.sh FOLDER
# Makes one tiny instance of everything that users store, and records what every later release must find in it.
# FOLDER gets files.tar.xz (tar keeps modes, hard links and hidden files), expected/ and release.txt. check.sh opens them.
# Never make a release's folder again: it is evidence. All keys in it are throwaway keys.
# It needs bash, python3, tar, xz, unshare and ip, and takes two to five minutes. LOGS=DIR keeps the logs.
# shellcheck disable=SC2012 # The program chooses the names that `ls` lists.
set -u
HERE=$(dirname "$(realpath "$0")"); STORE=$(realpath -m "${1:?name a folder}")
[ ! -e "$STORE/files.tar.xz" ] || { echo "$1 is made already"; exit 2; }
# shellcheck source=tests/stored/sandbox.sh
. "$(dirname "$0")/sandbox.sh"
cd /mnt/stored || exit 2

inputs() {
  python3 - <<'END'
import json, random
r = random.Random(1)
words = ["".join(r.choices("etaoinshrdlu", k=r.randint(2, 7))) for _ in range(200)] + ["naïve", "東京", "It's", "2027"]
for name in "book.txt", "letters.txt":
    open(name, "w", encoding="utf-8").write("\n".join(" ".join(r.choices(words, k=12)) + "." for _ in range(200)))
with open("records.jsonl", "w") as file:
    for _ in range(200):
        print(json.dumps({"text": " ".join(r.choices(words, k=12)) + "."}), file=file)
with open("chats.jsonl", "w") as file:
    for n in range(120):
        turns = [("user", f"{n}+{n % 7}"), ("assistant", str(n + n % 7))]
        print(json.dumps({"messages": [{"role": role, "content": text} for role, text in turns]}), file=file)
END
  cat > run.toml <<'END'
model = { width = 8, layers = 1, heads = 2, kv_heads = 1, ffn = 8, vocab = 300, tied = true }
train = { steps = 8, seq_len = 16, batch_sequences = 4, eval_sequences = 2, checkpoint_every = 4 }
device.threads = 1
END
  cat > federation.toml <<'END'
data.dir = "data/book"
model = { width = 8, layers = 1, heads = 2, kv_heads = 1, ffn = 8, tied = true }
train = { steps = 24, seq_len = 16, batch_sequences = 2, eval_sequences = 2 }
optim = { kind = "adamw", lr = 0.003, schedule = "constant" }
outer.inner_steps = 2
federation = { span_steps = 4, snapshot_rounds = 2, audit_percent = 100, draw_window_s = 3, audit_window_s = 600 }
END
  printf '["*"]\nlicence = "CC0-1.0"\n' > sources.toml
}
datasets() {
  ns key publisher
  ns prepare book.txt --out data/book --vocab-size 300 --sign publisher --inputs-info sources.toml
  ns prepare letters.txt --out data/letters --tokenizer data/book
  ns prepare records.jsonl --private --out data/records --tokenizer data/book
  ns prepare chats.jsonl --out data/chats --tokenizer data/book --chat-template chatml --seq-len 32
  ns prove data/book 7 sequence.proof --seq-len 16
}
half=(--config run.toml --set train.stop_after=4)
runs() {
  ns train data/book --out runs/adamw "${half[@]}" --set optim.kind=adamw
  ns train book.txt --out runs/raw "${half[@]}" --set optim.kind=muon
  ns train --out runs/mixture "${half[@]}" --set 'data.mixture=[{dir="data/book",weight=3},{dir="data/letters",weight=1}]'
  ns train data/records --out runs/private "${half[@]}" --set privacy.epsilon=8
  ns train data/book --out runs/finished --config run.toml
  ns train --out runs/grown --from runs/adamw --set model.layers=2 --set train.stop_after=6
  ns train --out stories/run "${half[@]}"
  rm -rf stories/.datasets # The docs allow this, and it has 2 MB.
  ns pool start --listen 127.0.0.1:4921 --advertise 127.0.0.1:4921 --memory 256MiB train data/book --out runs/pooled "${half[@]}"
}
exports() {
  ns export runs/finished exports/hf
  ns export runs/finished exports/model.gguf
  ns export runs/private exports/private
  ns export exports/hf exports/converted --dtype bf16
  local lora=(--from ./exports/hf --lora 2 --batch 2 --set device.threads=1)
  ns train chats.jsonl --out runs/lora "${lora[@]}" --steps 8 --seq-len 32 --set train.stop_after=4
  ns export runs/lora exports/merged
  ns train letters.txt --out /mnt/adapted/run "${lora[@]}" --steps 4 --seq-len 16
  ns export /mnt/adapted/run exports/adapter --format adapter
}
completions() {
  neuroshard serve runs/finished --key publisher & server=$!
  within 60 post '{"prompt": "the", "max_tokens": 6, "seed": 1}' answer.json
  post '{"prompt": "the", "max_tokens": 6, "seed": 1, "stream": true}' answer.sse
  stop $server
}
bench() { ns bench --config run.toml --op rmsnorm --seconds 1 --json bench.json || [ -s bench.json ]; }
tuning() { ns bench --config run.toml --quick --sweep tuning.toml; }
# A finished federation with a conviction and a rollback. Anna has kept an archive.
federation() {
  ns demo --dir /mnt/demo --config federation.toml --cheat forged_trace
  cp -a /mnt/demo/anna anna
  cp "$(ls anna/proofs/*.proof | head -n 1)" fraud.proof
  cp -r anna/spool/history archive; cp anna/genesis.toml archive/; ns ledger export anna archive/chain
  ns export anna exports/federation
}
# A federation in mid-run. Its founder hosts a volunteer, sells inference, publishes a site, and has an open invitation.
member() {
  ns federation create data/book --dir bern --advertise 127.0.0.1:4919 --no-start --set "balances.$(ns key customer)=\"1000\"" \
    --set=model.{width=8,layers=1,heads=2,kv_heads=1,ffn=8} --set=train.{steps=100000,seq_len=16,batch_sequences=2} \
    --set outer.inner_steps=2 --set=federation.{span_steps=4,snapshot_rounds=2,draw_window_s=3}
  neuroshard federation start bern --listen 127.0.0.1:4919 --dashboard off --publish site --set device.threads=1 & node=$!
  within 120 has_round 4
  neuroshard serve bern --key bern --price 20 --charge-all & server=$!
  ns federation invite bern --volunteer alice --yes | tail -n 1 | awk '{print $NF}' > address.txt
  neuroshard join "$(cat address.txt)" --dir volunteer --threads 1 & volunteer=$!
  within 120 ns export volunteer /mnt/probe
  within 120 has_round $(($(last_round) + 6)); stop $volunteer
  ns ledger transfer bern seat:0 100 --key customer
  ns ledger customer-key customer "$(ns key bern)" --days 3650 > customer-key.txt
  within 60 post '{"prompt": "the", "max_tokens": 6}' /mnt/paid.json "$(cat customer-key.txt)"
  stop $server
  ns federation invite bern --hours 87600 --yes > invitation.txt
  stop $node
  ns ledger transfer customer seat:0 7 --at "$(ns ledger show bern --json | get at | cut -d ' ' -f 2)" --sign payment
  cp -r "$(ls -d site/weights/round-* | tail -n 1)" exports/site
}

failed=0
for kind in inputs datasets runs exports completions bench tuning federation member; do
  (set -e -o pipefail; $kind) > /mnt/make-$kind.log 2>&1; code=$?
  [ $code = 0 ] || { echo "cannot make $kind:"; tail -n 4 /mnt/make-$kind.log; failed=1; }
done
find . \( -name '.lock-*' -o -name '.reader-*' \) -delete
mkdir -p "$STORE" && tar --owner=0 --group=0 --numeric-owner --sort=name -cJf "$STORE/files.tar.xz" . || exit 2
echo "$(neuroshard --version), SHA-256 $(sha256sum < "$NEUROSHARD" | cut -c 1-64)" > "$STORE/release.txt"
# The same program says what is in the files.
STORE_SANDBOX='' RECORD=1 bash "$HERE/check.sh" "$STORE" && exit $failed
