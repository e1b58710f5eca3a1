# Replaces the functions of guest.sh for arm64 programs. The guest's tools come from Debian 12 for arm64. Its kernel comes
# from the backports, because that one has pages of 16 KiB.
# shellcheck shell=bash disable=SC2034,SC2154

machine=(-machine virt -cpu cortex-a76)
console=ttyAMA0
# The others are built in.
modules=(virtio_blk crc32c_generic xfs)
stdbuf_library="$cache/tools$stdbuf_library"

fetch_kernel() {
  [ -d "$cache/kernel" ] || (
    use_archive arm64 'bookworm main' 'bookworm-backports main'
    mapfile -t packages < <(with_dependencies bash busybox-static coreutils e2fsprogs libgcc-s1 util-linux xfsprogs)
    unpack tools "${packages[@]}"
    unpack kernel "$(apt-cache depends linux-image-arm64-16k | awk '$1 == "Depends:" { print $2 }')"
  )
  if [ ! -f "$cache/kernel/vmlinux" ]; then
    local name
    for name in "${modules[@]}" libcrc32c; do
      find "$cache/kernel" -name "$name.ko.xz" -exec xz --decompress {} +
    done
    cp "$cache"/kernel/boot/vmlinuz-* "$cache/kernel/vmlinux"
  fi
}

fetch_qemu() {
  if command -v qemu-system-aarch64 >/dev/null; then
    qemu=(qemu-system-aarch64)
    return
  fi
  local dir="$cache/qemu" packages
  if [ ! -d "$dir" ]; then
    mapfile -t packages < <(with_dependencies qemu-system-arm)
    unpack qemu "${packages[@]}"
  fi
  qemu=(
    env LD_LIBRARY_PATH="$dir/usr/lib/x86_64-linux-gnu:$dir/lib/x86_64-linux-gnu"
    QEMU_MODULE_DIR="$dir/usr/lib/x86_64-linux-gnu/qemu" "$dir/usr/bin/qemu-system-aarch64" -L "$dir/usr/share/qemu"
  )
}

# add_program NAME_OR_PATH. ldd cannot read these programs, so the first call copies all libraries.
add_program() {
  local path="$1"
  [ -f "$path" ] || path="$(find "$cache"/tools/{,usr/}{bin,sbin} -name "$1" -print -quit)"
  cp --dereference "$path" "$root/bin/"
  if [ ! -d "$root/lib" ]; then
    mkdir -p "$root/lib/aarch64-linux-gnu"
    cp -a "$cache"/tools/{,usr/}lib/aarch64-linux-gnu/*.so* "$root/lib/aarch64-linux-gnu/"
    ln -s aarch64-linux-gnu/ld-linux-aarch64.so.1 "$root/lib/"
  fi
}
