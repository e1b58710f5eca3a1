# The role first inspects all hosts and makes a plan for each. It changes something only if no host's plan has a refusal.
- name: Set up BrickFS
  any_errors_fatal: true
  module_defaults:
    ansible.builtin.command:
      # Otherwise the module would expand $NAME and ~ in the inventory's text.
      expand_argument_vars: false
  vars:
    # Without pipelining, a module's input, which can be a key or a token, is written to a file on both machines.
    ansible_pipelining: true
    ansible_ssh_pipelining: true
  block:
    - name: Inspect the hosts and make a plan
      ansible.builtin.import_tasks: survey.yml

    - name: Show the commands that a real run would carry out
      ansible.builtin.debug:
        msg: "{{ brickfs_plan.steps }}"
      when: ansible_check_mode and brickfs_plan.steps | length > 0
      changed_when: true

    - name: Install the packages
      ansible.builtin.import_tasks: packages.yml

    - name: Set up the servers and the volumes
      ansible.builtin.import_tasks: servers.yml
      when: brickfs_is_server

    - name: Issue the missing bundles
      ansible.builtin.include_tasks: bundle.yml
      loop: "{{ brickfs_plan.bundles }}"
      loop_control:
        loop_var: brickfs_bundle_request
      when: not ansible_check_mode

    - name: Mount the volumes
      ansible.builtin.import_tasks: mounts.yml
      when: brickfs_mounts | length > 0
