"""Tests for the scripts in this directory. Run them with `python3 test_tools.py`."""
import json
import socket
import subprocess
import threading
import unittest
from http.client import HTTPConnection
from typing import Callable, Dict, List, Optional, Tuple

import keys
import nearest

MIRROR = 'http://127.0.0.1:3143'
INDEX = MIRROR + '/HTTPS///index.example.org/simple/'
FOLDER = '/etc/containerd/certs.d'
LISTS = ('one=/etc/ostree/imirror/one', 'two=/etc/ostree/imirror/two')
REMOTES = """[core]
repo_version=1

[remote "one"]
url=https://one.example.org/repo/
xa.title=One

[remote "two"]
url=https://two.example.org
contenturl=mirrorlist=https://two.example.org/list
gpg-verify=true
[remote "file"]
url=file:///srv
[remote "off"]
url=https://off.example.org/
xa.disable=true
[remote "none"]
gpg-verify=true
[remote "one"]
branches=a;"""


class Keys(unittest.TestCase):
    """Removing an added key restores the file byte for byte."""

    def both_ways(self, add: Callable[..., str], remove: Callable[..., str], values: Tuple[str, ...], texts: List[str]) -> None:
        for text in texts:
            with self.subTest(text):
                added = add(text, *values)
                self.assertIn(values[0].partition('=')[2] or values[0], added)
                self.assertEqual(add(added, *values), added)
                self.assertEqual(remove(added, *values), text)

    def test_docker(self) -> None:
        texts = ['', '{}', '{}\n', '{ "a": 1 }\n', '{\n  "a": {"registry": []}\n}', '\n{"a":1}']
        self.both_ways(keys.add_mirror, keys.remove_mirror, (MIRROR,), texts)
        for text in texts:
            self.assertEqual(json.loads(keys.add_mirror(text, MIRROR))['registry-mirrors'], [MIRROR])
        for text in ['{', '[]', '{"registry-mirrors": []}']:
            with self.assertRaises(keys.Stays):
                keys.add_mirror(text, MIRROR)

    def test_containerd(self) -> None:
        default = '[plugins."io.containerd.grpc.v1.cri".registry]\n      config_path = ""\n\n[x]\n'
        texts = ['', 'version = 2\n\n[plugins]\n  [plugins."x"]\n', 'version = 3', default]
        self.both_ways(keys.add_path, keys.remove_path, (FOLDER,), texts)
        for text in ['[plugins."x".registry.mirrors."docker.io"]\n', 'config_path = "/a:/b"\n']:
            with self.assertRaises(keys.Stays):
                keys.add_path(text, FOLDER)

    def test_pip(self) -> None:
        texts = ['', '[global]\ntimeout = 5\n', '[install]\nx = 1\n', '[global]', '# c\n[global]\n a = 1\n[install]\nb = 2']
        self.both_ways(keys.add_index, keys.remove_index, (INDEX,), texts)
        for text in ['[global]\nindex-url = https://example.org/\n', '[install]\nextra_index_url: https://example.org/']:
            with self.assertRaises(keys.Stays):
                keys.add_index(text, INDEX)

    def test_remotes(self) -> None:
        self.both_ways(keys.add_contents, keys.remove_contents, LISTS, [REMOTES])
        added = keys.add_contents(REMOTES, *LISTS)
        one, two = keys.remotes(added)
        self.assertEqual(one, ('one', 'https://one.example.org/repo/', ''))
        self.assertEqual(two, ('two', 'https://two.example.org', 'mirrorlist=https://two.example.org/list'))


class Servers(unittest.TestCase):
    """A remote's mirror list ends with the remote's own URL, whatever the upstream mirror list contains."""

    def test_lists(self) -> None:
        own, near = 'https://one.example.org/repo/', 'http://127.0.0.1:3143/HTTPS///'
        script = """FAMILIES=''; . ../setup/tools.sh
            say() { printf '%s\\n' "$1"; }
            get() { printf "$mirrors"; }
            newline='
'; root=/nowhere list=/list url=$1 mirrors=$2 contents=mirrorlist=https://one.example.org/list; servers"""
        for mirrors, expected in [
            ('', [near + 'one.example.org/repo/', own]),
            ('<html>\\nno URL\\n', [near + 'one.example.org/repo/', own]),
            ('https://two.example.org/\\n', [near + 'two.example.org/', 'https://two.example.org/', own]),
        ]:
            said = subprocess.run(['sh', '-c', script, 'sh', own, mirrors], stdout=subprocess.PIPE, check=True).stdout
            self.assertEqual(said.decode().splitlines(), expected, mirrors)


