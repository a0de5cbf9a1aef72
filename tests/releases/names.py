"""Lists the names that a release offers. tests/end_to_end/releases.rs looks for them in the current binary."""

import re
import subprocess
from collections.abc import Iterator

# The help does not list these subcommands of `imirror client`, but installed scripts and systemd units run them.
HIDDEN_CLIENT_COMMANDS = ["setup", "undo", "status", "restore", "refresh", "choose", "probe", "relay", "pin", "proxy"]


def commands(binary: str, path: tuple[str, ...] = (), inherited: frozenset[str] = frozenset()) -> dict[str, list[str]]:
    """Maps each subcommand to the flags, flag values and environment variables that it adds to those of its parent."""
    text = subprocess.check_output([binary, *path, "--help"], text=True, env={})
    lists = re.findall(r"^ {2,6}((?:-\w, )?--[\w-]+)", text, re.MULTILINE)
    lists += re.findall(r"\[(?:possible\s+values|env):([^]=]+)", text)
    lists += re.findall(r"^ {10}- ([\w-]+)", text, re.MULTILINE)
    words = frozenset(re.findall(r"[\w-]+", " ".join(lists)))
    found = {" ".join(path): sorted(words - inherited)}
    names = re.findall(r"^  (?!help )([a-z][a-z-]*)  ", text, re.MULTILINE)
    if path == ("client",) and "setup" not in names:
        names += HIDDEN_CLIENT_COMMANDS
    for name in names:
        found |= commands(binary, (*path, name), inherited | words)
    return found


def settings(example: str) -> Iterator[str]:
    """Yields each setting of an example configuration as a line of TOML with a dotted key."""
    table = ""
    for line in example.splitlines():
        if header := re.fullmatch(r"#?\[(.*)]", line):
            table = header[1] + "."
        elif re.match(r"#\w+ = ", line):
            yield table + line[1:]


def metrics(text: str) -> Iterator[str]:
    """Yields `METRIC TYPE` for each metric, and `METRIC LABEL=VALUE` for each label. The version has no value."""
    yield from re.findall(r"^# TYPE (.*)", text, re.MULTILINE)
    for metric, labels in re.findall(r"^(\w+)\{(.*)}", text.replace('"', ""), re.MULTILINE):
        for label in labels.split(","):
            yield f"{metric} {re.sub('^version=.*', 'version', label)}"


def json_fields(value: object, path: str = "") -> Iterator[str]:
    """Yields the path of each value in jq's notation. Unless the value is null, the path is followed by its type."""
    if isinstance(value, dict) and value:
        for name, child in value.items():
            yield from json_fields(child, f"{path}.{name}")
    elif isinstance(value, list) and value:
        for child in value:
            yield from json_fields(child, f"{path}[]")
    elif value is None:
        yield path
    else:
        types = {dict: "object", list: "array", str: "string", bool: "boolean", int: "number", float: "number"}
        yield f"{path} {types[type(value)]}"
