"""`raftify_objects.blocking` in the test process: calls, threads, failures and types."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, assert_type

import pytest

import raftify
import raftify_objects
from addons.objects.tests.support.states import Bank, NotEnoughMoney
from raftify.errors import ConfigError, StorageLocked
from raftify_objects import Change, State, blocking, command
from raftify_objects.errors import CommandFailed
from tests.blocking.test_api import (  # noqa: F401 - fixtures
    check_forms,
    check_stub,
    checked_help,
    ctrl_c,
    is_closed,
    options,
    sigint,
)
from tests.support.ports import free_address

# ruff: noqa: F811 - the tests use the imported fixtures

pytestmark = pytest.mark.real


class Nested(State):
    @command
    def call_back(self, address: str) -> None:
        blocking.Client(Nested, cluster=address).call(Nested.call_back, address)


@pytest.fixture
def node(options: dict[str, Any]) -> Iterator[blocking.Node[Bank]]:
    with blocking.Node[Bank](Bank, **options) as running:
        running.call(Bank.deposit, "ann", 10)
        yield running


@pytest.mark.slow
def test_the_stub_is_current() -> None:
    check_stub(blocking)


def test_each_public_class_with_coroutines_has_a_blocking_form() -> None:
    check_forms(raftify_objects, blocking, but="ClusterWatch")


def test_help_describes_the_blocking_form() -> None:
    assert 'left = client.call(Bank.transfer, "ann", "bob", 5)' in checked_help(blocking)


async def test_both_forms_reject_a_wrong_type() -> None:
    """`mypy --strict` fails if one of the `type: ignore` comments is not needed."""
    with pytest.raises(ConfigError, match="`amount`"):
        await raftify_objects.Client(Bank, cluster="a:1").call(Bank.transfer, "a", "b", "5")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="`amount`"):
        blocking.Client(Bank, cluster="a:1").call(Bank.transfer, "a", "b", "5")  # type: ignore[arg-type]


async def test_a_node_works_in_a_thread_with_a_running_loop(
    node: blocking.Node[Bank], options: Any
) -> None:
    changes = node.watch()
    assert assert_type(node.call(Bank.transfer, "ann", "bob", amount=4), int) == 6
    assert assert_type(node.with_options(stale=True).read(Bank.balance, "bob"), int) == 4
    change = assert_type(next(changes), Change[Bank])
    assert dict(change.records(lambda bank: bank.accounts)) == {"ann": 6, "bob": 4}
    with pytest.raises(ConfigError, match="`amount`"):
        node.call(Bank.transfer, "a", "b", "5")  # type: ignore[arg-type]
    with pytest.raises(NotEnoughMoney):
        node.call(Bank.transfer, "ann", "bob", 7)
    with pytest.raises(raftify.QueryFailed, match="SystemExit"):
        node.read(lambda _: sys.exit())
    with blocking.Client(Bank, cluster=options["cluster"]) as client:
        remote = client.watch(lambda bank: bank.accounts, key="bob", after=change.revision - 1)
        assert dict(next(remote).records(lambda bank: bank.accounts)) == {"bob": 4}
    node.raft.quit()
    assert list(changes) == []


@pytest.mark.parametrize("api", [raftify_objects, blocking])
def test_a_name_of_the_class_on_a_client_or_node_gets_advice(api: Any, tmp_path: Path) -> None:
    address = free_address()
    client = api.Client(Bank, cluster=address)
    node = api.Node(Bank, address=address, cluster=address, data_dir=tmp_path)
    for caller in (client, client.with_options(timeout=1), node):
        for name, message in (
            ("transfer", "use `call(Bank.transfer, ...)`"),
            ("balance", "use `read(Bank.balance, ...)`"),
            ("accounts", "write a query, and pass it to `read`"),
            ("transfre", "object has no attribute 'transfre'"),
        ):
            with pytest.raises(AttributeError, match=re.escape(message)):
                getattr(caller, name)


def test_another_thread_closes_each_kind_of_watch(node: blocking.Node[Bank]) -> None:
    with ThreadPoolExecutor(1) as pool:
        for watch in (node.watch(), node.raft.watch()):
            rest = pool.submit(list, watch)
            node.call(Bank.deposit, "ann")  # meanwhile, the thread begins to wait
            watch.close()
            rest.result(30)
            assert next(watch, None) is None


def test_threads_share_a_node_and_a_client(node: blocking.Node[Bank], options: Any) -> None:
    with blocking.Client(Bank, cluster=options["cluster"]) as client, ThreadPoolExecutor(8) as pool:
        results = pool.map(lambda n: (node if n % 2 else client).call(Bank.deposit, "b"), range(80))
        assert sorted(results) == list(range(1, 81))


def test_lifespan_names_the_alternative(options: Any) -> None:
    with pytest.raises(ConfigError, match=r"use raftify_objects\.Node"):
        blocking.Node(Bank, **options).lifespan(None)


def test_a_failed_start_raises(node: blocking.Node[Bank], options: Any) -> None:
    with pytest.raises(StorageLocked, match="use `Client"), blocking.Node(Bank, **options):
        pass
    with pytest.raises(ConfigError, match="running already"), node:
        pass
    assert node.read(Bank.balance, "ann") == 10


def test_calls_that_would_wait_for_themselves_raise(options: Any) -> None:
    with pytest.raises(ConfigError, match="wait for itself"):
        Nested().call_back(options["address"])  # not on a thread of raftify, as in a child process
    with blocking.Node(Nested, **options) as node:
        with pytest.raises(CommandFailed, match="wait for itself"):
            node.call(Nested.call_back, options["address"])
        with pytest.raises(ConfigError, match="wait for itself"):
            node.read(lambda _: node.read(str))
        with pytest.raises(ConfigError, match="wait for itself"):
            node.raft.wait().until(lambda _: node.raft.is_leader())


@pytest.mark.usefixtures("sigint")
def test_ctrl_c_in_a_call_stops_the_node_cleanly(options: Any) -> None:
    node = blocking.Node(Bank, **options)
    with pytest.raises(KeyboardInterrupt), node:
        node.read(ctrl_c)
    with node:  # needs the port and the directory
        assert node.call(Bank.deposit, "ann") == 1


@pytest.mark.slow
@pytest.mark.usefixtures("node")
def test_a_freed_client_is_closed(options: Any, is_closed: Callable[[], bool]) -> None:
    view = blocking.Client(Bank, cluster=options["cluster"]).with_options(timeout=30)
    view.call(Bank.deposit, "ann")
    assert not is_closed()
    del view
    assert any(is_closed() for _ in range(100))
