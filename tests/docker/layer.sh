#!/bin/bash
# Builds an overlay layer that adds Docker, Compose and LXC to the image of the manual's machines. It installs nothing on
# this machine and starts no service. Usage: layer.sh IMAGE DIRECTORY. run.sh runs it when the layer is missing or old.
set -euo pipefail
export DEBIAN_FRONTEND=noninteractive
image="$1" layer="$2" new="$2.new"
rm -rf --one-file-system "$new" "$layer"
mkdir -p "$new"/{upper/packages/partial,work,root}
trap 'rm -rf --one-file-system "$new"' EXIT

# This machine's apt knows the mirror, so it downloads what the image lacks. Debian 13 has split off Docker's client.
packages=(docker.io busybox-static lxc nftables $(apt-cache pkgnames docker-cli | grep -x docker-cli || true))
apt-get install -qq --download-only --no-install-recommends -o APT::Sandbox::User=root -o Dir::Cache="$new/upper/packages" \
  -o Dir::Cache::archives="$new/upper/packages" -o Dir::State::status="$image/var/lib/dpkg/status" "${packages[@]}"
# Debian 12 has only the first generation of Compose.
micromamba create --yes --quiet --prefix "$new/conda" --override-channels --channel conda-forge --no-deps docker-compose
mkdir -p "$new/upper/etc"
install -D "$new/conda/bin/docker-compose" "$new/upper/usr/local/lib/docker/cli-plugins/docker-compose"
# This build does not know its own version.
basename "$new"/conda/conda-meta/docker-compose-*.json | cut -d- -f3 >"$new/upper/etc/compose-version"

unshare --mount --net --pid --fork bash -euo pipefail -s "$image" "$new" <<'INSIDE'
mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" "$2/root"
cd "$2/root"
mount -t proc proc proc
printf '#!/bin/sh\nexit 101\n' >usr/sbin/policy-rc.d
chmod +x usr/sbin/policy-rc.d
chroot . sh -c 'apt-get install -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io /packages/*.deb' \
  </dev/null >packages/log 2>&1 || { tail packages/log >&2; exit 1; }
rm -r packages usr/sbin/policy-rc.d
chroot . systemctl --quiet disable docker.service docker.socket containerd lxc lxc-monitord nftables
chroot . systemctl --quiet mask lxc-net
echo USE_LXC_BRIDGE=false >etc/default/lxc-net
INSIDE
mv "$new/upper" "$layer"
touch "$layer"
