"""The site of the model test: it installs the releases of a random history in any order.

It runs each command and each step of an upgrade on a store, and keeps the expected data in plain
dicts. That model uses no code of raftify. A release must be refused exactly if the model refuses
it. Each read, with any release and between any two steps, must get the model's values or an error.

    python -m addons.objects.tests.upgrades.model_site 0 300       # runs the seeds 0 to 299
"""

from __future__ import annotations

import logging
import sys
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any

from addons.objects.tests.upgrades.model_records import (
    DEFAULTS,
    Record,
    Refused,
    Unknown,
    add_unknown,
    check_values,
    keep_fields,
    random_record,
)
from addons.objects.tests.upgrades.model_vendor import SCRIPT, Data, Release, random_history
from raftify.errors import QueryFailed, ShapeMismatch, UnsupportedCommand, Upgrading
from raftify_objects import NotUnique
from raftify_objects.errors import UpgradeRefused
from raftify_objects.leader.shapes import ShapeView
from raftify_objects.shapes.shape import Shape
from raftify_objects.state.context import Context
from raftify_objects.state.definition import definition_of
from raftify_objects.state.tables.index_catalog import ENTRIES
from raftify_objects.state.transaction import run_command, run_function
from raftify_objects.store.memory import MemoryRecords
from raftify_objects.store.records import COUNT, END, FRAMEWORK, PROGRESS, SHAPE, Changes
from raftify_objects.upgrades.passes import StepLimits
from raftify_objects.upgrades.staging import is_staged
from raftify_objects.upgrades.steps import Upgrade

_RELEASES = 10
_EVENTS = 400
_CONTEXT = Context(1, 1e9, 0.0)
#: The distances from the active release to the next one that a site installs.
_DISTANCES = (-2, -1, -1, -1, 1, 1, 1, 2, 5)


@dataclass
class _Model:
    """The expected data, the release of the last switch, and the newest one that has had one."""

    data: Data
    active: int
    newest: int


class _Edit:
    """Makes one random change to the field `name` in a command, and the same one to `records`."""

    def __init__(self, site: _Site, name: str, records: dict[Any, Record]) -> None:
        release = site.release
        self._random = site.random
        self._records = records
        self._attribute = release.names[name]
        self._key_type = release.fields[name].key
        self._class = release.classes[name]
        self._new = random_record(self._class.spec, site.random, site.spread)

    def run(self, state: Any) -> None:
        random = self._random
        self._state = state
        self._field = getattr(state, self._attribute)
        changes = [self._overwrite, self._set_part, self._set_part, self._reverse_list]
        if self._key_type is None:
            random.choice(changes)(None, self._field)
        elif not self._records or random.random() < 0.3:
            self._overwrite(self._random_key(), None)
        else:
            key = random.choice([*self._records])
            random.choice([*changes, self._move, self._delete])(key, self._field[key])

    def _random_key(self) -> Any:
        return self._key_type(self._random.randrange(30))

    def _store(self, key: Any, value: Any) -> None:
        if key is None:
            setattr(self._state, self._attribute, value)
        else:
            self._field[key] = value

    def _overwrite(self, key: Any, value: Any) -> None:
        self._store(key, self._class.build(self._new))
        keep_fields(self._class.spec, self._records.get(key, {}), self._new)
        self._records[key] = self._new

    def _set_part(self, key: Any, value: Any) -> None:
        name = self._random.choice([*self._class.spec])
        attribute = self._class.names[name]
        part = getattr(self._class.build(self._new), attribute)
        if self._random.random() < 0.4:
            self._store(key, replace(value, **{attribute: part}))
        else:
            setattr(value, attribute, part)
        keep_fields(self._class.spec, self._records[key], self._new)
        self._records[key][name] = self._new[name]

    def _reverse_list(self, key: Any, value: Any) -> None:
        getattr(value, self._class.names["list"]).reverse()
        self._records[key]["list"].reverse()

    def _move(self, key: Any, value: Any) -> None:
        target = self._random_key()
        self._field[target] = self._field.pop(key)
        self._records[target] = self._records.pop(key)

    def _delete(self, key: Any, value: Any) -> None:
        del self._field[key]
        del self._records[key]
        if self._random.random() < 0.5:  # the new record gets no value of the deleted one
            self._overwrite(key, None)


