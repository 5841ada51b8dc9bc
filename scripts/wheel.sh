#!/usr/bin/env bash
# Repacks a release as a Python wheel, so that pip and uv can install the program. It has no Python code.
#
#   scripts/wheel.sh UNPACKED_ARCHIVE VERSION PLATFORM OUTPUT_DIR     # PLATFORM: such as manylinux_2_28_x86_64
#
# A wheel for this machine's architecture is then installed into a new virtual environment, and started.
# The format: https://packaging.python.org/specifications/binary-distribution-format/
set -euo pipefail
[ $# = 4 ] || { sed -n 's/^#   /usage: /p' "$0" >&2; exit 2; }
release=$1 version=$2 platform=$3 output=$4
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022

python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet wheel==0.45.1

# PEP 440 spells 1.0.0-rc.2 as 1.0.0rc2.
python_version=${version/-rc./rc}
name=neuroshard-$python_version
data=$work/wheel/$name.data info=$work/wheel/$name.dist-info
mkdir -p "$data"/{scripts,data} "$info/licenses" "$output"
install "$release/bin/neuroshard" "$data/scripts/"
cp -r "$release/share" "$data/data/"
install -m 644 "$release"/{LICENSE,THIRD-PARTY-LICENSES} "$info/licenses/"
cat >"$info/WHEEL" <<END
Wheel-Version: 1.0
Generator: neuroshard
Root-Is-Purelib: false
Tag: py3-none-$platform
END
cat - "$release/README.md" >"$info/METADATA" <<END
Metadata-Version: 2.4
Name: neuroshard
Version: $python_version
Summary: Decentralized, verifiable LLM training
License-Expression: Apache-2.0
License-File: LICENSE
License-File: THIRD-PARTY-LICENSES
Description-Content-Type: text/markdown

END
"$work/venv/bin/wheel" pack "$work/wheel" --dest-dir "$output"

wheel=$name-py3-none-$platform.whl
(cd "$output" && sha256sum "$wheel" >"$wheel.sha256")
if [[ $platform = *_$(uname -m) ]]; then
  "$work/venv/bin/pip" install --quiet --no-index "$output/$wheel"
  "$work/venv/bin/neuroshard" --version | grep -Fx "neuroshard $version"
fi
