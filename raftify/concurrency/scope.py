"""Marks a thread while an add-on runs code of the user that must make no blocking call.

The blocking API knows the threads of a node by their names. But an add-on can also run such code in
a child process, or in the thread of a test.
"""

import threading
from typing import Any, Final


class _Current(threading.local):
    #: The add-on's description of the call that runs on this thread, or None.
    scope: Any = None


CURRENT: Final = _Current()
