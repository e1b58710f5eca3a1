# Three servers with one replicated volume, and one client. The manual's page ansible.md describes the variables.
all:
  vars:
    # A directory on the control machine with the .deb or .rpm files.
    brickfs_package_dir: /root/brickfs-packages

brickfs_servers:
  hosts:
    node1:
    node2:
    node3:
  vars:
    # The role formats these disks if they are empty.
    brickfs_disks:
      - device: /dev/sdb
        mount_point: /srv/disk1
    brickfs_volumes:
      - name: data
        replica: 3
        bricks:
          - node1:/srv/disk1/data
          - node2:/srv/disk1/data
          - node3:/srv/disk1/data
        options:
          reserve: 5%

brickfs_clients:
  hosts:
    client1:
  vars:
    brickfs_mounts:
      - volume: data
        path: /mnt/data
