# Takes a server from its packages to a member of the cluster, and then sets up the volumes.
- name: Write the settings of brickd
  ansible.builtin.lineinfile:
    path: /etc/brickfs/brickd.toml
    regexp: '^\s*{{ item.key | replace("_", "[_-]") }}\s*='
    line: "{{ item.key }} = {{ item.value | to_json }}"
    validate: brickd --check-config --config %s
    create: true
    mode: "0644"
  loop: "{{ brickfs_settings | combine({'node_name': brickfs_name} if brickfs_is_fresh else {}) | dict2items }}"
  vars:
    brickfs_is_fresh: "{{ brickfs_answers[inventory_hostname].state == 'fresh' }}"
  register: brickfs_written

- name: Say that new settings need a restart
  ansible.builtin.debug:
    msg: The new settings take effect when you restart brickd. Restart one node at a time, after 'brickctl peer can-stop'.
  when: brickfs_written is changed and brickfs_answers[inventory_hostname].state == 'running'

- name: Prepare the disks
  ansible.builtin.command:
    argv: "{{ brickfs_ctl + ['node', 'init', '--yes'] + item }}"
  loop: "{{ brickfs_plan.disks }}"
  changed_when: true

- name: Enable and start brickd
  ansible.builtin.systemd_service:
    name: brickd
    enabled: true
    state: started
  when: not (ansible_check_mode and 'brickfs-server' in brickfs_missing.stdout_lines)

# no_log also hides errors, so a separate task reports them. brickctl never prints a token on standard error.
- name: Join the cluster
  when: brickfs_plan.join and not ansible_check_mode
  block:
    - name: Create a join token
      ansible.builtin.command:
        argv: "{{ brickfs_ctl + ['peer', 'token', '--valid', '15m'] }}"
      delegate_to: "{{ brickfs_contact }}"
      register: brickfs_token
      no_log: true
      changed_when: true
      failed_when: false

    - name: Join with the token
      ansible.builtin.command:
        argv: "{{ brickfs_ctl + ['peer', 'join', '--token', '-'] }}"
        stdin: "{{ brickfs_token.stdout }}"
      when: brickfs_token.rc == 0
      throttle: 1
      register: brickfs_joined
      no_log: true
      changed_when: true
      failed_when: false

    - name: Report a failed join
      ansible.builtin.fail:
        msg: "{{ brickfs_joined.stderr | default(brickfs_token.stderr) }}"
      when: brickfs_joined.rc | default(1) != 0

# A volume starts last, because some options can be set only while it is stopped.
- name: Set up the volumes
  delegate_to: "{{ brickfs_contact }}"
  when: not ansible_check_mode
  block:
    - name: Create the volumes
      ansible.builtin.command:
        argv: "{{ brickfs_ctl + ['volume', 'create'] + item }}"
      loop: "{{ brickfs_plan.create }}"
      changed_when: true

    - name: Set the volume options
      ansible.builtin.command:
        argv: "{{ ['sh', '-c', lookup('ansible.builtin.file', 'set-option.sh'), 'sh'] + item + brickfs_ctl }}"
      loop: "{{ brickfs_plan.options }}"
      register: brickfs_option
      changed_when: brickfs_option.stdout == 'changed'

    - name: Start the volumes
      ansible.builtin.command:
        argv: "{{ brickfs_ctl + ['volume', 'start', item] }}"
      loop: "{{ brickfs_plan.start }}"
      changed_when: true
