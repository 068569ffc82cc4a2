"""Definition and Schema: the contents of a `State` class, and the part that a cluster uses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from raftify.errors import ConfigError
from raftify.model.schema.hints import HintChecker, field_names
from raftify.model.schema.layouts import ArgumentLayout, conflicts
from raftify.model.schema.methods import Marker, Method

#: Replaces the name of the `State` class in schemas and snapshots, so that it can be renamed.
ROOT: Final = ""


class Schema(Struct, frozen=True):
    """Describes a version of a class. The replicated state has the one that all members support.

    Attributes:
        version: that of the last migration, or 1. It is 0 until a new cluster has a schema.
        fields: by the name of each class in the state.
        commands: the parameters by `Method.key`. A cluster also keeps earlier keys of a command.
        replaced: those earlier keys.
        layouts: `Method.layouts` by the same keys.
        removed: the names that migrations have removed. The earlier keys can still have them.
    """

    version: int
    fields: dict[str, list[str]]
    commands: dict[str, list[str]]
    replaced: tuple[str, ...] = ()
    layouts: dict[str, dict[str, ArgumentLayout]] = {}
    removed: tuple[str, ...] = ()

    def includes(self, other: Schema) -> bool:
        """Return True if the cluster with this schema uses everything in `other`."""
        is_equal = self.version == other.version and self.fields == other.fields
        return is_equal and other.commands.keys() <= self.commands.keys()

    def followed_by(self, new: Schema) -> Schema:
        """Return the schema of the cluster after an upgrade to the class with the schema `new`."""
        names = {*map(command_name, new.commands)}
        earlier = {
            k: v
            for k, v in self.commands.items()
            if command_name(k) in names and k not in new.commands
        }
        layouts = {k: v for k, v in self.layouts.items() if k in earlier} | new.layouts
        removed = (*sorted({*self.removed, *new.removed}),)
        return Schema(
            new.version, new.fields, earlier | new.commands, (*earlier,), layouts, removed
        )

    def names(self) -> set[str]:
        """Return the fields and commands, as `migration(removes=)` names them."""
        return {*map(command_name, self.commands)} | {
            f"{owner}.{name}" if owner else name
            for owner, names in self.fields.items()
            for name in names
        }


NO_SCHEMA: Final = Schema(0, {}, {})


def command_name(key: str) -> str:
    return key.partition(":")[0]


class Definition:
    """The fields, commands, queries and migrations of the class `kind`.

    Raises:
        ConfigError: the class cannot be replicated.
        NameError: a type hint contains a name that is not defined.
    """

    def __init__(self, kind: type) -> None:
        self.kind = kind
        self.name = kind.__name__
        self.commands: dict[str, Method] = {}
        self.queries: dict[str, Method] = {}
        self.migrations: dict[int, Callable[[Any], object]] = {}
        #: The version that removes each name.
        self._removed: dict[str, int] = {}
        checker = HintChecker()
        checker.describe(kind, self.name)
        in_state, checker.is_state = {*checker.classes.values()}, False
        attributes = {n: v for base in reversed(kind.__mro__) for n, v in vars(base).items()}
        for name, value in attributes.items():
            if isinstance(marker := getattr(value, "_raftify_marker", None), Marker):
                if value._raftify_function is not value:
                    raise ConfigError(
                        f"@{marker.kind} must be the first decorator of {self.name}.{name}"
                    )
                self._add(name, marker, checker)
        #: The user's classes by name.
        self.classes = {ROOT if c is kind else name: c for name, c in checker.classes.items()}
        self.schema = Schema(
            max(self.migrations, default=1),
            {
                name: sorted(names)
                for name, found in self.classes.items()
                if found in in_state and (names := field_names(found)) is not None
            },
            {method.key: [*method.parameters] for method in self.commands.values()},
            layouts={method.key: method.layouts for method in self.commands.values()},
            removed=(*sorted(self._removed),),
        )

    def _add(self, name: str, marker: Marker, checker: HintChecker) -> None:
        self._removed.update(dict.fromkeys(marker.removes, marker.version))
        if marker.kind != "migration":
            methods = self.commands if marker.kind == "command" else self.queries
            methods[name] = Method(self.name, name, marker, checker)
        elif self.migrations.setdefault(marker.version, marker.function) is not marker.function:
            raise ConfigError(f"{self.name} has two migrations to version {marker.version}")

    def by_function(self, methods: dict[str, Method]) -> dict[object, Method]:
        """Return `methods` by the functions that callers pass, also those of base classes."""
        return {
            vars(base)[name]: method
            for base in self.kind.__mro__
            for name, method in methods.items()
            if name in vars(base)
        }

    def check_supports(self, schema: Schema) -> None:
        """Raise ConfigError if this class would lose data of a cluster that uses `schema`."""
        own = self.schema
        if own.version < schema.version:
            raise ConfigError(
                f"the cluster uses version {schema.version} of {self.name}, but this program has "
                f"version {own.version}: install the newer program"
            )
        missing = [
            n for n in schema.names() - own.names() if self._removed.get(n, 0) <= schema.version
        ]
        if missing:
            raise ConfigError(
                f"{self.name} lacks fields or commands that the cluster uses: "
                f"{', '.join(sorted(missing))}. If this program is old, install the newer one. To "
                "delete them with their data, list them in `removes` of a new @migration; see "
                "docs/objects/versions.md"
            )
        if own.version == schema.version and (old := own.commands.keys() & schema.replaced):
            raise ConfigError(
                f"the cluster uses newer parameters of {self.name}.{command_name(min(old))}: "
                "install the newer program. To return to the old parameters, add a migration"
            )
        for key, layouts in schema.layouts.items():
            method = self.commands.get(command_name(key))
            if method is None or method.key == key:
                continue
            if reason := min(
                conflicts(layouts, method.layouts, {*own.removed, *schema.removed}), default=""
            ):
                raise ConfigError(
                    f"{method.label} cannot accept the calls that the cluster uses: {reason}. "
                    "Correct this, or add a command with another name; see docs/objects/versions.md"
                )
