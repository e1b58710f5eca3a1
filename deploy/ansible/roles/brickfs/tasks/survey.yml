# Sets brickfs_plan, or stops the run. Nothing here changes a host.
- name: Check the inventory
  ansible.builtin.set_fact:
    brickfs_errors: "{{ lookup('ansible.builtin.template', 'inventory-errors.j2').splitlines() | map('trim') | select }}"

- name: Stop at a mistake in the inventory
  ansible.builtin.fail:
    msg: "{{ brickfs_first.brickfs_errors[0] }} (Found in the variables of {{ brickfs_first.inventory_hostname }}.)"
  vars:
    brickfs_faulty: "{{ ansible_play_batch | map('extract', hostvars) | selectattr('brickfs_errors') }}"
    brickfs_first: "{{ brickfs_faulty[0] }}"
  when: brickfs_faulty | length > 0
  run_once: true # noqa: run-once[task]

- name: Inspect the hosts
  check_mode: false
  block:
    - name: Find the architecture and the package manager
      ansible.builtin.setup:
        gather_subset: ["!all", "!min", platform, pkg_mgr]

    # This includes the servers that --limit leaves out, because one of them may be the only member that is up.
    - name: Ask every server for its cluster
      ansible.builtin.command:
        argv: "{{ ['sh', '-c', lookup('ansible.builtin.file', 'cluster-state.sh'), 'sh'] + brickfs_ctl }}"
      delegate_to: "{{ item }}"
      loop: "{{ brickfs_all_servers }}"
      register: brickfs_cluster_states
      ignore_unreachable: true
      # Without this, a task that runs once ends the play at an unreachable host despite ignore_unreachable.
      ignore_errors: true
      changed_when: false
      failed_when: false
      run_once: true # noqa: run-once[task]

    - name: Collect the answers
      ansible.builtin.set_fact:
        brickfs_answers: >-
          {{ dict(brickfs_all_servers | zip(brickfs_cluster_states.results | map(attribute='stdout', default='')
             | map('default', '{"state": "unreachable"}', true) | map('from_json'))) }}
        # Other hosts cannot see the role's defaults or the play's variables, but they can see a fact.
        brickfs_declared:
          name: "{{ brickfs_name }}"
          volumes: "{{ brickfs_volumes }}"
          is_witness: "{{ brickfs_settings.witness | default(false) | string | lower in ['true', 'on', 'yes', 'enable', '1'] }}"

    # Every new brickd is a cluster of one node. A cluster is established once it has a second node, a volume or a client.
    # The contact is the server that runs the commands for the cluster, and that the others join.
    - name: Choose the cluster
      ansible.builtin.set_fact:
        brickfs_established: "{{ brickfs_found }}"
        brickfs_contact: "{{ (brickfs_current | map(attribute='key') + brickfs_founders) | first | default('') }}"
        brickfs_cluster: >-
          {{ brickfs_current | map(attribute='value') | first
             | default({'status': {'cluster': none, 'nodes': []}, 'volumes': [], 'clients': []}) }}
      vars:
        brickfs_running: "{{ brickfs_answers | dict2items | selectattr('value.state', 'eq', 'running') }}"
        brickfs_found: >-
          {{ (brickfs_running | selectattr('value.status.nodes.1', 'defined') + brickfs_running | selectattr('value.volumes')
              + brickfs_running | selectattr('value.clients')) | unique(case_sensitive=true, attribute='key') }}
        brickfs_current: "{{ brickfs_found | rejectattr('value.status.may_be_old') }}"
        brickfs_founders: >-
          {{ brickfs_run_servers | map('extract', hostvars) | rejectattr('brickfs_declared.is_witness')
             | map(attribute='inventory_hostname') }}
      run_once: true # noqa: run-once[task]

    - name: Find the missing packages
      ansible.builtin.command:
        argv: "{{ ['sh', '-c', lookup('ansible.builtin.file', 'missing-packages.sh'), 'sh', ansible_facts.pkg_mgr] + brickfs_packages }}"
      register: brickfs_missing
      changed_when: false

    - name: Inspect the disks
      ansible.builtin.command:
        argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'disk-state.sh') }}", sh, "{{ item.device }}", "{{ item.mount_point }}"]
      loop: "{{ brickfs_disks }}"
      register: brickfs_disk_states
      changed_when: false
      failed_when: brickfs_disk_states.rc not in [0, 3]

    - name: Look for old bricks in the place of new ones
      ansible.builtin.stat:
        path: "{{ item.split(':', 1)[1] }}/.brickfs"
      loop: >-
        {{ brickfs_volumes | rejectattr('name', 'in', brickfs_cluster.volumes | map(attribute='name'))
           | map(attribute='bricks') | flatten | select('match', brickfs_name | regex_escape ~ ':') }}
      register: brickfs_brick_states

    - name: Inspect the mount points
      ansible.builtin.command:
        argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'mount-state.sh') }}", sh, "{{ item.volume }}", "{{ item.path }}"]
      loop: "{{ brickfs_mounts }}"
      register: brickfs_mount_states
      changed_when: false
      failed_when: brickfs_mount_states.rc not in [0, 3]

    - name: List the installed bundles
      ansible.builtin.command:
        argv: [sh, -c, "[ ! -e /etc/brickfs/clients ] || ls /etc/brickfs/clients"]
      register: brickfs_bundle_files
      changed_when: false

- name: Make a plan
  ansible.builtin.set_fact:
    brickfs_plan: "{{ lookup('ansible.builtin.template', 'plan.j2') | from_json }}"

- name: Stop if the plan is not safe
  ansible.builtin.fail:
    msg: "{{ brickfs_refusals[0] }}"
  vars:
    brickfs_refusals: "{{ ansible_play_batch | map('extract', hostvars, ['brickfs_plan', 'refusals']) | flatten }}"
  when: brickfs_refusals | length > 0
  run_once: true # noqa: run-once[task]
