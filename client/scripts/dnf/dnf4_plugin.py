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
    return f'{repo.dump()}sync={sync}\n'


class Imirror(dnf.Plugin):
    """Redirects repositories to a node. After any error, dnf continues as if the plugin were not installed."""

    name = 'imirror'

    def config(self) -> None:
        """Runs after dnf has read the repositories and applied the command-line options."""
        self.handled: 'set[str]' = set()
        if 'IMIRROR_CHECK' in os.environ:
            self.redirect_repositories('')
        with contextlib.suppress(AttributeError):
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
        """Runs after dnf has loaded the metadata, and removes the node from the mirror lists that dnf has saved."""
        if not self.handled or not any(repo.metalink or repo.mirrorlist for repo in self.base.repos.iter_enabled()):
            return
        with contextlib.suppress(OSError):
            subprocess.run([CACHE_PROGRAM, '--restore-lists', self.base.conf.cachedir], check=False)

    def redirect_repositories(self, stage: str) -> None:
        """Redirects the enabled repositories that no earlier call has handled."""
        try:
            conf = self.base.conf
            repos = {repo.id: repo for repo in self.base.repos.iter_enabled() if repo.id not in self.handled}
            if self.handled and not repos or conf.cacheonly or not os.access(PROGRAM, os.X_OK):
                return
            # Older versions of dnf lack this option, and always download the file lists.
            indexes = list(getattr(conf, 'optional_metadata_types', []))
            indexes += ['other' for repo in repos.values() if repo.load_metadata_other]
            settings = f'basearch={conf.basearch}\nreleasever={conf.releasever}\nreposdir={",".join(conf.reposdir)}\n'
            settings += 'sets_no_proxy=yes\n'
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
                    setattr(repos[repo_id], key, value.split(',') if key == 'baseurl' else value)
            if 'IMIRROR_CHECK' in os.environ:
                print('imirror: done', file=sys.stderr)
        except Exception:
            logger.debug('imirror', exc_info=True)
