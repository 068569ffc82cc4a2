"""The globals that the template compares with those of the member."""

from __future__ import annotations

import contextvars
import gc
import random
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from raftify import ConfigError
from raftify.objects.state.definition import definition_of
from raftify.objects.state.globals import find_reseeders, settings_of
from tests.objects.processes.single import single

MODULE = """
import argparse, collections, dataclasses, datetime, decimal, enum, functools, http.client, logging
import os, pathlib, random, re, threading, time, types, typing, uuid, zoneinfo
import pydantic
import shop_config as config
from raftify import State, Table, command, context, effect, query

@dataclasses.dataclass
class Line:
    created: float = time.time()
    def gross(self): return config.VAT
    def link(self): return config.URL

class Order(pydantic.BaseModel):
    lines: list[Line] = []
    @pydantic.field_validator("lines")
    @classmethod
    def _limit(cls, lines): return lines[:config.MAX_LINES]

{definitions}

class Shop(State):
    orders: Table[int, Order]
    FEE = 1
    @command
    def run(self) -> None:
        {body}
    def fee(self): return self.FEE
    def home(self) -> str: return config.URL
    @query
    def title(self) -> str: return config.TITLE
"""
CONFIG = "VAT = 19\nURL = TITLE = None\nMAX_LINES = 5\nRATES = {}\ndef vat(): return VAT"
CONFIG += "\ndef load(): RATES[1] = 1"
SETTINGS = (
    "@dataclasses.dataclass(slots=True)\nclass C:\n tax: int\n at: float\nS = C(1, time.time())"
)
STORE = (
    "@dataclasses.dataclass\nclass C:\n items: dict\n"
    " def put(self, key): self.items[key] = 1\nSTORE = C({})"
)
WITH_METHODS = (
    "class C(pydantic.BaseModel):\n tax: int = 1\n secret: str = str(uuid.uuid4())\n"
    " def gross(self): return self.tax\n"
    " @functools.cached_property\n def net(self): return self.tax\nS = C()"
)
SINGLETON = (
    "class C:\n _one = None\n @classmethod\n def get(cls):\n"
    "  if cls._one is None: {owner}._one = cls()\n  return cls._one"
)

