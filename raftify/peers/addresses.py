"""Parses and checks the `host:port` of a node, and lists of such addresses."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from raftify.errors import ConfigError

#: The port of a host that `raftify-cli` or RAFTIFY_ADDRESS names without one.
DEFAULT_PORT: Final = 7171
#: A host name or an IP address without a port. A number alone is no host: it is a port or a node
#: id.
_HOST_WITHOUT_PORT: Final = re.compile(r"(?!\d+$)[\w.-]+|\[[\w:.]+\]", re.ASCII)
#: A DNS name has at most 253 characters.
MAX_ADDRESS_LENGTH: Final = 300
_HOST_NAME: Final = re.compile(r"(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)
#: gRPC reads `unix:7171` as the path of a socket. So these are no host names.
_GRPC_SCHEMES: Final = (
    "dns",
    "google-c2p",
    "ipv4",
    "ipv6",
    "unix",
    "unix-abstract",
    "vsock",
    "xds",
)


class Address(str):
    """A valid `host:port`. IPv6 hosts are in brackets: `[::1]:7171`."""

    __slots__ = ()

    @property
    def host(self) -> str:
        """The part before the port, with the brackets of an IPv6 host."""
        return self.rpartition(":")[0]

    @property
    def port(self) -> int:
        """The port, from 1 to 65535."""
        return int(self.rpartition(":")[2])

    @property
    def ip(self) -> IPv4Address | IPv6Address | None:
        """The host as an IP address, in any spelling that a resolver accepts; None for a name."""
        if self.startswith("["):
            ip = IPv6Address(self.host[1:-1])
            return ip.ipv4_mapped or ip
        try:
            return IPv4Address(socket.inet_aton(self.host.rstrip(".")))
        except OSError:
            return None

    @classmethod
    def parse(cls, text: str) -> Address:
        """Return `text` as an address.

        Raises:
            ConfigError: it is not `host:port` with a port from 1 to 65535.
        """
        if not isinstance(text, str):
            raise TypeError(f"an address must be a string 'host:port', not {type(text).__name__}")
        if len(text) > MAX_ADDRESS_LENGTH:
            raise ConfigError(f"the address {text[:40]!r}... is too long: {len(text)} characters")
        if not text.isprintable():
            raise ConfigError(f"the address {text!r} contains invalid characters")
        host, _, port = text.rpartition(":")
        if host.lower() in _GRPC_SCHEMES:
            raise ConfigError(
                f"invalid address {text!r}: gRPC reserves the name {host!r}; use the full host name"
            )
        if "," in text:
            raise ConfigError(f"invalid address {text!r}: it must be one 'host:port', not several")
        if " " in text:
            raise ConfigError(
                f"invalid address {text!r}: it has a space. Commas separate addresses in a list"
            )
        if not _is_host(host):
            raise ConfigError(
                f"invalid address {text!r}: write it as 'host:port', for example "
                "'10.0.0.1:7171' or '[::1]:7171'"
            )
        if not (port.isascii() and port.isdigit() and 1 <= int(port) <= 65535):
            raise ConfigError(f"invalid address {text!r}: the port must be from 1 to 65535")
        return cls(text)


def split_addresses(argument: str, cluster: object) -> list[str]:
    """Return the addresses in a list, or in a string with commas or lines.

    Nodes, clients and `raftify-cli` all read the addresses of a cluster with this function. It
    removes the white space around each address, and a byte order mark. The caller parses each one.

    Args:
        argument: the name of `cluster` in an error.

    Raises:
        TypeError: `cluster` has another type.
        ConfigError: `cluster` is empty, or has an empty place between commas.
    """
    if isinstance(cluster, bytes) or not isinstance(cluster, Iterable):
        raise TypeError(
            f"{argument} must be a list of 'host:port', or a string of them with commas, not "
            f"{type(cluster).__name__}"
        )
    if isinstance(cluster, str):
        # A line break separates addresses, unless there is a comma beside it.
        text = _trimmed(cluster)
        addresses = re.split(r"\s*[,\n]\s*", text) if text else []
        # "$A,$B,$C" gives this if a variable is not set. Without that member, new nodes could
        # create a second cluster beside it.
        if "" in addresses:
            raise ConfigError(
                f"{argument} has an empty address in {cluster!r:.200}: add the address, or remove "
                "the comma"
            )
    else:
        addresses = [_trimmed(each) if isinstance(each, str) else each for each in cluster]
    if not addresses:
        raise ConfigError(f"{argument} is empty: give the 'host:port' of the members")
    return addresses


def _trimmed(text: str) -> str:
    return text.removeprefix("\ufeff").strip()


def with_port(address: str) -> str:
    """Add the default port to a host. Return other text unchanged; it is checked later."""
    return f"{address}:{DEFAULT_PORT}" if _HOST_WITHOUT_PORT.fullmatch(address) else address


def reachable_address(argument: str, text: str) -> Address:
    """Parse the address of a member. Raises ConfigError if other machines cannot connect to it."""
    address = Address.parse(text)
    ip = address.ip
    # A link-local IPv6 address needs the name of an interface, which differs between machines.
    if ip is not None and (
        ip.is_unspecified
        or ip.is_multicast
        or ip == IPv4Address("255.255.255.255")
        or (isinstance(ip, IPv6Address) and ip.is_link_local)
    ):
        raise ConfigError(
            f"{argument} {address} does not identify a machine: use the address or host name under "
            "which the other nodes can reach it. Only the listen address can be 0.0.0.0 or [::]"
        )
    return address


def _is_host(host: str) -> bool:
    """Return True for a DNS name, an IPv4 address, or an IPv6 address in brackets."""
    if not (host.startswith("[") and host.endswith("]")):
        return _HOST_NAME.fullmatch(host) is not None
    try:
        return IPv6Address(host[1:-1]).scope_id is None
    except ValueError:
        return False
