#!/bin/bash
# Saves, flags and fetches mails with doveadm through two mounts at once. Usage: maildir.sh MAILS MOUNT MOUNT
# It has to be the first process of new mount and PID namespaces.
set -euo pipefail
[ $$ = 1 ] || { echo "run this with: unshare --mount --pid --kill-child" >&2; exit 2; }
mails=$1
cd "$(dirname "$0")/../../.."
mount -t overlay -o lowerdir=target/tools/dovecot/usr:/usr overlay /usr
mount -t tmpfs -o mode=755 tmpfs /mnt
cd /mnt
mkdir 1 2
mount --bind "$2" 1
mount --bind "$3" 2
install -d -o nobody 1/home
# Dovecot reads its indexes without a lock, so on a shared file system it must not map them.
cat >dovecot.conf <<END
mail_location = maildir:~/Maildir
mmap_disable = yes
ssl = no
base_dir = /mnt/run
stats_writer_socket_path =
default_internal_user = nobody
default_internal_group = nogroup
default_login_user = nobody
END
trap 'cat errors >&2' EXIT

on() {
  DOVECOT_HOSTNAME="host$1" USER=nobody HOME="/mnt/$1/home" setpriv --reuid=nobody --regid=nogroup --clear-groups \
    doveadm -c /mnt/dovecot.conf "${@:2}" 2>>errors
}

deliver() {
  for number in $(seq "$1" 2 "$mails"); do
    printf 'Subject: mail-%d.\n\nbody %d\n' "$number" "$number" | on "$1" save
    on $((3 - $1)) flags add '\Flagged' mailbox INBOX subject "mail-$number."
    on "$1" fetch body mailbox INBOX flagged subject "mail-$number." | grep -x "body $number" >/dev/null ||
      { echo "mail $number is missing or not flagged" >&2; return 1; }
  done
}

on 1 mailbox status messages INBOX
deliver 1 &
deliver 2
wait $!
for host in 1 2; do
  [ "$(on $host fetch body mailbox INBOX flagged | sed -n 's/^body //p' | sort -n)" = "$(seq "$mails")" ]
  [ "$(on $host mailbox status 'messages uidnext' INBOX)" = "INBOX messages=$mails uidnext=$((mails + 1))" ]
done
[ ! -s errors ]