#: The definitions in the module, the body of the command, and what the program does before the
#: start of its node.
HARMLESS = {
    "logger": ("log = logging.getLogger('shop')", "log.info('x')", "log.disabled = False"),
    "pattern": ("WORD = re.compile('|'.join(random.sample('abcdefgh', 8)))", "WORD.match('')", ""),
    "list from a set": ("NAMES = random.sample(range(99), 99)", "1 in NAMES", ""),
    "lock": ("LOCK = threading.Lock()", "with LOCK: pass", "LOCK.acquire()"),
    "client": ("HTTP = http.client.HTTPConnection('a')", "HTTP.timeout", "HTTP.timeout = 1"),
    "own client": ("class C:\n def __init__(s): s.id = uuid.uuid4()\nAPI = C()", "print(API)", ""),
    "generator": ("RNG = random.Random()", "RNG.random()", ""),
    "sentinel": ("NONE = object()\nclass E(enum.Enum): A = object()", "print(NONE, E.A)", ""),
    "environment": ("HOME = pathlib.Path(os.environ['PATH'])", "print(HOME, os.environ)", ""),
    "cache": ("CACHE = {}", "CACHE[1, 2] = CACHE.get(3)", "CACHE[5] = 6"),
    "cache with a method": ("SEEN = set()", "1 in SEEN or SEEN.add(1)", "SEEN.add(2)"),
    "cache in a module": (
        "",
        "config.RATES.setdefault(1, len(config.RATES))",
        "config.RATES[2] = 1",
    ),
    "cache in an object": (STORE, "STORE.put(1)", "STORE.put(2)"),
    "cache in a class": ("class C:\n M = {}\n def f(s): s.M[1] = 1", "C().f()", "C().f()"),
    "counter": ("STATS = types.SimpleNamespace(n=0)", "STATS.n += 1", "STATS.n = 7"),
    "late client": (
        "API = None\ndef api():\n global API\n API = API or object()",
        "api()",
        "api()",
    ),
    "cached function": (
        "@functools.cache\ndef started(): return time.time()",
        "started()",
        "started()",
    ),
    "unused global": ("STARTED = time.time()", "pass", ""),
    "unused attribute": (SETTINGS, "S.tax", ""),
    "default of a record": ("", "self.orders[1].lines[0].created", ""),
    "only outside of commands": ("", "self.orders[1].lines[0].gross()", "config.URL = 'a'"),
    "only in an effect": (
        "@effect\ndef notify_the_shop(): config.URL",
        "context().schedule(None, notify_the_shop)",
        "config.URL = 'a'",
    ),
    "lazy object": (
        "class C:\n def __getattribute__(s, name): raise SystemExit\nLAZY = C()",
        "LAZY.tax",
        "",
    ),
    "method of settings": (WITH_METHODS, "S.gross()", ""),
    "cached property": (WITH_METHODS, "S.net", "S.net"),
    "cached property in a record": (WITH_METHODS + "\nS.secret = ''", "print(S)", "S.net"),
    "singleton": (SINGLETON.format(owner="cls"), "C.get()", "C.get()"),
    "singleton by its type": (SINGLETON.format(owner="type(cls())"), "C.get()", "C.get()"),
    "imported cache": (
        "from shop_config import RATES",
        "config.load(), RATES[1]",
        "config.load()",
    ),
    "huge number": ("N = {1: 10**5000}", "N[1]", ""),
    "cycle": ("RING = []\nRING += [RING] * 50", "len(RING)", ""),
}
#: The same, and the name in the error.
DIFFERENT = {
    "assigned": ("TAX = 1", "TAX", "TAX = 2", "shop.TAX"),
    "time": ("STARTED = time.time_ns()", "STARTED", "", "shop.STARTED"),
    "client": (
        "API = None",
        "API.send()",
        "API = http.client.HTTPConnection('a')",
        "shop.API.send",
    ),
    "filled": ("TAX = {}", "self.orders[1] = TAX[1]", "TAX[1] = 2", "shop.TAX"),
    "swapped": ("TAX = {1: 2}", "[TAX[n] for n in ()]", "TAX = {2: 1}", "shop.TAX"),
    "module": ("", "self.VAT = config.VAT", "config.VAT = 7", "shop.config.VAT"),
    "function": ("", "config.vat()", "config.VAT = 7", "shop_config.VAT"),
    "replaced function": ("def f(): pass\ndef g(): pass", "f()", "f = g", "shop.f"),
    "decorator": (
        "def d(f): return lambda: f()\n@functools.cache\n@d\ndef f(): TAX\nTAX = 1",
        "f()",
        "TAX = 2",
        "shop.TAX",
    ),
    "handlers": ("TAX = 1\nDO = {1: lambda: TAX}", "DO[1]()", "TAX = 2", "shop.TAX"),
    "dataclass": (SETTINGS, "S.tax", "S.tax = 2", "shop.S.tax"),
    "method": (WITH_METHODS, "S.gross()", "S.tax = 2", "shop.S.gross"),
    "property": (WITH_METHODS, "S.net", "S.tax = 2", "shop.S.net"),
    "method of a library": (WITH_METHODS, "S.model_dump()", "", "shop.S.model_dump"),
    "constant with the name of an attribute": (
        "",
        "self.orders[1].FEE = self.fee()",
        "Shop.FEE = 2",
        "shop.Shop.FEE",
    ),
    "model": ("S = Order()", "print(S)", "S.lines = [1]", "shop.S"),
    "arguments": ("S = argparse.Namespace(tax=1)", "S.tax", "S.tax = 2", "shop.S.tax"),
    "object": ("class C: tax = 1\nS = C()", "S.tax", "S.tax = 2", "shop.S.tax"),
    "constant": ("", "self.fee()", "Shop.FEE = 2", "shop.Shop.FEE"),
    "record": ("", "self.orders[1].lines[0].gross()", "config.VAT = 7", "shop.config.VAT"),
    "query": ("", "pass", "config.TITLE = 'a'", "shop.config.TITLE"),
    "validator": ("", "pass", "config.MAX_LINES = 1", "shop.config.MAX_LINES"),
}

