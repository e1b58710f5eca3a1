#!/bin/bash
# Builds and runs the tests for the Makefile. SUITE, CRATE, AREA and TEST select tests ('make help'), and OPTIMISE=0 or 1
# chooses the build. Arguments are passed to 'cargo nextest run'.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$PWD/target/tools/bin:$PATH"
cargo="${CARGO:-cargo}" suite="${SUITE:-}" crate="${CRATE:-}" area="${AREA:-}" name="${TEST:-}"

refuse() {
  echo "$*" >&2
  exit 2
}

# Prints "NAME DIRECTORY" for each crate that has unit tests.
list_crates() {
  local source
  for source in */src */*/src; do
    grep -rqF '#[test]' "$source" || continue
    sed -n "s|^name = \"brickfs-\(.*\)\"|\1 $source|p" "${source%/src}/Cargo.toml"
  done
}

# Whether a directory defines a function or a module that matches each part of TEST. This is much faster than building
# every test executable to ask it.
may_have_test() {
  local part
  for part in ${name//:/ }; do
    [[ $part =~ ^[[:alnum:]_]+$ ]] && grep -rqE --include='*.rs' "(fn|mod) \w*$part" "$1" || return 1
  done
}

crates=() areas=()
if [ -n "$crate" ]; then
  [ -z "$area" ] || refuse "CRATE selects unit tests and AREA integration tests: give only one of them"
  crates=("${crate#brickfs-}")
  known="$(list_crates | cut -d' ' -f1 | sort)"
  grep -qxF -- "${crates[0]}" <<<"$known" || refuse "there is no crate '$crate' with tests: choose one of" $known
elif [ "$area" = unit ]; then
  mapfile -t crates < <(list_crates | cut -d' ' -f1)
elif [ -n "$area" ]; then
  [ -f "tests/tests/$area/main.rs" ] || refuse "there is no test area '$area': choose one of" $(ls tests/tests) unit
  areas=("$area")
elif [ -n "$name" ]; then
  for source in tests/tests/*; do
    if may_have_test "$source"; then areas+=("${source##*/}"); fi
  done
  while read -r candidate source; do
    if may_have_test "$source"; then crates+=("$candidate"); fi
  done < <(list_crates)
fi

# Every selection resolves the same features; otherwise cargo compiles the dependencies again.
packages=(--workspace --exclude brickfs-benches) targets=(--tests) optimise=1 needs_programs=1
if [ ${#crates[@]} = 0 ] && [ ${#areas[@]} != 0 ]; then
  targets=("${areas[@]/#/--test=}")
elif [ ${#crates[@]} != 0 ] && [ ${#areas[@]} = 0 ]; then
  packages=(--package=brickfs-test-features "${crates[@]/#/--package=brickfs-}") needs_programs=""
  # Only simulations run for longer than it takes to optimise them.
  [[ " ${crates[*]} " =~ \ (sim|replication)\  ]] || optimise=0
fi
case "${OPTIMISE:-$optimise}" in
  0) ;;
  1) packages+=(--config "$PWD/.config/optimised.toml") ;;
  *) refuse "OPTIMISE must be 0 or 1" ;;
esac

system="$(grep -v '^#' .config/system-tests)"
case "$suite:$crate$area$name" in
  main:) filter="(not ($system))" ;;
  system:) filter="($system)" ;;
  soak:*) filter="test(/::soak_/)" ;;
  *) filter="all()" ;;
esac

nextest() {
  cargo-nextest nextest "$1" "${packages[@]}" "${targets[@]}" ${name:+"$name"} "${@:2}"
}

# Cargo resolves the programs' features as it does the tests' only if one command builds both.
[ -z "$needs_programs" ] || "$cargo" build "${packages[@]}" --bins "${targets[@]}"

# nextest does not run doctests.
[ "$suite:$crate$area$name" != main: ] || "$cargo" test "${packages[@]}" --doc --quiet

# A running test cannot report itself as skipped. So each integration test is first asked what this machine lacks for
# it (tests/src/needs.rs), and those that lack something are filtered out, which nextest counts as skipped.
# ALLOWED_SKIPS is a regular expression for the reasons that excuse a test. Any other test runs, and fails with its reason.
allowed_skips="${ALLOWED_SKIPS-.}"
survey="$(mktemp)"
trap 'rm -f "$survey"' EXIT
if [ -n "$needs_programs" ] && [ -n "$allowed_skips" ]; then
  # Its failures are left to the real run to report.
  BRICKFS_SURVEY="$survey" nextest run "$@" -E "kind(test) & $filter" >/dev/null 2>&1 || true
fi
while read -r binary test reason; do
  [[ $reason =~ $allowed_skips ]] || continue
  echo "SKIP $test: $reason"
  filter+=" - (binary_id(=$binary) & test(=$test))"
done <"$survey"

# The tests that run without root need no isolation.
if [ "$EUID" = 0 ] && ! unshare --mount --net true 2>/dev/null; then
  echo "cannot create namespaces to isolate the tests: running one test at a time"
  export NEXTEST_TEST_THREADS=1
fi
nextest run "$@" -E "$filter"
