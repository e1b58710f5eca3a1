# A scenario for run.sh: a domain with the page's disk runs as an unprivileged user, through a failover and two migrations.
# shellcheck shell=bash disable=SC2154,SC2034

qemu_user=64055

# The hosts have no SSH, so virsh reaches each libvirtd through a socket.
uri_of() {
  echo "qemu+unix:///system?socket=$site/$1/libvirt-sock"
}

# virsh_on HOST ARGUMENT...
virsh_on() {
  on "$1" virsh --quiet --connect "$(uri_of "$1")" "${@:2}"
}

start_libvirt() {
  on "$1" bash -e <<END
    getent group libvirt-qemu >/dev/null || echo 'libvirt-qemu:x:$qemu_user:' >>/etc/group
    getent passwd libvirt-qemu >/dev/null || echo 'libvirt-qemu:x:$qemu_user:$qemu_user::/:/bin/false' >>/etc/passwd
    printf '%s\n' 'host_uuid = "$(</proc/sys/kernel/random/uuid)"' 'unix_sock_dir = "$site/$1"' 'auth_unix_rw = "none"' \
      'auth_unix_ro = "none"' >/etc/libvirt/libvirtd.conf
    printf '%s\n' 'user = "libvirt-qemu"' 'group = "libvirt-qemu"' 'security_driver = "none"' 'cgroup_controllers = []' \
      'namespaces = []' 'stdio_handler = "file"' >/etc/libvirt/qemu.conf
END
  start_on "$1" setpriv --bounding-set -sys_boot,-sys_module,-sys_rawio,-sys_time \
    libvirtd --pid-file /run/libvirt/libvirtd.pid 2>>"$site/$1-libvirt.log"
  eventually virsh_on "$1" version
}

# migrate FROM TO [OPTION_TO_OMIT]
migrate() {
  local words word command=()
  read -ra words <<<"$(from_page 'virsh migrate')"
  for word in "${words[@]:1}"; do
    case "$word" in
      qemu+ssh://*) command+=("$(uri_of "$2")") ;;
      "${3:-}") ;;
      *) command+=("$word") ;;
    esac
  done
  virsh_on "$1" "${command[@]}"
}

# move FROM TO: libvirt rounds the size of the memory, so only a pause avoids the fault that guests.sh describes.
move() {
  virsh_on "$1" suspend web
  migrate "$1" "$2"
  virsh_on "$2" resume web
}

step "start libvirt, and a domain on host1"
for host in "${hosts[@]}"; do
  start_libvirt "$host"
done
use_format raw
run_from_page host1 'chown '
cat >"$site/web.xml" <<END
<domain type='qemu'>
  <name>web</name>
  <memory unit='MiB'>128</memory>
  <os>
    <type arch='x86_64' machine='pc'>hvm</type>
    <kernel>$site/vmlinux</kernel>
    <initrd>$site/initrd</initrd>
    <cmdline>$kernel_options task=write</cmdline>
  </os>
  <features><acpi/></features>
  <on_reboot>destroy</on_reboot>
  <devices>
    $(sed -n '/^<disk /,/^<\/disk>/p' "$page")
    <serial type='file'><source path='$console' append='on'><seclabel model='dac' relabel='no'/></source></serial>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>
END
# Both hosts share this file, so libvirt must leave its owner alone. It would refuse the second domain before qemu does.
install -m 0666 /dev/null "$console"
virsh_on host1 define "$site/web.xml"
virsh_on host1 start web
keeps_writing
fails_with 'Failed to get "write" lock' virsh_on host2 create "$site/web.xml"

step "kill the node with the primary"
fail_over
start_node "$victim"

step "migrate to host2 and back"
fails_with 'Migration without shared storage is unsafe' migrate host1 host2 --unsafe
move host1 host2
keeps_writing
[ "$(on host2 stat --format %U "$image")" = libvirt-qemu ]
move host2 host1
keeps_writing
virsh_on host1 destroy web
verify_image host2
