"""UrlNetwork: carries the calls of `raftify-cli --url` to nodes that have a custom transport."""

from __future__ import annotations

import socket
import ssl
import urllib.request
from typing import Final
from urllib.error import HTTPError, URLError

from raftify.concurrency.threads import ThreadWorker
from raftify.errors import ConfigError, PeerUnreachable

_PLACEHOLDER: Final = "{address}"
#: These errors can occur only before the first byte of a request.
_NOT_CONNECTED: Final = (ConnectionRefusedError, socket.gaierror, ssl.SSLCertVerificationError)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """After a redirect, a refused connection would not prove that the request had no effect."""

    def redirect_request(self, *_arguments: object, **_keywords: object) -> None:
        return None


class UrlNetwork:
    """Sends each request as the body of a POST, on a new connection.

    Args:
        url: contains "{address}", which stands for the `host:port` of a node.
        timeout: seconds after which the thread of an abandoned request ends.
    """

    def __init__(self, url: str, timeout: float) -> None:
        if not url.startswith(("http://", "https://")) or _PLACEHOLDER not in url:
            raise ConfigError(
                f"--url must have the form https://{_PLACEHOLDER}/raft, not {url!r}. Write "
                f"{_PLACEHOLDER} literally, because a command also calls the other members"
            )
        self._url = url
        self._timeout = timeout
        # As with gRPC, `http_proxy` is ignored. It is meant for the internet, not for the nodes.
        self._opener = urllib.request.build_opener(_NoRedirects, urllib.request.ProxyHandler({}))

    async def __call__(self, address: str, request: bytes) -> bytes:
        # In a shared pool, a frozen node would occupy all threads, and delay the exit.
        thread = ThreadWorker("raftify-url", computes=False)
        try:
            return await thread.run(self._post, self._url.replace(_PLACEHOLDER, address), request)
        finally:
            thread.end_thread()

    def _post(self, url: str, body: bytes) -> bytes:
        headers = {"Content-Type": "application/octet-stream"}
        request = urllib.request.Request(url, body, headers)  # noqa: S310 - the scheme is checked
        try:
            with self._opener.open(request, timeout=self._timeout) as response:
                content: bytes = response.read()
        except HTTPError as error:
            error.close()
            raise OSError(f"{url} responded with the status {error.code}: check --url") from None
        except URLError as error:
            if isinstance(error.reason, _NOT_CONNECTED):
                raise PeerUnreachable(str(error.reason)) from error
            raise
        return content
