"""Makes conda download the packages of public channels through imirror's local proxy.

conda has no setting for mirrors that leaves its lock files unchanged, but an authentication handler may change the URL
of a request. /etc/conda/condarc.d/imirror.yml, or a file from `imirror client exec`, selects this handler.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator
from fnmatch import fnmatch
from http.client import HTTPConnection, HTTPException
from typing import Any
from urllib.request import getproxies, proxy_bypass

from conda.base.constants import DEFAULT_CHANNEL_ALIAS
from conda.base.context import context
from conda.gateways.connection.session import CondaHttpAuth
from conda.plugins import hookimpl
from conda.plugins.types import ChannelAuthBase, CondaAuthHandler

# `imirror client exec` passes the address of its own proxy.
PROXY_ADDRESS = os.environ.get("_imirror_proxy_address", "127.0.0.1:3143")
HEALTH_TIMEOUT_SECONDS = 2


@functools.lru_cache(maxsize=None)
def is_local_proxy_usable() -> bool:
    """Return whether the local proxy responds, and whether conda would reach it directly."""
    has_http_proxy = bool({"http", "all"} & getproxies().keys()) and not proxy_bypass("127.0.0.1")
    if has_http_proxy or context.proxy_servers or context.offline:
        return False
    connection = HTTPConnection(PROXY_ADDRESS, timeout=HEALTH_TIMEOUT_SECONDS)
    try:
        connection.request("GET", "/-/health")
        return connection.getresponse().read(64).startswith(b"imirror local proxy")
    except (OSError, HTTPException):
        return False
    finally:
        connection.close()


def find_other_handler(channel_name: str, url: str) -> Any:
    """Return the handler that the user has chosen for this channel, which our system-wide setting would hide."""
    for settings in context.channel_settings:
        channel, name = settings.get("channel", ""), settings.get("auth", "").strip()
        if name not in ("", "imirror") and (channel == channel_name or fnmatch(url, channel)):
            return context.plugin_manager.get_auth_handler(name)
    return None


class LocalProxyHandler(ChannelAuthBase):  # type: ignore[misc]
    """Sends requests for packages to the local proxy, and leaves all others as they would be without it."""

    def __call__(self, request: Any) -> Any:
        other_handler = find_other_handler(self.channel_name, request.url)
        if other_handler:
            return other_handler(self.channel_name)(request)
        # The handler is selected by the channel's name, which the user may have mapped to a mirror.
        is_public = request.url.startswith(f"{DEFAULT_CHANNEL_ALIAS}/")
        if not is_public or not request.url.endswith((".conda", ".tar.bz2")) or not is_local_proxy_usable():
            return CondaHttpAuth()(request)
        request.url = request.url.replace("https://", f"http://{PROXY_ADDRESS}/conda/", 1)
        return request


@hookimpl  # type: ignore[misc,untyped-decorator,unused-ignore]
def conda_auth_handlers() -> Iterator[Any]:
    """Register the handler with conda."""
    yield CondaAuthHandler(name="imirror", handler=LocalProxyHandler)
