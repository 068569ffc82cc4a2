"""`State` and its decorators.

A program derives its class from `State`. That builds the `Definition` of the class, which checks it
(`definition.py`), and takes the class arguments `version` and `migrations` for later releases.

An instance is a view of the records for one transaction (`transaction.py`). The framework creates a
new instance for each command and read. `Bank()` creates one whose records are in memory
(`memory.py`).

`@command` and `@query` check their own options, and refuse coroutines and generators. They replace
the method by a wrapper with a `Marker`, from which `Definition` learns the methods of the class. A
direct call such as `self.deposit(...)` goes through this wrapper to the transaction of the
instance. Within a command, the call is a part of the same transaction. On `Bank()`, it starts a new
one.

Only fields are stored. So `State` refuses an assignment to a name that is neither a field nor a
property, such as `self.depsits = 1`. It also refuses to replace a table, to delete a field, to
assign to a field in the class, and to use a field after its transaction. Each of these is a
`mistake`: it ends a command or read, and raises ConfigError elsewhere. A read fails if it assigns
to a field.
"""

from __future__ import annotations

import difflib
import functools
import inspect
from abc import ABCMeta
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NoReturn, TypeVar, overload

from raftify.errors import ConfigError
from raftify.errors.arguments import MAX_SECONDS, check_bool, check_int, signature_of
from raftify_objects.state.context import used_after_end
from raftify_objects.state.definition import Definition, Marker, definition_of, is_replaced
from raftify_objects.state.environment import ClassEnvironment
from raftify_objects.state.jobs.effects import mistake
from raftify_objects.state.jobs.periods import Cron, check_period
from raftify_objects.state.memory import DirectAccess
from raftify_objects.state.transaction import StateTransaction
from raftify_objects.values.forms.aliases import StoredAs
from raftify_objects.values.forms.resolution import is_generic
from raftify_objects.values.methods import check_declared

F = TypeVar("F", bound=Callable[..., Any])
S = TypeVar("S", bound="State")


class _StateType(ABCMeta):
    """The metaclass of `State`. It refuses an assignment that would replace a field's descriptor.

    It derives from ABCMeta, so that a State class can also derive from ABC.
    """

    def __setattr__(cls, name: str, value: object) -> None:
        definition = vars(cls).get("_raftify_definition")
        # `%autoreload` copies the new defaults into the class that it has replaced.
        if definition is not None and name in definition.fields and not is_replaced(cls):
            raise mistake(
                f"{cls.__name__}.{name} is a field, and a value in the class would hide the stored "
                f"one: assign `self.{name}`, or give it another default in a subclass"
            )
        super().__setattr__(name, value)
        if definition is not None and isinstance(value, StoredAs):
            definition.update_shape()


