"""Runs the fuzz targets with coverage guidance: `make fuzz`.

Each target gets a process, because libFuzzer ends it. The inputs that reached new code stay in the
corpus directory, so a later run continues. A failing input is written to that directory, too.
"""

from __future__ import annotations

import argparse
import re
import resource
import subprocess
import sys
from pathlib import Path
from random import Random

from tests.robustness.fuzz.inputs import Decisions
from tests.robustness.fuzz.targets import INSTRUMENTED, TARGETS, load_target, module_names

#: An allocation of a size that the input announces fails with MemoryError.
_ADDRESS_SPACE = 4 << 30
_INPUT_BYTES = 4096
_INPUT_SECONDS = 20


def fuzz(name: str, corpus: Path, seconds: int) -> None:
    import atheris  # noqa: PLC0415 - only this command needs it

    _, pattern = TARGETS[name]
    others = [each for each in module_names() if "_pb2" in each or not re.search(pattern, each)]
    with atheris.instrument_imports(include=INSTRUMENTED, exclude=others):
        target = load_target(name)
    (inputs := corpus / name).mkdir(parents=True, exist_ok=True)
    for seed in range(8):
        (inputs / f"seed-{seed}").write_bytes(Random(seed).randbytes(_INPUT_BYTES >> seed))
    resource.setrlimit(resource.RLIMIT_AS, (_ADDRESS_SPACE, _ADDRESS_SPACE))
    options = {
        "max_total_time": seconds,
        "max_len": _INPUT_BYTES,
        "len_control": 0,
        "timeout": _INPUT_SECONDS,
        "artifact_prefix": f"{inputs}-",
        "print_final_stats": 1,
        "verbosity": 0,
    }
    arguments = [name, str(inputs), *(f"-{key}={value}" for key, value in options.items())]
    atheris.Setup(arguments, lambda data: target(Decisions(data)))
    atheris.Fuzz()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", nargs="?", choices=TARGETS, help="by default, all targets")
    parser.add_argument("--seconds", type=int, default=180, help="for each target")
    parser.add_argument("--corpus", type=Path, default=Path("build/fuzz"))
    parser.add_argument("--replay", type=Path, nargs="+", help="only run the target on these files")
    args = parser.parse_args()
    if args.target and not args.replay:
        fuzz(args.target, args.corpus, args.seconds)
    if args.replay:
        for file in args.replay:
            load_target(args.target)(Decisions(file.read_bytes()))
        return 0
    command = [sys.executable, "-m", __package__, *sys.argv[1:]]
    failed = [name for name in TARGETS if subprocess.run([*command, name], check=False).returncode]
    print(f"failed: {', '.join(failed)}" if failed else "no target failed")  # noqa: T201
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
