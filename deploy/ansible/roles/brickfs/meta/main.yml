galaxy_info:
  author: The BrickFS developers
  description: Sets up BrickFS servers, volumes and clients
  license: MIT OR Apache-2.0
  min_ansible_version: "2.19"
