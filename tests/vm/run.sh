#!/bin/bash
# Runs the commands of docs/virtual-machines.md on three nodes and two hosts, with qemu guests in software emulation.
#
# Usage, as root on Debian 12 for x86-64: run.sh PROGRAMS_DIR CACHE_DIR [SCENARIO...]
#   PROGRAMS_DIR  holds brickd, brickfs and brickctl
#   CACHE_DIR     receives the kernel, qemu and libvirt, which are unpacked and not installed
#   SCENARIO      a script; by default, every file in the directory 'scenarios'
#
# Each scenario gets a new cluster in its own PID, mount and network namespaces. When a scenario ends for any reason, the
# kernel therefore removes all its processes, mounts, loop devices and network links.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C

scenario_timeout_s=1800

fail() {
  echo "vm test: $*" >&2
  exit 1
}

fetch_libvirt() {
  local packages
  [ ! -d "$cache/libvirt" ] || return 0
  mapfile -t packages < <(
    apt-get install --simulate --reinstall --no-install-recommends \
      libvirt0 libvirt-daemon libvirt-daemon-driver-qemu libvirt-clients | awk '/^Inst/ { print $2 }'
  )
  unpack libvirt "${packages[@]}"
}

build_initrd() {
  local name
  mkdir -p "$root"/{bin,busybox,dev,modules,proc}
  for name in bash busybox dd seq sync; do
    add_program "$name"
  done
  add_module virtio_pci
  add_module virtio_blk
  install "$here/init" "$here/records.sh" "$root/"
  (cd "$root" && find . | busybox cpio -o -H newc) >"$work/initrd"
}

# Collects the files that site.sh lays over /usr.
build_usr() {
  mkdir -p "$work"/usr/{bin,sbin}
  install "$programs"/{brickd,brickfs,brickctl} "$work/usr/bin/"
  install "$here/../../deploy/sbin/mount.brickfs" "$work/usr/sbin/"
}

[ $# -ge 2 ] || fail "usage: $0 PROGRAMS_DIR CACHE_DIR [SCENARIO...]"
[ "$(id -u)" = 0 ] || fail "run this test as root"
for program in ip jq mkfs.xfs qemu-img; do
  command -v "$program" >/dev/null || fail "$program is missing: run 'make deps'"
done
mkdir -p "$2"
here="$(realpath "$(dirname "$0")")"
programs="$(realpath "$1")"
cache="$(realpath "$2")"
scenarios=("${@:3}")
[ ${#scenarios[@]} != 0 ] || scenarios=("$here"/scenarios/*.sh)
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
root="$work/root"

# shellcheck source=tests/kernel/guest.sh
source "$here/../kernel/guest.sh"
fetch_kernel
fetch_qemu
fetch_libvirt
build_initrd
build_usr
for scenario in "${scenarios[@]}"; do
  echo "vm test: $scenario"
  setpriv --pdeathsig KILL timeout --foreground --signal KILL "$scenario_timeout_s" \
    setpriv --pdeathsig KILL unshare --pid --mount --net --mount-proc --kill-child \
    bash "$here/site.sh" "$work" "$cache" "$scenario" </dev/null ||
    fail "$scenario failed, or ran for more than $scenario_timeout_s s"
  rm -rf "$work/site"
done
echo "vm test: passed in $SECONDS s"
