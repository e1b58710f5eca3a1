#!/bin/sh
# Runs a gateway with its unchanged configuration from deploy/export. Usage: serve.sh nfs|smb MOUNT
# It has to be the first process of new mount and PID namespaces, in a network namespace of the test.
set -eu
[ $$ = 1 ] || { echo "run this with: unshare --mount --pid --kill-child" >&2; exit 2; }
PATH="$PATH:/usr/sbin:/sbin"
cd "$(dirname "$0")/../../../.."

mount -t overlay -o lowerdir=target/tools/gateways/usr:/usr overlay /usr
mount -t proc proc /proc
for dir in /run /mnt /var/lib /var/log /var/cache; do
  mount -t tmpfs -o mode=755 tmpfs "$dir"
done
cp deploy/export/* /run/
cd /
mkdir -p /mnt/data /run/ganesha /run/samba /var/lib/nfs/ganesha /var/lib/samba/private /var/log/samba /var/cache/samba
mount --move "$2" /mnt/data

if [ "$1" = nfs ]; then
  # rpcbind runs as a user that its package would have created.
  { cat /etc/passwd; echo '_rpc:x:65534:65534::/run:/bin/false'; } > /run/passwd
  mount --bind /run/passwd /etc/passwd
  rpcbind
  exec ganesha.nfsd -F -L STDERR -f /run/ganesha.conf
fi
printf 'secret\nsecret\n' | smbpasswd -c /run/smb.conf -s -a daemon
exec smbd --foreground --no-process-group --debug-stdout --configfile /run/smb.conf
