# Functions that fetch Debian's kernel and qemu, and fill the root file system of a guest.
# The script that sources this file defines the function 'fail' and three directories: $cache keeps the downloads, $work is
# temporary, and $root becomes the guest's root, with the subdirectories bin and modules.
# shellcheck shell=bash disable=SC2154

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
    offset="$(LC_ALL=C grep -aobP '\xfd7zXZ' "${images[0]}" | sed -n '1s/:.*//p')" || fail "the kernel is not compressed with xz"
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
