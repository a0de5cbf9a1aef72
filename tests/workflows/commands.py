"""Checks that each `run` step in the named workflows is one command that exists and accepts its options.

actionlint and zizmor accept both a missing script and an unknown option.
"""

import re
import shlex
import subprocess
import sys
from pathlib import Path
from string import Template

import yaml


def find_problem(command: str) -> str | None:
    if re.search(r"[\n;&|<>`(]", command):
        return "a step must be a single command"
    words = shlex.split(command)
    try:
        result = subprocess.run([*words, "--help"], capture_output=True, text=True, check=False)
    except OSError as error:
        return error.strerror
    if result.returncode:
        return result.stderr.strip()
    # With --help, some programs succeed despite an unknown option, so look for each option in the help text.
    known = re.findall(r"(?<![\w-])--?\w[\w-]*", result.stdout)
    unknown = [word for word in words if word.startswith("-") and word.split("=")[0] not in known]
    return f"its help does not list {unknown[0]}" if unknown else None


def read_commands(path: str) -> list[str]:
    workflow = yaml.safe_load(Path(path).read_text())
    # The values of the other variables do not matter.
    variables = {"GITHUB_SERVER_URL": "https://example.org", **workflow.get("env", {})}
    steps = [step for job in workflow["jobs"].values() for step in job["steps"]]
    return [Template(step["run"]).safe_substitute(variables) for step in steps if "run" in step]


commands = [command for path in sys.argv[1:] for command in read_commands(path)]
assert commands, "the workflows have no commands"
sys.exit("\n".join(f"{command}: {problem}" for command in commands if (problem := find_problem(command))) or None)
