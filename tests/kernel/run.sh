#!/bin/bash
# Boots Debian's own kernel in qemu and runs test scripts in it, each in a new guest without a network device.
#
# Usage, on Debian 12 for x86-64: run.sh PROGRAMS_DIR CACHE_DIR [SCRIPT...]
#   PROGRAMS_DIR  holds brickd, brickfs and brickctl, for x86-64 or for arm64, which needs a CACHE_DIR of its own
#   CACHE_DIR     receives the kernel and qemu, which are unpacked and not installed; delete it to get a newer kernel
#   SCRIPT        a guest script; by default, every other *.sh in this directory
#
# A guest script is a bash script that passes by exiting with 0. It has BrickFS, busybox, the tools and modules that are
# listed below, and the empty disks /dev/vda to /dev/vdd. zfs.sh also has OpenZFS. A script that exits with 75 cuts the
# power: it then runs again in a new guest, with the same disks and with BOOT=2.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C

tools=(bash busybox dd flock mkfs.ext4 mkfs.xfs setpriv stdbuf xfs_io)
modules=(virtio_pci virtio_blk crc32c_generic ext4 fuse xfs)
guest_timeout_s=3600
machine=(-cpu Westmere)
console=ttyS0
stdbuf_library=/usr/libexec/coreutils/libstdbuf.so

fail() {
  echo "kernel test: $*" >&2
  exit 1
}

build_root() {
  local name
  mkdir -p "$root"/{bin,busybox,dev,etc/brickfs,mnt,modules,proc,run,sys,tmp}
  for name in "$programs"/{brickd,brickfs,brickctl} "${tools[@]}"; do
    add_program "$name"
  done
  cp "$stdbuf_library" "$root/bin/"
  for name in "${modules[@]}"; do
    add_module "$name"
  done
  echo '127.0.0.1 localhost' >"$root/etc/hosts"
  # The guest has one CPU.
  echo 'poll = "off"' >"$root/etc/brickfs/brickd.toml"
  install "$here/init" "$root/init"
}

# boot SCRIPT NUMBER: sets $status to the exit code of the script.
boot() {
  local drives=() disk
  for disk in "$work"/disk-{a,b,c,d}; do
    drives+=(-drive "file=$disk,format=raw,if=virtio,cache=unsafe")
  done
  # Software emulation needs no /dev/kvm. With -icount the guest's clock follows its instructions, so a slow or busy
  # host causes no timeouts in the guest.
  timeout --foreground "$guest_timeout_s" "${qemu[@]}" -accel tcg -icount shift=0,sleep=on "${machine[@]}" -smp 1 -m 2G \
    -nodefaults -nic none -display none -serial stdio -no-reboot "${drives[@]}" \
    -kernel "$cache/kernel/vmlinux" -initrd "$work/initrd" \
    -append "console=$console loglevel=3 panic=-1 oops=panic mitigations=off cryptomgr.notests init_on_alloc=0 BOOT=$2" </dev/null |
    sed --unbuffered 's/\r//' | tee "$work/console" || fail "$1: qemu failed, or ran for more than $guest_timeout_s s"
  status="$(sed -n 's/^guest script exited with //p' "$work/console")"
  [ -n "$status" ] || fail "$1: the guest did not finish"
}

# run_guest SCRIPT
run_guest() {
  local status
  [ "${1##*/}" != zfs.sh ] || add_zfs
  cp "$1" "$root/test"
  (cd "$root" && find . | busybox cpio -o -H newc) >"$work/initrd"
  rm -f "$work"/disk-{a,b,c,d}
  truncate --size 8G "$work"/disk-{a,b,c,d}
  boot "$1" 1
  [ "$status" != 75 ] || boot "$1" 2
  [ "$status" = 0 ] || fail "$1 failed"
  echo "kernel test: $1 passed"
}

[ $# -ge 2 ] || fail "usage: $0 PROGRAMS_DIR CACHE_DIR [SCRIPT...]"
mkdir -p "$2"
here="$(dirname "$0")"
programs="$(realpath "$1")"
cache="$(realpath "$2")"
scripts=("${@:3}")
if [ ${#scripts[@]} = 0 ]; then
  mapfile -t scripts < <(find "$here" -maxdepth 1 -name '*.sh' ! -name run.sh ! -name guest.sh | sort)
fi
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
root="$work/root"

. "$here/guest.sh"
. "$here/platforms/apt.sh"
. "$here/platforms/zfs.sh"
# This is e_machine in the ELF header.
if [ "$(od -An -tx1 -j18 -N1 "$programs/brickd")" = ' b7' ]; then
  . "$here/platforms/arm64.sh"
fi
fetch_kernel
fetch_qemu
build_root
for script in "${scripts[@]}"; do
  run_guest "$script"
done
