galaxy_info:
  author: The pgraft authors
  description: Installs and upgrades a PostgreSQL cluster with pgraft
  license: MIT
  min_ansible_version: "2.16"
