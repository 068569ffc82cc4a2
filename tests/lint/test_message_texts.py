"""No decision depends on the wording of a message.

A message is for people, and any release can change it. Code that compares or searches a message
breaks without an error when that happens. Use the class of an error, its `reason`
(`raftify.errors.reasons`), or a field of the `Problem`.

The check has two rules:

1. The text of an error or a problem is not compared, searched or split. The check follows such a
   text through f-strings, calls, local variables and the constants of its module.
2. No value is searched for a constant with two or more words. This rule finds a message that has
   arrived as an argument or a field, where the first rule cannot recognize it.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

import pytest

from tests.support.syntax import tree_of

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = ("raftify", "examples", "benchmarks")

#: The functions that read the messages of other libraries, and why no code or class can be used.
FOREIGN_MESSAGES = {
    "raftify/raft/state_machine.py: _call_now": (
        "asyncio raises a plain RuntimeError without a loop"
    ),
    "raftify/raft/storage/rocksdb/environment.py: _translate": "rocksdict raises plain Exceptions",
    "raftify/raft/transport/connection/rpc_errors.py: error_of_call": (
        "gRPC has one code for all exhausted resources"
    ),
    "raftify/raft/transport/connection/rpc_errors.py: _too_large": (
        "gRPC has one code for a large request and a large response"
    ),
    "raftify/raft/transport/connection/rpc_errors.py: classify_connection_error": (
        "gRPC has one code for all failed connections"
    ),
}
#: The functions that read one of our messages, but work with any wording. They omit a message that
#: equals the previous one, or they avoid repeated words in a longer message.
ANY_WORDING = {
    "raftify/raft/node/service/peer_service.py: _log_rejection": "logs an equal error once",
    "raftify/raft/node/start/cluster_finder.py: _wait_for": "logs an equal text at intervals",
    "raftify/raft/storage/history/log_reader.py: _verify_entries": "reports an equal error once",
    "raftify/monitoring/cluster_status.py: _why_no_member": "names the address once",
    "raftify/objects/state/table.py: _collect": "names the table once",
    "raftify/raft/config/config.py: load": 'says "invalid configuration" once',
    "raftify/objects/values/methods.py: describe_error": "no colon before an empty message",
    "raftify/testing/objects/runner.py: check_invariant": "no colon before an empty message",
}
#: The functions that search something else than an error or a problem for words.
OTHER_TEXTS = {
    "benchmarks/snapshots.py: snapshots": "counts lines of a log, for a column of its output",
    "raftify/objects/values/hints.py: _class": "the name of a function in a schema of pydantic",
    "raftify/raft/client/endpoints.py: _try_relay": "the key of a task",
    "raftify/raft/config/tls.py: _file_problems": "the marks of the PEM format",
    "raftify/raft/node/start/discovery.py: on_tick": "the key of a task",
}

#: Variables and attributes with these names contain an error or a problem.
ERROR_NAME = re.compile(r"(.*_)?(error|err|exc|exception|failure|rejection|problem)")
ERROR_CLASS = re.compile(r"Error|Exception|Problem|Rejected|OutcomeUnknown")
#: These attributes contain a message, on any object.
TEXT_ATTRIBUTES = {"text", "waiting_for", "strerror", "details"}
#: These attributes contain a message if their object is an error.
ERROR_ATTRIBUTES = {"args", "message", "__notes__"}
#: These functions return their argument as a text.
CONVERSIONS = {"str", "repr", "format", "without_timeout", "printable", "short_line", "reason_of"}
#: The methods of `str` and the functions of `re` that look for something in a text.
SEARCHES = {
    *("startswith", "endswith", "removeprefix", "removesuffix", "find", "rfind", "index", "rindex"),
    *("count", "partition", "rpartition", "split", "rsplit"),
    *("search", "match", "fullmatch", "findall", "finditer"),
}
WORDS = re.compile(r"[A-Za-z]+ [A-Za-z]+")

Function = ast.FunctionDef | ast.AsyncFunctionDef


def own_nodes(scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes of a module or function, without the content of the functions in it."""
    for child in ast.iter_child_nodes(scope):
        yield child
        if not isinstance(child, Function):
            yield from own_nodes(child)


