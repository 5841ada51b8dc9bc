# shellcheck shell=bash
# shellcheck disable=SC2154  # terminal.sh and inputs.sh set these variables.
# The inputs of the examples in `--help`. inputs.sh has the functions.

# before_help COMMAND
before_help() {
  case $1 in
    train) given book.txt books chats.jsonl HuggingFaceTB run.toml ;;
    plan | prepare | eval | export | serve | status) given book.txt books runs/book ;;
    verify | prove) given runs/book data/books ;;
    launch) given book.txt books run.toml member ;;
    chat) given runs/book HuggingFaceTB ;;
    simulate) given docs/scenarios; cp docs/scenarios/attack.toml trial.toml ;;
    completions) mkdir -p DIR .config/fish/completions .local/share/bash-completion/completions ;;
    audit) given book.txt runs/book member; outputs_of_book ;;
    proxy) given runs/book; on_server; neuroshard serve runs/book --encrypted 0.0.0.0:8000; server_key ;;
    pool | 'pool start') given book.txt books runs/book member ;;
    'pool remove') pool_with_laptop ;;
    'pool readmit') pool_with_laptop; neuroshard pool remove runs/pooled laptop ;;
    'federation create') given books chats.jsonl runs/books; keys bern ;;
    federation | 'federation start') given book.txt member ;;
    'federation pause') open_run; neuroshard join "$ADDRESS" ;;
    'federation resume') open_run; neuroshard join "$ADDRESS"; neuroshard federation pause ;;
    'federation leave') running_member bern; running_jena member ;;
    'federation vote') running_member; open_proposal ;;
    'ledger submit') running_member; offline_payment ;;
    federation\ * | ledger*) given books; running_member ;;
    join) given books; open_run ;;
  esac
}

# before_example EXAMPLE. The examples of one command are alternatives, so most stop the one before them.
before_example() {
  case $1 in
    'neuroshard federation start member --only node'* | *'--publish site' | *'create books/ --from'*) ctrl_c ;;
    mpirun*trainer) ctrl_c; neuroshard federation start --only node ;;
    'neuroshard pool start'*) close_terminals ;;
    'neuroshard join '*)
      ctrl_c $((${#terminals[@]} - 1))
      rm -rf member
      neuroshard federation invite bern --yes >invitation.txt
      ;;
    # The reader types a line.
    'neuroshard chat '*) exec <<<'It was' ;;
  esac
}

outputs_of_book() {
  neuroshard export runs/book book-hf
  neuroshard serve runs/book
  curl http://127.0.0.1:8000/v1/completions -d '{"prompt": "It was", "max_tokens": 8}' >answer.json
  ctrl_c
}

pool_with_laptop() {
  given book.txt
  neuroshard pool start train book.txt --out runs/pooled --steps 1000000 --batch 1 --seq-len 16
  # It gets no terminal, because its removal ends it with an error.
  command neuroshard join runs/pooled.pool/invitation --name laptop &
  await laptop neuroshard status runs/pooled
}

offline_payment() {
  local at
  at=$(neuroshard ledger show | sed -n 's/.*--at //p')
  neuroshard ledger transfer member seat:1 200 --sign payment --at "$at"
}
