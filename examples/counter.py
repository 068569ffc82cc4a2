from dataclasses import field
from sys import argv, stdin
from raftify import State, blocking, command

class Counter(State):
    count: int = 0
    first_seen: dict[str, int] = field(default_factory=dict)
    @command
    def add(self, word: str) -> str:
        self.count += 1
        return f"word {self.count}, first seen as {self.first_seen.setdefault(word, self.count)}"

with blocking.Node(Counter, address=argv[1], cluster=argv[2:], data_dir=f"data-{argv[1]}") as node:
    for line in stdin:
        print(node.call(Counter.add, line.strip()))
