"""The button of a `console` block on the site copies exactly the commands of that block."""

from __future__ import annotations

import pytest
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexer import Lexer
from pygments.lexers.shell import BashSessionLexer

from scripts.docs_site.sessions import SessionLexer, copied_texts, omit_line_ends
from tests.docs.pages.blocks import PAGES, blocks_of

pytestmark = pytest.mark.slow


def copy_of(text: str, lexer: Lexer) -> tuple[str, str]:
    """Return the commands and the copied text of a block, from HTML like that of Sphinx."""
    code = highlight(text, lexer, HtmlFormatter())
    (result,) = copied_texts(omit_line_ends(f'<div class="highlight-console notranslate">{code}'))
    return result


@pytest.mark.parametrize(
    ("text", "copied"),
    [
        ("$ check \\\n    $NODE\ndone\n", "check \\\n    $NODE\n"),
        ("$ check \\\n$ A \\\n> file\n", "check \\\n$ A \\\n> file\n"),
        ("$ check \\\n    [ a ] # b\n", "check \\\n    [ a ] # b\n"),
        ("$ curl\n# HELP a\n% b\n(c) d\nroot@e:~$ f\n", "curl\n"),
        ("$ one\n\n1 < 2\n\n$ two '<&>'\n", "one\ntwo '<&>'\n"),
    ],
)
def test_only_the_commands_are_copied(text: str, copied: str) -> None:
    assert copy_of(text, SessionLexer()) == (copied, copied)


def test_the_build_notices_a_lost_dollar() -> None:
    commands, copied = copy_of("$ check \\\n    $NODE\n", BashSessionLexer())
    assert (commands, copied) == ("check \\\n    $NODE\n", "check \\\nNODE\n")


def test_each_block_of_the_manual_is_copied_as_it_is_shown() -> None:
    blocks = [block for page in PAGES for block in blocks_of(page.read_text(encoding="utf-8"))]
    sessions = [block.text for block in blocks if block.language == "console"]
    assert len(sessions) > 100
    for text in sessions:
        commands, copied = copy_of(text, SessionLexer())
        assert copied == commands != "", text
