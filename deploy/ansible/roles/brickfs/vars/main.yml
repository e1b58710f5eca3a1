# Constants, and values that follow from the inventory. None of them is meant to be overridden.

# Without --socket, brickctl would prefer a running playground.
brickfs_ctl: [brickctl, --socket, /run/brickfs/brickd.sock]

brickfs_all_servers: "{{ groups.brickfs_servers | default([]) | sort }}"
brickfs_run_servers: "{{ brickfs_all_servers | select('in', ansible_play_batch) }}"
brickfs_is_server: "{{ inventory_hostname in brickfs_all_servers }}"

brickfs_mkfs_packages: {xfs: xfsprogs, btrfs: btrfs-progs, ext4: e2fsprogs}
brickfs_packages: >-
  {{ ['brickfs-cli', 'brickfs-client'] + (['brickfs-server'] if brickfs_is_server else [])
     + brickfs_disks | map(attribute='fs', default='xfs') | unique | map('extract', brickfs_mkfs_packages) }}
brickfs_uses_apt: "{{ ansible_facts.pkg_mgr == 'apt' }}"
brickfs_debian_architectures: {x86_64: amd64, aarch64: arm64}
brickfs_keyring: /etc/apt/keyrings/brickfs-archive-keyring.{{ 'asc' if brickfs_apt_key.endswith('.asc') else 'gpg' }}

# Mount points need no escaping in /etc/fstab, and have only one spelling.
brickfs_path_field:
  type: str
  required: true
  pattern: '(/(?!\.\.?(/|\Z))[\w.@+-]+)+'
  wanted: an absolute path of letters, digits and . _ @ + - without a final slash
brickfs_volume_field: {type: str, required: true, pattern: '(?a:\w[\w-]{0,63})', wanted: "up to 64 letters, digits, _ and -"}
brickfs_count_field: {type: int, pattern: '[1-9]\d*', wanted: a positive number}
brickfs_switch_field: {type: bool, wanted: true or false}
brickfs_fields:
  brickfs_disks:
    device: {type: str, required: true, pattern: /.+, wanted: an absolute path}
    mount_point: "{{ brickfs_path_field }}"
    fs: {type: str, pattern: xfs|btrfs|ext4, wanted: "xfs, btrfs or ext4"}
  brickfs_volumes:
    name: "{{ brickfs_volume_field }}"
    bricks: {type: list, required: true, pattern: '[\w.-]+:(/[^/\n]+)+', wanted: a list of NODE:/PATH without final slashes}
    replica: {type: int, pattern: "[1-5]", wanted: a number from 1 to 5}
    stripe: "{{ brickfs_count_field }}"
    disperse: "{{ brickfs_count_field }}"
    redundancy: "{{ brickfs_count_field }}"
    options: {type: dict, wanted: a mapping of options to values}
    start: "{{ brickfs_switch_field }}"
  brickfs_mounts:
    volume: "{{ brickfs_volume_field }}"
    path: "{{ brickfs_path_field }}"
    options: {type: list, pattern: '[^\s\\]+', wanted: a list of mount options without spaces}
    read_only: "{{ brickfs_switch_field }}"
    squash_root: "{{ brickfs_switch_field }}"

# tests/ansible/run.sh compares this list with the output of 'brickctl volume get'.
brickfs_option_names:
  - atime
  - cache-leases
  - change-index-mib
  - checksums
  - coding
  - coding-idle
  - comment
  - job-budget
  - lease
  - lock-reclaim
  - min-free-disk
  - min-in-sync
  - read-check
  - read-only
  - read-without-lease
  - rebalance-throttle
  - replica-reads
  - reserve
  - scrub-interval
  - scrub-throttle
  - snapshot-directory
  - spare-after
