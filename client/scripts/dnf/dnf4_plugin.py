"""Written by imirror; `/usr/local/sbin/imirror-setup --undo` deletes it.

Before dnf 4 downloads anything, this plugin runs `dnf-repositories` to point the repositories to a node for this run.
"""
import contextlib
import functools
import logging
import os
import subprocess
import sys
import tempfile
from typing import Any

import dnf
import libdnf.repo

logger = logging.getLogger('dnf')
PROGRAM = '/usr/local/lib/imirror/dnf-repositories'
CACHE_PROGRAM = '/usr/local/lib/imirror/dnf-cache'
# The exit status of PROGRAM if nothing is about to be downloaded.
DEFERRED = 3
URL_KEYS = ('baseurl', 'metalink', 'mirrorlist')
CREATE_DOWNLOAD = libdnf.repo.PackageTarget.__init__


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


def create_download(download: Any, source: Any, *arguments: Any) -> None:
    """Replaces the constructor of libdnf's package downloads, so that they use a repository's substitute, if any."""
    CREATE_DOWNLOAD(download, getattr(source, 'imirror_substitute', source), *arguments)


class Imirror(dnf.Plugin):
    """Redirects repositories to a node. After any error, dnf continues as if the plugin were not installed."""

    name = 'imirror'

    def config(self) -> None:
        """Runs after dnf has read the repositories and applied the command-line options."""
        self.handled: 'set[str]' = set()
        self.url_changes: 'dict[str, list[tuple[str, Any, str]]]' = {}
        self.usernames: 'dict[str, str]' = {}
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
                self.allow_all_mirrors()
            return method(*arguments, **options)

        setattr(self.base, name, wrapper)

    def allow_all_mirrors(self) -> None:
        """Undoes the limit of `makecache --timer` to one mirror, which would be the node."""
        for repo in self.base.repos.iter_enabled():
            if repo.id in self.url_changes:
                with contextlib.suppress(AttributeError):
                    repo._repo.setMaxMirrorTries(0)

    def sack(self) -> None:
        """Runs after dnf has loaded the metadata, warns of old copies, and repairs dnf's saved mirror lists."""
        if self.handled:
            self.repair_cache('--after-loading')

    def repair_cache(self, subcommand: str) -> None:
        """Runs `dnf-cache`, unless the setup is being undone."""
        with contextlib.suppress(OSError):
            subprocess.run([CACHE_PROGRAM, subcommand, self.base.conf.cachedir], check=False)

    def change(self, repo: Any, key: str, value: str) -> None:
        """Changes a setting. For a URL, it records the old value and the first new URL, and watches for headers."""
        if key in URL_KEYS:
            original = list(repo.baseurl) if key == 'baseurl' else getattr(repo, key) or ''
            self.url_changes.setdefault(repo.id, []).append((key, original, value.split(',')[0]))
            repo._repo.setHttpHeaders = functools.partial(self.set_headers, repo)
        setattr(repo, key, value.split(',') if key == 'baseurl' else value)

    def set_headers(self, repo: Any, headers: Any) -> None:
        """Takes the node away from a repository before another plugin adds headers. That plugin's own URLs stay."""
        for key, original, new_url in self.url_changes.pop(repo.id, []):
            if new_url in str(getattr(repo, key)):
                setattr(repo, key, original)

        # libdnf keeps the URLs with which it has once downloaded a key or a package, so packages need a new object.
        substitute = libdnf.repo.Repo(repo.id, repo._config)
        # Its destructor would free the settings that it shares with the original.
        substitute.this.disown()
        substitute.setSubstitutions(self.base.conf.substitutions)
        substitute.setHttpHeaders(headers)
        repo._repo.imirror_substitute = substitute
        libdnf.repo.PackageTarget.__init__ = create_download
        libdnf.repo.Repo.setHttpHeaders(repo._repo, headers)

    def release_new_logins(self) -> None:
        """Takes the node away from the repositories to which another plugin has since given a login."""
        for repo in self.base.repos.iter_enabled():
            if repo.id in self.url_changes and repo.username != self.usernames[repo.id]:
                self.set_headers(repo, list(getattr(repo, 'get_http_headers', tuple)()))

    def redirect_repositories(self, stage: str) -> None:
        """Redirects the enabled repositories that no earlier call has handled."""
        try:
            conf = self.base.conf
            self.release_new_logins()
            if conf.cacheonly and stage == 'loading':
                self.repair_cache('--before-cache-only')
            repos = {repo.id: repo for repo in self.base.repos.iter_enabled() if repo.id not in self.handled}
            if self.handled and not repos or conf.cacheonly or not os.access(PROGRAM, os.X_OK):
                return
            # Older versions of dnf lack this option, and always download the file lists.
            indexes = list(getattr(conf, 'optional_metadata_types', []))
            indexes += ['other' for repo in repos.values() if repo.load_metadata_other]
            settings = f'basearch={conf.basearch}\nreleasever={conf.releasever}\nreposdir={",".join(conf.reposdir)}\n'
            settings += 'sets_no_proxy=yes\nmay_use_logins=yes\n'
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
                    self.usernames[repo_id] = repos[repo_id].username
            if 'IMIRROR_CHECK' in os.environ:
                print('imirror: done', file=sys.stderr)
        except Exception:
            logger.debug('imirror', exc_info=True)
