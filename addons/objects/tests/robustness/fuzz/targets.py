"""The fuzz targets of the add-on."""

from __future__ import annotations

from tests.robustness.fuzz.targets import Targets

TARGETS = Targets(
    package="addons.objects.tests.robustness.fuzz",
    instrumented=("raftify_objects",),
    by_name={
        "locks": ("locks", r"leader\.calls\.fences|state\.bases\.locks"),
        "executor": ("objects", r"objects\.(leader\.(executor|sessions)|jobs|state|store|values)"),
        "values": ("objects", r"objects\.values"),
        "json_calls": ("json_calls", r"json_calls|json_rpc|cli\.call"),
        "json_values": ("objects", r"objects\.values\.(json_calls|display|forms)"),
        "service": (
            "cluster",
            r"objects\.(api\.member|jobs|store|watch|leader\.(pipeline|shapes|calls))",
        ),
        "results": ("responses", r"objects\.(watch|values\.(keys|json))|\.entries"),
        "command_line": ("responses", r"cli\.|values\.(keys|json)"),
        "snapshots": ("files", r"store\.(snapshot|replica)"),
        "export": (
            "export",
            r"cli\.export|objects\.(api\.backup|upgrades|shapes|values\.(display|keys))",
        ),
    },
)