def assignments(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield the target and the value of each assignment that `node` makes."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            yield from zip(targets, values, strict=False)
        case ast.Assign(targets=targets, value=value):
            yield from ((target, value) for target in targets)
        case ast.AnnAssign() | ast.AugAssign() | ast.NamedExpr() if node.value is not None:
            yield node.target, node.value
        case ast.For() | ast.comprehension():
            yield node.target, node.iter


class Scope:
    """The variables of a module or function that contain errors, messages or constant words."""

    def __init__(self, tree: ast.AST, outer: Scope | None = None) -> None:
        self.nodes = list(own_nodes(tree))
        self.errors: set[str] = set(outer.errors if outer else ())
        self.texts: set[str] = set(outer.texts if outer else ())
        self.words: set[str] = set(outer.words if outer else ())
        for node in self.nodes:
            match node:
                case ast.ExceptHandler(name=str(name)):
                    self.errors.add(name)
                case ast.arg(arg=name, annotation=ast.expr() as hint):
                    if ERROR_CLASS.search(ast.unparse(hint)):
                        self.errors.add(name)
                case ast.Call(func=ast.Name(id="isinstance"), args=[value, kinds]):
                    if ERROR_CLASS.search(ast.unparse(kinds)):
                        self.errors.add(ast.unparse(value))
        pairs = [pair for node in self.nodes for pair in assignments(node)]
        # A variable can get its text from a variable that a later line assigns.
        while self._follow(pairs):
            pass

    def _follow(self, pairs: list[tuple[ast.expr, ast.expr]]) -> bool:
        """Add the targets of these assignments. Return True if one of them was new."""
        before = len(self.errors) + len(self.texts) + len(self.words)
        for target, value in pairs:
            for names, test in (
                (self.errors, self.is_error),
                (self.texts, self.is_text),
                (self.words, self.is_words),
            ):
                if isinstance(target, ast.Name) and test(value):
                    names.add(target.id)
        return len(self.errors) + len(self.texts) + len(self.words) > before

    def is_error(self, node: ast.expr) -> bool:
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name):
                return bool(ERROR_NAME.fullmatch(name)) or ast.unparse(node) in self.errors
            case ast.Call(func=ast.Attribute(attr="error" | "exception")):
                return True
        return False

    def is_text(self, node: ast.expr | None) -> bool:
        """Return True if `node` is the message of an error or a problem, or is made from one."""
        match node:
            case ast.Name(id=name):
                return name in self.texts
            case ast.Attribute(value=value, attr=name):
                return name in TEXT_ATTRIBUTES or (
                    name in ERROR_ATTRIBUTES and self.is_error(value)
                )
            case ast.Call(func=ast.Name(id=name), args=[first, *_]) if name in CONVERSIONS:
                return self.is_error(first) or self.is_text(first)
            case ast.Call(func=ast.Attribute(value=value) as method):  # such as `text.lower()`
                return self.is_text(method) or self.is_text(value)
            case ast.FormattedValue(value=value):
                return self.is_error(value) or self.is_text(value)
            case ast.Subscript(value=value) | ast.NamedExpr(value=value):
                return self.is_text(value)
            case ast.JoinedStr(values=parts) | ast.BoolOp(values=parts):
                return any(map(self.is_text, parts))
            case ast.BinOp(left=one, right=other) | ast.IfExp(body=one, orelse=other):
                return self.is_text(one) or self.is_text(other)
        return False

    def is_words(self, node: ast.expr) -> bool:
        """Return True if `node` is a constant with two or more words, or a tuple with one."""
        match node:
            case ast.Constant(value=str(text)):
                return bool(WORDS.search(text))
            case ast.Name(id=name):
                return name in self.words
            case ast.Tuple(elts=parts):
                return any(map(self.is_words, parts))
        return False

    def reads_wording(self, node: ast.AST) -> bool:
        match node:
            case ast.Compare(ops=[ast.Is() | ast.IsNot()]):
                return False
            case ast.Compare(comparators=[ast.Constant(value="")]):
                return False
            case ast.Compare(left=left, ops=operators, comparators=others):
                is_search = isinstance(operators[0], ast.In | ast.NotIn)
                return any(map(self.is_text, (left, *others))) or (
                    is_search and self.is_words(left)
                )
            case ast.Call(func=ast.Attribute(value=value, attr=name), args=[_, *_] as arguments):
                is_text = any(map(self.is_text, (value, *arguments)))
                return name in SEARCHES and (is_text or self.is_words(arguments[0]))
            case ast.Match(subject=subject):
                return self.is_text(subject)
        return False


