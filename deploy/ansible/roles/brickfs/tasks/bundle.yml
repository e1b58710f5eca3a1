# Passes one bundle from the cluster to the client, through memory and standard input only.
# no_log also hides errors, so a separate task reports them. brickctl never prints a key on standard error.
- name: Create a bundle
  ansible.builtin.command:
    argv: "{{ brickfs_ctl + ['client'] + brickfs_bundle_request }}"
  delegate_to: "{{ brickfs_contact }}"
  register: brickfs_bundle
  no_log: true
  changed_when: true
  failed_when: false

- name: Install the bundle
  ansible.builtin.command:
    argv: [brickctl, client, install, "-"]
    stdin: "{{ brickfs_bundle.stdout }}"
  when: brickfs_bundle.rc == 0
  register: brickfs_installed
  no_log: true
  changed_when: true
  failed_when: false

- name: Report a bundle that was not installed
  ansible.builtin.fail:
    msg: "{{ brickfs_installed.stderr | default(brickfs_bundle.stderr) }}"
  when: brickfs_installed.rc | default(1) != 0
