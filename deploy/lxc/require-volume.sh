#!/bin/sh
# An LXC pre-start hook that refuses to start a container unless each given directory is on a mounted BrickFS volume.
# Without it, LXC would bind the empty mount point, and the container would write to the host's local disk.
#
#   lxc.hook.pre-start = /usr/local/share/brickfs/lxc/require-volume.sh /mnt/data [/mnt/other/dir ...]

refuse() {
    message="require-volume.sh: not starting container ${LXC_NAME:-?}: $1"
    echo "$message" >&2
    # LXC shows a hook's output only in its debug log. With `lxc-start --foreground`, the parent has the terminal.
    if [ -n "${LXC_NAME:-}" ]; then { echo "$message" >>"/proc/$PPID/fd/2"; } 2>/dev/null; fi
    exit 1
}

checked=
for directory; do
    # LXC appends the container's name and the hook's type.
    case $directory in /*) ;; *) continue ;; esac
    # statfs always goes to the servers, so it also detects a dead mount and a stopped volume.
    stat --file-system -- "$directory" >/dev/null 2>&1 ||
        refuse "$directory is missing or does not answer; mount the volume and check 'brickctl volume status'"
    type=$(findmnt --noheadings --output FSTYPE --target "$directory" | tail -n 1)
    [ "$type" = fuse.brickfs ] || refuse "$directory is not on a BrickFS volume; mount the volume first"
    checked=yes
done
[ -n "$checked" ] || refuse "give this hook the absolute path of the directory to check"
