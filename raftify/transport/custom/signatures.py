"""Signer: authenticates the requests and the responses of a custom transport with the secret.

The route of `Raft.handle` is usually on a public server. So each request and each response begins
with an HMAC-SHA256 of its other bytes. The signature of a response also covers the signature of its
request, and each request has a random id. So an old response fits no other request.

A signature does not hide the bytes, and does not prevent that a request is sent again. Only the
program can do that, with TLS.

Invariants:

- No byte is decoded before its signature was checked.
- Requests and responses have separate keys, so a response is never a valid request.
- A program signs its requests with the first secret, and accepts all of its secrets. It signs a
  response with the secret of the request. So a cluster can change its secret without downtime.
"""

from __future__ import annotations

import hmac
from typing import Final, NamedTuple

from raftify.config import Config
from raftify.config.secret import SecretTls
from raftify.errors import ConfigError

SIGNATURE_BYTES: Final = 32
#: The response to a request without a valid signature. It has no signature, because the caller
#: could not check one.
WRONG_SECRET: Final = b"raftify: the request is not signed with the secret of this cluster"


class SignedRequest(NamedTuple):
    """A request with a valid signature.

    Attributes:
        content: the encoded `NetworkRequest`.
        response_key: signs the response to this request.
    """

    signature: bytes
    content: bytes
    response_key: bytes

    def encode(self) -> bytes:
        return self.signature + self.content

    def sign_response(self, content: bytes) -> bytes:
        """Return `content` with its signature."""
        return _sign(self.response_key, content) + content

    def verify_response(self, data: bytes) -> bytes | None:
        """Return the content of `data`, or None if it is no signed response to this request."""
        signature, content = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
        is_valid = hmac.compare_digest(signature, _sign(self.response_key, content))
        return content if is_valid else None


class Signer:
    """Signs and verifies requests with keys that it derives from the secrets in `config`.

    Raises:
        ConfigError: `config` has certificates, or has neither a secret nor `insecure`.
    """

    def __init__(self, config: Config) -> None:
        secrets = _secrets_of(config)
        self._request_keys = [_sign(each, b"raftify network request") for each in secrets]
        self._response_keys = [_sign(each, b"raftify network response") for each in secrets]

    def sign_request(self, content: bytes) -> SignedRequest:
        signature = _sign(self._request_keys[0], content)
        return SignedRequest(signature, content, _sign(self._response_keys[0], signature))

    def verify_request(self, data: bytes) -> SignedRequest | None:
        """Return the request in `data`, or None if none of the secrets has signed it."""
        signature, content = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
        for request_key, response_key in zip(self._request_keys, self._response_keys, strict=True):
            if hmac.compare_digest(signature, _sign(request_key, content)):
                return SignedRequest(signature, content, _sign(response_key, signature))
        return None


def _secrets_of(config: Config) -> list[bytes]:
    if isinstance(config.tls, SecretTls):
        return [secret.encode() for secret in config.tls.secrets]
    if config.tls is not None:
        raise ConfigError(
            "Config.tls has no effect with a custom transport: remove it, use a secret, and give "
            "the certificates to your HTTP server and client"
        )
    if not config.insecure:
        # Loopback is no exception, because raftify does not know where the server listens.
        raise ConfigError(
            "a custom transport needs a secret, because each caller of the route of `raft.handle` "
            "could otherwise administer the cluster. Set RAFTIFY_SECRET for each node and "
            "client; `raftify-cli secret` makes one for a new cluster. If your server "
            "authenticates each request, pass insecure=True or --insecure"
        )
    return [b""]  # this signature still detects damaged bytes, and responses of other routes


def _sign(key: bytes, data: bytes) -> bytes:
    return hmac.digest(key, data, "sha256")
