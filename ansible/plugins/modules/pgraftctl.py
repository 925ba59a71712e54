"""Runs pgraftctl, and translates its answer for Ansible."""

from __future__ import annotations

import json

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: pgraftctl
short_description: Run a command of pgraftctl
description:
  - The command itself reports whether it has changed anything. Check mode adds C(--dry-run).
author: The pgraft authors
options:
  command:
    description: The arguments, without C(--json) and C(--yes).
    type: list
    elements: str
    required: true
  stdin:
    description: The standard input. Unlike the arguments, it is never logged.
    type: str
  program:
    description: The program to run.
    type: str
    choices: [pgraftctl, pgraft-witness]
    default: pgraftctl
"""

EXAMPLES = """
- name: Move the primary to db2
  pgraft.cluster.pgraftctl:
    command: [switchover, --to, db2]
"""

RETURN = """
answer:
  description: The JSON object that the command has printed.
  type: dict
  returned: if the command has printed one
"""

# These commands change nothing, so they have neither --yes nor --dry-run.
READING = (["status"], ["wait"], ["doctor"], ["history"], ["config", "show"])
# The exit status if the cluster has problems. `status` still describes the cluster.
PROBLEMS = 4


def command_line(program: str, command: list[str], is_check: bool) -> list[str]:
    line = [program, *command, "--json"]
    if command[:1] in READING or command[:2] in READING:
        return line
    asks = program == "pgraftctl" and command[:1] != ["follow"]
    return line + (["--yes"] if asks else []) + (["--dry-run"] if is_check else [])


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "command": {"type": "list", "elements": "str", "required": True},
            "stdin": {"type": "str", "no_log": True},
            "program": {"choices": ["pgraftctl", "pgraft-witness"], "default": "pgraftctl"},
        },
        supports_check_mode=True,
    )
    command = module.params["command"]
    line = command_line(module.params["program"], command, module.check_mode)
    # Without data, the command would inherit the standard input of the module.
    stdin = module.params["stdin"] or "\n"
    status, stdout, stderr = module.run_command(
        line, data=stdin, binary_data=True, expand_user_and_vars=False
    )
    try:
        answer = json.loads(stdout)
    except ValueError:
        module.fail_json(msg=f"{line[0]} has not answered in JSON: {stderr.strip()}", rc=status)

    result = {"answer": answer, "changed": answer.get("changed", False), "rc": status}
    if status != 0 and (status, command[0]) != (PROBLEMS, "status"):
        message = answer.get("message") or "; ".join(answer.get("problems", [])) or stderr.strip()
        module.fail_json(msg=f"{message}\n{answer.get('hint') or ''}".strip(), **result)
    if answer.get("not_applied"):
        module.warn(f"this node keeps its present configuration: {answer['not_applied']}")
    if answer.get("diff"):
        result["diff"] = {"prepared": answer["diff"]}
    module.exit_json(**result)


if __name__ == "__main__":
    main()