class Links(unittest.TestCase):
    """Only files that are protected by a digest are fetched from a node."""

    def test_html(self) -> None:
        page = 'https://index.example.org/simple/a/'
        there = '/HTTPS///files.example.org/a.whl#sha256=00'
        for link, attributes, led in [
            ('https://files.example.org/a.whl#sha256=00', '', there),
            ('https://files.example.org/a.whl#sha256=00', ' data-core-metadata="sha256=11" data-requires-python="&gt;=3"', there),
            ('https://files.example.org/a.whl#sha256=00', ' data-core-metadata="true"', 'https://files.example.org/a.whl#sha256=00'),
            ('../../a.whl#sha256=00', " data-requires-python='>=3'", '/HTTPS///index.example.org/a.whl#sha256=00'),
            ('/a.whl', '', 'https://index.example.org/a.whl'),
            ('https://files.example.org/a.whl?x=1&amp;y=2#sha256=00', '', 'https://files.example.org/a.whl?x=1&amp;y=2#sha256=00'),
            ('http://files.example.org/a.whl#sha256=00', '', 'http://files.example.org/a.whl#sha256=00'),
        ]:
            text = '<!DOCTYPE html><a{} href="{}">a &amp; b</a><br/>'
            self.assertEqual(nearest.lead_back_html(page, text.format(attributes, link)), text.format(attributes, led))

    def test_json(self) -> None:
        page = 'https://index.example.org/simple/a/'
        files = [
            ({'hashes': {'sha256': '00'}}, True),
            ({'hashes': {'sha256': '00'}, 'core-metadata': {'sha256': '11'}}, True),
            ({'hashes': {'sha256': '00'}, 'core-metadata': True}, False),
            ({'hashes': {}}, False),
        ]  # type: List[Tuple[Dict[str, object], bool]]
        for file, led in files:
            content = nearest.lead_back_json(page, {'files': [dict(file, url='https://files.example.org/a.whl')]})
            self.assertEqual(content['files'][0]['url'].startswith('/HTTPS///'), led, file)

    def test_tags(self) -> None:
        for path, expected in [
            ('/v2/library/alpine/manifests/3.20?ns=docker.io', ('docker.io', 'library/alpine', '3.20')),
            ('/v2/a/b/manifests/1?ns=example.org%3A5000', ('example.org:5000', 'a/b', '1')),
            ('/v2/example.org/a/b/manifests/1', ('example.org', 'a/b', '1')),
            ('/v2/library/alpine/manifests/latest', ('docker.io', 'library/alpine', 'latest')),
            ('/v2/library/alpine/manifests/sha256:00', None),
            ('/v2/library/alpine/blobs/sha256:00', None),
        ]:
            self.assertEqual(nearest.manifest_of(path), expected, path)


class Served(unittest.TestCase):
    """Tests the running proxy, both without a node and with a mock node."""

    def ask(self, nodes: List[str], path: str, host: str = '127.0.0.1:1') -> Tuple[int, Optional[str]]:
        with nearest.Server(0, nodes) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            connection = HTTPConnection('127.0.0.1', server.server_address[1], timeout=20)
            connection.request('GET', path, headers={'Host': host})
            answer = connection.getresponse()
            server.shutdown()
            connection.close()
            return answer.status, answer.headers['Location']

    def test_without_a_node(self) -> None:
        self.assertEqual(self.ask([], '/v2/'), (404, None))
        self.assertEqual(self.ask([], '/HTTPS///files.example.org/a.whl'), (307, 'https://files.example.org/a.whl'))
        self.assertEqual(self.ask([], '/elsewhere'), (404, None))
        self.assertEqual(self.ask([], '/v2/', 'evil.example.org'), (403, None))

    def test_with_nodes(self) -> None:
        with socket.create_server(('127.0.0.1', 0)) as silent, socket.create_server(('127.0.0.1', 0)) as there:

            def answer() -> None:
                while True:
                    try:
                        connection = there.accept()[0]
                    except OSError:
                        return
                    connection.recv(1000)
                    connection.sendall(b'HTTP/1.1 200 OK\r\n\r\nfunction FindProxyForURL')
                    connection.close()

            threading.Thread(target=answer, daemon=True).start()
            first, second = ('127.0.0.1:{}'.format(each.getsockname()[1]) for each in (silent, there))
            path = '/v2/library/a/blobs/sha256:00'
            self.assertEqual(self.ask([first, second], path), (307, 'http://' + second + path))
            self.assertEqual(self.ask([first], '/v2/'), (404, None))


if __name__ == '__main__':
    unittest.main()
