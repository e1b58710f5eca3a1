#!/bin/bash
# Builds and runs the tests for 'make test', 'make check', 'make soak' and 'make bench'. AREA and TEST select tests
# ('make help'); arguments are passed to 'cargo nextest run'.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$PWD/target/tools/bin:$PATH"
cargo="${CARGO:-cargo}" area="${AREA:-}" name="${TEST:-}"

# Every command selects the same packages and so the same features; otherwise cargo compiles the dependencies again.
packages=(--workspace --exclude brickfs-benches)

# Cargo resolves the programs' features as it does the tests' only if one command builds both.
build() {
  "$cargo" build "${packages[@]}" --bins "$@"
}

nextest() {
  cargo-nextest nextest "$1" "${packages[@]}" "${targets[@]}" ${name:+"$name"} "${@:2}"
}

if [ "$area" = unit ]; then
  # --lib would also build the server's unit tests for the simulator's copy, which lacks their dependencies.
  targets=(--lib --bins)
elif [ -n "$area" ]; then
  if [ ! -f "tests/tests/$area/main.rs" ]; then
    echo "there is no test area '$area': choose one of $(ls tests/tests | tr '\n' ' ')unit" >&2
    exit 2
  fi
  targets=(--test "$area")
  build "${targets[@]}"
else
  # Unit tests take long to compile, so a name is looked up among the integration tests first.
  matches=""
  if [ -n "$name" ]; then
    targets=(--test '*')
    build "${targets[@]}"
    matches="$(nextest list --cargo-quiet --run-ignored all --message-format oneline)"
  fi
  if [ -z "$matches" ]; then
    targets=(--tests)
    build "${targets[@]}"
  fi
fi

# nextest does not run doctests.
if [ -z "$name" ] && [ $# = 0 ] && [ "${area:-unit}" = unit ]; then
  "$cargo" test "${packages[@]}" --doc --quiet
fi

# A running test cannot report itself as skipped. So each integration test is first asked what this machine lacks for
# it (tests/src/needs.rs), and those that lack something are filtered out, which nextest counts as skipped.
# ALLOWED_SKIPS is a regular expression for the reasons that excuse a test. Any other test runs, and fails with its reason.
allowed_skips="${ALLOWED_SKIPS-.}"
survey="$(mktemp)"
trap 'rm -f "$survey"' EXIT
if [ "$area" != unit ] && [ -n "$allowed_skips" ]; then
  # Its failures are left to the real run to report.
  BRICKFS_SURVEY="$survey" nextest run "$@" -E 'kind(test)' >/dev/null 2>&1 || true
fi
filter="all()"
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
