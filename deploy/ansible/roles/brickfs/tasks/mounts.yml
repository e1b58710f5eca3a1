# Writes the lines of /etc/fstab, and mounts what is not mounted. A mount that is in use is left alone.
- name: Ask the cluster for the addresses of its nodes
  ansible.builtin.command:
    argv: "{{ brickfs_ctl + ['-o', 'json', 'peer', 'list'] }}"
  delegate_to: "{{ brickfs_contact }}"
  when: not ansible_check_mode
  register: brickfs_peers
  changed_when: false

- name: Add the volumes to /etc/fstab
  ansible.builtin.lineinfile:
    path: /etc/fstab
    regexp: '^\s*[^#\s]\S*\s+{{ item.path | regex_escape }}/?\s'
    line: "{{ brickfs_hosts | join(',') }}:/{{ item.volume }} {{ item.path }} brickfs {{ brickfs_options | join(',') }} 0 0"
  loop: "{{ brickfs_mounts }}"
  vars:
    brickfs_nodes: "{{ brickfs_cluster.status.nodes if ansible_check_mode else brickfs_peers.stdout | from_json }}"
    brickfs_hosts: >-
      {{ (['localhost'] if brickfs_is_server else [])
         + brickfs_nodes | selectattr('role', 'eq', 'server') | rejectattr('name', 'eq', brickfs_name) | selectattr('addresses')
           | sort(attribute='name') | map(attribute='addresses.0') | map('regex_replace', ':24180$', '') }}
    brickfs_options: >-
      {{ ['_netdev', 'nofail', 'bg', 'x-systemd.mount-timeout=infinity'] + (['ro'] if item.read_only | default(false) else [])
         + item.options | default([]) }}
  register: brickfs_fstab

- name: Let systemd read /etc/fstab
  ansible.builtin.systemd_service:
    daemon_reload: true
  when: brickfs_fstab is changed or brickfs_plan.mount | length > 0

# systemd creates the mount point. The unit waits for the servers without a limit, so the limit is here.
- name: Start the mount units
  ansible.builtin.command:
    argv: [timeout, --verbose, "120", systemctl, start, "{{ item }}"]
  loop: "{{ brickfs_plan.mount }}"
  changed_when: true