class _Site:
    """One store, and its model.

    Attributes:
        installed: the number of the release of the leader.
        spread: the number of the possible values of `u`. A small one gives duplicates.
        counts: how often the run has reached each case.
    """

    def __init__(self, random: Random) -> None:
        self.random = random
        self.releases = random_history(random, _RELEASES)
        self.spread = random.choice([25, 400])
        self.counts = Counter[str]()
        self.installed = random.randrange(3)
        first = self.releases[self.installed]
        self._model = _Model(first.converted({}, first.version), self.installed, self.installed)
        self._store = MemoryRecords()
        self._backups: list[tuple[dict[bytes, bytes], _Model]] = []
        self._term = 0
        self._is_refused = False
        definitions = [definition_of(release.kind) for release in self.releases]
        limits = StepLimits(records=random.choice([1, 3, 50]))
        self._upgrades = [Upgrade(each, lambda: 0.0, limits) for each in definitions]
        self._views = [ShapeView(each) for each in definitions]
        self._step()

    @property
    def release(self) -> Release:
        """The active release."""
        return self.releases[self._model.active]

    def run(self) -> None:
        for _ in range(20):
            self._command()
        for _ in range(_EVENTS):
            self._next_event()
            self._back_up_or_restore()
        # The active release can always continue. The newest one shows all kept values.
        assert self._finish_with(self._model.active)
        if self._finish_with(self._model.newest):
            self._check_all()

    def _next_event(self) -> None:
        random = self.random
        active = self._model.active
        chance = random.random()
        if self._is_refused:
            self._read(active)
            self._install(active)
        elif not self._step():
            if chance < (0.15 if self._is_moving() else 0.04):
                self._interrupt()
            elif chance > 0.94:
                self._read(random.choice([active, self.installed]))
        elif chance < 0.66:
            self._command()
        elif chance < 0.8:
            self._call_of_older_release()
        elif chance < 0.86:
            self._check_all()
            self._read(random.randrange(_RELEASES))
        else:
            self._install(self._next_release())

    def _next_release(self) -> int:
        """Return a release near the active one. One with a lower version is rare."""
        number = min(_RELEASES - 1, max(0, self._model.active + self.random.choice(_DISTANCES)))
        if self.releases[number].version < self.release.version and self.random.random() < 0.8:
            return self._next_release()
        return number

    def _interrupt(self) -> None:
        """Let another member lead in the middle of an upgrade."""
        others = {
            "the same release": self.installed,
            "the next release": min(_RELEASES - 1, self.installed + 1),
            "the active release": self._model.active,
            "any release": self.random.randrange(_RELEASES),
        }
        name = self.random.choice([*others])
        self.counts["interrupted in the moves" if self._is_moving() else f"taken by {name}"] += 1
        self._install(others[name])

    def _back_up_or_restore(self) -> None:
        """A restore keeps the installed release, which can be older or newer than the backup."""
        is_upgrading = self._store.reader().get(PROGRESS) is not None
        if not self._backups or self.random.random() < (0.03 if is_upgrading else 0.01):
            self._backups.append((self._records(), deepcopy(self._model)))
        if self.random.random() < 0.012:
            records, model = self.random.choice(self._backups)
            self._store = MemoryRecords()
            self._store.write(Changes({**records}))
            self._model = deepcopy(model)
            self._install(self.installed)
            is_unfinished = PROGRESS in records or self._is_moving()
            self.counts["restored in an upgrade" if is_unfinished else "restored"] += 1

    def _records(self) -> dict[bytes, bytes]:
        return dict(self._store.reader().scan(b"", END))

    # -- upgrades ---------------------------------------------------------------------------

    def _install(self, number: int) -> None:
        self.installed = number
        self._term += 1
        self._is_refused = False

    def _finish_with(self, number: int) -> bool:
        """Install a release, and run all steps. Return False if it is refused."""
        self._install(number)
        while not self._step():
            if self._is_refused:
                return False
        return True

    def _step(self) -> bool:
        """Run the next step of the upgrade. Return True if none is left, so commands can run."""
        upgrade = self._upgrades[self.installed]
        try:
            step = upgrade.next_step(self._store.reader(), _CONTEXT, str(self._term))
        except UpgradeRefused as error:
            self.counts[f"refused: {self._reason_for(error)}"] += 1
            self._is_refused = True
            return False
        if step is None:
            if self._model.active != self.installed:  # both have the same shape
                self._switch()
            return True
        if step.is_switch:
            self._switch()
        elif self._term and not self._is_moving():
            changed = [*step.changes.records, *(low for low, _ in step.changes.ranges)]
            assert all(key.startswith(FRAMEWORK) for key in changed), "a pass has changed a field"
        self._store.write(step.changes)
        return False

    def _is_moving(self) -> bool:
        return bool(Shape.decode(self._store.reader().get(SHAPE) or b"").moves)

    def _converted(self, number: int) -> Data:
        return self.releases[number].converted(self._model.data, self.release.version)

    def _switch(self) -> None:
        model = self._model
        new = self.installed
        # A write of the new release loses these values, so only defaults are allowed.
        for value in self._loose_values():
            assert isinstance(value, Unknown) or value in (*DEFAULTS, "m0")
        migrations = min(2, self.releases[new].version - self.release.version)
        self.counts["rollback" if new < model.active else f"{migrations} migrations"] += 1
        try:
            self._model = _Model(self._converted(new), new, max(model.newest, new))
        except Refused as reason:
            raise AssertionError(f"a release has become active in spite of {reason}") from None

    def _reason_for(self, error: UpgradeRefused) -> str:
        """Return why the model refuses the installed release, too."""
        try:
            self._converted(self.installed)
        except Refused as reason:
            return str(reason)
        assert self._loose_values(), f"the model has no reason for this refusal: {error}"
        return "a value in a list"

    def _loose_values(self) -> list[Any]:
        """Return the values in the items of lists for which the installed release has no field."""
        new = self.releases[self.installed]
        if new.version != self.release.version:
            return []
        return [
            item[part]
            for name, declared in new.fields.items()
            for record in self._model.data.get(name, {}).values()
            for item in record["list"]
            for part in item.keys() - declared.spec["list"].inner.keys()
        ]

    # -- commands ---------------------------------------------------------------------------

    def _call(self, caller: Release, name: str, *args: object) -> BaseException | None:
        """Run a command of the active release, and return its exception."""
        call = definition_of(caller.kind).commands[name].encode_call(args, {})
        errors: list[BaseException] = []
        definition = definition_of(self.release.kind)
        outcome = run_command(definition, self._store.reader(), call, _CONTEXT, errors.append)
        if outcome.changes is not None:
            self._store.write(outcome.changes)
        return errors[0] if errors else None

    def _command(self) -> None:
        model = self._model
        name = self.random.choice(["a", *self.release.fields])
        records = deepcopy(model.data[name])
        SCRIPT[:] = [_Edit(self, name, records).run]
        error = self._call(self.release, "script")
        assert error is None or isinstance(error, NotUnique), error
        assert (error is not None) == self.release.has_duplicates(model.data | {name: records})
        if error is None:
            for record in records.values():
                add_unknown(self.releases[model.newest].fields[name].spec, record)
            model.data[name] = records
            self.counts["commands after a rollback"] += model.active < model.newest

    def _call_of_older_release(self) -> None:
        """The caller reads a record, changes `n`, and saves it. No other value may change."""
        active = self._model.active
        caller = self.releases[max(0, active - self.random.randint(1, 3))]
        records = self._model.data["a"]
        if caller.version != self.release.version or not records:
            return
        self._read(active)  # the model learns the unknown values
        key = self.random.choice([*records])
        edited = records[key] | {"n": type(records[key]["n"])(self.random.randrange(40))}
        try:
            value = caller.classes["a"].build(edited)
        except Refused:
            return
        own = self.release.classes["a"]
        loses_values = own.build(caller.classes["a"].plain(value)) != own.build(edited)
        error = self._call(caller, "save", key, value)
        assert isinstance(error, UnsupportedCommand) if loses_values else error is None, error
        if error is None:
            records[key] = edited
        self.counts["older caller refused" if error else "older caller saved"] += 1

    # -- reads ------------------------------------------------------------------------------

    def _read(self, number: int) -> bool:
        """Read each field and index like a member with this release. Return True if all can."""
        release = self.releases[number]
        try:
            data = self._model.data if number == self._model.active else self._converted(number)
        except Refused:
            return False
        checks = [partial(_check_field, release, name, data[name]) for name in release.fields]
        for name, declared in release.fields.items():
            if declared.index:
                checks.append(partial(_check_index, name, data[name]))
        reader = self._store.reader()
        refusals = 0
        for check in checks:
            try:
                view = self._views[number].readable(reader, reader.get(SHAPE))
                run_function(definition_of(release.kind), view, check, _CONTEXT)
            except (Upgrading, ShapeMismatch):
                assert number != self._model.active or self._is_moving()
                refusals += 1
            except QueryFailed as error:
                raise AssertionError("a read has found damaged records") from error
        self.counts["refused reads"] += refusals
        return not refusals

    def _check_all(self) -> None:
        """Outside of an upgrade, the store has the data of the model, and nothing else."""
        assert self._read(self._model.active)
        keys = self._records().keys()
        data = self._model.data
        assert PROGRESS not in keys
        assert not [key for key in keys if is_staged(key.removeprefix(COUNT))]
        assert sum(not key.startswith(FRAMEWORK) for key in keys) == sum(map(len, data.values()))
        entries = sum(len(data[name]) for name, each in self.release.fields.items() if each.index)
        assert sum(key.startswith(ENTRIES) for key in keys) == entries


def _check_field(release: Release, name: str, records: dict[Any, Record], state: Any) -> None:
    field = getattr(state, release.names[name])
    values = field if release.fields[name].key else {None: field}
    assert len(values) == len(records)
    assert [*values] == sorted(records)
    for key, value in values.items():
        check_values(release.classes[name].plain(value), records[key])


def _check_index(name: str, records: dict[Any, Record], state: Any) -> None:
    found = [key for key, _ in getattr(state, f"by_{name}").between()]
    assert found == sorted(records, key=lambda key: (records[key]["u"], key))


def run_history(seed: int) -> Counter[str]:
    """Run one history, and return how often it has reached each case."""
    site = _Site(Random(seed))
    try:
        site.run()
    except Exception as error:
        error.add_note(f"seed {seed}")
        raise
    return site.counts


if __name__ == "__main__":
    logging.disable()  # some migrations fail on purpose
    total = sum(map(run_history, range(*map(int, sys.argv[1:]))), Counter[str]())
    for case, count in sorted(total.items()):
        sys.stdout.write(f"{count:8}  {case}\n")
