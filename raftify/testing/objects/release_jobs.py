"""Finds the functions that the jobs of a release can call, and checks them in a later release.

A waiting job stores the name of its function and its arguments. A later release must keep that
function, but can remove each other command. No declaration separates the two kinds, so the search
reads the code that the commands can reach. For example, `schedule(when, Shop.expire, 17)` names
`expire` without calling it, so a job can need it. `self.refund()` is only a call.

Invariants:

- The search runs no command. So it cannot find a function that `getattr` selects.
- An internal command is meant for jobs, so it counts even if the search does not find it. That does
  not apply to a periodic one, because a new release replaces its periodic job.
- The parameters are compared like the fields of a record: they can only become wider.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator, Mapping
from types import CodeType
from typing import Final

from raftify.objects.state.definition import Definition
from raftify.objects.state.globals import GlobalsSearch
from raftify.objects.state.jobs.effects import EFFECTS
from raftify.objects.values.comparison import compare_field
from raftify.objects.values.forms.basic import layouts_of
from raftify.objects.values.keys import FieldLayout
from raftify.objects.values.methods import Method

JOB_ADVICE: Final = (
    "A migration converts neither the arguments nor the name of a job. Keep each such function "
    "with its old parameters, and if a key changes, also cancel a named job by its old name. If no "
    'site or backup can have such a job, delete its entries from "jobs" in the file of the releases'
)


def job_functions(definition: Definition) -> dict[str, FieldLayout]:
    """Return the parameters of the functions for jobs, by labels such as "command expire"."""
    search = GlobalsSearch(definition)
    search.run()
    methods = [each._method for each in search.effects.values()]
    for name, method in definition.commands.items():
        if method.is_internal and name not in definition.periods:
            methods.append(method)
    for code in search.codes():
        methods += _named_in(code, definition)
    by_label = {f"{method.kind} {method.name}": method for method in methods}
    return {label: _parameters(by_label[label]) for label in sorted(by_label)}


def job_problems(definition: Definition, recorded: Mapping[str, FieldLayout]) -> Iterator[str]:
    """Yield why `definition` cannot run all jobs of a release with these `job_functions`."""
    for label, parameters in recorded.items():
        kind, _, name = label.partition(" ")
        if kind == "effect":
            method = EFFECTS[name]._method if name in EFFECTS else None
        else:
            method = definition.commands.get(name)
        if method is None:
            yield f"a waiting job can need the {kind} `{name}`, which is missing"
            continue
        found = compare_field(name, parameters, _parameters(method))
        for path in sorted({*found.forbidden_paths, *found.gone.values()}):
            yield f"a waiting job can have arguments that its {kind} does not accept (see `{path}`)"


def _parameters(method: Method) -> FieldLayout:
    return FieldLayout(None, layouts_of(method.arguments))


def _named_in(code: CodeType, definition: Definition) -> Iterator[Method]:
    """Yield the commands that `code` names without a call, and the effects that it imports."""
    # The attribute of another object can have the name of a command, as in `order.refund`.
    owners = [base.__name__ for base in definition.kind.__mro__]
    if any(part in owners for part in code.co_qualname.split(".")):
        owners += ["self", "cls", "__class__"]
    owner = None
    for instruction in dis.get_instructions(code):
        operation = instruction.opname
        value = instruction.argval
        # For a call, Python 3.11 has LOAD_METHOD. Later versions set a flag in LOAD_ATTR.
        if operation == "LOAD_ATTR" and instruction.argrepr == value:
            method = definition.commands.get(value)
            if method is not None and (owner in owners or method.is_internal):
                yield method
        elif operation == "IMPORT_FROM" and value in EFFECTS:
            yield EFFECTS[value]._method
        elif isinstance(value, CodeType):
            yield from _named_in(value, definition)
        # Other instructions keep the owner, so that `type(self)` counts like `self`.
        if "LOAD_" in operation:
            # One instruction can load two variables. The second one is the owner.
            owner = value[-1] if type(value) is tuple and value else value
