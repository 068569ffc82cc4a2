"""A class that logs in its child process."""

import logging

from raftify_objects import State, command


class Talker(State):
    count: int = 0

    @command
    def talk(self) -> None:
        logging.getLogger("talker").info("from the child")
