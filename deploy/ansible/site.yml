# Sets up the servers and clients of an inventory: ansible-playbook -i inventory.yml site.yml
- name: Set up BrickFS
  hosts: brickfs_servers:brickfs_clients
  become: true
  gather_facts: false
  roles:
    - brickfs
