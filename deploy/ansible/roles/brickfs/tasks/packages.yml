# Installs the missing packages. An installed package is never upgraded, because nodes must be upgraded one at a time.
- name: Add the apt repository
  when: brickfs_apt_url | length > 0
  block:
    - name: Install the repository's key
      ansible.builtin.copy:
        src: "{{ brickfs_apt_key }}"
        dest: "{{ brickfs_keyring }}"
        mode: "0644"

    - name: Add the repository to apt's sources
      ansible.builtin.copy:
        content: "deb [signed-by={{ brickfs_keyring }}] {{ brickfs_apt_url }} ./\n"
        dest: /etc/apt/sources.list.d/brickfs.list
        mode: "0644"

# The module apt cannot install several files together with packages from a repository, and it needs python3-apt.
- name: Install the missing packages
  when: brickfs_missing.stdout_lines | length > 0 and not ansible_check_mode
  vars:
    brickfs_staging: /var/cache/brickfs-ansible
  block:
    - name: Copy the package files
      ansible.builtin.copy:
        src: "{{ item }}"
        dest: "{{ brickfs_staging }}/"
        mode: "0644"
        directory_mode: "0755"
      loop: "{{ brickfs_plan.package_files }}"

    - name: Update apt's package lists # noqa: command-instead-of-module
      ansible.builtin.command:
        argv: [apt-get, update]
      when: brickfs_uses_apt
      changed_when: true

    - name: Run the package manager
      ansible.builtin.command:
        argv: >-
          {{ (['apt-get', '--no-remove', '-o', 'DPkg::Lock::Timeout=300'] if brickfs_uses_apt else ['dnf']) + ['install', '-y']
             + [brickfs_staging] | product(brickfs_plan.package_files | map('basename')) | map('path_join')
             + (brickfs_missing.stdout_lines | reject('match', 'brickfs-') if brickfs_package_dir else brickfs_missing.stdout_lines) }}
      environment:
        DEBIAN_FRONTEND: noninteractive
      changed_when: true

    - name: Delete the package files
      ansible.builtin.file:
        path: "{{ brickfs_staging }}"
        state: absent
