# shellcheck shell=bash
# shellcheck disable=SC2034,SC2154  # The pages read these variables, and terminal.sh sets others.
# What a page may take for granted. It asks with a hidden line, as in `<!-- test: given book.txt runs/book -->`.

# given PATH...: copies files that `make_inputs` has made, or else files of the repository.
given() {
  local path source
  for path in "$@"; do
    source=$SANDBOX/inputs
    [ -e "$source/$path" ] || source=$REPOSITORY
    mkdir -p "$(dirname "$path")"
    cp -a "$source/$path" "$path"
    case $path in
      runs/book) given runs/.datasets ;;
      runs/books) given data/books ;;
    esac
  done
}

make_inputs() {
  make_texts
  printf '[run]\ndir = "runs/file"\n[data]\ndir = "book.txt"\n' >run.toml
  printf '[train]\nsteps = 4\nseq_len = 32\nbatch_sequences = 8\n' >>run.toml
  printf '[device]\nthreads = 1\n[parallel]\noversubscribe = true\n' >>run.toml
  neuroshard train book.txt
  neuroshard prepare books --out data/books
  neuroshard train data/books --out runs/books --epochs 1
  neuroshard export runs/books smol
  # A path wins over a name on the Hub.
  mkdir HuggingFaceTB
  cp -r smol HuggingFaceTB/SmolLM2-135M-Instruct
}

# The program fits its defaults to the text, so these small ones keep every run short.
make_texts() {
  local n
  cp "$REPOSITORY/LICENSE" book.txt
  cp "$REPOSITORY/docs/reference/glossary.md" wiki.txt
  mkdir books code records
  cp "$REPOSITORY"/docs/understand/*.md books
  cp "$REPOSITORY"/crates/kernels/src/ops/r*.rs code
  cp -r books public
  split --number=l/100 --elide-empty-files --additional-suffix=.txt book.txt records/
  for n in $(seq 80); do echo "{\"instruction\": \"$n\", \"output\": \"$((n * n))\"}"; done >chats.jsonl
  { echo title,body && seq 80 | sed 's/.*/Is shelf & full?,Shelf & has room./'; } >faq.csv
  sed 's/"instruction": "/&patient /' chats.jsonl >records.jsonl
}

# With these, a member's round takes no time.
TINY_FEDERATION=(--tokens 1M --seq-len 16 --batch 8 --set=model.{width=24,heads=3,kv_heads=1,head_dim=8,layers=1,ffn=32}
  --set optim.schedule=constant --set outer.inner_steps=2 --set federation.span_steps=4)

# `member` and `jena` are the founders of a federation on book.txt. Each has trained a span, and has some NEURO.
make_federation() {
  keys member
  neuroshard federation create book.txt --out federation.toml --dir member --name bern "${TINY_FEDERATION[@]}" \
    --advertise bern.example:4919 --member "jena=$JENA_KEY@jena.example:4929" --set members.1.votes=0 \
    --set federation.byzantine_fraction=0.3333 --set=balances.{"$BERN_KEY","$JENA_KEY"}='"1000"'
  neuroshard federation start member --set device.threads=1
  neuroshard join federation.toml --dir jena --threads 1
  # A page rolls back to round 10.
  await 'round +[1-9][0-9]+ +loss'
  # From here on, a page needs only one of them.
  neuroshard federation propose --set federation.byzantine_fraction=0 --yes
  close_terminals
}

# keys [DIR]: sets BERN_KEY to the key in DIR, and JENA_KEY to the one in `jena`.
keys() {
  BERN_KEY=$(neuroshard key "${1:-member}")
  JENA_KEY=$(neuroshard key jena)
}

