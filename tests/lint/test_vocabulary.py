"""The project uses standard terms. docs/reference/glossary.md explains them."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ["raftify", "protos", "examples", "benchmarks", "scripts", "tests", "docs"]
SUFFIXES = {".py", ".pyi", ".proto", ".md", ".toml", ".sh"}

#: Words of earlier versions, and the standard term for each. They also match inside of names, such
#: as `take_office` and `StormReport`.
REPLACEMENTS = {
    "anew": "again",
    "courier": "sender",
    "departures": "removal",
    "everybody": "all members, all nodes",
    "farewell": "shutdown",
    "founder": "initial member",
    "founders": "initial members",
    "founding": "bootstrap",
    "greet": "check_handshake, probe",
    "greeter": "client",
    "inbox": "queue",
    "incarnation": "store_id (of a disk), process start",
    "mailbag": "queue",
    "mend": "repair",
    "nobody": "no node, no caller",
    "office": "leadership, term",
    "outbox": "send queue",
    "persister": "log writer",
    "reign": "leadership, term",
    "somebody": "a node, a caller",
    "spectator": "watch client",
    "storm": "fault run, simulation run",
    "storms": "fault runs, simulation runs",
    "stranger": "non-member",
    "strangers": "non-members",
    "succession": "leader transfer",
    "unheard": "inactive",
    "vouch": "confirm",
    "whereabouts": "addresses",
    "whoever": "the node that, the caller that",
}
PHRASES = {
    "for ever": "forever, without limit",
    "hand over": "transfer",
    "hands over": "transfers",
    "in force": "applied, active",
    "in vain": "without effect",
}
#: Names of random sources. A new name would change the result of every recorded seed.
SEEDS = re.compile(r'"(\{[a-z.]+\}/\w+|greeter|spectator)"|/founding it"')
WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
PHRASE = re.compile(r"\b(" + "|".join(PHRASES) + r")\b", re.IGNORECASE)


def files() -> list[Path]:
    found = [p for folder in FOLDERS for p in (ROOT / folder).rglob("*") if p.suffix in SUFFIXES]
    return sorted({*ROOT.glob("*.md"), *found} - {Path(__file__)})


def find_old_terms(text: str) -> list[tuple[str, str]]:
    """Return the old terms in `text`, each with its replacement."""
    text = SEEDS.sub("", text)
    words = [w for w in WORD.findall(text) if w.lower() in REPLACEMENTS]
    found = [(word, REPLACEMENTS[word.lower()]) for word in words]
    return found + [(p, PHRASES[p.lower()]) for p in PHRASE.findall(text)]


def may_have_old_terms(text: str) -> bool:
    """Search for substrings, which is much faster than splitting all words."""
    lower = text.lower()
    return any(term in lower for term in (*REPLACEMENTS, *PHRASES))


def test_old_terms_are_found_in_names_and_phrases() -> None:
    text = "class StormReport: take_office()  # the rule in force"
    assert may_have_old_terms(text)
    assert find_old_terms(text) == [
        ("Storm", "fault run, simulation run"),
        ("office", "leadership, term"),
        ("in force", "applied, active"),
    ]


def test_no_file_cites_a_number_that_a_reader_cannot_look_up() -> None:
    """Our issues and the numbered rules of our plans are not in the repository."""
    citation = re.compile(r"(?i)(?<![a-z])(issue|schedule|rule)s?[ _]#?\d+")
    assert citation.search("test_schedule_14_a_timer")
    assert not [
        (path, found[0]) for path in files() if (found := citation.search(path.read_text()))
    ]


def test_no_old_terms() -> None:
    problems = [
        f"{path.relative_to(ROOT)}:{number}: {old!r}: write {new!r}"
        for path in files()
        if may_have_old_terms(text := path.read_text())
        for number, line in enumerate(text.splitlines(), 1)
        for old, new in find_old_terms(line)
    ]
    assert not problems, "\n".join(problems)
