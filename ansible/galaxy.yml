namespace: pgraft
name: cluster
version: 1.4.0
description: Installs and upgrades PostgreSQL clusters with pgraft
readme: README.md
authors: [The pgraft authors]
license: [MIT]
tags: [database, postgresql]
build_ignore: [.ansible-lint]