Import = Callable[[str, str], dict[str, Any]]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Import:
    """Return a function that imports the two modules again, like another process."""
    monkeypatch.setattr("raftify.objects.state.jobs.effects.EFFECTS", {})

    def load(definitions: str, body: str) -> dict[str, Any]:
        shop = MODULE.format(definitions=definitions, body=body)
        for name, source in {"shop_config": CONFIG, "shop": shop}.items():
            module = ModuleType(name)
            module.__file__ = str(tmp_path / f"{name}.py")
            Path(module.__file__).write_text(source)
            monkeypatch.setitem(sys.modules, name, module)
            exec(compile(source, module.__file__, "exec", dont_inherit=True), vars(module))
        return vars(module)

    return load


def differences(load: Import, definitions: str, body: str, main: str) -> list[str]:
    template = settings_of(definition_of(load(definitions, body)["Shop"]))
    exec(main, names := load(definitions, body))
    member = settings_of(definition_of(names["Shop"]))
    return [name for name, digest in template.items() if member.get(name, digest) != digest]


@pytest.mark.parametrize("case", HARMLESS)
def test_an_ordinary_module_is_accepted(load: Import, case: str) -> None:
    assert differences(load, *HARMLESS[case]) == []


@pytest.mark.parametrize("case", DIFFERENT)
def test_a_global_with_another_value_is_found(load: Import, case: str) -> None:
    definitions, body, main, name = DIFFERENT[case]
    assert differences(load, definitions, body, main) == [name]


def test_a_program_among_the_libraries_is_compared(
    load: Import, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("site.getusersitepackages", lambda: str(tmp_path))
    assert differences(load, "TAX = 1", "TAX, config.vat()", "TAX = config.VAT = 2") == ["shop.TAX"]


def test_a_library_outside_of_the_environment_is_not_compared(load: Import) -> None:
    """Nix, pex and `uv run --with` have several directories with packages."""
    definitions = "config.__file__ = '/store/library/site-packages/shop_config.py'"
    assert differences(load, definitions, "config.vat()", "config.VAT = 2") == []


def test_decimal_settings_from_before_the_import_are_found(load: Import) -> None:
    def settings(definitions: str) -> bytes:
        kind = contextvars.Context().run(load, definitions, "pass")["Shop"]
        return settings_of(definition_of(kind))["decimal.getcontext()"]

    assert settings("") == settings("decimal.Decimal(1) / 3")
    assert settings("") != settings("decimal.getcontext().prec = 5")


@pytest.mark.slow
@pytest.mark.real
async def test_a_node_does_not_start_with_a_setting_that_its_child_lacks(
    load: Import, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    names = load("TAX = 1", "TAX")
    node = single(names["Shop"], tmp_path / "data")
    names["TAX"] = 2
    with pytest.raises(ConfigError, match=r"query reads shop\.TAX, which .*functools\.cache"):
        await node.__aenter__()


def test_each_generator_gets_a_new_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    class BitGenerator:
        """Has the interface of numpy's class."""

        def __init__(self, seed: int = 0) -> None:
            self.state = seed

    class Dice(random.Random):
        def seed(self, a: Any = 0, version: int = 2) -> None:
            super().seed(a % 2**64)  # None is not valid

    class Adapter(random.Random):
        """Uses another generator, like a class of networkx."""

        def __init__(self) -> None:
            pass

        def seed(self, a: Any = None, version: int = 2) -> None:
            raise NotImplementedError

    numpy = ModuleType("numpy.random")
    vars(numpy)["BitGenerator"] = BitGenerator
    monkeypatch.setitem(sys.modules, numpy.__name__, numpy)
    dice, bits = Dice(1), BitGenerator()
    old_state = bits.state
    # The other generators of this process belong to other tests.
    monkeypatch.setattr(gc, "get_objects", lambda: [Adapter(), dice, bits, random.SystemRandom()])
    monkeypatch.setattr(gc, "unfreeze", lambda: None)
    for reseed in find_reseeders():
        reseed()
    assert dice.random() != Dice(1).random()
    assert bits.state != old_state
