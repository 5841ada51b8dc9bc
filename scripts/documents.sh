# Sourced by test-guide.sh and test-docs.sh: runs what the documentation says, in a folder of its own.

# Makes the folder $work and enters it. The program is in the PATH, and books/ has a small text of this
# project's own sentences. The folder is removed at the end.
enter_work_dir() {
  local file
  program=$(realpath "$program")
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  mkdir "$work/bin" "$work/books"
  ln -s "$program" "$work/bin/neuroshard"
  export PATH="$work/bin:$PATH"
  for file in ARCHITECTURE.md CONTRIBUTING.md docs/*.md; do
    cp "$file" "$work/books/$(basename "$file" .md).txt"
  done
  cd "$work"
}

# extract_blocks PAGE PREFIX: writes the page's blocks of shell and Python, in order: PREFIX00.sh, PREFIX01.sh, ...
extract_blocks() {
  awk -v prefix="$2" '/^```(sh|python)$/ {name = sprintf("%s%02d.%s", prefix, n++, substr($0, 4)); next}
     /^```$/ {name = ""} name {print > name}' "$1"
}