# running_member [DIR]: starts the node of Bern, which has the only vote.
running_member() {
  given book.txt
  [ $# = 0 ] || cp -a "$SANDBOX/inputs/member" "$1"
  [ -e "${1:-member}" ] || given member
  neuroshard federation start "${1:-member}" --only node
}

# invited: writes an invitation.txt from Bern, whose directory is `bern`.
invited() {
  running_member bern
  neuroshard federation invite bern >invitation.txt
}

# founder_jena: `member` has only Jena's key, and federation.toml lists it.
founder_jena() {
  given federation.toml
  mkdir member
  cp -p "$SANDBOX/inputs/jena/key" member
}

# end_run_after_jena: waits until an update of Jena has counted, and ends the run by a vote.
end_run_after_jena() {
  await '^round .* counted.* jena' neuroshard status jena
  neuroshard federation propose bern --set federation.tokens=1 --yes
  await 'trainer +done' neuroshard status bern
  await 'trainer +done' neuroshard status jena
}

# growing_member: runs the node of a federation whose model may grow.
growing_member() {
  neuroshard federation create book.txt --set federation.max_growths=2 --tokens 10M --no-start
  neuroshard federation start --only node
}

# running_jena DIR: starts the node of Jena, who has no vote.
running_jena() {
  cp -a "$SANDBOX/inputs/jena" "$1"
  neuroshard federation start "$1" --only node
}

# pretrain_on_chats: replaces the model from the Hub. An adapter cannot teach English, so this small model has read the
# sentences of chats.jsonl as plain text. It has never seen a chat, or the end of an answer.
pretrain_on_chats() {
  cut -d '"' -f 10,18 --output-delimiter=$'\n' chats.jsonl >sentences.txt
  neuroshard train sentences.txt --size 1m --steps 200 --batch 2 --seq-len 64
  rm -r HuggingFaceTB/SmolLM2-135M-Instruct
  neuroshard export runs/sentences HuggingFaceTB/SmolLM2-135M-Instruct
}

# open_proposal: gives Jena a vote, and sets ID to a proposal of hers that needs Bern's.
open_proposal() {
  running_jena jena
  neuroshard federation propose --grant jena.votes=1 --yes
  await 'jena .*1 vote' neuroshard status jena
  ID=$(neuroshard federation propose jena --set optim.lr=0.002 | awk '$1 == "proposal" { print $2 }')
  await "$ID" neuroshard federation vote
}

# open_run: Bern trains alone, and ADDRESS is the one that it gives to a volunteer.
open_run() {
  given book.txt
  neuroshard federation create book.txt --dir bern "${TINY_FEDERATION[@]}"
  await 'round +[0-9]+ +loss'
  ADDRESS=$(neuroshard federation invite bern --volunteer alice | awk '/neuroshard join/ { print $NF }')
}

# on_server: the next command runs on server.example, which has ports of its own.
on_server() {
  on_host=(ip netns exec server)
  [ ! -e /run/netns/server ] || return 0
  mount -t tmpfs tmpfs /run
  ip netns add server
  ip link add client type veth peer name server netns server
  ip address add 192.0.2.1/24 dev client
  ip link set client up
  ip -netns server -batch - <<<$'address add 192.0.2.2/24 dev server\nlink set server up\nlink set lo up'
}

# server_key: sets KEY to the one that the server in the newest terminal has printed.
server_key() {
  await 'neuroshard proxy'
  KEY=$(sed -nE 's/.*neuroshard proxy ([0-9a-z]+)@.*/\1/p' "$terminal" | head -n 1)
}

# slurm_queue: provides an `sbatch` that checks a job's script and leaves it queued.
# scripts/lab/slurm.sh runs such jobs under a real Slurm.
slurm_queue() {
  mkdir .slurm
  cat >.slurm/sbatch <<'END'
#!/bin/bash
while [[ ${1:-} = -* ]]; do shift; done
tee -a .slurm/jobs <"${1:-/dev/stdin}" | bash -n && [ -s .slurm/jobs ] && echo 1
END
  chmod +x .slurm/sbatch
  PATH=$PWD/.slurm:$PATH
}
