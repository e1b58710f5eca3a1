#!/bin/sh
# fill.sh DIR: creates one of each kind of object, and of each attribute that an adoption has to keep.
set -eu
cd "$1"
mkdir -p odd/empty odd/shared
seq 30000 >odd/data
ln odd/data data-link
ln -s odd/data symlink
# With sharding, GlusterFS itself refuses this link.
[ -n "${SHARDED:-}" ] || ln symlink odd/symlink-link
truncate -s 20M odd/sparse
mkfifo -m 640 odd/fifo
ln odd/fifo fifo-link
mknod odd/shared/device b 259 70000
chown -h 5:6 odd/sparse odd/fifo symlink odd/shared
chmod 4755 odd/sparse
chmod 2770 odd/shared
setfattr -n user.note -v kept odd/data odd .
setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 odd/sparse
setfacl -m u:7:r odd/data odd/fifo
setfacl -m u:7:rx,d:u:7:rx odd/shared
# Neither of these may reach files that are created elsewhere.
setfacl -m d:u:9:rwx .
chown 3:4 .
chmod 2751 .
touch -h -d '2001-02-03 04:05:06.123456789' odd/* odd .
