#!/bin/sh
# Runs one test in its own mount and network namespaces, so that tests can run in parallel. The test gets its own ports,
# nft tables, mounts, default socket, remembered playground and /etc/brickfs, and can reach no other host.
# nextest starts every integration test through this script (.config/nextest.toml).
set -eu
PATH="$PATH:/usr/sbin:/sbin"

# Without namespaces, run.sh runs one test at a time. A survey runs no test.
if [ -n "${BRICKFS_SURVEY:-}" ] || ! unshare --mount --net true 2>/dev/null; then
  exec "$@"
fi

exec unshare --mount --net sh -euc '
  ip link set lo up
  for dir in /run/brickfs /run/netns /etc/brickfs; do
    mkdir -p "$dir"
    mount -t tmpfs -o mode=755 tmpfs "$dir"
  done
  exec "$@"
' sh "$@"
