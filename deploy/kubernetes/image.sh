#!/bin/sh
# Builds a container image from programs of this machine and the libraries that they need. It takes no base image, no
# container engine and no root. The result is an archive for 'docker load', 'podman load', 'skopeo copy' or 'ctr import'.
# The first program is the image's default command. $NOTICES names a file with the licences of the crates in the programs.
set -eu
fail() { echo "image.sh: $*" >&2; exit 2; }
[ $# -ge 3 ] || fail "usage: image.sh NAME:TAG ARCHIVE PROGRAM..."
name=$1 archive=$2
shift 2
case $name in *[!A-Za-z0-9._:/-]*) fail "the name of an image has only letters, digits and . _ : / -" ;; esac
case ${name##*/} in ?*:?*) ;; *) fail "give the image a tag, as in NAME:TAG" ;; esac
case $(uname -m) in x86_64) architecture=amd64 ;; aarch64) architecture=arm64 ;; *) architecture=$(uname -m) ;; esac

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022
root=$work/root
mkdir -p "$root/usr/bin" "$root/etc"
for program; do
  install -m 0755 "$program" "$root/usr/bin/"
  for library in $(ldd "$program" 2>/dev/null | grep -o '/[^ ]*'); do
    install -D -m 0755 "$library" "$root$library"
    # Before version 2.34, glibc loads these to look up host names.
    for module in "${library%/*}/libnss_files.so.2" "${library%/*}/libnss_dns.so.2" "${library%/*}/libresolv.so.2"; do
      [ ! -e "$module" ] || install -m 0755 "$module" "$root$module"
    done
  done
done
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
install -D -m 0644 -t "$root/usr/share/doc/brickfs" "$(dirname "$0")"/../../LICENSE-*
[ -z "${NOTICES:-}" ] || install -m 0644 "$NOTICES" "$root/usr/share/doc/brickfs/THIRD-PARTY-NOTICES"
for notice in /usr/share/doc/libc6/copyright /usr/share/doc/libgcc-s1/copyright; do
  [ ! -e "$notice" ] || install -D -m 0644 "$notice" "$root$notice"
done

pack() { tar --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -c "$@"; }
digest() { sha256sum <"$1" | cut -d' ' -f1; }
pack -f "$work/layer.tar" -C "$root" .
cat >"$work/config.json" <<END
{"architecture": "$architecture", "os": "linux", "config": {"Env": ["PATH=/usr/bin"], "Cmd": ["${1##*/}"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(digest "$work/layer.tar")"]}}
END
config=$(digest "$work/config.json").json
mv "$work/config.json" "$work/$config"
echo "[{\"Config\": \"$config\", \"RepoTags\": [\"$name\"], \"Layers\": [\"layer.tar\"]}]" >"$work/manifest.json"
mkdir -p "$(dirname "$archive")"
pack -f "$archive" -C "$work" manifest.json "$config" layer.tar
echo "$archive holds the image $name"
