"""`check`: runs generated calls, shortens a failure, and shows it as code."""

from __future__ import annotations

import re
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import timedelta
from random import Random
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftify.errors import CommandFailed, ConfigError, NotUnique, QueryFailed, UnsupportedCommand
from raftify.objects.state.bases.locks import is_lock_method
from raftify.objects.state.definition import Definition, definition_of
from raftify.objects.state.state import S
from raftify.objects.state.transaction import run_function
from raftify.objects.values.methods import Method, describe_error
from raftify.testing.errors import CheckFailed
from raftify.testing.objects.arguments import (
    ArgumentGenerator,
    Arguments,
    Expression,
    Results,
    examples_by_name,
)
from raftify.testing.objects.clock import Clock, TimerRun

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy

#: The number of calls of a seed, and the possible seconds between them.
_CALLS: Final = 60
_PAUSES: Final = (0, 0, 0, 0.001, 0.5, 1, 5, 60, 3600, 86_400)
#: After this number of moments with due jobs, the rest of a pause is an outage. Otherwise a pause
#: of one day would run a periodic command 86,400 times.
_MAX_STOPS: Final = 4
#: Maximum number of runs in the search for a shorter sequence.
_ATTEMPTS: Final = 2000
#: `check` ends if it has found no arguments for this many calls of a method, and none before.
_MAX_FAILED_DRAWS: Final = 20
#: The imports that the code of a failure needs, by a pattern of their use.
_IMPORTS: Final = {
    r"\bdatetime\.": "import datetime",
    r"\bdeque\(": "from collections import deque",
    r"\bDecimal\(": "from decimal import Decimal",
    r"\b(inf|nan)\b": "from math import inf, nan",
    r"\bUUID\(": "from uuid import UUID",
    r"\bIPv[46]Address\(": "from ipaddress import IPv4Address, IPv6Address",
    r"pytest\.raises": "import pytest",
    r"\bEffectFailure\(": "from raftify import EffectFailure",
    r"\bNotUnique\)": "from raftify import NotUnique",
    r"\bClock\(": "from raftify.testing import Clock",
}
#: The errors with which raftify itself fails a method.
_FAILURES: Final = (CommandFailed, QueryFailed, ConfigError, UnsupportedCommand)


class _Call(NamedTuple):
    variable: str
    method: Method
    arguments: Arguments


class _Outcome(NamedTuple):
    """Ends a recorded effect with this function and `then`. Without `result`, it fails."""

    effect: object
    then: Method | None
    position: int
    result: Expression | None


#: A call, the outcome of an effect, or the seconds of a pause.
_Step = _Call | _Outcome | float


class _Finding(Exception):
    """A failed check. A shorter sequence replaces it only if it violates the same `rule`."""

    def __init__(self, rule: str, message: str, run: _Run) -> None:
        super().__init__(message)
        self.rule, self.run = rule, run


