#!/bin/bash
# Runs the commands of docs/docker.md with a real Docker engine, and the boot order of docs/containers.md with LXC, on three
# machines with systemd. Usage, as root: run.sh PROGRAMS_DIR CACHE_DIR
#
# It needs the image of the manual's machines ('make downloads'). The first run also needs apt and micromamba, to download
# Docker and Compose into CACHE_DIR. The engines run only inside the machines. A failed run leaves their journals in
# CACHE_DIR/logs.
set -eEuo pipefail
SYSTEM_PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH="$PATH:$SYSTEM_PATH" LC_ALL=C

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

[ $# = 2 ] || fail "usage: run.sh PROGRAMS_DIR CACHE_DIR"
[ "$EUID" = 0 ] || fail "this test needs root"
HERE=$(dirname "$(realpath "$0")")
PROJECT=$(realpath "$HERE/../..")
PROGRAMS=$(realpath "$1")
CACHE=$(realpath -m "$2")
IMAGE=$PROJECT/target/tools/machine
LAYER=$CACHE/layer
[ -x "$PROGRAMS/brickd" ] || fail "$PROGRAMS has no brickd"
[ -d "$IMAGE" ] || fail "$IMAGE is missing: 'make downloads' builds it"
if [ "$IMAGE" -nt "$LAYER" ] || [ "$HERE/layer.sh" -nt "$LAYER" ]; then
  echo "preparing: Docker, Compose and LXC (in $LAYER)"
  "$HERE/layer.sh" "$IMAGE" "$LAYER"
fi

step() { printf '%4d s  %s\n' "$SECONDS" "$*"; }

# eventually WHAT COMMAND...: waits until a command succeeds. Use it only to observe, never to repeat an action.
eventually() {
  local what=$1 end=$((SECONDS + 180))
  shift
  until "$@" >"$SITE/last" 2>&1; do
    [ "$SECONDS" -lt "$end" ] || fail "timed out waiting until $what: $(<"$SITE/last")"
    sleep 0.3
  done
}

# prints NODE SCRIPT TEXT: succeeds if the script succeeds with exactly this output.
prints() {
  local output
  output=$(on "$1" "$2") || return
  [ "$output" = "$3" ] || { echo "on $1, '$2' printed '$output' instead of '$3'" >&2; return 1; }
}

# refused NODE SCRIPT PATTERN: the script must fail, and for this reason.
refused() {
  local output
  if output=$(on "$1" "$2" 2>&1); then fail "on $1, '$2' succeeded: $output"; fi
  grep -qiE "$3" <<<"$output" || fail "on $1, '$2' failed without '$3': $output"
}

# block PAGE HEADING NUMBER: prints that code block of a section of the manual, and notes that it has been used.
block() {
  awk -v heading="$2" -v wanted="$3" -v used="$SITE/$1.used" '
    /^ *```/ { inside = !inside; if (inside && here && ++number == wanted) print NR >>used; next }
    !inside && /^#+ / { sub(/^#+ /, ""); here = $0 == heading }
    inside && here && number == wanted { print; found = 1 }
    END { if (!found) print "echo the manual lacks this block >&2; false"; exit !found }' "$PROJECT/docs/$1"
}

clean_up() {
  local status=$? node
  trap '' INT TERM HUP
  trap - ERR
  set +e
  if [ "$status" != 0 ]; then
    mkdir -p "$CACHE/logs"
    for node in "${!init_of[@]}"; do on "$node" 'journalctl --no-pager' >"$CACHE/logs/$node.log"; done
    tail -n +1 "$SITE"/*/{host,boot}.log >"$CACHE/logs/boot.log"
    echo "The machines' journals are in $CACHE/logs." >&2
  fi
  remove_site
  exit "$status"
}

. "$HERE/machines.sh"
rm -rf "$CACHE/logs"
SITE=$(mktemp -d -p "$CACHE" site-XXXXXX)
trap clean_up EXIT
trap 'exit 1' INT TERM HUP
trap '[ "$BASH_SUBSHELL" != 0 ] || echo "FAILED: at lines $LINENO ${BASH_LINENO[*]} of ${FUNCNAME[*]:-main}" >&2' ERR
. "$HERE/scenario.sh"
