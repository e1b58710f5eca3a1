#!/bin/sh
# Prints the licence notices of the third-party crates that the programs link, for the packages and the image.
# Identical texts are printed once. It fails if it finds no licence text for a crate.
set -eu
export LC_ALL=C
fail() { echo "notices.sh: $*" >&2; exit 1; }
cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

"$cargo" tree --locked --quiet -p brickfs-server -p brickfs-client-fuse -p brickfs-cli -p brickfs-gluster-copy \
  --edges normal,no-proc-macro --prefix none --format '{p}|{l}' >"$work/tree"
"$cargo" metadata --locked --quiet --format-version 1 --filter-platform "$(rustc -vV | sed -n 's/^host: //p')" >"$work/metadata"
grep -o '"manifest_path":"[^"]*"' "$work/metadata" | cut -d'"' -f4 >"$work/manifests"

sed 's/^Copyright .*/Copyright (c) the authors named in the list above/' LICENSE-MIT >"$work/MIT"

echo "The programs of BrickFS contain the following third-party crates."
echo
# Our own crates have a path after their version, and repeated ones a mark after their licence.
sed -n 's/ (\*)$//; s/^\([^ ]*\) v\([^ |]*\)|/\1 \2 /p' "$work/tree" | sort -u >"$work/crates"
while read -r name version licence; do
  source=$(grep -F -m1 "/$name-$version/Cargo.toml" "$work/manifests") || fail "cannot find the source of $name $version"
  source=${source%/Cargo.toml}
  find "$source" -type f \( -iname 'licen[cs]e*' -o -iname 'copying*' -o -iname 'copyright*' -o -iname 'notice*' \
    -o -ipath "$source/licenses/*" \) ! -name '*.rs' | sort >"$work/files"
  authors=
  if [ ! -s "$work/files" ]; then
    # Some crates name a standard licence without including it. Their authors are the holders.
    case $licence in
      'MIT OR Apache-2.0' | 'Apache-2.0/MIT' | MIT) echo "$work/MIT" >"$work/files" ;;
      *) fail "$name $version has no text of its licence ($licence): add that case to this script" ;;
    esac
    authors=$(sed -n '/^authors = /,/\]$/p' "$source/Cargo.toml" | sed '/\]$/q' | grep -o '"[^"]*"' | tr -d '"' | paste -sd,)
  fi
  echo "$name $version: $licence${authors:+, by $authors}"
  while read -r file; do
    text=$work/text-$(sha256sum <"$file" | cut -c1-32)
    cp -f "$file" "$text"
    echo "$name $version: ${file##*/}" >>"$text.users"
  done <"$work/files"
done <"$work/crates"
echo
echo "They also contain Rust's standard library: MIT OR Apache-2.0, Copyright (c) The Rust Project Contributors."

for users in "$work"/text-*.users; do
  printf '\n%080d\n' 0 | tr 0 =
  cat "$users"
  echo
  cat "${users%.users}"
done
