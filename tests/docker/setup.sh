#!/bin/bash
# Runs on each machine after its first boot. Installs BrickFS, adapts Docker to the machine, and makes the image 'busybox'.
set -euo pipefail
make --silent --directory /source install INSTALL_FROM=/programs
systemctl daemon-reload
brickctl node init --disk /disks/first -y

# Docker configures its bridges in /proc/sys/net, which belongs to the machine's own network namespace. The rest of
# /proc/sys stays read-only.
cat >/etc/systemd/system/network-settings.service <<'END'
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=mount --bind /proc/sys/net /proc/sys/net
ExecStart=mount -o remount,bind,rw /proc/sys/net
END
mkdir /etc/systemd/system/docker.service.d
# The variable keeps Swarm from pulling an image that the node has.
cat >/etc/systemd/system/docker.service.d/test.conf <<'END'
[Unit]
Requires=network-settings.service
After=network-settings.service
StartLimitIntervalSec=0
[Service]
Environment=DOCKER_SERVICE_PREFER_OFFLINE_IMAGE=1
END
# overlay2 does not work on the machine's root, which is an overlay itself. Without "dns", Docker would use public servers.
echo "{\"data-root\": \"/site/$HOSTNAME/docker\", \"dns\": [\"127.0.0.1\"]}" >/etc/docker/daemon.json
# The machines lack one of the capabilities that Docker gives a container by default, so the containers go without it too.
cat >/usr/local/sbin/runc <<'END'
#!/bin/sh
for argument; do
  case "$previous" in
    --bundle) sed -i 's/,"CAP_AUDIT_WRITE"//g' "$argument/config.json" ;;
    --process) sed -i 's/,"CAP_AUDIT_WRITE"//g' "$argument" ;;
  esac
  previous=$argument
done
exec /usr/sbin/runc "$@"
END
chmod +x /usr/local/sbin/runc
systemctl daemon-reload
systemctl --quiet enable --now docker

# The image also has flock and sqlite3. The LXC container uses the same tree as its root.
mkdir -p /srv/busybox/{bin,dev,etc,proc,srv,sys}
cp /bin/busybox /usr/bin/{flock,sqlite3} /srv/busybox/bin/
chroot /srv/busybox /bin/busybox --install -s /bin
ldd /usr/bin/{flock,sqlite3} | grep -oP '\s\K/\S+' | sort -u | xargs cp --parents --dereference --target-directory /srv/busybox
echo 'while echo www runs; do sleep 1; done >>/srv/log' >/srv/busybox/etc/lxc-init
tar -C /srv/busybox -c . | docker import - busybox