class State(metaclass=_StateType):
    """Base class of a replicated object. Each attribute with a type hint is a field.

        class Bank(State):
            accounts: Table[str, int]
            deposits: int = 0

            @command
            def deposit(self, account: str, amount: int) -> None:
                self.accounts[account] = self.accounts.get(account, 0) + amount
                self.deposits += 1

    A `Table` has one record for each key. Each other field is one record, and needs a default,
    which can be mutable. Use a `Table` for data that grows.

    `Node` replicates the object. `Bank()` is an instance in memory for unit tests, whose commands
    are transactions, too.

    The data and the clients belong to the name of the class. A subclass or a base class can use
    them, too. After a rename, keep the old name with `@StoredAs("OldName")`.
    A base class can be generic. The class that is used names the types: `class Users(Repo[User])`.

    Args:
        version: in `class Bank(State, version=2)`. Within one version, releases only add and widen,
            and a site can return to an earlier one. After the cluster has switched to a higher
            version, lower versions run no commands and no reads.
        migrations: one `Migration` for each of the last versions, in order. A site runs those
            above its stored version. It is refused if the first one that it needs is missing.

    Raises:
        ConfigError: when the subclass is defined, if it cannot be replicated. If a type hint names
            a class that is defined later, the first use raises it.
    """

    if TYPE_CHECKING:  # at run time, a hint would be a field
        _raftify_version: ClassVar[int]
        _raftify_migrations: ClassVar[tuple[type[State], ...]]
        _raftify_definition: ClassVar[Definition | None]
        _raftify_environment: ClassVar[ClassEnvironment]
        _raftify_transaction: StateTransaction

    _raftify_version = 1
    _raftify_migrations = ()

    def __init_subclass__(
        cls,
        *,
        version: int | None = None,
        migrations: Sequence[type[State]] | None = None,
        **arguments: Any,
    ) -> None:
        super().__init_subclass__(**arguments)
        if version is not None:
            cls._raftify_version = check_int("version", version, 1)
        wanted = cls._raftify_migrations if migrations is None else migrations
        cls._raftify_migrations = _checked_migrations(cls, wanted)
        cls._raftify_environment = ClassEnvironment(cls)
        cls._raftify_definition = None
        if is_generic(cls):
            return  # only a subclass knows the types of the fields
        try:
            cls._raftify_definition = Definition(cls)
        except ConfigError as error:
            # A hint can name a class that the module defines later. `definition_of` then builds the
            # definition at the first use.
            if not isinstance(error.__context__, NameError):
                raise

    def __repr__(self) -> str:
        transaction = self._raftify_transaction
        if transaction.has_ended:
            return f"<{type(self).__name__}>"
        values = (f"{name}={getattr(self, name)!r}" for name in transaction.definition.fields)
        return f"{type(self).__name__}({', '.join(values)})"

    def __reduce__(self) -> NoReturn:
        raise mistake(f"a {type(self).__name__} is a view of the store: copy its fields")

    # If type checkers saw these methods, they would accept any attribute and any argument.
    if not TYPE_CHECKING:

        def __new__(cls, *args, **kwargs):
            definition = definition_of(cls)
            if args or kwargs:
                raise ConfigError(f"{cls.__name__}() takes no arguments: set its fields afterwards")
            definition.check_thread()
            return DirectAccess(definition).state

        def __setattr__(self, name, value):
            transaction = self._raftify_transaction
            field = transaction.definition.fields.get(name)
            if field is None or field.key is not None or transaction.has_ended:
                _check_assignment(self, name, value)
                object.__setattr__(self, name, value)
            elif transaction.refuses_changes:
                transaction.refuse_change(field.codec.place)
            else:
                self.__dict__[name] = value

        def __delattr__(self, name):
            raise mistake(f"{type(self).__name__}.{name} cannot be deleted: assign a value")


def _checked_migrations(kind: type[State], migrations: object) -> tuple[type[State], ...]:
    """Return the migrations of `kind`. Raise ConfigError unless they lead to its version."""
    if not isinstance(migrations, list | tuple) or not all(
        isinstance(each, type) and "_raftify_drops" in vars(each) for each in migrations
    ):
        raise ConfigError(
            f"migrations must be a list of subclasses of Migration, not {migrations!r:.60}"
        )
    last = kind._raftify_version
    versions = [each._raftify_version for each in migrations]
    if versions != [*range(last - len(versions) + 1, last + 1)]:
        raise ConfigError(
            f"the migrations of {kind.__name__} have the versions {versions}, but they must end at "
            f"its version {last}, in order and without a gap: correct `migrations` or `version`"
        )
    return tuple(migrations)


def _check_assignment(state: State, name: str, value: object) -> None:
    """Check an assignment that is not one to a plain field of a running transaction.

    Before the end of the transaction, a property can be assigned. A table can be assigned to
    itself, because `self.table |= other` does that. Each other assignment is a `mistake`.
    """
    transaction, label = state._raftify_transaction, f"{type(state).__name__}.{name}"
    fields = transaction.definition.fields
    if transaction.has_ended:
        raise used_after_end(f"an instance of {type(state).__name__}")
    if name in fields:
        if value is getattr(state, name):
            return
        raise mistake(f"the table {label} cannot be replaced: use `clear` and `update`")
    if not isinstance(getattr(type(state), name, None), property):
        similar = "".join(f"use `{n}`, or " for n in difflib.get_close_matches(name, fields, 1))
        raise mistake(
            f"{label} is not a field, so its value would be lost: {similar}declare it in the class "
            "with a type hint"
        )


