"""Records the functions that the jobs of a release can call, and checks them in a later release.

A waiting job stores the name of its function and its arguments, so a later release must keep that
function. An effect exists only for jobs, so its change is a failure. No declaration connects an
effect to a class, so these are the imported effects in the package of the class. Only running code
shows whether a release schedules a command. So the change of a command is only reported as advice.

The parameters are compared like the fields of a record: they can only become wider.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from raftify_objects.shapes.comparison import compare_field
from raftify_objects.state.bases.locks import is_lock_method
from raftify_objects.state.definition import Definition
from raftify_objects.state.jobs.effects import EFFECTS
from raftify_objects.values.forms.basic import layouts_of
from raftify_objects.values.keys import FieldLayout
from raftify_objects.values.methods import Method

JOB_ADVICE: Final = (
    "A migration converts neither the arguments nor the name of a job. Keep each such function "
    "with its old parameters, and if a key changes, also cancel a named job by its old name. If no "
    'site or backup can have such a job, delete its entries from "jobs" in the file of the releases'
)


def job_functions(definition: Definition) -> dict[str, FieldLayout]:
    """Return the parameters of the functions for jobs, by labels such as "command expire"."""
    module = definition.kind.__module__
    package = module.rpartition(".")[0] or module
    effects = [each for each in EFFECTS.values() if f"{each.__module__}.".startswith(f"{package}.")]
    methods = [each._method for each in effects]
    methods += [each for each in definition.commands.values() if not is_lock_method(each)]
    by_label = {f"{method.kind} {method.name}": method for method in methods}
    return {label: _parameters(by_label[label]) for label in sorted(by_label)}


def job_problems(
    definition: Definition, recorded: Mapping[str, FieldLayout], kind: str
) -> Iterator[str]:
    """Yield why `definition` cannot run all jobs of a release with these `job_functions`.

    Args:
        kind: "effect" or "command". The other functions are not compared.
    """
    for label, parameters in recorded.items():
        if not label.startswith(kind):
            continue
        name = label.removeprefix(f"{kind} ")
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