class _Run:
    """One instance of the class. `lines` is code that repeats its `steps`."""

    def __init__(
        self, definition: Definition, seed: int, invariant: Callable[[Any], object] | None
    ) -> None:
        self.definition, self.seed, self.invariant = definition, seed, invariant
        self.state = definition.kind()
        self.clock = Clock(self.state, seed=seed)
        self.results: Results = {}
        self.steps: list[_Step] = []
        #: The commands that have succeeded as timers.
        self.timers: set[str] = set()
        self.lines = [f"state = {definition.name}()", f"clock = Clock(state, seed={seed})"]

    def perform(self, step: _Step) -> None:
        """Run a step and check the state. Omit it if it needs a missing result or effect."""
        if isinstance(step, _Call):
            self._call(step)
        elif isinstance(step, _Outcome):
            self._end_effect(step)
        else:
            self._pause(step)

    def _pause(self, seconds: float) -> None:
        clock, start = self.clock, self.clock.now
        end = start + timedelta(seconds=seconds)
        self.steps.append(seconds)
        self._run_timers(
            clock._advance(end - start, _MAX_STOPS),
            lambda: f"clock.advance({_seconds(clock.now - start)})",
        )
        if rest := end - clock.now:
            code = f"clock.now += datetime.timedelta(seconds={_seconds(rest)})"
            self._run_timers(clock._jump(end), lambda: code)

    def _end_effect(self, step: _Outcome) -> None:
        effects = self.clock.effects
        places = [n for n, e in enumerate(effects) if (e.function, e._then) == step[:2]]
        try:
            place = places[min(step.position, len(places) - 1)]
            result = step.result and step.result.evaluate(self.results)
        except Exception:  # noqa: BLE001 - a validator can raise any
            return
        self.steps.append(step)
        effect = effects[place]
        action = f"succeed({step.result.code})" if step.result else "fail(TimeoutError())"

        def runs() -> Iterator[TimerRun]:
            effect._end(result, None if step.result else TimeoutError())
            yield from self.clock._advance(timedelta())

        self._run_timers(runs(), lambda: f"clock.effects[{place}].{action}", effect.function.name)

    def _run_timers(self, runs: Iterator[TimerRun], code: Callable[[], str], *names: str) -> None:
        """Check the state after each timer. `code` returns the line that leads to this moment."""
        notes = dict.fromkeys(names)

        def line() -> str:
            return f"{code()}  # {', '.join(notes)}" if notes else code()

        self.lines.append("")
        try:
            for label, error in runs:
                notes[label] = None
                self.lines[-1] = line()
                if error is not None:
                    message = (
                        f"the job {label} raised {describe_error(error)}. A job has no caller, so "
                        "it is repeated, and then becomes a dead letter: handle this case in it"
                    )
                    raise _Finding(f"job {label} {type(error).__name__}", message, self) from error
                self.timers.add(label)
                self.check_invariant(f"after the job {label}")
        except ConfigError as error:
            self.lines[-1] = line()
            raise _Finding("jobs", str(error), self) from error
        self.lines[-1] = line()

    def _call(self, step: _Call) -> None:
        method = step.method
        try:
            args, kwargs = step.arguments.evaluate(self.results)
            method.encode_call(args, kwargs)
        except Exception:  # noqa: BLE001 - a validator can raise any
            return
        self.steps.append(step)
        code = f"state.{method.name}({step.arguments.code})"
        self.lines.append(f"{step.variable} = {code}")
        try:
            self.results[step.variable] = getattr(self.state, method.name)(*args, **kwargs)
        except (Exception, SystemExit) as error:
            # NotUnique is the only one of these failures that `raises` can declare as an answer.
            if isinstance(error, _FAILURES) and not isinstance(error, NotUnique):
                raise _Finding(f"{method.name} failed", str(error), self) from error
            name = type(error).__name__
            if not isinstance(error, method.raises):
                message = (
                    f"{method.label} raised {name}, which is not in its `raises`. Add it there, "
                    "correct the method, or exclude these arguments with `strategies`"
                )
                raise _Finding(f"{method.name} {name}", message, self) from error
            self.lines[-1:] = [f"with pytest.raises({name}):", f"    {code}"]
        else:
            if method.kind == "command":
                self.check_invariant(f"after {method.label}")

    def check_invariant(self, when: str) -> None:
        if self.invariant is None:
            return
        access, name = self.state._raftify_transaction, getattr(self.invariant, "__name__", "")
        code = f"{name if name.isidentifier() else 'invariant'}(state)"
        try:
            holds = run_function(access.for_calls, access.records, self.invariant, access.context)
        except Exception as error:
            self.lines.append(code)
            message = f"the invariant raised {type(error).__name__} {when}: {error}"
            raise _Finding("invariant", message.removesuffix(": "), self) from error
        if holds is not None and not holds:
            self.lines.append(f"assert {code}")
            raise _Finding("invariant", f"the invariant is false {when}", self)

    def code(self) -> list[str]:
        """Return `lines` with their imports, and without the variables that they do not use."""
        # The `repr` of an enum member is not code.
        text = re.sub(r"<(\w+\.\w+): [^>]*>", r"\1", "\n".join(self.lines))
        for number, name in enumerate(re.findall(r"^(_r\d+_) = (?=(?s:.*)\1)", text, re.MULTILINE)):
            text = text.replace(name, f"result{number + 1}")
        text = re.sub(r"(?m)^_r\d+_ = ", "", text)
        imports = [line for pattern, line in _IMPORTS.items() if re.search(pattern, text)]
        return [*imports, *text.splitlines()]


def _seconds(duration: timedelta) -> str:
    return str(duration.total_seconds()).removesuffix(".0")


def check(
    state: type[S],
    /,
    *,
    seeds: int | Iterable[int] = 100,
    strategies: Mapping[str, SearchStrategy[Any]] | None = None,
    invariant: Callable[[S], object] | None = None,
) -> None:
    """Test a `State` class with generated calls of its commands and queries.

        def test_bank() -> None:
            check(Bank, invariant=lambda bank: all(n >= 0 for n in bank.accounts.values()))

    Each seed makes 60 calls on a new instance. Their arguments come from the type hints and from
    earlier results. No method may raise an exception outside of its `raises`, produce a value
    that does not match its type hint, or exceed a limit. A UserWarning names a field that is too
    large, and the commands of which no call succeeded.

    Timers and periodic commands run in the pauses between the calls, and must raise nothing.
    An internal command runs only as a job, or when another command calls it.
    Effects do not run. They end in any order, with a value of their return hint or with a failure.

    Args:
        seeds: the number of runs, or their seeds.
        strategies: strategies of hypothesis that replace the default arguments. A key is the name
            of a parameter in all methods ("amount") or in one ("transfer.amount"). That of the
            first parameter of a `then` command also gives the results of its effect.
        invariant: reads the state after each command. It fails if it raises or returns False.

    Raises:
        CheckFailed: an AssertionError with the shortest sequence that was found, as code.
        ConfigError: an argument is invalid, or no valid arguments were found for a method.
    """
    __tracebackhide__ = True  # for pytest
    definition = definition_of(state)
    given: object = range(seeds) if isinstance(seeds, int) else seeds
    numbers = list(given) if isinstance(given, Iterable) else []
    if {*map(type, numbers)} != {int}:
        raise ConfigError(f"seeds must be a positive int or a list of ints, not {seeds!r:.60}")
    if all(map(is_lock_method, definition.commands.values())):
        raise ConfigError(f"{definition.name} has no method with @command")
    if not (invariant is None or callable(invariant)):
        raise ConfigError("invariant must be a function of the state")
    search = _Search(definition, strategies or {})
    for seed in numbers:
        try:
            search.explore(_Run(definition, seed, invariant))
        except _Finding as first:
            finding = _shorten(first)
            others = ", ..." if strategies or invariant else ""
            lines = [str(finding), "", "The shortest sequence that was found:", ""]
            lines += [*(f"    {line}" for line in finding.run.code()), ""]
            lines.append(f"The state is then {finding.run.state!r:.2000}")
            lines.append(
                f"Repeat seed {seed} with check({definition.name}, seeds=[{seed}]{others})"
            )
            raise CheckFailed("\n".join(lines)) from finding.__cause__
    for text in search.finish():
        warnings.warn(text, stacklevel=2)


