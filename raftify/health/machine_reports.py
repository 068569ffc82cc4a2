"""Reads and checks the attributes `problems` and `reported_counts` of the state machine.

The program can assign any value to these attributes, or define them as properties that raise. It
usually does that in `apply`, so all members have the same mistake at the same time. A mistake in a
report must not stop the cluster. So an invalid value becomes a problem that names the attribute.

Example: `apply` assigns one `Problem` instead of a list. Each member continues, and reports the
problem "attribute `problems`" until the program assigns a valid value.

Invariants:

- An `Exception` from reading an attribute becomes a problem, and does not leave this module.
- The results have the types that `decode_report` requires, so clients can still read the report.
- A state machine cannot report a problem in the name of the node; see `_accepted`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from raftify.errors.arguments import short_repr
from raftify.extended_machine import ExtensionAttributes, extension_attributes
from raftify.state_machine import AbstractStateMachine
from raftify.wire.problem import Problem, ProblemKind
from raftify.wire.report import MAX_REPORT_ITEMS


def problems_of(machine: AbstractStateMachine) -> list[Problem]:
    """Return the problems that `machine` reports, and one for each attribute that is invalid."""
    try:
        problems = _checked_problems(
            machine.problems, is_addon=isinstance(machine, ExtensionAttributes)
        )
    except Exception as error:  # noqa: BLE001 - becomes a problem
        problems = [_unreadable("problems", error)]
    return _merged(problems + _read_counts(machine)[1])


def counts_of(machine: AbstractStateMachine) -> dict[str, int]:
    """Return the valid `reported_counts` of `machine`. `problems_of` reports the invalid ones."""
    return _read_counts(machine)[0]


def _merged(problems: list[Problem]) -> list[Problem]:
    """Join the texts of problems that differ in nothing else.

    The health monitor identifies a problem without its text, and would keep only the last one.
    """
    texts: dict[Problem, list[str]] = {}
    for problem in dict.fromkeys(problems):
        texts.setdefault(replace(problem, text=""), []).append(problem.text)
    return [replace(problem, text="; ".join(each)) for problem, each in texts.items()]


def _checked_problems(value: object, *, is_addon: bool) -> list[Problem]:
    # An iterator is invalid, too: it would be empty at the second check.
    if isinstance(value, str | bytes) or not isinstance(value, Collection):
        return [_invalid("problems", f"is {short_repr(value)}: assign a list of problems")]
    return [_accepted(each, is_addon=is_addon) for each in tuple(value)]


def _accepted(reported: object, *, is_addon: bool) -> Problem:
    """Return a problem of a state machine with only the values that a state machine may set.

    Readers trust the kinds of the node: they have no user data, and `status` derives its advice
    from them. So such a kind becomes the name of a problem of the program. Only the state machine
    of an add-on can have further kinds.
    """
    if not isinstance(reported, Problem):
        return _invalid("problems", f"has {short_repr(reported)}: use `Problem.of_program`")
    for field in ("kind", "name", "text"):
        if not isinstance(value := getattr(reported, field), str):
            mistake = f"has a problem whose `{field}` is {short_repr(value)}: use a str"
            return _invalid("problems", mistake)
    kind = reported.kind
    text = _encodable(reported.text)
    is_warning = bool(reported.is_warning)
    if kind == ProblemKind.PROGRAM:
        return Problem.of_program(reported.name, text, is_warning=is_warning)
    if is_addon and kind not in tuple(ProblemKind):
        return Problem(kind, text, is_warning, name=reported.name)
    return Problem.of_program(str(kind), text, is_warning=is_warning)


def _read_counts(machine: AbstractStateMachine) -> tuple[dict[str, int], list[Problem]]:
    """Return the valid counts, and a problem if `reported_counts` has anything else."""
    counts: dict[str, int] = {}
    mistake = ""
    try:
        value: object = extension_attributes(machine).reported_counts
        if not isinstance(value, Mapping):
            mistake = f"is {short_repr(value)}: assign a dict"
        elif len(value) > MAX_REPORT_ITEMS:
            mistake = f"has {len(value)} names: a report can have {MAX_REPORT_ITEMS}"
        else:
            for name, count in dict(value).items():
                if isinstance(name, str) and type(count) is int and 0 <= count < 1 << 64:
                    counts[name] = count
                else:
                    item = f"{short_repr(count)} for {short_repr(name)}"
                    mistake = f"has {item}: map each str to an int from 0 to 2**64 - 1"
    except Exception as error:  # noqa: BLE001 - becomes a problem
        return {}, [_unreadable("reported_counts", error)]
    return counts, [_invalid("reported_counts", mistake)] if mistake else []


def _unreadable(attribute: str, error: Exception) -> Problem:
    # Each client can read the problems, and the text of an exception may be confidential.
    return _invalid(attribute, f"cannot be read: it raised {type(error).__name__}")


def _invalid(attribute: str, mistake: str) -> Problem:
    text = _encodable(f"`{attribute}` of the state machine {mistake}")
    return Problem.of_program(f"attribute `{attribute}`", text)


def _encodable(text: str) -> str:
    """Replace unpaired surrogates, which a file name can contain. Protobuf refuses them."""
    return text.encode(errors="replace").decode()
