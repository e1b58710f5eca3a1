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

# Prints "NAME DIRECTORY" for each crate that has unit tests. Those of the harness run with the integration tests.
list_crates() {
  local source
  for source in */src */*/src; do
    [ "$source" != tests/src ] && grep -rqF '#[test]' "$source" || continue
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

# The crates whose unit tests run, and the targets in tests/ that run.
crates=() targets=()
if [ -n "$crate" ]; then
  [ -z "$area" ] || refuse "CRATE selects unit tests and AREA integration tests: give only one of them"
  crates=("${crate#brickfs-}")
  known="$(list_crates | cut -d' ' -f1 | sort)"
  grep -qxF -- "${crates[0]}" <<<"$known" || refuse "there is no crate '$crate' with tests: choose one of" $known
elif [ "$area" = unit ]; then
  mapfile -t crates < <(list_crates | cut -d' ' -f1)
elif [ -n "$area" ]; then
  [ -f "tests/tests/$area/main.rs" ] || refuse "there is no test area '$area': choose one of" $(ls tests/tests) unit
  targets=("--test=$area")
elif [ -n "$name" ]; then
  for source in tests/tests/*; do
    if may_have_test "$source"; then targets+=("--test=${source##*/}"); fi
  done
  if may_have_test tests/src; then targets+=(--lib); fi
  while read -r candidate source; do
    if may_have_test "$source"; then crates+=("$candidate"); fi
  done < <(list_crates)
fi
if [ -z "${crates[*]}${targets[*]}" ]; then
  targets=(--tests)
  [ "$suite:$name" = system: ] || mapfile -t crates < <(list_crates | cut -d' ' -f1)
fi

system="$(grep -v '^#' .config/system-tests)"
case "$suite:$crate$area$name" in
  main:) filter="(not ($system))" ;;
  system:) filter="($system)" ;;
  soak:*) filter="test(/::soak_/)" ;;
  *) filter="all()" ;;
esac

optimised=(--config "$PWD/.config/optimised.toml")
case "${OPTIMISE:=auto}" in
  0) optimised=() ;;
  1) optimised+=(--config 'build.rustc-workspace-wrapper=""') ;;
  auto) ;;
  *) refuse "OPTIMISE must be 0 or 1" ;;
esac

# Unit tests use the optimised libraries if the integration tests need those anyway. The simulations always use them.
plain_packages=() optimised_packages=()
for candidate in "${crates[@]}"; do
  case "$OPTIMISE:$candidate:${targets[*]:+programs}" in
    1:* | auto:sim:* | auto:replication:* | auto:*:programs) optimised_packages+=("--package=brickfs-$candidate") ;;
    *) plain_packages+=("--package=brickfs-$candidate") ;;
  esac
done

# Selecting brickfs-test-features gives every build the same features; otherwise cargo compiles the dependencies again.
options=(--package=brickfs-test-features "$@" ${name:+"$name"})
NO_TESTS=4
has_run="" failed=""

# run_stage TITLE ARGUMENTS...: runs tests. Later stages run even if this one fails.
run_stage() {
  local status=0
  echo "Running the $1"
  cargo-nextest nextest run "${options[@]}" "${@:2}" -E "$filter" || status=$?
  # Only a name may leave a stage empty. Otherwise a filter is wrong.
  [ $status != $NO_TESTS ] || [ -z "$name" ] || return 0
  has_run=1
  [ $status = 0 ] || failed+="${failed:+, }$1"
  # nextest exits with 100 if tests have failed. Anything else, such as a compiler error, would only be repeated.
  [ $status = 0 ] || [ $status = 100 ] || exit $status
}

# A running test cannot report itself as skipped. So each integration test is first asked what this machine lacks for
# it (tests/src/needs.rs), and those that lack something are filtered out, which nextest counts as skipped.
# ALLOWED_SKIPS is a regular expression for the reasons that excuse a test. Any other test runs, and fails with its reason.
skip_impossible_tests() {
  local allowed_skips="${ALLOWED_SKIPS-.}" binary test reason
  [ -n "$allowed_skips" ] || return 0
  survey="$(mktemp)"
  trap 'rm -f "$survey"' EXIT
  # Its failures are left to the real run to report.
  BRICKFS_SURVEY="$survey" cargo-nextest nextest run "${options[@]}" "$@" -E "$filter" >/dev/null 2>&1 || true
  while read -r binary test reason; do
    [[ $reason =~ $allowed_skips ]] || continue
    echo "SKIP $test: $reason"
    filter+=" - (binary_id(=$binary) & test(=$test))"
  done <"$survey"
}

# Ctrl-C ends the whole run, not only one stage.
trap 'exit 130' INT
workspace=(--workspace --exclude brickfs-benches)
[ -z "${plain_packages[*]}" ] || run_stage "unit tests" "${plain_packages[@]}" --tests
[ -z "${optimised_packages[*]}" ] || run_stage "unit tests on the optimised libraries" "${optimised[@]}" "${optimised_packages[@]}" --tests
if [ -n "${targets[*]}" ]; then
  integration=("${optimised[@]}" --package=brickfs-tests "${targets[@]}")
  "$cargo" build "${optimised[@]}" "${workspace[@]}" --bins --example clean_up
  "$cargo" build --package=brickfs-test-features "${integration[@]}"
  # nextest does not run doctests.
  [ "$suite:$crate$area$name" != main: ] || "$cargo" test "${optimised[@]}" "${workspace[@]}" --doc --quiet
  skip_impossible_tests "${integration[@]}"
  # The tests that run without root need no isolation.
  if [ "$EUID" = 0 ] && ! unshare --mount --net true 2>/dev/null; then
    echo "cannot create namespaces to isolate the tests: running one test at a time"
    export NEXTEST_TEST_THREADS=1
  fi
  trap '"${CARGO_TARGET_DIR:-target}/debug/examples/clean_up"; exit 130' INT
  run_stage "integration tests" "${integration[@]}"
fi

[ -n "$has_run" ] || refuse "no test has run: check TEST and any SKIP lines above; soak_ tests need 'make soak-test'"
[ -z "$failed" ] || { echo "FAILED: $failed" >&2; exit 1; }
