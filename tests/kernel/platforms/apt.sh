# Lets apt download from another part of Debian's archive, without changing this machine's configuration.
# shellcheck shell=bash disable=SC2154

# use_archive ARCHITECTURE 'SUITE COMPONENT'...: points the apt commands of this shell to these parts of the configured
# mirror. They then take no package for installed. Call it in a subshell.
use_archive() {
  local dir mirror part
  dir="$(mktemp -d -p "$work")"
  mirror="$(apt-get download --print-uris hello | sed -n "s|^'\(.*\)/pool/.*|\1|p")"
  mkdir -p "$dir"/{lists/partial,archives/partial}
  touch "$dir/status"
  for part in "${@:2}"; do
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $part"
  done >"$dir/sources.list"
  cat >"$dir/apt.conf" <<END
APT { Architecture "$1"; Architectures { "$1"; }; Sandbox::User "root"; Install-Recommends "false"; };
Dir { State "$dir"; State::status "$dir/status"; Cache "$dir"; };
Dir::Etc { SourceList "$dir/sources.list"; SourceParts "/dev/null"; };
END
  export APT_CONFIG="$dir/apt.conf"
  apt-get update -qq
}

# with_dependencies PACKAGE...: prints these packages, and all that apt would install with them.
with_dependencies() {
  apt-get install --simulate --no-install-recommends "$@" | awk '/^Inst/ { print $2 }'
}
