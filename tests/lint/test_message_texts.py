"""No decision depends on the wording of a message.

A message is for people, and any release can change it. Code that compares or searches a message
breaks without an error when that happens. Use the class of an error, its `reason`
(`raftify.errors.reasons`), or a field of the `Problem`.

The check has two rules:

1. The text of an error or a problem is not compared, searched, split or used as a key. The check
   follows such a text through f-strings, calls, variables and the constants of its module.
2. No value is searched for a constant with two or more words, or compared with such a literal. This
   rule finds a message that has arrived as an argument or a field, where the first rule cannot
   recognize it. A comparison with a named constant is allowed, because the code that creates the
   value uses the same constant.

An exception names the function and the exact expressions, so it does not cover later code.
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

#: The expressions that read the messages of other libraries, by function.
FOREIGN_MESSAGES = {
    # asyncio raises a plain RuntimeError without a loop.
    "raftify/raft/state_machine.py: _call_now": ["'event loop' not in str(error)"],
    # rocksdict raises plain Exceptions.
    "raftify/raft/storage/rocksdb/environment.py: _translate": [
        "'No space left' in words",
        "'quota exceeded' in words",
        "'lock hold by' in words",
        "'While lock file' in words",
        "'Invalid argument' in words",
    ],
    # gRPC has one code for all exhausted resources, and one for all failed connections.
    "raftify/raft/transport/connection/rpc_errors.py: error_of_call": [
        "_TOO_LARGE in (error.details() or '')"
    ],
    "raftify/raft/transport/connection/rpc_errors.py: _too_large": [
        "words in (error.details() or '')"
    ],
    "raftify/raft/transport/connection/rpc_errors.py: classify_connection_error": [
        "'certificate has expired' in reason",
        "'local issuer' in reason",
    ],
}
#: The expressions that read a message, but work with any wording.
ANY_WORDING = {
    # These omit a message that equals the previous one.
    "raftify/raft/node/service/peer_service.py: _log_rejection": ["text != str(error)"],
    "raftify/raft/node/start/cluster_finder.py: _wait_for": ["reason != state.waiting_for"],
    "raftify/raft/storage/history/log_reader.py: _verify_entries": ["str(error) != reported"],
    # These avoid repeated words in a longer message.
    "raftify/monitoring/cluster_status.py: _why_no_member": ["address in str(result)"],
    "raftify/objects/state/tables/table.py: _collect": ["str(error).removeprefix(codec.place)"],
    "raftify/raft/config/config.py: load": ["str(error).removeprefix(_ERROR_PREFIX)"],
    # These remove the colon next to an empty text.
    "raftify/objects/values/forms/pydantic_types.py: _describe": [
        """f"{'.'.join(map(str, problem['loc']))}: {problem['msg']}".removeprefix(': ')"""
    ],
    "raftify/objects/values/methods.py: describe_error": [
        "f'{type(error).__name__}: {error}'.removesuffix(': ')"
    ],
    "raftify/testing/objects/runner.py: check_invariant": ["message.removesuffix(': ')"],
}
#: The expressions that look for words in something else than an error or a problem.
OTHER_TEXTS = {
    # The output of Python's `faulthandler`, which is all that remains of a crashed process.
    "raftify/errors/tracebacks.py: parse_stack": [
        "'most recent call last' in block",
        "'Current thread' not in block",
    ],
    # The names of the cases of a benchmark.
    "benchmarks/coordination.py: watches": ["kind == 'many clients'", "kind != 'no watches'"],
    "benchmarks/jobs_node.py: plan": ["kind == 'async def'"],
    # A line of source code.
    "raftify/errors/tracebacks.py: definition_frame": [
        "text.lstrip().startswith(('def ', 'async def '))"
    ],
    # The name of a type in a stored shape.
    "raftify/objects/values/equality.py: value": ["wire.startswith(b'tuple of ')"],
    # The lines of a log, which are counted for a column of the output.
    "benchmarks/snapshots.py: snapshots": ["path.read_text().count('took a snapshot')"],
    # The name of a function in a schema of pydantic.
    "raftify/objects/values/forms/hints.py: _class": ["'<function import_string ' in repr(schema)"],
    # The keys of tasks.
    "raftify/raft/client/endpoints.py: _try_relay": ["'replace relay' not in self._tasks"],
    "raftify/raft/node/start/discovery.py: on_tick": ["_DNS not in self._asking"],
    # The marks of file formats.
    "raftify/objects/store/snapshot.py: read_records": ["start.startswith(_FORMAT_NAME)"],
    "raftify/raft/config/tls.py: _file_problems": ["mark in text", "_CERTIFICATE not in text"],
    "raftify/raft/transport/connection/authority.py: read_revocations": [
        "crl_pem.count(b'BEGIN X509 CRL')"
    ],
}

#: Variables and attributes with these names contain an error or a problem.
ERROR_NAME = re.compile(
    r"(.*_)?(error|err|exc|exception|failure|rejection|problem)|__cause__|__context__"
)
#: Variables and attributes with these names contain several of them.
ERRORS_NAME = re.compile(r"(.*_)?(error|exception|failure|rejection|problem)s")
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
        case ast.For() | ast.comprehension():  # the target gets an item
            yield node.target, ast.Subscript(node.iter, ast.Constant(0), ast.Load())


def is_literal_with_words(node: ast.expr) -> bool:
    """Return True if `node` is a literal with two or more words, or a collection with one."""
    match node:
        case ast.Constant(value=str(text)):
            return bool(WORDS.search(text))
        case ast.Constant(value=bytes(data)):
            return bool(WORDS.search(data.decode("latin-1")))
        case ast.Tuple(elts=parts) | ast.List(elts=parts) | ast.Set(elts=parts):
            return any(map(is_literal_with_words, parts))
    return False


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
            case ast.Subscript(value=ast.Name(id=name) | ast.Attribute(attr=name)) if (
                ERRORS_NAME.fullmatch(name)
            ):
                return True
            case ast.Subscript(value=value):
                return self.is_error(value)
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
        """Return True if `node` is a constant with two or more words, or contains one."""
        match node:
            case ast.Name(id=name):
                return name in self.words
            case ast.Subscript(value=value):
                return self.is_words(value)
            case ast.Tuple(elts=parts) | ast.List(elts=parts) | ast.Set(elts=parts):
                return any(map(self.is_words, parts))
        return is_literal_with_words(node)

    def _has_message(self, operands: list[ast.expr]) -> bool:
        """Return True if one of the operands of a comparison or a search is a message.

        A value with the name of an error is a message if another operand is a constant text.
        """
        has_constant = any(
            isinstance(each, ast.Constant) and isinstance(each.value, str | bytes)
            for each in operands
        )
        return any(
            self.is_text(each) or (has_constant and self.is_error(each)) for each in operands
        )

    def reads_wording(self, node: ast.AST) -> bool:
        match node:
            case ast.Compare(ops=[ast.Is() | ast.IsNot()]):
                return False
            case ast.Compare(comparators=[ast.Constant(value="")]):
                return False
            case ast.Compare(left=left, ops=[ast.In() | ast.NotIn()]) if self.is_words(left):
                return True
            case ast.Compare(left=left, comparators=others):
                operands = [left, *others]
                return any(map(is_literal_with_words, operands)) or self._has_message(operands)
            case ast.Call(func=ast.Attribute(attr="get" | "pop"), args=[key, *_]):
                return self.is_text(key)
            case ast.Subscript(slice=key, ctx=ast.Load()):
                return self.is_text(key)
            case ast.Call(func=ast.Attribute(value=value, attr=name), args=[_, *_] as arguments):
                return name in SEARCHES and (
                    self.is_words(arguments[0]) or self._has_message([value, *arguments])
                )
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
        (f"{path.relative_to(ROOT).as_posix()}: {function}", code)
        for folder in PROGRAMS
        for path in sorted((ROOT / folder).rglob("*.py"))
        if "_pb2" not in path.name
        for function, code in findings(tree_of(path))
    }
    exceptions = FOREIGN_MESSAGES | ANY_WORDING | OTHER_TEXTS
    # `ast.unparse` chooses other quotes in some versions of Python.
    allowed = {
        (place, ast.unparse(ast.parse(code)))
        for place, codes in exceptions.items()
        for code in codes
    }
    assert found - allowed == set()
    assert allowed - found == set(), "remove the exceptions that are not needed"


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
        '"disk" in report.failure',
        'report.failure.startswith("disk")',
        'any("quota" in p for p in view.problems)',
        'reason == "a leader"',
        'reason in ("a leader", "a snapshot")',
        '"full" in str(error.__cause__)',
        'b"no longer stored" in result',
        "TABLE.get(str(error))",
        "TABLE[problem.text]",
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
        'any(p.name == "cache" for p in view.problems)',
        "error in self._errors",
        '_MAGIC = b"raftify backup"; header == _MAGIC',
        'TABLE.get(error.reason, "no advice")',
        '" ".join(str(error).split())',
        'str(path).endswith(".py")',
    ],
)
def test_other_uses_of_a_message_are_allowed(source: str) -> None:
    assert list(findings(ast.parse(source))) == []
