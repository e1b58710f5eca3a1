#!/bin/sh
# Sets a volume option, and prints "changed" unless the value was only another spelling of the current one.
# Usage: set-option.sh VOLUME KEY VALUE BRICKCTL...
set -eu
volume="$1" key="$2" value="$3"
shift 3
before="$("$@" volume get "$volume" "$key")"
"$@" volume set -- "$volume" "$key" "$value" >/dev/null
after="$("$@" volume get "$volume" "$key")"
[ "$before" = "$after" ] || echo changed
