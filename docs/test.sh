#!/usr/bin/env bash
# Builds the book into target/book and checks its links. Then runs the tutorial that needs Python
# packages. `cargo test` runs the rest.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/tools-book

if [ ! -d "$tools" ] && ! micromamba create -y -q -p "$tools" -c conda-forge \
  mdbook=0.5.2 lychee=0.23.0 python=3.12 pandas=2.3 > /dev/null; then
  echo "SKIPPED book-tools: they cannot be installed from conda-forge"
  exit
fi

export PATH=$tools/bin:$PATH
docs/book/build.py "$target/book"
# Links to other sites are left out: CI has no internet.
lychee --offline --no-progress --include-fragments --root-dir "$target/book" \
  --exclude-path 404.html "$target/book/**/*.html" "$target/book/llms.txt"

TUTORIAL_TOOLS=1 cargo test --workspace --locked --test e2e -- tutorial::notebook