@overload
def command(method: F, /) -> F: ...
@overload
def command(
    *,
    raises: tuple[type[Exception], ...] = (),
    time_limit: float | None = None,
    every: timedelta | Cron | None = None,
    internal: bool | None = None,
) -> Callable[[F], F]: ...
def command(
    method: Any = None,
    /,
    *,
    raises: tuple[type[Exception], ...] = (),
    time_limit: float | None = None,
    every: timedelta | Cron | None = None,
    internal: bool | None = None,
) -> Any:
    """Mark a method that changes the state. `call` runs it on the leader, as a transaction.

    It takes effect completely and once, or not at all: after an exception, nothing has changed.
    Its code can run again after a failover, so it must have no external effects.

    It can call other commands, which become a part of its transaction. If such an inner command
    raises, the transaction stores nothing. The outer command can catch the exception to raise
    another one. If it returns instead, its caller gets CommandFailed.

    Args:
        raises: these exceptions and their subclasses reach the caller as themselves. For others
            the caller gets CommandFailed. It also gets that for a wrong use of the framework,
            such as an unknown field or a key of a wrong type, even if the code catches the error.
        time_limit: seconds after which the command fails. The limit exists because all other
            commands wait while this one runs. The default is 5.
        every: the leader also runs it after each interval, or at each time of a `Cron`, like a
            timer. It runs once for any number of periods that an outage has missed.
        internal: a client that calls it gets PermissionDenied. Jobs, other commands, a `Node`,
            `raftify-cli call` of an administrator, and unit tests can run it. By default, a command
            is internal if it has `every`, or if it overrides an internal command.

    Raises:
        ConfigError: an argument is invalid, or the method is a coroutine or a generator.
    """
    if internal is not None:
        check_bool("internal", internal)
    elif every is not None:
        internal = True
    mark = functools.partial(_mark, "command", raises, time_limit, every, internal)
    return mark if method is None else mark(method)


@overload
def query(method: F, /) -> F: ...
@overload
def query(
    *, raises: tuple[type[Exception], ...] = (), time_limit: float | None = None
) -> Callable[[F], F]: ...
def query(
    method: Any = None,
    /,
    *,
    raises: tuple[type[Exception], ...] = (),
    time_limit: float | None = None,
) -> Any:
    """Mark a method that only reads the state, so that a `Client` can pass it to `read`.

    It runs on any member, on a consistent snapshot. It fails with QueryFailed if it changes the
    state, also a record in place. A command that calls such a query fails, too. To return a record
    without its password, for example, use `dataclasses.replace`.

    Args:
        raises: as for `command`. For other exceptions the caller gets QueryFailed.
        time_limit: seconds after which the query fails. The default is half of the member's
            `Config.proposal_timeout`, so normally 5 s. The timeout of the read applies, too.
    """
    mark = functools.partial(_mark, "query", raises, time_limit, None, None)
    return mark if method is None else mark(method)


def _mark(
    kind: Literal["command", "query"],
    raises: Any,
    time_limit: Any,
    every: Any,
    internal: Any,
    function: Any,
) -> Any:
    """Check the arguments of a decorator, and return the wrapper that replaces `function`."""
    is_lazy = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    is_plain = inspect.isfunction(function) and not any(check(function) for check in is_lazy)
    if not is_plain or not signature_of(function).parameters:
        raise ConfigError(
            f"@{kind} needs a method with `self` and without `async` or `yield`, not "
            f"{function!r:.60}"
        )
    if hasattr(function, "_raftify_marker"):
        raise ConfigError(f"{function.__qualname__} can have only one @command or @query")
    _check_raises(raises)
    is_valid = type(time_limit) in (int, float) and 0 < time_limit <= MAX_SECONDS
    if time_limit is not None and not is_valid:
        raise ConfigError(f"time_limit must be a positive number of seconds: {time_limit!r:.60}")
    if every is not None:
        check_period(every)
        _, *parameters = signature_of(function).parameters.values()
        if any(parameter.default is parameter.empty for parameter in parameters):
            raise ConfigError(
                f"{function.__qualname__} is periodic, so it gets no arguments: give them defaults"
            )

    @functools.wraps(function)
    def method(self: State, /, *args: object, **kwargs: object) -> object:
        # `%autoreload` replaces the attributes of this function, but not always its closure.
        return self._raftify_transaction.call(vars(method)["_raftify_marker"], args, kwargs)

    marker = Marker(kind, function, method, raises, time_limit, every, internal)
    vars(method)["_raftify_marker"] = marker
    return method


def _check_raises(raises: object) -> None:
    if not isinstance(raises, tuple) or not all(
        isinstance(kind, type) and issubclass(kind, Exception) for kind in raises
    ):
        raise ConfigError(f"raises must be a tuple of exception classes, not {raises!r:.60}")
    for kind in raises:
        if any(other is not kind and other.__name__ == kind.__name__ for other in raises):
            raise ConfigError(
                f"two classes in `raises` have the same name {kind.__name__}, so a caller cannot "
                "distinguish them: rename one"
            )
        if issubclass(kind, StopIteration):
            raise ConfigError("a coroutine cannot raise StopIteration: use another exception")
        check_declared(kind)
