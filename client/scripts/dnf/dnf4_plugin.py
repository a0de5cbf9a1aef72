"""Written by imirror; `/usr/local/sbin/imirror-setup --undo` deletes it.

After dnf 4 has read its repositories, this plugin runs `dnf-repositories` to point them to a node for the current run.
"""
import contextlib
import logging
import os
import subprocess
import sys
import tempfile

import dnf

logger = logging.getLogger('dnf')
PROGRAM = '/usr/local/lib/imirror/dnf-repositories'
CACHE_PROGRAM = '/usr/local/lib/imirror/dnf-cache'


class Imirror(dnf.Plugin):
    """Redirects repositories to a node. After any error, dnf continues as if the plugin were not installed."""

    name = 'imirror'

    def config(self) -> None:
        """Runs after dnf has read the repositories and applied the command-line options."""
        if not self.redirect_repositories(set()):
            return
        repos = self.base.repos
        enable = repos.enable_source_repos

        def enable_source_repos() -> None:
            """Redirects the source repositories, which some commands enable only after `config` has run."""
            handled = {repo.id for repo in repos.iter_enabled()}
            enable()
            self.redirect_repositories(handled)

        repos.enable_source_repos = enable_source_repos

    def sack(self) -> None:
        """Runs after dnf has loaded the metadata, and removes the node from the mirror lists that dnf has saved."""
        if not any(repo.metalink or repo.mirrorlist for repo in self.base.repos.iter_enabled()):
            return
        with contextlib.suppress(OSError):
            subprocess.run([CACHE_PROGRAM, '--restore-lists', self.base.conf.cachedir], check=False)

    def redirect_repositories(self, handled: 'set[str]') -> bool:
        """Redirects the enabled repositories that are not in `handled`. Returns whether any setting changed."""
        try:
            repos = {repo.id: repo for repo in self.base.repos.iter_enabled() if repo.id not in handled}
            if handled and not repos or self.base.conf.cacheonly or not os.access(PROGRAM, os.X_OK):
                return False
            settings = f'basearch={self.base.conf.basearch}\nreleasever={self.base.conf.releasever}\n'
            settings += ''.join(repo.dump() for repo in repos.values())
            # Use a file rather than a pipe, because dnf exits silently if it writes to a pipe that has no reader.
            with tempfile.TemporaryFile() as file:
                file.write(settings.encode(errors='replace'))
                file.seek(0)
                result = subprocess.run(
                    [PROGRAM, str(os.getpid())], stdin=file, stdout=subprocess.PIPE, check=False, timeout=120)
            for line in result.stdout.decode().splitlines():
                repo_id, key, value = line.split(' ', 2)
                setattr(repos[repo_id], key, value.split(',') if key == 'baseurl' else value)
            if 'IMIRROR_CHECK' in os.environ:
                print('imirror: done', file=sys.stderr)
            return bool(result.stdout)
        except Exception:
            logger.debug('imirror', exc_info=True)
            return False
