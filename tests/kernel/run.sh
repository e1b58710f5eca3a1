#!/bin/bash
# Boots Debian's own kernel in qemu and runs test scripts in it, each in a new guest without a network device.
#
# Usage, on Debian 12 for x86-64: run.sh PROGRAMS_DIR CACHE_DIR [SCRIPT...]
#   PROGRAMS_DIR  holds brickd, brickfs and brickctl
#   CACHE_DIR     receives the kernel and qemu, which are unpacked and not installed; delete it to get a newer kernel
#   SCRIPT        a guest script; by default, every other *.sh in this directory
#
# A guest script is a bash script that passes by exiting with 0. It has BrickFS, busybox, the tools and modules that are
# listed below, and the empty disks /dev/vda to /dev/vdd.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C

tools=(bash busybox dd flock mkfs.ext4 mkfs.xfs setpriv stdbuf xfs_io)
modules=(virtio_pci virtio_blk crc32c_generic ext4 fuse xfs)
guest_timeout_s=1800

fail() {
  echo "kernel test: $*" >&2
  exit 1
}

# unpack NAME PACKAGE...: downloads packages and unpacks them into $cache/NAME.
unpack() {
  local target="$cache/$1" downloads="$work/$1" package
  echo "unpacking: $1 (in $target)"
  rm -rf "$target.new"
  mkdir "$downloads"
  (cd "$downloads" && apt-get download -qq -o APT::Sandbox::User=root "${@:2}") ||
    fail "cannot download the packages for '$1': run 'apt-get update'"
  for package in "$downloads"/*.deb; do
    dpkg-deb --extract "$package" "$target.new"
  done
  mv "$target.new" "$target"
}

fetch_kernel() {
  if [ ! -d "$cache/kernel" ]; then
    unpack kernel "$(apt-cache depends linux-image-amd64 | awk '$1 == "Depends:" { print $2 }')"
  fi
  # Decompressing the kernel in the guest would take longer than the rest of its boot.
  if [ ! -f "$cache/kernel/vmlinux" ]; then
    local images=("$cache"/kernel/boot/vmlinuz-*) offset
    offset="$(grep -aobP '\xfd7zXZ' "${images[0]}" | sed -n '1s/:.*//p')" || fail "the kernel is not compressed with xz"
    tail -c "+$((offset + 1))" "${images[0]}" >"$work/vmlinux.xz"
    xz --decompress --stdout --single-stream "$work/vmlinux.xz" >"$cache/kernel/vmlinux.new"
    mv "$cache/kernel/vmlinux.new" "$cache/kernel/vmlinux"
  fi
}

# Sets $qemu to the command that starts the emulator. An installed one is preferred.
fetch_qemu() {
  if command -v qemu-system-x86_64 >/dev/null; then
    qemu=(qemu-system-x86_64)
    return
  fi
  local dir="$cache/qemu" packages
  if [ ! -d "$dir" ]; then
    mapfile -t packages < <(apt-get install --simulate --no-install-recommends qemu-system-x86 | awk '/^Inst/ { print $2 }')
    unpack qemu "${packages[@]}"
  fi
  qemu=(
    env LD_LIBRARY_PATH="$dir/usr/lib/x86_64-linux-gnu:$dir/lib/x86_64-linux-gnu"
    QEMU_MODULE_DIR="$dir/usr/lib/x86_64-linux-gnu/qemu"
    "$dir/usr/bin/qemu-system-x86_64" -L "$dir/usr/share/qemu" -L "$dir/usr/share/seabios"
  )
}

# add_program NAME_OR_PATH: copies a program and its shared libraries into the guest.
add_program() {
  local path library
  path="$(command -v "$1")" || fail "$1 is missing: run 'make deps build'"
  cp --dereference "$path" "$root/bin/"
  for library in $(ldd "$path" 2>/dev/null | grep -o '/[^ ]*'); do
    cp --dereference --parents "$library" "$root"
  done
}

# add_module NAME: copies a kernel module into the guest, which loads it after its dependencies.
add_module() {
  local file dependency
  [ ! -e "$root/modules/$1" ] || return 0
  file="$(find "$cache/kernel" -name "${1//[-_]/[-_]}.ko")"
  [ -n "$file" ] || fail "the kernel has no file $1.ko: run this test on Debian 12"
  cp "$file" "$root/modules/$1"
  for dependency in $(grep -aoz '^depends=.*' "$file" | cut -d= -f2 | tr ',\0' '  '); do
    add_module "$dependency"
  done
  echo "$1" >>"$root/modules/order"
}

build_root() {
  local name
  mkdir -p "$root"/{bin,busybox,dev,etc/brickfs,mnt,modules,proc,run,sys,tmp}
  for name in "$programs"/{brickd,brickfs,brickctl} "${tools[@]}"; do
    add_program "$name"
  done
  cp /usr/libexec/coreutils/libstdbuf.so "$root/bin/"
  for name in "${modules[@]}"; do
    add_module "$name"
  done
  echo '127.0.0.1 localhost' >"$root/etc/hosts"
  # The guest has one CPU.
  echo 'poll = "off"' >"$root/etc/brickfs/brickd.toml"
  install "$here/init" "$root/init"
}

# run_guest SCRIPT
run_guest() {
  local drives=() disk status
  cp "$1" "$root/test"
  (cd "$root" && find . | busybox cpio -o -H newc) >"$work/initrd"
  for disk in "$work"/disk-{a,b,c,d}; do
    rm -f "$disk"
    truncate --size 8G "$disk"
    drives+=(-drive "file=$disk,format=raw,if=virtio,cache=unsafe")
  done
  # Software emulation needs no /dev/kvm. With -icount the guest's clock follows its instructions, so a slow or busy
  # host causes no timeouts in the guest.
  timeout --foreground "$guest_timeout_s" "${qemu[@]}" -accel tcg -icount shift=0,sleep=on -cpu Westmere -smp 1 -m 2G \
    -nodefaults -nic none -display none -serial stdio -no-reboot "${drives[@]}" \
    -kernel "$cache/kernel/vmlinux" -initrd "$work/initrd" \
    -append 'console=ttyS0 loglevel=3 panic=-1 oops=panic mitigations=off cryptomgr.notests init_on_alloc=0' </dev/null |
    sed --unbuffered 's/\r//' | tee "$work/console" || fail "$1: qemu failed, or ran for more than $guest_timeout_s s"
  status="$(sed -n 's/^guest script exited with //p' "$work/console")"
  [ -n "$status" ] || fail "$1: the guest did not finish"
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
  mapfile -t scripts < <(find "$here" -name '*.sh' ! -name run.sh | sort)
fi
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
root="$work/root"

fetch_kernel
fetch_qemu
build_root
for script in "${scripts[@]}"; do
  run_guest "$script"
done
