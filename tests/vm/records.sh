# The data that the guest writes and the host verifies: consecutive numbers, so that no two sectors of the disk are equal.
# shellcheck shell=bash

record_bytes=65536

# records FIRST COUNT: prints records. Each line has 15 digits and a newline.
records() {
  local lines=$((record_bytes / 16)) base=$((10 ** 14))
  seq $((base + $1 * lines)) $((base + ($1 + $2) * lines - 1))
}
