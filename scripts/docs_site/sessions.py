"""Marks the prompts and the output in a `console` block, so that its button copies the commands.

The button copies all text that is not marked as a prompt or as output. The lexer of Pygments
guesses what a prompt is. It takes the `$` of `$NODE` at the start of a continued line for one, so
the copied command has `NODE`. It also takes output that begins with `#` or `%` for a command.

The rule here is that of the tests of the manual: a command begins with `$ ` in the first column,
and continues after a backslash at the end of a line. All other lines are output.
"""

from __future__ import annotations

import html
import re
from collections.abc import Iterator

from pygments.lexer import RegexLexer, bygroups, using
from pygments.lexers.shell import BashLexer
from pygments.token import Generic

#: The CSS classes of the prompts and of the output, which the button omits.
NOT_COPIED = ("gp", "go")
#: The prompt, and the command with its continued lines.
_COMMAND = r"(?m)^(\$ )((?:.*\\\n)*.*\n)"
_BLOCK = re.compile(
    r'(?s)<div class="highlight-console[^"]*"><div class="highlight"><pre>.*?</pre>'
)
_OMITTED = re.compile(rf'<span class="(?:{"|".join(NOT_COPIED)})">[^<]*</span>')
#: A line of output. An empty line has no mark.
_OUTPUT_LINE = re.compile(r'(?m)(?:<span class="go">([^<]*)</span>|^)\n')
_WITH_LINE_END = r'<span class="go">\1\n</span>'


class SessionLexer(RegexLexer):  # type: ignore[misc]
    name = "Shell session"
    tokens = {  # noqa: RUF012 - the interface of Pygments
        "root": [
            (_COMMAND, bygroups(Generic.Prompt, using(BashLexer))),
            (r".*\n", Generic.Output),
        ]
    }


def omit_line_ends(page: str) -> str:
    """Move the line ends of the output into its marks, in the HTML of a page.

    Pygments ends each mark before the line end. The copied text would then end with empty lines,
    and a shell would run the command before the reader has pressed Enter.
    """
    return _BLOCK.sub(lambda block: _OUTPUT_LINE.sub(_WITH_LINE_END, block[0]), page)


def copied_texts(page: str) -> Iterator[tuple[str, str]]:
    """Yield the commands that each `console` block shows, and the text that its button copies."""
    for block in _BLOCK.findall(page):
        commands = "".join(command for _, command in re.findall(_COMMAND, _text_of(block)))
        yield commands, _text_of(_OMITTED.sub("", block))


def _text_of(markup: str) -> str:
    return html.unescape(re.sub(r"<[^>]*>", "", markup))
