"""Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.

Adds one key to a configuration file that imirror does not own, or removes the key and restores the file byte for byte.
This is needed for programs that have no drop-in directory. The file is read from standard input and written to standard
output. It is not edited if the key is already set or the file cannot be parsed.
"""
import json
import re
import sys
from typing import Callable, Dict, Iterator, List, NamedTuple, Tuple


class Stays(Exception):
    """The file cannot be edited. The message gives the reason."""


# --- Docker's daemon.json


def add_mirror(text: str, url: str) -> str:
    """Adds `registry-mirrors`, which Docker's older image stores use for Docker Hub."""
    pair = '"registry-mirrors": ["{}"]'.format(url)
    text = remove_mirror(text, url)
    if not text.strip():
        return '{\n  ' + pair + '\n}\n'
    try:
        settings = json.loads(text)
    except ValueError as error:
        raise Stays('the file is not valid JSON ({})'.format(error)) from error
    if not isinstance(settings, dict):
        raise Stays('the file does not contain a JSON object')
    if 'registry-mirrors' in settings:
        raise Stays('registry-mirrors is already set')
    return text.replace('{', '{' + pair + (', ' if settings else ''), 1)


def remove_mirror(text: str, url: str) -> str:
    """Reverts `add_mirror`. Returns an empty string if `add_mirror` created the file."""
    pair = '"registry-mirrors": ["{}"]'.format(url)
    if text == '{\n  ' + pair + '\n}\n':
        return ''
    return text.replace(pair + ', ', '', 1) if pair + ', ' in text else text.replace(pair, '', 1)


# --- containerd's config.toml


def add_path(text: str, folder: str) -> str:
    """Sets `config_path` for the CRI plugin, which ignores that key if `registry.mirrors` is set."""
    code = re.sub(r'^\s*#.*$', '', text, flags=re.MULTILINE)
    if re.search(r'registry\.mirrors', code):
        raise Stays('registry.mirrors is already set, so containerd would ignore config_path')
    line = '  config_path = "{}"\n'.format(folder)
    named = re.search(r'^([ \t]*config_path\s*=\s*)["\'](.*)["\'][ \t]*\n', text, re.MULTILINE)
    if named and named.group(2) == folder:
        # The path is already correct, whoever set it.
        return text
    if named and named.group(2):
        raise Stays('config_path is already set to {}'.format(named.group(2)))
    # `containerd config default` writes an empty value.
    if named:
        return text[: named.start()] + line + '#imirror# ' + text[named.start() :]
    table = 'io.containerd.cri.v1.images' if re.search(r'^\s*version\s*=\s*3', text, re.MULTILINE) else 'io.containerd.grpc.v1.cri'
    return text + '\n[plugins."{}".registry]\n'.format(table) + line


def remove_path(text: str, folder: str) -> str:
    line = '  config_path = "{}"\n'.format(folder)
    text = re.sub(r'\n\[plugins\."[\w.]+"\.registry\]\n' + re.escape(line) + r'\Z', '', text)
    return text.replace(line + '#imirror# ', '', 1)


# --- pip.conf


def add_index(text: str, url: str) -> str:
    """Sets `index-url` in the `[global]` section."""
    text = remove_index(text, url)
    if re.search(r'^[ \t]*(extra[-_])?index[-_]url[ \t]*[=:]', text, re.MULTILINE | re.IGNORECASE):
        raise Stays('a package index is already configured')
    section = re.search(r'^\[global\][ \t]*', text, re.MULTILINE)
    if section:
        return text[: section.end()] + '\nindex-url = ' + url + text[section.end() :]
    return '[global]\nindex-url={}\n'.format(url) + text


def remove_index(text: str, url: str) -> str:
    whole = '[global]\nindex-url={}\n'.format(url)
    return text[len(whole) :] if text.startswith(whole) else text.replace('\nindex-url = ' + url, '', 1)


# --- Flatpak and OSTree remotes, which are GLib key files. When Flatpak rewrites its file, it drops comments but keeps
# unknown keys.

KEPT = 'x-imirror-contenturl='
OURS = 'mirrorlist=file:///etc/ostree/imirror/'


class Remote(NamedTuple):
    """A remote with its URL and its original `contenturl`, which may be empty."""

    name: str
    url: str
    contents: str


def lines_of(text: str) -> Iterator[Tuple[str, str]]:
    """Yields each line with the name of the remote whose section contains it, or with an empty name."""
    name = ''
    for line in text.splitlines(True):
        section = re.match(r'\s*\[(.*)\]\s*$', line)
        if section:
            remote = re.match(r'remote "([\w.-]+)"$', section.group(1))
            name = remote.group(1) if remote else ''
        yield name, line


def remotes(text: str) -> List[Remote]:
    """Returns the enabled HTTPS remotes that use neither a client certificate nor a proxy."""
    found = {}  # type: Dict[str, Dict[str, str]]
    for name, line in lines_of(text):
        key, equals, value = line.partition('=')
        if name and equals and not line.lstrip().startswith('#'):
            found.setdefault(name, {})[key.strip()] = value.strip()
    return [
        Remote(name, keys['url'], keys.get(KEPT[:-1]) or re.sub(re.escape(OURS) + '.*', '', keys.get('contenturl', '')))
        for name, keys in found.items()
        if re.match(r'https://\S+$', keys.get('url', ''))
        and keys.get('xa.disable', 'false') == 'false'
        and not any(keys.get(key) for key in ('tls-client-cert-path', 'proxy'))
    ]


def add_contents(text: str, *pairs: str) -> str:
    """Points the `contenturl` of remotes to mirror list files. Each pair has the form NAME=FILE."""
    files = dict(pair.split('=', 1) for pair in pairs)
    text = remove_contents(text, *pairs)
    out, begun = [], set()
    for name, line in lines_of(text):
        if name in files and re.match(r'\s*contenturl\s*=', line):
            line = KEPT + line.partition('=')[2]
        out.append(line)
        if name in files and name not in begun:
            begun.add(name)
            out.append('contenturl=mirrorlist=file://{}\n'.format(files[name]))
    return ''.join(out)


def remove_contents(text: str, *pairs: str) -> str:
    """Reverts `add_contents` for all remotes that use one of the given files."""
    files = {'contenturl=mirrorlist=file://{}\n'.format(pair.split('=', 1)[1]) for pair in pairs}
    kept = [line for _, line in lines_of(text) if line not in files]
    return ''.join('contenturl=' + line[len(KEPT) :] if line.startswith(KEPT) else line for line in kept)


EDITS = {
    'add-mirror': add_mirror,
    'remove-mirror': remove_mirror,
    'add-path': add_path,
    'remove-path': remove_path,
    'add-index': add_index,
    'remove-index': remove_index,
    'add-contents': add_contents,
    'remove-contents': remove_contents,
    'remotes': lambda text: ''.join(' '.join(remote).rstrip() + '\n' for remote in remotes(text)),
}  # type: Dict[str, Callable[..., str]]


def main() -> None:
    """Applies the edit named by the first argument, passing it the remaining arguments."""
    # `surrogateescape` preserves bytes that are not valid UTF-8.
    text = sys.stdin.buffer.read().decode('utf-8', 'surrogateescape')
    try:
        sys.stdout.buffer.write(EDITS[sys.argv[1]](text, *sys.argv[2:]).encode('utf-8', 'surrogateescape'))
    except Stays as why:
        sys.exit(str(why))


if __name__ == '__main__':
    main()
