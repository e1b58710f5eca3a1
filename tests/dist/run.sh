#!/bin/bash
# Runs 'make dist' with a throw-away key, and uses the result as docs/releases.md says: in fresh roots of Debian 12 and 13,
# and in an emulated arm64 guest.
#
# Usage: run.sh CACHE_DIR, as root in the top directory. 'make dist-test' runs it, and passes on AMD64_FROM and ARM64_FROM.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive

fail() {
  echo "dist test: $*" >&2
  exit 1
}

# refuses TEXT VARIABLE...
refuses() {
  ! make dist "${@:2}" >"$work/log" 2>&1 || fail "make dist ${*:2} has succeeded"
  grep -q "^make dist: .*$1" "$work/log" || fail "the refusal lacks '$1': $(cat "$work/log")"
}

# fresh_root RELEASE: has only what the packages depend on. debootstrap mounts /proc, so it gets a mount namespace.
fresh_root() {
  local mirror
  if [ ! -d "$cache/$1" ]; then
    mirror="$(apt-get download --print-uris hello | sed -n "s|^'\(.*\)/pool/.*|\1|p")"
    rm -rf --one-file-system "$cache/$1.new"
    unshare --mount debootstrap --variant=minbase --include=e2fsprogs,erofs-utils,gpgv,make "$1" "$cache/$1.new" "$mirror" \
      >"$work/log" 2>&1 || fail "cannot bootstrap $1: $(tail "$work/log")"
    rm -f "$cache/$1.new"/{etc/apt/sources.list,var/cache/apt/archives/*.deb}
    mv "$cache/$1.new" "$cache/$1"
  fi
  rm -rf --one-file-system "$work/root"
  cp -a "$cache/$1" "$work/root"
  cp -a "$dist" "$work/root/release"
}

# Runs shell commands in that root, without a network.
inside() {
  unshare --mount --net --pid --fork --root="$work/root" --mount-proc bash -euo pipefail -c "cd /release; $1" </dev/null
}

# The commands of the manual below a heading.
manual() {
  awk -v heading="### $1" '/^#+ / { is_wanted = $0 == heading } /^```/ { is_code = /sh$/; next } is_wanted && is_code' docs/releases.md
}

check_repository() {
  fresh_root "$1"
  inside "REPOSITORY=file:/release/apt; apt() { command apt-get -y -qq \"\$@\"; }; $(manual 'From an apt repository')" >"$work/log"
  [ "$(inside "$versions")" = "$expected" ] || fail "the installed programs do not run on $1"
  inside 'test -s /usr/share/doc/brickfs/deploy/ansible/site.yml'
  inside 'echo >>apt/Packages; sed -i s/^Label:.*/Label:\ other/ apt/InRelease; rm /var/lib/apt/lists/_*'
  ! inside 'apt-get update' >"$work/log" 2>&1 || fail "apt on $1 accepts a changed repository"
  grep -qiE 'signature|not signed' "$work/log" || fail "apt has failed for another reason: $(cat "$work/log")"
  echo "dist test: apt installs from the repository on $1"
}

check_archive() {
  fresh_root bookworm
  inside "$(manual 'From the archive')" >"$work/log"
  [ "$(inside "$versions")" = "$expected" ] || fail "the programs of the archive do not run"
  echo "dist test: the archive installs without a compiler"
}

# check_architecture DEBIAN_NAME RPM_NAME: all three forms must hold the same programs.
check_architecture() {
  local package program out="$work/$1"
  mkdir -p "$out"/{deb,rpm,tar}
  for package in server client cli; do
    [ "$(dpkg-deb --field "$dist/brickfs-${package}_"*"_$1.deb" Architecture)" = "$1" ] || fail "$package is not for $1"
    dpkg-deb --field "$dist/brickfs-${package}_"*"_$1.deb" Depends | grep -qE '(^|, )libc6 \(>= ' || fail "$package for $1 needs no libc6"
    dpkg-deb --extract "$dist/brickfs-${package}_"*"_$1.deb" "$out/deb"
    rpm2archive - <"$(echo "$dist/brickfs-$package-"*".$2.rpm")" | tar -xz -C "$out/rpm"
  done
  tar -xzf "$dist"/brickfs-*-linux-"$1".tar.gz -C "$out/tar" --strip-components=1
  for program in brickd brickfs brickctl brickfs-gluster-copy; do
    cmp "$out"/{deb,rpm}/usr/bin/"$program"
    cmp "$out"/{deb/usr,tar}/bin/"$program"
  done
}

mkdir -p "$1/dist"
cache="$(realpath "$1/dist")"
work="$(mktemp -d -p /var/tmp)"
dist="$work/release"
export GNUPGHOME="$work/keys"
trap 'gpgconf --kill all; rm -rf --one-file-system "$work"' EXIT
mkdir -m 0700 "$GNUPGHOME"
versions='for program in brickd brickfs brickctl brickfs-gluster-copy; do $program --version | cut -d" " -f2; done | uniq'
expected="$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)"

refuses 'cannot sign' DIST_DIR="$dist"
gpg --quiet --batch --passphrase '' --quick-generate-key 'BrickFS test key' ed25519 sign 1d
refuses 'holds something other than a release' DIST_DIR="$work"
make dist DIST_DIR="$dist"

check_architecture amd64 x86_64
check_architecture arm64 aarch64
check_repository bookworm
check_repository trixie
check_archive
tests/kernel/run.sh "$work/arm64/deb/usr/bin" "$cache/arm64" tests/kernel/smoke.sh
