# Adds OpenZFS to the guest. Debian ships its module only as source, so the first run compiles it for about ten minutes.
# shellcheck shell=bash disable=SC2154

fetch_zfs() {
  [ ! -d "$cache/zfs" ] || return 0
  local images=("$cache"/kernel/boot/vmlinuz-*)
  local release="${images[0]##*vmlinuz-}"
  unpack headers "linux-headers-$release" "linux-headers-${release%-amd64}-common" linux-kbuild-6.1 libelf1
  (
    use_archive amd64 'bookworm-backports contrib'
    unpack zfs zfs-dkms zfsutils-linux libnvpair3linux libuutil3linux libzfs6linux
  )
}

build_zfs() {
  [ ! -f "$cache/zfs/zfs.ko" ] || return 0
  local headers="$cache/headers/usr/src" build="$work/zfs-build" log="$cache/zfs/build.log"
  echo "compiling: OpenZFS (see $log)"
  cp -r "$cache"/zfs/usr/src/zfs-* "$build"
  # The headers expect to be installed. Type information would need pahole and the kernel's own.
  sed -i "s| /usr/src/| $headers/|" "$headers"/linux-headers-*-amd64/Makefile
  sed -i '/^CONFIG_DEBUG_INFO/d' "$headers"/linux-headers-*-amd64/include/config/auto.conf
  (
    cd "$build" && export LD_LIBRARY_PATH="$cache/headers/usr/lib/x86_64-linux-gnu" &&
      ./configure --disable-dependency-tracking --with-config=kernel --with-linux="$(echo "$headers"/linux-headers-*-common)" \
        --with-linux-obj="$(echo "$headers"/linux-headers-*-amd64)" && make -j "$(nproc)"
  ) >"$log" 2>&1 || fail "cannot compile OpenZFS: see $log"
  cp "$build"/module/{spl,zfs}.ko "$cache/zfs/"
}

add_zfs() {
  local name
  fetch_zfs
  build_zfs
  for name in spl zfs; do
    cp "$cache/zfs/$name.ko" "$root/modules/$name"
    echo "$name" >>"$root/modules/order"
  done
  cp -a "$cache"/zfs/lib/x86_64-linux-gnu/lib*.so.* "$root/lib/x86_64-linux-gnu/"
  for name in zfs zpool; do
    LD_LIBRARY_PATH="$cache/zfs/lib/x86_64-linux-gnu" add_program "$cache/zfs/sbin/$name"
  done
  # The one of busybox cannot sync single files.
  add_program sync
}