def findings(
    tree: ast.AST, function: str = "<module>", outer: Scope | None = None
) -> Iterator[tuple[str, str]]:
    """Yield the function and the code of each expression that breaks one of the two rules."""
    scope = Scope(tree, outer)
    for node in scope.nodes:
        if isinstance(node, Function):
            yield from findings(node, node.name, scope)
        elif scope.reads_wording(node):
            yield function, ast.unparse(node)


def test_no_decision_depends_on_the_wording_of_a_message() -> None:
    found = {
        f"{path.relative_to(ROOT).as_posix()}: {function}": code
        for folder in PROGRAMS
        for path in sorted((ROOT / folder).rglob("*.py"))
        if "_pb2" not in path.name
        for function, code in findings(tree_of(path))
    }
    allowed = FOREIGN_MESSAGES | ANY_WORDING | OTHER_TEXTS
    assert {place: code for place, code in found.items() if place not in allowed} == {}
    assert allowed.keys() - found.keys() == set(), "remove the exceptions that are not needed"


@pytest.mark.parametrize(
    "source",
    [
        # raftify once had each of these decisions.
        "if str(error) == _NO_RESULT: raise",
        "if not repeatable or what in str(error): raise",
        'if "the coordination service" in str(error): raise',
        "isinstance(failure, CertificateRejected) or _DURING_HANDSHAKE in str(failure)",
        'report.waiting_for and not report.waiting_for.startswith("a leader")',
        "frozenset(i for i in known.peers if label_of(known, i) in e.text)",
        # Other ways to the same text.
        """
        _NO_RESULT = str(NO_RESULT.error())
        def repeat(answer):
            return answer == _NO_RESULT
        """,
        'error.args[0] != "full"',
        'f"{error}".endswith("full")',
        're.search("full", repr(last_error))',
        "_PATTERN.match(without_timeout(error))",
        'problem.text.partition(" ")[0]',
        '"full" in str(future.exception()).lower()',
        '"full" in (error.details() or "")',
        """
        try: run()
        except OSError as caught:
            first = f"failed: {caught}"
            second = first.lower()
            is_full = "full" in second
        """,
        """
        def is_full(value: RaftifyError | None):
            now, line = time(), str(value)
            return line.find("full") >= 0
        """,
        """
        if isinstance(result, RaftifyError) and (line := str(result)):
            match line:
                case "full": pass
        """,
        """
        _FULL = ("disk full", "no space")
        def is_full(line):
            return any(words in line for words in _FULL)
        """,
    ],
)
def test_a_decision_on_a_message_is_found(source: str) -> None:
    assert list(findings(ast.parse(dedent(source))))


@pytest.mark.parametrize(
    "source",
    [
        "error.reason is ErrorReason.RESULT_DROPPED",
        "problem.kind == ProblemKind.LINK and problem.other_id in ids",
        'raise Rejected(f"cannot join: {error}")',
        'str(error) or "no message"',
        'problem.text != ""',
        '" ".join(str(error).split())',
        'str(path).endswith(".py")',
    ],
)
def test_other_uses_of_a_message_are_allowed(source: str) -> None:
    assert list(findings(ast.parse(source))) == []