class _Search:
    """Generates the steps of all seeds, and notes which methods they have reached."""

    def __init__(self, definition: Definition, strategies: Mapping[str, Any]) -> None:
        methods = [*definition.commands.values(), *definition.queries.values()]
        #: The methods that the program's clients call.
        self._methods = [
            method for method in methods if not (method.is_internal or is_lock_method(method))
        ]
        self._examples = examples_by_name(methods, strategies)
        self._without_arguments: dict[str, ConfigError] = {}
        self._failed_draws: Counter[str] = Counter()
        self._called: set[str] = set()
        self._untested = {method.label for method in self._methods if method.kind == "command"}
        self._large_field = ""

    def explore(self, run: _Run) -> None:
        random = Random(f"{run.seed}/calls")
        generator = ArgumentGenerator(random, self._examples)
        # With equal weights, a queue would stay short in all seeds.
        weights = [random.choice([1, 2, 5]) for _ in self._methods]
        # With long pauses in all seeds, each deadline would pass before the next use of its record.
        pauses = _PAUSES[: random.randint(3, len(_PAUSES))]
        run.check_invariant("in the initial state")
        methods: list[Method | None] = [None] * _CALLS  # a class can have only jobs
        if self._methods:
            methods = [*random.choices(self._methods, weights, k=_CALLS)]
        for number, method in enumerate(methods):
            if pause := random.choice(pauses):
                run.perform(pause)
            _end_some_effects(run, random, generator)
            if method is None:
                continue
            try:
                call = _Call(f"_r{number}_", method, generator.draw(method, run.results))
            except ConfigError as error:
                self._without_arguments[method.label] = error
                self._failed_draws[method.label] += method.label not in self._called
                if self._failed_draws[method.label] >= _MAX_FAILED_DRAWS:
                    raise
                continue
            self._called.add(method.label)
            run.perform(call)
            if call.variable in run.results:
                self._untested.discard(method.label)
                generator.remember(method, call.variable, run.results[call.variable])
        self._untested -= run.timers
        self._large_field = run.state._raftify_transaction.warning or self._large_field

    def finish(self) -> list[str]:
        """Return the warnings. Raise ConfigError if a method never had valid arguments."""
        for label, error in self._without_arguments.items():
            if label not in self._called:
                raise error
        untested = self._untested and (
            f"no generated call of {', '.join(sorted(self._untested))} succeeded, so the code "
            "after the checks of the arguments was not tested. Pass valid arguments with "
            "`strategies`, or use more seeds"
        )
        return [text for text in (untested, self._large_field) if text]


def _end_some_effects(run: _Run, random: Random, generator: ArgumentGenerator) -> None:
    # The number is limited, because each outcome can schedule further effects.
    for _ in range(3):
        if not (effects := run.clock.effects) or random.random() < 0.6:
            return
        place = random.randrange(len(effects))
        kind = function, then = effects[place].function, effects[place]._then
        position = sum((each.function, each._then) == kind for each in effects[:place])
        fails = random.random() < 0.3
        result = None if fails else generator.draw_result(function._method, then, run.results)
        run.perform(_Outcome(function, then, position, result))


def _shorten(best: _Finding) -> _Finding:
    """Remove steps while the same rule fails: delta debugging (Zeller and Hildebrandt 2002)."""
    size, attempts = len(best.run.steps), _ATTEMPTS
    while size:
        count = end = len(best.run.steps)
        while end > 0 and attempts:
            start, attempts, old = max(end - size, 0), attempts - 1, best.run
            run = _Run(old.definition, old.seed, old.invariant)
            try:
                for step in old.steps[:start] + old.steps[end:]:
                    run.perform(step)
            except _Finding as finding:
                if finding.rule == best.rule:
                    best = finding
            end = min(start, len(best.run.steps))
        if size > 1 or len(best.run.steps) == count:
            size //= 2
    return best
