#!/bin/sh
# Prints what this server knows of its cluster, as JSON. The state is "running", "fresh" if brickd has never run, or "silent".
# Usage: cluster-state.sh BRICKCTL...
set -eu
if status="$("$@" -o json cluster status)" && volumes="$("$@" -o json volume list)" && clients="$("$@" -o json client list)"; then
  printf '{"state": "running", "status": %s, "volumes": %s, "clients": %s}\n' "$status" "$volumes" "$clients"
  exit
fi
directory=
if [ -e /etc/brickfs/brickd.toml ]; then
  directory="$(sed -n "s/^ *state *= *[\"']\([^\"']*\).*/\1/p" /etc/brickfs/brickd.toml)"
fi
if [ -e "${directory:-/var/lib/brickfs}/tls" ]; then
  echo '{"state": "silent"}'
else
  echo '{"state": "fresh"}'
fi
