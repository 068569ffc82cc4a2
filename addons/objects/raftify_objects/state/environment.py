"""ClassEnvironment: the hidden state that the code of a class finds, wherever it runs.

Python keeps the decimal context and the other context variables for each thread and task. But a
command, a read and an effect run on different threads, or in a child process. For example, a module
sets `decimal.getcontext().rounding` at its import. Only the importing thread has that rounding, so
a command in a child would round 2.665 to 2.67, and a read on a thread to 2.66. A command that sets
the precision would also change all later commands on its thread.

So each command, read and effect runs in a new `contextvars.Context`. It has no variables, except
for a copy of the decimal context from the moment at which the class was defined. That moment is
used because each process runs the class statement.

A program can also change the decimal settings later, for example in `main`. Its commands would not
get them, so `check_thread` raises when the program creates or starts a node, or creates `Bank()`.

Invariants:

- The code of a class never sees a context variable of its caller, or of an earlier command.
- The environment changes nothing in the caller's thread.
"""

from __future__ import annotations

import contextvars
import decimal
import sys
from collections.abc import Callable, Iterable

from raftify.errors import ConfigError


class ClassEnvironment:
    """The decimal settings of the thread that defines the class `kind`.

    Attributes:
        settings: describes them, so that two threads or processes can compare them.
    """

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._decimal = decimal.getcontext().copy()
        self._decimal.clear_flags()
        self.settings = _describe(self._decimal)
        #: The settings of a thread in which the program has set nothing.
        self._defaults = _describe(decimal.DefaultContext)

    def new_context(self) -> contextvars.Context:
        """Return the context for one command, read or effect."""
        context = contextvars.Context()
        context.run(decimal.setcontext, self._decimal.copy())
        return context

    def check_thread(self, hinted_types: Callable[[], Iterable[type]]) -> None:
        """Raise ConfigError if this thread has decimal settings that the class would not get.

        Args:
            hinted_types: returns the classes in the type hints of the class.
        """
        current = _describe(decimal.getcontext())
        if current in (self.settings, self._defaults) or not self.uses_decimals(hinted_types()):
            return
        name = self._kind.__name__
        changed = ", ".join(part for part in current if part not in self.settings)
        raise ConfigError(
            f"this thread has the decimal settings {changed}, but the methods of {name} use those "
            f"from the definition of the class: set them in its module before `class {name}`, or "
            "use `decimal.localcontext` in the method"
        )

    def uses_decimals(self, hinted_types: Iterable[type]) -> bool:
        """Return True if a hint has `Decimal`, or a module of the classes has imported it.

        For each other class, the settings belong to another part of the program.
        """
        for kind in (*self._kind.__mro__, *hinted_types):
            module = sys.modules.get(kind.__module__)
            if module is None or kind.__module__.partition(".")[0] in sys.stdlib_module_names:
                values: list[object] = [kind]
            else:
                values = list(vars(module).values())
            if any(value is decimal or value is decimal.Decimal for value in values):
                return True
        return False


def _describe(context: decimal.Context) -> tuple[str, ...]:
    """Return each setting as "name=value". The flags are results, and no settings."""
    names = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")
    traps = sorted(signal.__name__ for signal, is_set in context.traps.items() if is_set)
    return (*(f"{name}={getattr(context, name)}" for name in names), f"traps=[{', '.join(traps)}]")
