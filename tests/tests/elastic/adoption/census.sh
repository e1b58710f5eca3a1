#!/bin/bash
# census.sh DIR: prints everything about a tree that must survive, one sorted line for each fact.
set -euo pipefail
cd "$1"
{
  find . -type d -printf '%p directory %m %U:%G %T@\n' -o -printf '%p %y %m %U:%G %n %s %T@ %l\n'
  # btrfs does not count subdirectories, and GlusterFS counts its hidden ones, so for these it is done here.
  if [[ "$(findmnt -no FSTYPE -T .)" =~ btrfs|glusterfs ]]; then
    find . -type d | while read -r dir; do echo "$dir has $(($(find "$dir" -maxdepth 1 -type d | wc -l) + 1)) links"; done
  else
    find . -type d -printf '%p has %n links\n'
  fi
  find . \( -type b -o -type c \) -exec stat -c '%n device %t:%T' {} +
  find . ! -type d -links +1 -printf '%i %p\n' | sort -k2 | awk '{ names[$1] = names[$1] " " $2 } END { for (i in names) print "links" names[i] }'
  find . -type f -exec cksum {} +
  # XFS repeats each ACL under another name. An adopted root keeps a volume ID, and GlusterFS shows its times there.
  getfattr -R -P -h -d -m - -e hex . | awk '/^# file/ { file = $0; next } NF && !/^trusted.SGI_ACL/ { print file, $0 }' |
    sed '/^# file: \. trusted.glusterfs/d'
} | sort
