# The manual's page ansible.md describes these variables.
brickfs_package_dir: ""
brickfs_apt_url: ""
brickfs_apt_key: ""
brickfs_name: "{{ inventory_hostname }}"
brickfs_settings: {}
brickfs_disks: []
brickfs_volumes: []
brickfs_mounts: []
brickfs_reissue: false
