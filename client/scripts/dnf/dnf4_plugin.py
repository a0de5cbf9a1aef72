"""Written by imirror; `/usr/local/sbin/imirror-setup --undo` deletes it.

Before dnf 4 downloads anything, this plugin runs `dnf-repositories` to point the repositories to a node for this run.
"""
import contextlib
import logging
import os
import subprocess
import sys
import tempfile
from typing import Any

import dnf

logger = logging.getLogger('dnf')
PROGRAM = '/usr/local/lib/imirror/dnf-repositories'
CACHE_PROGRAM = '/usr/local/lib/imirror/dnf-cache'
# The exit status of PROGRAM if nothing is about to be downloaded.
DEFERRED = 3


def describe(repo: Any) -> str:
    """Returns a repository's settings, and whether the command overrides the age of its metadata."""
    lifetime, repo.metadata_expire = repo.metadata_expire, -1
    try:
        sync = 'expired' if repo._repo.isExpired() else ''
    finally:
        repo.metadata_expire = lifetime
    if repo._repo.getSyncStrategy() != dnf.repo.SYNC_TRY_CACHE:
        sync = 'lazy'
    return f'{repo.dump()}sync={sync}\nhttp_headers={"yes" if has_headers(repo) else ""}\n'


def has_headers(repo: Any) -> bool:
    """Returns whether another plugin adds headers to the repository's requests. They can contain a login."""
    return hasattr(repo, 'get_http_headers') and bool(repo.get_http_headers())


def list_plugin_code(conf: Any) -> 'list[str]':
    """Returns dnf's plugin directories, and the files of the other loaded modules in which a plugin can add headers."""
    modules = [module for name, module in list(sys.modules.items()) if name.split('.')[0] not in ('dnf', 'libdnf')]
    files = [str(getattr(module, '__file__', '')) for module in modules]
    return [*conf.pluginpath, *(file for file in files if file.endswith('.py'))]


class Imirror(dnf.Plugin):
    """Redirects repositories to a node. After any error, dnf continues as if the plugin were not installed."""

    name = 'imirror'

    def config(self) -> None:
        """Runs after dnf has read the repositories and applied the command-line options."""
        self.handled: 'set[str]' = set()
        self.original_urls: 'dict[str, tuple[list[str], str, str]]' = {}
        with contextlib.suppress(AttributeError):
            if 'IMIRROR_CHECK' in os.environ:
                # By then, all other plugins have changed the repositories.
                self.redirect_before('close', '')
            self.redirect_before('update_cache', 'loading')
            self.redirect_before('fill_sack', 'loading')
            self.redirect_before('_download_remote_payloads', 'packages')

    def redirect_before(self, name: str, stage: str) -> None:
        """Wraps a method of dnf that can download, because dnf has no hook before its downloads."""
        method = getattr(self.base, name)

        def wrapper(*arguments: Any, **options: Any) -> Any:
            if options.get('load_available_repos', True):
                self.redirect_repositories(stage)
            return method(*arguments, **options)

        setattr(self.base, name, wrapper)

    def sack(self) -> None:
        """Runs after dnf has loaded the metadata, warns of old copies, and repairs dnf's saved mirror lists."""
        if not self.handled:
            return
        with contextlib.suppress(OSError):
            subprocess.run([CACHE_PROGRAM, '--after-loading', self.base.conf.cachedir], check=False)

    def change(self, repo: Any, key: str, value: str) -> None:
        """Changes a setting, and saves the repository's original URLs."""
        self.original_urls.setdefault(repo.id, (list(repo.baseurl), repo.metalink or '', repo.mirrorlist or ''))
        setattr(repo, key, value.split(',') if key == 'baseurl' else value)

    def restore_private_repositories(self) -> None:
        """Takes the node away from each repository to which a plugin has added headers since it was redirected."""
        for repo in self.base.repos.iter_enabled():
            if repo.id in self.original_urls and has_headers(repo):
                repo.baseurl, repo.metalink, repo.mirrorlist = self.original_urls.pop(repo.id)

    def redirect_repositories(self, stage: str) -> None:
        """Redirects the enabled repositories that no earlier call has handled."""
        try:
            self.restore_private_repositories()
            conf = self.base.conf
            repos = {repo.id: repo for repo in self.base.repos.iter_enabled() if repo.id not in self.handled}
            if self.handled and not repos or conf.cacheonly or not os.access(PROGRAM, os.X_OK):
                return
            # Older versions of dnf lack this option, and always download the file lists.
            indexes = list(getattr(conf, 'optional_metadata_types', []))
            indexes += ['other' for repo in repos.values() if repo.load_metadata_other]
            settings = f'basearch={conf.basearch}\nreleasever={conf.releasever}\nreposdir={",".join(conf.reposdir)}\n'
            settings += f'sets_no_proxy=yes\nmay_use_logins=yes\npluginpath={",".join(list_plugin_code(conf))}\n'
            settings += f'optional_metadata_types={",".join(indexes)}\n' + ''.join(map(describe, repos.values()))
            # Use a file rather than a pipe, because dnf exits silently if it writes to a pipe that has no reader.
            with tempfile.TemporaryFile() as file:
                file.write(settings.encode(errors='replace'))
                file.seek(0)
                result = subprocess.run(
                    [PROGRAM, str(os.getpid()), stage], stdin=file, stdout=subprocess.PIPE, check=False, timeout=120)
            if result.returncode != DEFERRED:
                self.handled.update(repos)
            for line in result.stdout.decode().splitlines():
                repo_id, key, value = line.split(' ', 2)
                if key == 'no_proxy':
                    os.environ[key] = value
                else:
                    self.change(repos[repo_id], key, value)
            if 'IMIRROR_CHECK' in os.environ:
                print('imirror: done', file=sys.stderr)
        except Exception:
            logger.debug('imirror', exc_info=True)
