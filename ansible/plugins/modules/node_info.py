"""Examines a host, which need not have pgraft or PostgreSQL yet."""

from __future__ import annotations

import re
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: node_info
short_description: Find out what a host has of pgraft and PostgreSQL
description:
  - Reads files and the list of packages, and changes nothing. Needs root.
author: The pgraft authors
"""

EXAMPLES = """
- name: Examine the host
  pgraft.cluster.node_info:
  register: node
"""

RETURN = """
family:
  description: C(deb) or C(rpm).
  type: str
  returned: success
packages:
  description: The names of the installed packages.
  type: list
  returned: success
is_configured:
  description: Whether C(pgraftctl init) or C(pgraft-witness init) has configured the host.
  type: bool
  returned: success
has_joined:
  description: Whether the data directory belongs to a member of a cluster.
  type: bool
  returned: success
data_directory:
  description: That of ramd, or else of the running server. Empty if there is neither.
  type: str
  returned: success
version:
  description: The major version of that directory, or else the newest installed one, or else 0.
  type: int
  returned: success
is_standby:
  description: Whether that directory belongs to a standby.
  type: bool
  returned: success
is_outdated:
  description: Whether the server runs a program or a library of pgraft that has been replaced.
  type: bool
  returned: success
"""

CONFIGURATIONS = (Path("/etc/pgraft/pgraft.conf"), Path("/etc/pgraft-witness/7400.conf"))
RAMD_CONF = Path("/etc/pgraft/ramd.conf")
SERVER_PACKAGE = re.compile(r"postgresql-(\d+)|postgresql(\d+)-server")


def read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return ""


def installed_packages(module: AnsibleModule, family: str) -> list[str]:
    if family == "deb":
        query = ["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package}\n"]
    else:
        query = ["rpm", "--query", "--all", "--queryformat=installed %{NAME}\n"]
    _, stdout, _ = module.run_command(query, check_rc=True, expand_user_and_vars=False)
    return re.findall(r"^installed (\S+)$", stdout, re.MULTILINE)


def running_servers() -> dict[Path, Path]:
    """The directory in /proc of each postmaster, by its data directory."""
    servers = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if read(process / "cwd/postmaster.pid").partition("\n")[0] == process.name:
                servers[(process / "cwd").resolve()] = process
        except OSError:
            # The process has ended, or even root may not examine it.
            continue
    return servers


def data_directory(servers: dict[Path, Path]) -> Path | None:
    pattern = r"""^\s*postgresql_data_directory\s*=\s*["']?([^"'#\n]+)"""
    configured = re.findall(pattern, read(RAMD_CONF), re.MULTILINE)
    return Path(configured[-1].strip()) if configured else min(servers, default=None)


def is_outdated(process: Path) -> bool:
    pattern = r"/(postgres|pgraft\.so)(\.dpkg-\w+|;\w+)? \(deleted\)$"
    return re.search(pattern, read(process / "maps"), re.MULTILINE) is not None


def main() -> None:
    module = AnsibleModule(argument_spec={}, supports_check_mode=True)
    family = "deb" if Path("/etc/debian_version").exists() else "rpm"
    packages = installed_packages(module, family)
    matches = filter(None, map(SERVER_PACKAGE.fullmatch, packages))
    newest = max((int(match[1] or match[2]) for match in matches), default=0)
    servers = running_servers()
    data = data_directory(servers)
    process = servers.get(data.resolve()) if data else None
    module.exit_json(
        family=family,
        packages=packages,
        is_configured=any(path.exists() for path in CONFIGURATIONS),
        has_joined=data is not None and (data / "pgraft.member").exists(),
        data_directory=str(data or ""),
        version=int((data and read(data / "PG_VERSION").partition(".")[0]) or newest),
        is_standby=data is not None and (data / "standby.signal").exists(),
        is_outdated=process is not None and is_outdated(process),
    )


if __name__ == "__main__":
    main()
