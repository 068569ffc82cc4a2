"""The program of `make soak`, its table of parts, and the results on the page "Guarantees"."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from examples.support.children import TOP
from scripts.soak import results
from scripts.soak.__main__ import main
from scripts.soak.parts import COMMON_PATHS, PARTS, Part
from scripts.soak.runner import judge

PAGE = """| A promise | `a`: ?; `b`: ? |

| Part | Command | Result | Summary |
|---|---|---|---|
"""


def fake(name: str, command: str = "echo done", minutes: float = 1) -> Part:
    return Part(name, minutes, f"echo {name} >> runs; {command}", (name[0],), "^done.*", 3)


FAKES = fake("a/1"), fake("a/2", minutes=10), fake("b")


class Checkout:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.git("init")
        self.commit({results.RESULTS: "{}", results.PAGE: PAGE, "a/x": "", "raftify/raft/x": ""})

    def git(self, *arguments: str) -> str:
        options = "-c", "user.name=a", "-c", "user.email=a@b", "-c", "commit.gpgsign=false"
        return subprocess.check_output(["git", *options, *arguments], cwd=self.root, text=True)

    def commit(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)
        self.git("add", ".")
        self.git("commit", "-m", "change")

    def soak(self, arguments: str = "", parts: tuple[Part, ...] = FAKES) -> tuple[int, str]:
        """Return the exit code and the names of the parts that ran."""
        (self.root / "runs").write_text("")
        code = main(self.root, parts, arguments.split())
        return code, " ".join((self.root / "runs").read_text().split())

    def promise(self) -> str:
        """Return the first line of the page without commits and dates."""
        return re.sub(r" \(.*?\)", "", (self.root / results.PAGE).read_text().splitlines()[0])


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


@pytest.mark.real
def test_only_parts_with_changed_code_run_again(checkout: Checkout) -> None:
    assert checkout.soak("--list") == (0, "")
    assert checkout.soak("a --minutes 5") == (3, "a/1")
    assert checkout.promise() == "| A promise | `a`: unfinished; `b`: not run |"
    assert checkout.soak() == (0, "a/2 b")
    assert checkout.promise() == "| A promise | `a`: passed; `b`: passed |"
    assert checkout.git("rev-parse", "HEAD").startswith(results.load(checkout.root)["b"].commit)
    checkout.commit({"docs/page.md": "new", "raftify/cli/x": "new"})
    assert checkout.soak() == (0, "")
    assert checkout.soak("--again a/2") == (0, "a/2")
    checkout.commit({"a/x": "new"})
    assert checkout.soak() == (0, "a/1 a/2")
    checkout.commit({"raftify/raft/x": "new"})
    assert checkout.soak() == (0, "a/1 a/2 b")
    assert checkout.soak(parts=(*FAKES[:2], fake("b", "echo done again"))) == (0, "b")


@pytest.mark.real
def test_a_new_test_repeats_only_the_parts_that_run_tests(checkout: Checkout) -> None:
    (suite,) = (part for part in PARTS if part.name == "test")
    passing = fake("b", "echo 1 passed in 1s")
    parts = FAKES[0], replace(passing, paths=("a",), summary=suite.summary)
    assert checkout.soak(parts=parts) == (0, "a/1 b")
    checkout.commit({"a/test_new.py": ""})
    assert checkout.soak(parts=parts) == (0, "b")


@pytest.mark.real
def test_uncommitted_code_gets_no_result(checkout: Checkout) -> None:
    changing = fake("a/1", "touch a/new; echo done"), *FAKES[1:]
    assert checkout.soak(parts=changing) == (2, "a/1")
    assert checkout.soak() == (2, "")
    assert results.load(checkout.root) == {}


@pytest.mark.real
def test_a_failure_stops_no_other_part_and_stays_visible(checkout: Checkout) -> None:
    parts = fake("a", "echo done; test -e fixed"), fake("b", "echo done; mkdir once && exit 3; :")
    assert checkout.soak(parts=parts) == (1, "a b b")
    assert checkout.promise() == "| A promise | `a`: **failed**; `b`: passed |"
    (checkout.root / "fixed").touch()
    assert checkout.soak(parts=parts) == (0, "a")
    assert checkout.promise() == "| A promise | `a`: passed after 1 failed run; `b`: passed |"


@pytest.mark.real
def test_the_arguments_of_make_and_settings_do_not_reach_a_part(
    checkout: Checkout, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ARGS", "b")
    monkeypatch.setenv("RAFTIFY_CONFORMANCE", "/files")
    monkeypatch.setenv("MAKEFLAGS", "ARGS=b")
    checkout.soak(
        "b",
        (FAKES[0], fake("b", "echo done$ARGS$MAKEFLAGS$RAFTIFY_CONFORMANCE $CONFORMANCE_FILES")),
    )
    assert results.load(checkout.root)["b"].summary == "done /files"


@pytest.mark.real
def test_a_part_that_hangs_fails(checkout: Checkout) -> None:
    assert checkout.soak("b", (FAKES[0], fake("b", "exec sleep 60", minutes=0.0001)))[0] == 1
    assert "time limit" in results.load(checkout.root)["b"].summary


@pytest.mark.real
def test_an_interrupt_ends_and_loses_only_the_running_part(checkout: Checkout) -> None:
    os.mkfifo(checkout.root / "pipe")
    # The second process ignores SIGINT, as does each background job of a shell.
    parts = FAKES[0], fake("b", "(echo started; exec sleep 100) > pipe & wait")
    program = (
        "import pathlib, sys; from scripts.soak.__main__ import *; handle_signals();"
        f"sys.exit(main(pathlib.Path({str(checkout.root)!r}), {parts!r}, []))"
    )
    with subprocess.Popen([sys.executable, "-c", program], cwd=TOP) as process:
        with (checkout.root / "pipe").open() as pipe:
            assert pipe.readline() == "started\n"
            assert checkout.soak() == (2, "")  # the checkout is in use
            process.send_signal(signal.SIGTERM)
            assert pipe.read() == ""
        assert process.wait() == 130
    assert checkout.soak() == (0, "a/2 b")


@pytest.mark.parametrize(
    ("output", "outcome", "summary"),
    [
        ("=== 7 passed in 61.5s (0:01:01) ===", "passed", "7 passed"),
        ("SKIPPED [2] t.py:1: root may read all\n7 passed, 2 skipped in 1s", "passed", "7 passed, 2 skipped"),  # noqa: E501 - a table
        ("SKIPPED [1] t.py: needs strace\n7 passed in 1s", "failed", "7 passed; skipped: needs strace"),  # noqa: E501 - a table
        ("7 deselected in 1s", "failed", "no summary"),
    ],
)  # fmt: skip
def test_an_exit_code_of_0_is_not_sufficient(output: str, outcome: str, summary: str) -> None:
    (part,) = (part for part in PARTS if part.name == "test")
    assert judge(part, 0, output) == (outcome, summary)


def test_the_page_has_the_stored_results_and_names_existing_parts() -> None:
    page = (TOP / results.PAGE).read_text()
    assert page == results.render(page, PARTS, results.load(TOP)), "run make soak ARGS=--page"
    methods = re.findall(r"(?m)^\|[^|]*\|([^|]*)", page.split("## Methods")[1].split("## ")[0])
    assert set(re.findall(r"`(.*?)`", "".join(methods))) == {part.group for part in PARTS}
    with pytest.raises(ValueError, match="no part"):
        results.render(page, [replace(part, name="other") for part in PARTS], {})


def test_the_paths_of_a_part_contain_all_modules_that_it_uses() -> None:
    """Otherwise its result would stay valid after a change of such a module."""
    module = re.compile(r"\b(?:tests|examples|benchmarks|scripts)(?:\.\w+)+")
    makefile, missing = (TOP / "Makefile").read_text(), set()
    for part in PARTS:
        assert part.minutes <= 40
        assert all((TOP / path).exists() for path in part.paths), part.name
        command = part.command
        if kind := re.match(r"make (sim|soak) KIND=(\w+)", command):
            (command,) = re.findall(f"{kind[1].upper()}_{kind[2]} := (.*)", makefile)
        names = module.findall(command)
        for name in names:
            path = Path(name.replace(".", "/"))
            files = [
                f for f in (path.with_suffix(".py"), path / "__main__.py") if (TOP / f).exists()
            ]
            assert files or name not in command.split(), f"{part.name} runs no existing module"
            for file in files:
                is_listed = any(map(file.is_relative_to, (*COMMON_PATHS, *part.paths)))
                if not is_listed or (file.match("test_*.py") and not part.runs_tests):
                    missing.add((part.group, str(file)))
                names += set(module.findall((TOP / file).read_text())) - set(names)
    assert not missing


def test_the_summary_of_power_cuts_has_no_line_of_the_progress() -> None:
    (part,) = (part for part in PARTS if part.name == "power/3")
    output = "58/60 flipped bits after a stop\ndisks: 213 power cuts, 1,078 flipped bits\n"
    assert judge(part, 0, output) == ("passed", "213 power cuts; 1,078 flipped bits")
