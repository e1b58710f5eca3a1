#!/bin/bash
# Packs the programs of both architectures into a signed release. 'make dist' runs it in the top directory.
#
# Usage: dist.sh KEY DIRECTORY VERSION AMD64_PROGRAMS ARM64_PROGRAMS
#        dist.sh --check KEY DIRECTORY    only tests what the first form needs
# An empty KEY stands for GnuPG's default key.
set -euo pipefail
export LC_ALL=C
umask 022

# The C library of Debian 12.
newest_glibc=2.36
keyring=brickfs-archive-keyring.gpg
programs=(brickd brickfs brickctl brickfs-gluster-copy)

fail() {
  echo "make dist: $*" >&2
  exit 1
}

sign() {
  gpg --quiet --no-tty --yes ${key:+--local-user "$key"} --digest-algo SHA512 "$@"
}

# Sets $fingerprint to that of the key that signs.
check() {
  [ "$(uname -m)" = x86_64 ] || fail "it needs an x86-64 machine: use 'make deb' or 'make rpm' on this one"
  sign --status-file "$work/status" --output "$work/signature" --detach-sign /dev/null 2>"$work/errors" ||
    fail "cannot sign ($(tail -n 1 "$work/errors")): create a key with 'gpg --quick-generate-key NAME', or set SIGNING_KEY"
  fingerprint="$(awk '$2 == "SIG_CREATED" { print $NF }' "$work/status")"
  [ ! -e "$target" ] || [ -f "$target/apt/$keyring" ] || [ -z "$(ls -A "$target")" ] ||
    fail "$target holds something other than a release: set DIST_DIR to a new directory"
}

# check_programs DIRECTORY MACHINE
check_programs() {
  local program needed
  for program in "${programs[@]/#/$1/}"; do
    [[ $(readelf --file-header "$program") == *"$2"* ]] || fail "$program is not a program for $2"
    needed="$(readelf --version-info "$program" | grep -oP 'Name: GLIBC_\K[0-9.]+' | sort -V | tail -n 1)"
    printf '%s\n' "$needed" "$newest_glibc" | sort -VC ||
      fail "$program needs glibc $needed, and would not run on Debian 12: build the release on Debian 12"
  done
}

# archive ARCHITECTURE PROGRAMS STRIP: the programs, and the files with which 'make install' needs no compiler.
archive() {
  local name="brickfs-$version-linux-$1"
  mkdir -p "$work/$name/bin"
  install -s --strip-program="$3" -t "$work/$name/bin" "${programs[@]/#/$2/}"
  cp -R ./*.md LICENSE-* deploy docs "$work/$name/"
  packaging/notices.sh >"$work/$name/THIRD-PARTY-NOTICES"
  sed "s/^VERSION := .*/VERSION := $version/; s/^INSTALL_FROM ?=/& bin/" Makefile >"$work/$name/Makefile"
  tar --sort=name --owner=0 --group=0 --mode=u+rwX,go=rX -C "$work" -czf "$new/$name.tar.gz" "$name"
}

# pack ARCHITECTURE PROGRAMS STRIP [VARIABLE...]
pack() {
  make --no-print-directory deb rpm INSTALL_FROM="$2" DEB_DIR="$new" RPM_DIR="$new" "${@:4}" >/dev/null
  archive "$@"
}

# A flat repository: one directory with the packages of all architectures.
index() (
  mkdir "$new/apt"
  cd "$new/apt"
  ln ../*.deb .
  apt-ftparchive packages . >Packages
  apt-ftparchive -o APT::FTPArchive::Release::Origin=BrickFS -o APT::FTPArchive::Release::Label=BrickFS release . >"$work/Release"
  mv "$work/Release" .
  sign --output InRelease --clear-sign Release
  gpg --export --export-options export-minimal "$fingerprint" >"$keyring"
)

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
if [ "${1-}" = --check ]; then
  key="$2" target="$3"
  check
  exit
fi
[ $# = 5 ] || fail "usage: $0 KEY DIRECTORY VERSION AMD64_PROGRAMS ARM64_PROGRAMS"
key="$1" target="$2" version="$3" new="$work/release"
check
check_programs "$4" X86-64
check_programs "$5" AArch64
[ "$("$4/brickd" --version | cut -d' ' -f2)" = "$version" ] || fail "$4/brickd is not version $version: build it again"

mkdir "$new"
pack amd64 "$4" strip
pack arm64 "$5" aarch64-linux-gnu-strip TARGET=aarch64-unknown-linux-gnu NATIVE_FROM="$4"
index
cp "$new/apt/$keyring" "$new/"
(cd "$new" && sha256sum -- *.deb *.rpm *.tar.gz >SHA256SUMS)
sign --armor --detach-sign "$new/SHA256SUMS"

rm -rf --one-file-system "$target"
mkdir -p "$(dirname "$target")"
mv "$new" "$target"
echo "BrickFS $version is in $target, signed with the key $fingerprint."
